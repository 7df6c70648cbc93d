"""Builds the operation for each step of a transaction, and reads the step's result.

The steps share `Op` and `OpResult` with all other consensus operations, so fields such as `delta` and `number` mean
something else in each. This module names those meanings. protocol/registers/transactions.py applies the steps.

`op_id` is an operation's id, which must be unique only in its key's history (R4).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple, TypeAlias

import msgspec

from agi.core.dht.protocol.registers.consensus import (
    COMMIT,
    COMMIT_ALL,
    FORGET,
    IF_ABSENT,
    IF_VERSION,
    PREPARE_ONLY,
    PROBE,
    READ_NAME,
    READ_VALUE,
    RESOLVE,
    TRANSACTION_READ,
    TRY_ABORT,
    WRITE_INTENT,
    Intent,
)
from agi.core.dht.protocol.registers.transactions import NOT_STARTED, SHOWN
from agi.core.dht.protocol.wire.messages import Op, OpResult, TransactionStep

_Fence: TypeAlias = tuple[bytes, int]
_Demand: TypeAlias = tuple[int, int]


class TransactionRef(NamedTuple):
    """A transaction's id, and the condition on which its anchor accepts COMMIT (see `TransactionStep`). Every intent
    carries them, so that any waiter can abort the transaction (X3)."""

    name: bytes
    anchor: bytes
    version: int
    since: int

    @classmethod
    def of(cls, intent: Intent) -> TransactionRef:
        return cls(intent.name, intent.anchor, intent.version, intent.since)


class StepWrite(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """What a step writes to a key. A value of None deletes the key. COMMIT_ALL sends the fields in this order."""

    value: bytes | None
    ttl_ms: int
    expires_ms: int


# --- operations


def lock(op_id: bytes, key: bytes, transaction: TransactionRef, fence: _Fence | None, *, beat: int) -> Op:
    """Waits in a key's queue, locks the key and returns its value. With a `beat` above 0, it only asks whether an
    earlier request has succeeded (X8)."""
    step = _lock_only(transaction, beat)
    step.waits = True
    return Op(op_id, key, WRITE_INTENT, fence=fence, tx=step)


def heartbeat(op_id: bytes, transaction: TransactionRef, fence: _Fence | None, *, beat: int, has_read: bool) -> Op:
    """Raises the heartbeat counter at the anchor (X14). `has_read` is whether the anchor's version is known yet."""
    op = Op(op_id, transaction.anchor, WRITE_INTENT, fence=fence, tx=_lock_only(transaction, beat))
    if has_read:
        _require_version(op, transaction.version)
    return op


def fenced_read(op_id: bytes, key: bytes, fence: _Fence) -> Op:
    """Reads a key and records the fencing token there, without tying the key to the lock (X16)."""
    return Op(op_id, key, READ_VALUE, delta=TRANSACTION_READ, fence=fence)


def early_prepare(op_id: bytes, anchor: bytes) -> Op:
    """Asks the anchor's coordinator to run the Paxos prepare phase for COMMIT in advance (X27)."""
    return Op(op_id, anchor, READ_VALUE, delta=PREPARE_ONLY)


def write_intent(
    op_id: bytes,
    key: bytes,
    transaction: TransactionRef,
    fence: _Fence | None,
    *,
    version: int,
    write: StepWrite,
    demand: _Demand,
) -> Op:
    """Stages a write, provided that the key is still at the `version` that the transaction read (X3)."""
    op = Op(op_id, key, WRITE_INTENT, fence=fence, tx=TransactionStep(*transaction))
    _require_version(op, version)
    _attach_write(op, write, demand)
    return op


def commit(
    op_id: bytes,
    transaction: TransactionRef,
    fence: _Fence | None,
    *,
    intent_keys: list[bytes],
    write: StepWrite | None,
    demand: _Demand,
) -> Op:
    """Commits at the anchor, with a commit record that lists the other `intent_keys`. Without a `write`, the anchor was
    only locked and keeps its value."""
    step = TransactionStep(*transaction, keys=intent_keys, keeps=write is None)
    op = Op(op_id, transaction.anchor, COMMIT, fence=fence, tx=step)
    _require_version(op, transaction.version)
    if write is not None:
        _attach_write(op, write, demand)
    return op


