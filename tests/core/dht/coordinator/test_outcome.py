"""A register's value records its recent operations. These tests use that log to find the outcome of an operation that
two coordinators may have attempted."""

from __future__ import annotations

import itertools
from dataclasses import dataclass

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from agi.core.dht.errors import VersionConflict
from agi.core.dht.protocol.hlc import HLC
from agi.core.dht.protocol.registers.consensus import (
    ADD,
    HISTORY_OPS,
    IF_EQUALS,
    IF_VERSION,
    NOTHING,
    OUTCOME_FORGOTTEN,
    PUT,
    READ_VALUE,
    RETRY_NOT_EXECUTED,
    STARTED_TOO_LATE,
    UNCONDITIONAL,
    Done,
    State,
    ballot,
    is_reclaimable,
    register_of,
)
from agi.core.dht.protocol.registers.exactly_once import newest_of, outcome
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.wire.messages import Op, OpResult, WireError

OURS = b"ours".ljust(16)


def name(number: int) -> bytes:
    return number.to_bytes(16, "big")


FULL = State(115, b"1", done=tuple(Done(name(number), number, 0) for number in range(100, 100 + HISTORY_OPS)))
NEWEST = FULL.done[-1]
FORGOTTEN = Done(name(99), 99, 0)
REPEATED = replace(NEWEST, version=114)
"""The same operation in a state that was never chosen."""


def op(*, since: int = 99, retry: bool = False, version: int = 0, kind: int = ADD) -> Op:
    condition = IF_VERSION if version else UNCONDITIONAL
    return Op(OURS, b"k", kind, condition, version=version, delta=1, retry=retry, since=since)


@pytest.mark.parametrize(
    ("operation", "state", "seen", "sent", "floor", "late"),
    [
        (op(retry=True), State(), None, 0, 0, True),
        (op(retry=True), State(), None, 0, 99, True),
        (op(), State(), NOTHING, 0, 200, False),
        (op(retry=True), replace(FULL, done=FULL.done[1:]), FORGOTTEN, 90, 0, True),
        (op(since=100, retry=True), FULL, None, 0, 200, True),
        (op(retry=True, version=115), FULL, None, 0, 0, True),
        (op(retry=True, kind=READ_VALUE), FULL, None, 0, 200, True),
        (op(), FULL, None, 0, 0, False),
        (op(), FULL, FORGOTTEN, 101, 0, False),
        (op(), replace(FULL, done=FULL.done[-3:]), None, 114, 200, False),
        (op(), FULL, NEWEST, 90, 0, True),
        (op(retry=True), FULL, NEWEST, 0, 0, False),
    ],
)
def test_operation_is_applied_if_it_cannot_have_been_displaced(
    operation: Op, state: State, seen: Done | None, sent: int, floor: int, late: bool
) -> None:
    assert outcome(operation, state, state, seen, sent, floor, late=late) is None


@pytest.mark.parametrize(
    ("operation", "seen", "sent", "late", "error"),
    [
        (op(), None, 0, True, STARTED_TOO_LATE),
        (op(), FORGOTTEN, 0, True, STARTED_TOO_LATE),
        (op(), FORGOTTEN, 101, True, STARTED_TOO_LATE),
        (op(), FORGOTTEN, 100, True, OUTCOME_FORGOTTEN),
        (op(), FORGOTTEN, 100, False, OUTCOME_FORGOTTEN),
        (op(), NOTHING, 0, True, STARTED_TOO_LATE),
        (op(), REPEATED, 0, True, STARTED_TOO_LATE),
        (op(retry=True), None, 0, False, RETRY_NOT_EXECUTED),
        (op(retry=True), FORGOTTEN, 101, False, RETRY_NOT_EXECUTED),
        (op(retry=True), FORGOTTEN, 100, False, OUTCOME_FORGOTTEN),
        (op(retry=True, version=114), None, 0, False, RETRY_NOT_EXECUTED),
    ],
)
def test_operation_is_refused_if_it_may_have_been_displaced(
    operation: Op, seen: Done | None, sent: int, late: bool, error: WireError
) -> None:
    assert outcome(operation, FULL, FULL, seen, sent, 0, late=late) == OpResult(error=error)


