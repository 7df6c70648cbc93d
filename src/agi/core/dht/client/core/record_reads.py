"""Reads that need something other than a key's plain record: summaries, snapshots, tombstones, or a certain node.

What a read asks for applies to its whole request, so only reads of the same `ReadKind` share a batch.
"""

from __future__ import annotations

import secrets

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.batching.bulk import in_parts
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.state_machine import GET
from agi.core.dht.client.core.base import ClientCore, ReadKind, results_of
from agi.core.dht.errors import (
    OutcomeUnknown,
    Unavailable,
    from_wire,
)
from agi.core.dht.parts.reassembly import MANIFESTS
from agi.core.dht.protocol.entry import entry_of
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, SHRUNK, TOMBSTONE, hlc_of
from agi.core.dht.protocol.registers.consensus import (
    NAME_BYTES,
    READ_VALUE,
)
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.types import (
    Consistency,
    Entry,
    encode_key,
)


async def read_summary(
    core: ClientCore, key: str, timeout: float | None, level: Consistency | None = None
) -> Entry | None:
    """Like `ClientCore.read_entry`, but the value may be replaced by a summary, from which only `size_of`
    (parts/large.py) can read its size."""
    raw = encode_key(key)
    level = core.level(GET, level)
    batch = core.read_batch(ReadKind.SUMMARIES, level, timeout, counted=True)
    batch.keys.append(raw)
    record: bytes | None = await core.send_collected(batch)
    return None if record is None else entry_of(key, record)


async def read_quorum_summaries(core: ClientCore, keys: list[bytes], timeout: float) -> list[bytes | None]:
    """Reads records at QUORUM as a step of another call. Their values may be replaced by summaries."""
    batch = core.read_batch(ReadKind.SUMMARIES, Consistency.QUORUM, timeout, counted=False, keys=len(keys))
    return await results_of([core.add_read(batch, key) for key in keys])


async def read_for_update(core: ClientCore, key: str, timeout: float) -> bytes | None:
    """Reads a record at QUORUM in order to change it. If that needs a coordinator, it uses the key's own, whose
    rounds any other would preempt."""
    raw = encode_key(key)
    batch = core.read_batch(ReadKind.TO_UPDATE, Consistency.QUORUM, timeout, counted=True)
    batch.keys.append(raw)
    record: bytes | None = await core.send_collected(batch)
    return record


async def read_together(
    core: ClientCore, keys: list[bytes], timeout: float, *, is_step: bool = False
) -> tuple[list[bytes | None], bool]:
    """Reads several keys' records at QUORUM, and also returns whether they are known to form a snapshot of one
    instant. They do if all replicas gave the same reply to one request (X18).

    With `is_step`, the read is part of a transaction. It shares its request with concurrent ones, and does not
    count as a call.
    """
    if not is_step:
        return await _read_as_one_call(core, keys, timeout)
    batch = core.read_batch(ReadKind.SNAPSHOT, Consistency.QUORUM, timeout, counted=False, keys=len(keys))
    futures = [core.add_read(batch, key) for key in keys]
    return await results_of(futures), bool(batch.witnesses)


async def read_with_tombstones(core: ClientCore, keys: list[bytes], timeout: float) -> tuple[list[bytes | None], bool]:
    """Like `read_together`, but an absent key has a record with one of ABSENT_FLAGS, unless it has left no trace."""
    return await _read_as_one_call(core, keys, timeout, tombstones=True)


async def _read_as_one_call(
    core: ClientCore, keys: list[bytes], timeout: float, *, tombstones: bool = False
) -> tuple[list[bytes | None], bool]:
    batches: list[Batch] = []

    def submit(batch: Batch) -> None:
        batch.wants_snapshot = len(batch.keys) == len(keys)
        batch.wants_tombstones = batch.takes_stored_tombstones = tombstones
        batches.append(batch)
        core.submit(batch)

    core.live()
    began = core.clock.monotonic()
    core.admit(began, timeout)
    records, errors = await in_parts(
        GET, CallOptions(Consistency.QUORUM), keys, None, timeout_s=timeout, now=core.clock.monotonic,
        submit=submit, ended=core.batch_ended,
    )  # fmt: skip
    core.calls.ended("get_many", core.clock.monotonic() - began, keys=len(keys))
    if errors:
        error = errors[min(errors)]
        core.calls.failed("get_many", error)
        raise error
    return records, all(batch.witnesses for batch in batches)


async def last_version(core: ClientCore, key: bytes, timeout: float, *, counted: bool = True) -> tuple[int, bool]:
    """Reads a key at QUORUM. Returns its version or that of its tombstone (0 if it has neither), and whether the
    key exists (X7)."""
    batch = core.read_batch(ReadKind.TOMBSTONES, Consistency.QUORUM, timeout, counted=counted)
    batch.keys.append(key)
    record: bytes | None = await core.send_collected(batch)
    if record is None:
        return 0, False
    if record[FLAGS] & SHRUNK:
        return await _last_version_by_consensus(core, key, timeout, counted)
    return hlc_of(record), not record[FLAGS] & TOMBSTONE


async def _last_version_by_consensus(core: ClientCore, key: bytes, timeout: float, counted: bool) -> tuple[int, bool]:
    """Like `last_version`, but runs a consensus round, which makes an expiry final. Until then, a node with a
    slower clock could still return the value or extend its TTL (V4)."""
    try:
        result = await core.try_execute(Op(secrets.token_bytes(NAME_BYTES), key, READ_VALUE), timeout, counted=counted)
    except OutcomeUnknown as error:  # The read shares a batch with writes, and gets their error.
        raise Unavailable("the replicas did not answer a read") from error
    if result.error is not None:
        raise from_wire(*result.error)
    return result.version, result.record is not None


async def read_write_once(core: ClientCore, key: bytes) -> bytes | None:
    """Reads a write-once key and caches its value. The read uses at least QUORUM, whatever the default level."""
    core.live()
    node = core.written_once.reader_of(key)
    level = core.strong_level(GET)
    kind = ReadKind.RECORDS if node is None else ReadKind.SHARED
    batch = core.read_batch(kind, level, None, counted=True)
    if batch.at is None:
        batch.at = node
    batch.keys.append(key)
    record: bytes | None = await core.send_collected(batch)
    if record is not None and record.startswith(MANIFESTS, HEADER):
        record = await core.reassembled(key.decode(), record, None)
    if record is None:
        return None
    core.written_once.keep(key, record, core.time.expiry_bound_ms())
    return record[HEADER:]
