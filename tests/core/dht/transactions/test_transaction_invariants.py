"""A node or client refuses to break a transaction rule through a bug of its own, but no request can make it do so."""

from __future__ import annotations

import itertools
import random
from unittest import mock

import pytest
from cluster import Cluster
from msgspec.structs import replace

from agi.core.dht.protocol.invariants import InvariantViolation
from agi.core.dht.protocol.registers import transactions
from agi.core.dht.protocol.registers.consensus import COMMIT, FORGET, PUT, TRY_ABORT, WRITE_INTENT, Intent, State
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.protocol.wire.messages import Op, OpResult, TransactionStep
from agi.core.dht.transactions.attempt import Attempt

pytestmark = [pytest.mark.usefixtures("two_phases"), pytest.mark.violates]
FIRST = b"1" * 16
SECOND = b"2" * 16
START = State(10, b"old", 0, 1)
WITH_INTENT = replace(START, intent=Intent(FIRST, b"anchor", 5, 5, b"new"))
WRITES = {b"a": NewValue(b"1"), b"b": NewValue(b"1")}


def run(state: State, kind: int, step: TransactionStep | None, tick=lambda above: above + 1) -> tuple[State, OpResult]:
    return apply(Op(b"o" * 16, b"key", kind, version=10, tx=step), b"key", state, 1000, tick)


def test_a_write_cannot_drop_an_intent() -> None:
    with pytest.raises(InvariantViolation, match="X4: a write"):
        run(WITH_INTENT, PUT, None)


def test_a_lock_cannot_replace_another_transactions_intent() -> None:
    with pytest.raises(InvariantViolation, match="X4: a step"):
        run(WITH_INTENT, WRITE_INTENT, TransactionStep(SECOND, waits=True))


def test_an_aborted_transaction_cannot_commit() -> None:
    step = TransactionStep(FIRST, b"key", 10, 10)
    aborted, _ = run(START, TRY_ABORT, step)
    with mock.patch.object(transactions, "_check"), pytest.raises(InvariantViolation, match="X3: a commit"):
        run(aborted, COMMIT, step)


def test_an_abort_cannot_leave_a_marker_that_a_commit_would_pass() -> None:
    with pytest.raises(InvariantViolation, match="X3: an abort marker"):
        run(START, TRY_ABORT, TransactionStep(FIRST, b"key", 10, 20), tick=lambda above: 20)


def test_arbitrary_requests_violate_nothing() -> None:
    rng = random.Random(1)
    state = START
    accepted = set()
    for number in range(10_000):
        kind = rng.randrange(FORGET + 1)
        version = rng.choice((0, state.version))
        since = rng.choice((0, state.version, state.version + 9))
        step = TransactionStep(rng.choice((FIRST, SECOND)), b"key", version, since, rng.choice(([], [FIRST, SECOND])))
        step.committed, step.keeps, step.deletes, step.waits, step.beat = (rng.random() < 0.3 for _ in range(5))
        op = Op(b"%016d" % number, b"key", kind, value=b"1", version=version, ttl_ms=rng.choice((0, 3)))
        op.retry = rng.random() < 0.3
        op.tx = step if kind >= WRITE_INTENT else None
        if transactions.blocking_intent(op, state, number) is None:
            state, result = apply(op, b"key", state, number, lambda above: above + 1)
            accepted.add((kind, result.error is None))
    assert accepted >= {*itertools.product((WRITE_INTENT, COMMIT), (False, True)), (PUT, True), (TRY_ABORT, True)}


async def test_an_attempt_cannot_commit_without_its_intents() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
        with mock.patch.object(Attempt, "_write_intents"), pytest.raises(InvariantViolation, match="X1"):
            await attempt.finish(WRITES)
        assert await client.get("a") is None


async def test_an_attempt_cannot_commit_after_its_rollback() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
        await attempt.lock_keys(WRITES)
        attempt.release()
        await attempt.resolving
        with pytest.raises(InvariantViolation, match="X4: an attempt"):
            await attempt.finish(WRITES)
        assert await client.get_many(["a", "b"]) == {"a": None, "b": None}


async def test_an_attempt_cannot_roll_back_after_its_commit() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        attempt = client._steps.new_attempt(0, client._steps.monotonic() + 10)
        await attempt.finish(WRITES)
        attempt._intents.keys = {b"b": None}
        with pytest.raises(InvariantViolation, match="X4: a committed"):
            attempt.release()
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}
