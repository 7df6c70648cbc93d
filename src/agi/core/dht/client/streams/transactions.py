"""Appends to a stream inside a transaction, by applying the coordinator's transition to the head record."""

from __future__ import annotations

from agi.core.dht.client.api.admin.status import fetch_topology
from agi.core.dht.client.api.features import require
from agi.core.dht.client.api.transactions import (
    Transaction,
    after_commit,
    belongs_to,
    enclosing_transaction,
    put_fresh,
    run_of,
    seconds_left,
)
from agi.core.dht.client.core.record_reads import last_version
from agi.core.dht.client.streams.store import StreamStore, fit_inline
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.features import STREAMS
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.streams import Append, apply
from agi.core.dht.runtime.retry import TRY_MIN_S


async def transaction_for(store: StreamStore, tx: object, timeout: float | None) -> Transaction | None:
    """Returns the transaction that an append belongs to: `tx`, or else the one whose function is running."""
    if tx is None:
        current = await enclosing_transaction()
        if current is not None and not belongs_to(current, store.core):
            raise InvalidRequest("inside another client's transaction, append with `tx=tx`")
        return current
    if not isinstance(tx, Transaction):
        raise InvalidRequest(f"tx must be the argument of a transaction's function; got {tx!r:.40}")
    if timeout is not None:
        raise InvalidRequest("timeout cannot be combined with tx: pass it to transact()")
    return tx


async def append_in(tx: Transaction, store: StreamStore, events: list[bytes]) -> int:
    """Returns the offset that the last event has if the transaction commits."""
    core = store.core
    await require(core, STREAMS)
    key = store.key.encode()
    value = await tx.get(store.key)
    # After the read, which may have been the first request to a restored cluster (E11).
    lineage = core.live().cluster.topology.get("lineage") or (await fetch_topology(core)).get("lineage", "")
    now_ms = core.time.expiry_ms() or core.clock.wall_ms()
    if value is None:  # An earlier stream may have been deleted by a node with a faster clock (E7).
        version, _ = await last_version(core, key, max(seconds_left(tx), TRY_MIN_S), counted=False)
        now_ms = max(now_ms, physical_ms(version))
    if (written := run_of(tx).written.get(key)) is not None:  # Another task may have appended during those reads.
        value = written.value

    segments, chunks = ([], {}) if fit_inline(events) else store.pack(events)
    command = Append([] if segments else events, segments, len(events[-1]), store.settings)
    outcome = apply(value, command, now_ms, lineage, in_transaction=True)
    assert outcome.value is not None
    tx.put(store.key, outcome.value, outcome.ttl_ms / 1000 if outcome.ttl_ms else None)
    for chunk_key, chunk in chunks.items():
        put_fresh(tx, chunk_key, chunk)

    if (chores := outcome.chores) is not None:

        async def start_chores() -> None:
            store.start_chores(chores)

        after_commit(tx, start_chores)
    return outcome.result
