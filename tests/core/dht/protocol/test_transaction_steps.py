"""How a key answers the steps of transactions (protocol/registers/transactions.py)."""

from __future__ import annotations

import itertools

import pytest
from msgspec.structs import replace

from agi.core.dht import VersionConflict, WrongFence
from agi.core.dht.protocol.registers.consensus import (
    COMMIT,
    RESOLVE,
    TRY_ABORT,
    WRITE_INTENT,
    State,
    ballot,
    register_of,
    state_of,
)
from agi.core.dht.protocol.registers.fences import KeyFence, ReadFence
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.registers.transactions import ABORTED, COMMITTED, PAST, blocking_intent
from agi.core.dht.protocol.wire.messages import Op, OpResult, TransactionStep

FIRST = b"1" * 16
SECOND = b"2" * 16
START = State(10, b"old", 0, 1)


def step(
    state: State, kind: int, part: TransactionStep, value: bytes = b"", version: int = 10
) -> tuple[State, OpResult]:
    names = iter(range(100))
    op = Op(bytes([kind, next(names), part.beat]) * 5 + b"-", b"key", kind, value=value, version=version, tx=part)
    return apply(op, b"key", state, 1000, lambda least: least + 1)


def test_a_removed_intent_is_never_restored() -> None:
    """A heartbeat may arrive after the transaction was aborted, even if the key is otherwise unchanged (X8)."""
    held, result = step(START, WRITE_INTENT, TransactionStep(FIRST, b"anchor", 5), b"new")
    assert result.error is None
    assert held.intent is not None
    freed, _ = step(held, RESOLVE, TransactionStep(FIRST))
    assert freed.intent is None
    assert freed.value == b"old"
    late, result = step(freed, WRITE_INTENT, TransactionStep(FIRST, b"anchor", 5, beat=1), b"new")
    assert result.error is not None
    assert late.intent is None


def test_a_transaction_with_intents_never_waits() -> None:
    """Of two transactions that want each other's keys, one is refused at once."""
    held, _ = step(START, WRITE_INTENT, TransactionStep(FIRST, b"anchor", 5), b"new")
    assert held.intent is not None
    greedy = Op(b"x" * 16, b"key", WRITE_INTENT, version=10, tx=TransactionStep(SECOND))
    assert blocking_intent(greedy, held, 0) is None
    after, result = apply(greedy, b"key", held, 1000, lambda least: least + 1)
    assert result.error is not None
    assert after.intent == held.intent
    in_order = Op(b"y" * 16, b"key", WRITE_INTENT, tx=TransactionStep(SECOND, waits=True))
    assert blocking_intent(in_order, held, 0) == held.intent


def test_try_abort_decides_once() -> None:
    """TRY_ABORT before COMMIT makes the COMMIT fail. After COMMIT, it reports that the transaction committed."""
    part = TransactionStep(FIRST, b"key", 10, 10, keys=[b"other"])
    ended, result = step(START, TRY_ABORT, part)
    assert result.number == ABORTED
    assert ended.version == 10
    refused, result = step(ended, COMMIT, part, b"new")
    assert result.error is not None
    assert refused.value == b"old"
    done, result = step(START, COMMIT, part, b"new")
    assert result.error is None
    assert done.value == b"new"
    assert step(done, TRY_ABORT, part)[1].number == COMMITTED
    assert step(done, TRY_ABORT, TransactionStep(SECOND, b"key", 10, 10))[1].number == PAST


def test_try_abort_blocks_a_late_commit_although_the_anchor_may_have_been_reclaimed() -> None:
    """TRY_ABORT cannot report an abort then (X6), but the late COMMIT may reach a coordinator with a lower floor."""
    absent = State(0, None, 0, 0)
    part = TransactionStep(FIRST, b"key", 0, 10)
    end = Op(b"e" * 16, b"key", TRY_ABORT, tx=part)
    assert apply(end, b"key", absent, 1000, lambda least: least + 1, floor=10)[1].number == ABORTED
    ended, result = apply(end, b"key", absent, 1000, lambda least: least + 1, floor=11)
    assert result.number == PAST
    assert step(absent, COMMIT, part, b"new", version=0)[1].error is None
    assert step(ended, COMMIT, part, b"new", version=0)[1].error is not None


@pytest.mark.parametrize("ending", ["commit", "resolve", "roll back", "abort"])
@pytest.mark.parametrize("before", [None, ReadFence(b"reader", 3), (b"lock", 6)])
def test_a_key_belongs_to_a_lock_only_if_the_intent_commits(before: KeyFence | None, ending: str) -> None:
    def run(state: State, kind: int, part: TransactionStep, lock: bytes | None = None) -> tuple[State, OpResult]:
        op = Op(next(names).to_bytes(16), b"key", kind, version=10, tx=part, fence=lock and (lock, 7))
        state, result = apply(op, b"key", state, 1000, lambda least: least + 1)
        return state_of(register_of(b"key", ballot(1, 1), state)), result

    names = itertools.count()
    own = TransactionStep(FIRST, b"key", 10)
    state = replace(START, fence=before)
    for _ in range(2):
        state, _ = run(state, WRITE_INTENT, own, b"lock")
    _, refusal = run(state, WRITE_INTENT, TransactionStep(SECOND), b"other")
    assert refusal.error[0] == (WrongFence if before == (b"lock", 6) else VersionConflict).code
    kind = {"commit": COMMIT, "abort": TRY_ABORT}.get(ending, RESOLVE)
    own.committed = ending == "resolve"
    state, _ = run(state, kind, own, b"lock" if kind == COMMIT else None)
    is_owned = ending in ("commit", "resolve") or before == (b"lock", 6)
    assert (state.intent, state.fence_after_rollback, isinstance(state.fence, ReadFence)) == (None, None, not is_owned)
    assert state.fence[:2] == (b"lock", 7)
    assert is_owned or len(state.fence.others) == (before is not None)