@pytest.mark.parametrize(
    ("operation", "seen", "sent", "late"),
    [(op(), None, 0, True), (op(), NOTHING, 0, True), (op(), NOTHING, 100, False), (op(retry=True), None, 0, False)],
)
def test_operation_is_refused_if_its_register_may_have_been_reclaimed(
    operation: Op, seen: Done | None, sent: int, late: bool
) -> None:
    assert outcome(operation, State(), State(), seen, sent, 100, late=late) is not None


def test_refusals_are_logged_and_evicted_like_successes() -> None:
    refused = replace(FULL, done=(*FULL.done[1:], Done(OURS, -116, VersionConflict.code)))
    result = outcome(op(), refused, refused, None, 0, 0, late=False)
    assert result is not None
    assert result.error is not None
    assert (result.error[0], result.version) == (VersionConflict.code, 115)
    oldest = replace(FULL, done=(Done(name(100), -100, VersionConflict.code), *FULL.done[1:]))
    assert outcome(op(since=99, retry=True), oldest, oldest, None, 0, 0, late=True) is not None
    assert outcome(op(since=100, retry=True), oldest, oldest, None, 0, 0, late=True) is None
    absent = replace(refused, value=None)
    assert is_reclaimable(register_of(b"k", ballot(0, 1), absent), 116)
    assert not is_reclaimable(register_of(b"k", ballot(0, 1), absent), 115)


def test_earlier_operations_in_the_same_round_displace_nothing() -> None:
    later = tuple(Done(name(number), number, 0) for number in range(200, 200 + HISTORY_OPS))
    assert outcome(op(), replace(FULL, done=later), FULL, NEWEST, 0, 0, late=True) is None
    shifted = replace(FULL, done=(Done(OURS, 100, 7), *FULL.done[1:]))
    found = outcome(op(), replace(shifted, done=later), shifted, NEWEST, 0, 0, late=True)
    assert found is not None
    assert found.number == 7


def test_logged_operation_is_found_by_its_id() -> None:
    state = replace(FULL, done=(*FULL.done[:-1], Done(OURS, 115, 7)))
    for late in (False, True):
        result = outcome(op(retry=True), state, state, None, 0, 0, late=late)
        assert result is not None
        assert (result.version, result.number, result.error) == (115, 7, None)


@dataclass
class Coordinator:
    """A coordinator that has the operation. It may start from any previously chosen state."""

    operation: Op
    hlc: HLC
    seen: Done | None = None
    sent: int = 0
    judged: int = 0
    has_applied: bool = False

    def tick(self, above: int) -> int:
        self.hlc.observe(above)
        return self.hlc.tick(0)

    def propose(self, state: State, floor: int, *, late: bool) -> tuple[State, OpResult]:
        """Returns the state that it would choose, and its answer in that case."""
        result = outcome(self.operation, state, state, self.seen, self.sent, floor, late=late)
        if result is not None:
            return state, result
        self.seen = newest_of(state)
        after, result = apply(self.operation, b"k", state, 0, self.tick)
        if after.version != state.version:
            self.sent = self.sent or after.version
        return after, result


def effect(state: State) -> bool:
    return any(done.name == OURS and done.version > 0 for done in state.done)


steps = st.lists(
    st.tuples(
        st.sampled_from(["others", "first", "second", "taken"]),
        st.sampled_from([1, HISTORY_OPS - 1, HISTORY_OPS, HISTORY_OPS + 1, 2 * HISTORY_OPS]),
        st.sampled_from([False, False, True]),
    ),
    min_size=4,
    max_size=10,
)
TIMES = {"clocks": (200, 0, 0), "ahead": 200, "moves_at": 1, "old": False}


