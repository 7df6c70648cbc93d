"""Decodes a COMMIT_ALL, and applies the whole transaction to the states of its keys (X12).

A COMMIT_ALL is a single operation that carries all of a transaction's read versions and writes. It gets new states
for all of its written keys, or for none.

Rule numbers such as X12 refer to design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Annotated, NamedTuple

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest, VersionConflict, to_wire
from agi.core.dht.protocol.registers import step_ops
from agi.core.dht.protocol.registers.consensus import COMMIT, IF_ABSENT, IF_VERSION, State, validate
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.registers.transactions import NOT_STARTED, committed_in_one_round
from agi.core.dht.protocol.wire.messages import Op, OpResult, TransactionStep

LINKED_KEYS_MAX = 32
"""The maximum number of keys in a one-round commit at several replicas, where each record lists all other keys."""
LINKED_BYTES_MAX = 256 * 1024
"""The maximum total size of such a commit's records. Each holds both the old and the new value, and is later rewritten
without the old one."""

COMMITTED = OpResult(number=1)
DECLINED = OpResult(number=NOT_STARTED)
"""Nothing was written, and the transaction should commit in two phases."""
CONFLICT = OpResult(error=to_wire(VersionConflict("a key has changed since the transaction read it, or is in use")))

_decode = msgspec.msgpack.Decoder(
    list[tuple[Annotated[int, msgspec.Meta(ge=0)], tuple[bytes | None, int, int] | None]]
).decode
"""Decodes the value of a COMMIT_ALL: for each key, the version read and any new value with its TTL and expiry time."""


class OneRoundTransaction(NamedTuple):
    """A transaction's read set and writes. `versions` has the version that it read of each key, anchor first, and
    `writes` a COMMIT operation for each written key."""

    versions: dict[bytes, int]
    writes: dict[bytes, Op]


def parse(op: Op) -> OneRoundTransaction:
    """Decodes a COMMIT_ALL. Raises InvalidRequest if it does not match the keys whose permissions were checked."""
    assert op.tx is not None
    keys = op.tx.keys
    try:
        parts = _decode(op.value)
    except UNREADABLE as error:
        raise InvalidRequest(f"a one-phase commit cannot be decoded: {error}") from None

    write_count = step_ops.write_count_of(op)
    has_valid_counts = 0 < write_count <= len(keys) and len(parts) == len(keys)
    has_distinct_keys = len(set(keys)) == len(keys) and all(keys)
    if not has_valid_counts or not has_distinct_keys or keys[0] != op.key:
        raise InvalidRequest("a one-phase commit must list each key once, starting with its anchor")

    transaction = OneRoundTransaction({}, {})
    for index, (key, (version, new)) in enumerate(zip(keys, parts, strict=True)):
        is_written = new is not None
        if is_written != (index < write_count):
            raise InvalidRequest(f"a one-phase commit must write exactly its first {write_count} keys")
        transaction.versions[key] = version
        if new is None:
            continue

        value, ttl_ms, expires_ms = new
        condition = IF_VERSION if version else IF_ABSENT
        write = Op(op.name, key, COMMIT, condition, value or b"", version, ttl_ms=ttl_ms)
        write.expires_ms = expires_ms
        write.fence = op.fence
        write.since = op.since
        write.tx = TransactionStep(op.name, since=op.tx.since, deletes=value is None)
        validate(write)
        transaction.writes[key] = write
    return transaction


def decide(
    transaction: OneRoundTransaction,
    states: Mapping[bytes, State],
    now_ms: int,
    uncertainty_ms: int,
    floor_of: Callable[[bytes], int],
    tick: Callable[[int, int], int],
) -> tuple[OpResult, dict[bytes, State]]:
    """Returns a transaction's result and the new states of its written keys, or no states if it writes nothing now.

    Args:
        floor_of: returns the version up to which a key may have been reclaimed.
        tick: returns a version above both of its arguments.
    """
    if any(state.link is not None for state in states.values()):  # Only ordinary rounds wait for a key in doubt.
        return DECLINED, {}
    anchor = next(iter(transaction.writes.values()))
    if committed_in_one_round(anchor.name, states[anchor.key]):  # The request was delivered twice.
        return COMMITTED, {}
    written: dict[bytes, State] = {}
    for key, version in transaction.versions.items():
        state = states[key]
        write = transaction.writes.get(key)
        if write is None:
            if (objection := _check_read(version, state, now_ms)) is not None:
                return objection, {}
            continue
        floor = floor_of(key)
        written[key], result = apply(write, key, state, now_ms, partial(tick, floor), uncertainty_ms, floor)
        if result.error is not None:
            return result, {}
    return COMMITTED, written


def _check_read(version: int, state: State, now_ms: int) -> OpResult | None:
    """Returns None if a key that was only read still has this version, or is absent if `version` is 0. Otherwise
    returns the transaction's result, CONFLICT or DECLINED."""
    if state.intent is not None and not state.intent.admits_reads:
        return CONFLICT
    if state.value is not None and 0 < state.expires_ms <= now_ms:
        return DECLINED  # A round has to choose the expiry first (V4).
    current_version = 0 if state.value is None else state.version
    return None if version == current_version else CONFLICT