def commit_all(
    name: bytes, since: int, fence: _Fence | None, *, versions: Mapping[bytes, int], writes: Mapping[bytes, StepWrite]
) -> Op:
    """Commits in one round (X12). `versions` has the version that was read of each key, with the written keys first.
    The first key is the anchor."""
    keys = [*versions]
    parts = [(version, writes.get(key)) for key, version in versions.items()]
    step = TransactionStep(name, since=since, keys=keys)
    return Op(name, keys[0], COMMIT_ALL, value=msgspec.msgpack.encode(parts), delta=len(writes), fence=fence, tx=step)


def try_abort(
    op_id: bytes,
    transaction: TransactionRef,
    *,
    spare_if_alive: bool = False,
    beat: int = 0,
    is_one_round: bool = False,
) -> Op:
    """Asks the anchor for a transaction's outcome, and aborts the transaction if it is undecided.

    Args:
        spare_if_alive: whether to leave it undecided if its heartbeat is past `beat` (X14).
        is_one_round: whether it has sent COMMIT_ALL and no COMMIT.
    """
    step = TransactionStep(*transaction, keeps=spare_if_alive, beat=beat, is_one_round=is_one_round)
    return Op(op_id, transaction.anchor, TRY_ABORT, tx=step)


def resolve(op_id: bytes, key: bytes, name: bytes, *, committed: bool) -> Op:
    """Applies or discards the intent or link that the transaction `name` has at a key."""
    return Op(op_id, key, RESOLVE, tx=TransactionStep(name, committed=committed))


def forget(op_id: bytes, anchor: bytes, name: bytes) -> Op:
    """Removes the commit record of a transaction whose intents are all resolved (X5)."""
    return Op(op_id, anchor, FORGET, tx=TransactionStep(name))


def forget_many(op_id: bytes, anchor: bytes, names: list[bytes]) -> Op:
    """Like `forget`, for several transactions with the same anchor."""
    return Op(op_id, anchor, FORGET, tx=TransactionStep(names[0], keys=names))


def probe(key: bytes, name: bytes) -> Op:
    """Asks what a key has of the one-round commit `name`."""
    return Op(READ_NAME, key, PROBE, tx=TransactionStep(name))


def _lock_only(transaction: TransactionRef, beat: int) -> TransactionStep:
    # A lock without a value (`deletes`) lets reads pass (X13).
    return TransactionStep(*transaction, keeps=True, deletes=True, beat=beat)


def _require_version(op: Op, version: int) -> None:
    op.version = version
    op.condition = IF_VERSION if version else IF_ABSENT


def _attach_write(op: Op, write: StepWrite, demand: _Demand) -> None:
    assert op.tx is not None
    op.value = write.value or b""
    op.ttl_ms = write.ttl_ms
    op.expires_ms = write.expires_ms
    op.tx.deletes = write.value is None
    op.tx.demand = demand


# --- fields of operations


def is_early_prepare(op: Op) -> bool:
    return op.kind == READ_VALUE and op.delta == PREPARE_ONLY


def write_count_of(op: Op) -> int:
    """Returns how many keys a COMMIT_ALL claims to write."""
    return op.delta


def written_keys_of(op: Op) -> list[bytes]:
    """Returns the keys that a COMMIT_ALL writes."""
    assert op.tx is not None
    return op.tx.keys[: write_count_of(op)]


# --- results


def includes_value(result: OpResult) -> bool:
    """Whether the result of a `lock` has the key's value. That of a deduplicated retry does not."""
    return result.number == SHOWN


def min_since_of(result: OpResult) -> int:
    """Returns the lowest `since` with which a transaction may write the key that has refused an intent or a commit."""
    return result.number


def was_applied(result: OpResult) -> bool:
    """Whether a COMMIT was applied, or a RESOLVE still found its intent (X6)."""
    return result.number != 0


def was_declined(result: OpResult) -> bool:
    """Whether a COMMIT_ALL has written nothing and never will, so that the transaction must use two phases."""
    return result.number == NOT_STARTED


def outcome_of(result: OpResult) -> int:
    """Returns what a TRY_ABORT has found: COMMITTED, ABORTED, PAST or ALIVE."""
    return result.number


def heartbeat_of(result: OpResult) -> int:
    """Returns the latest heartbeat of a transaction that a TRY_ABORT has found ALIVE."""
    return result.version


def probed_trace_of(result: OpResult) -> int:
    """Returns the trace of a one-round commit that a PROBE has found (protocol/registers/linked.py)."""
    return result.number