@settings(max_examples=500)
@example(  # The first sends it with a version far ahead, based on an old state, and then comes late.
    steps=[("first", 1, True), ("second", 1, False), ("others", HISTORY_OPS + 1, False), ("first", 1, False)],
    before=1,
    by_value=False,
    **TIMES,
)
@example(  # The first applies it but does not learn that, and then finds it displaced.
    steps=[("first", 1, False), ("others", 2 * HISTORY_OPS, False), ("first", 1, False), ("second", 1, False)],
    before=1,
    by_value=False,
    **TIMES,
)
@example(  # The second refuses it. Then the value is the same as before.
    steps=[("others", 1, False), ("second", 1, False), ("others", 1, False), ("first", 1, False)],
    before=1,
    by_value=True,
    **TIMES,
)
@example(  # As above, but the refusal has left the operation log.
    steps=[("others", 1, False), ("second", 1, False), ("others", HISTORY_OPS + 1, False), ("first", 1, False)],
    before=1,
    by_value=True,
    **TIMES,
)
@given(
    steps=steps,
    clocks=st.tuples(*[st.sampled_from([0, 10, 40, 200])] * 3),
    before=st.sampled_from([0, 1, HISTORY_OPS, HISTORY_OPS + 5]),
    ahead=st.sampled_from([1, 200]),
    moves_at=st.integers(0, 4),
    old=st.booleans(),
    by_value=st.booleans(),
)
def test_operation_takes_effect_once_with_any_two_coordinators_and_clocks(
    steps: list[tuple[str, int, bool]],
    clocks: tuple[int, int, int],
    before: int,
    ahead: int,
    moves_at: int,
    old: bool,
    by_value: bool,
) -> None:
    first, second, others = (HLC(clock) for clock in clocks)
    number = floor = 0
    chain = [State()]

    def other(count: int) -> None:
        nonlocal number
        for _ in range(count):
            number += 1
            write = Op(name(number), b"k", PUT, value=b"%d" % (number % 2))
            chain.append(apply(write, b"k", chain[-1], 0, lambda above: max(others.tick(0), above + 1))[0])

    other(before)
    since = 0 if old else first.tick(0)
    first.tick(0, ahead)  # These are the coordinator's other operations since the client heard its clock.

    def ours(retry: bool) -> Op:
        if by_value:
            return Op(OURS, b"k", PUT, IF_EQUALS, b"x", expected=b"1", retry=retry, since=since)
        return Op(OURS, b"k", PUT, value=b"x", retry=retry, since=since)

    one = Coordinator(ours(False), first)
    two = Coordinator(ours(True), second)
    refused = False
    for at, (what, count, stale) in enumerate(steps):
        moved = at >= moves_at
        if what == "others":
            other(count)
        elif what == "taken":
            floor = max(floor, chain[-1].version, *(abs(done.version) for done in chain[-1].done), 0) + 1
            for clock in (first, second, others):
                clock.observe(floor)
            chain += [replace(chain[-1], version=floor, value=None), State()]
        elif what == "first" or moved:
            coordinator = one if what == "first" else two
            coordinator.judged = max(coordinator.judged, len(chain) - 1 - (count if stale else 0))
            after, result = coordinator.propose(chain[coordinator.judged], floor, late=moved)
            if coordinator.judged != len(chain) - 1:
                continue  # Acceptors refuse it, because they have promised a higher ballot since.
            if after is not chain[-1]:
                coordinator.has_applied |= effect(after)
                chain.append(after)
            assert not (coordinator.has_applied and result.error in (STARTED_TOO_LATE, RETRY_NOT_EXECUTED))
            if coordinator is two and result.error is not None and result.error[0] == VersionConflict.code:
                refused = True  # The caller learns of the refusal.
    effects = sum(effect(now) and not effect(was) for was, now in itertools.pairwise(chain))
    assert effects <= (0 if refused else 1)
