"""The states of a batch, and the effect of each event."""

from __future__ import annotations

import math
import random
from unittest import mock

import pytest

from agi.core.dht.client.batching.state_machine import (
    MAYBE,
    PAUSE_FIRST_S,
    PAUSE_MAX_S,
    STEPS,
    WAKE_S,
    AskedNode,
    BatchAction,
    BatchEvent,
    BatchKind,
    BatchProgress,
    BatchState,
    NextTry,
)
from agi.core.dht.errors import (
    AccessDenied,
    DHTError,
    LinkClosed,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    TimedOut,
    Truncated,
    Unavailable,
    from_wire,
)
from agi.core.dht.protocol.invariants import InvariantViolation
from agi.core.dht.protocol.registers.consensus import MOVE_AFTER_S, STARTED_TOO_LATE

WAYS = """
    waiting:      replicas_asked -> direct: await        coordinator_asked -> coordinated: await
                  nothing_done -> waiting: try_again     failed -> ended: end
                  replica_behind -> waiting: coordinate_once
    direct:       answered -> ended: end                 failed -> ended: end
                  unclear -> waiting: coordinate         no_room -> waiting: send
    coordinated:  answered -> ended: end                 failed -> ended: end
                  no_room -> waiting: send               not_serving -> waiting: find_serving
                  nothing_done -> waiting: try_again     maybe_done -> waiting: repeat
                  silent -> waiting: coordinate          links_broke -> cut_off: keep
                  undecided -> coordinated: await_first
    cut_off:      process_back -> cut_off: ask_again     coordinator_asked -> coordinated: await
                  maybe_done -> waiting: repeat          failed -> ended: end
"""
"""The transition table, written out independently so that a wrong entry is caught."""

Way = tuple[BatchState, BatchEvent, BatchState, BatchAction]


def ways() -> list[Way]:
    words = WAYS.split()
    found: list[Way] = []
    state = BatchState.WAITING
    while words:
        if words[1] == "->":
            event, _, after, action = words[:4]
            found.append(
                (state, BatchEvent[event.upper()], BatchState[after[:-1].upper()], BatchAction[action.upper()])
            )
            del words[:4]
        else:
            state = BatchState[words.pop(0)[:-1].upper()]
    return found


def batch(kind: BatchKind = BatchKind.PUT, state: BatchState = BatchState.COORDINATED) -> BatchProgress:
    """Returns a batch with its deadline at 10.0, sent to a coordinator at 1.0."""
    made = BatchProgress(kind, 10.0)
    made.state, made.asked = state, AskedNode(1, "n1", "run", 1.0)
    return made


def walk(way: Way) -> None:
    state, event, after, action = way
    moved = batch(state=state)
    assert moved.take(event) is action and moved.state is after


@pytest.mark.parametrize("way", ways(), ids=lambda way: f"{way[0].name}, {way[1].name}")
def test_each_event_causes_its_transition(way: Way) -> None:
    walk(way)


def test_checker_detects_an_incorrect_transition() -> None:
    wrong = {(BatchState.DIRECT, BatchEvent.UNCLEAR): (BatchState.ENDED, BatchAction.END)}
    with mock.patch.dict(STEPS, wrong), pytest.raises(AssertionError):
        for way in ways():
            walk(way)


@pytest.mark.violates
def test_no_other_transition_is_allowed() -> None:
    known = {way[:2] for way in ways()}
    assert known == STEPS.keys()
    for state in BatchState:
        for event in BatchEvent:
            if (state, event) not in known:
                with pytest.raises(InvariantViolation, match=f"{event.name} is invalid .* state {state.name}"):
                    batch(state=state).take(event)


def test_every_batch_state_can_fail_and_ended_is_terminal() -> None:
    for state in BatchState:
        ends = (state, BatchEvent.FAILED) in STEPS
        assert ends == (state is not BatchState.ENDED)
    assert not any(state is BatchState.ENDED for state, _ in STEPS)


# --- classifying failures


@pytest.mark.parametrize(
    ("kind", "error", "others_done", "event"),
    [
        (BatchKind.PUT, OutcomeUnknown("?"), False, BatchEvent.MAYBE_DONE),
        (BatchKind.GET, OutcomeUnknown("?"), False, BatchEvent.FAILED),
        (BatchKind.PUT, AccessDenied("no"), False, BatchEvent.FAILED),
        (BatchKind.GET, Truncated("full"), True, BatchEvent.NO_ROOM),
        (BatchKind.GET, Truncated("full"), False, BatchEvent.NOTHING_DONE),
        (BatchKind.DELETE, NotReady("leaving"), True, BatchEvent.NOT_SERVING),
        (BatchKind.UPDATE, Overloaded("busy"), False, BatchEvent.NOTHING_DONE),
    ],
)
def test_errors_are_classified_by_their_possible_effect(
    kind: BatchKind, error: DHTError, others_done: bool, event: BatchEvent
) -> None:
    assert batch(kind).classify(error, others_done=others_done) is event


def test_only_non_idempotent_writes_wait_for_the_same_process() -> None:
    waits = {kind for kind in BatchKind if batch(kind).classify_lost_links() is BatchEvent.LINKS_BROKE}
    operations = {BatchKind.UPDATE, BatchKind.STEP, BatchKind.WINDOW}
    assert waits == {BatchKind.PUT, BatchKind.DELETE, *operations}
    assert batch(BatchKind.GET).classify_lost_links() is BatchEvent.NOTHING_DONE
    versioned = batch()
    versioned.versions = [7]
    assert versioned.classify_lost_links() is BatchEvent.MAYBE_DONE


def test_batch_fails_over_once_and_plain_writes_never() -> None:
    late = 1.0 + MOVE_AFTER_S
    assert batch(BatchKind.GET).may_move(1.0) and batch(BatchKind.BOUND).may_move(1.0)
    assert not batch(BatchKind.PUT).may_move(late) and not batch(BatchKind.DELETE).may_move(late)
    update = batch(BatchKind.UPDATE)
    assert not update.may_move(late)  # The node does not know when it was asked.
    update.asked.asked_us = 5
    assert update.may_move(late) and not update.may_move(late - 0.01)
    update.move()
    assert not update.may_move(late) and update.unsure and update.late == ("n1",)


# --- retries


def nothing_done(tried: BatchProgress, error: DHTError, now: float, *, others_up: bool = True) -> NextTry | DHTError:
    return tried.after_nothing_done(error, now, 3, random.Random(1), others_up=others_up)


def test_unreachable_node_causes_an_immediate_retry_elsewhere() -> None:
    assert nothing_done(batch(), LinkClosed("gone"), 2.0) == NextTry()
    alone = nothing_done(batch(), LinkClosed("gone"), 2.0, others_up=False)
    assert isinstance(alone, NextTry) and alone.pause_s > 0


def test_retries_stop_when_attempts_or_time_run_out() -> None:
    busy, tried = Overloaded("busy"), batch()
    for _ in range(3):
        assert isinstance(nothing_done(tried, busy, 2.0), NextTry)
    assert nothing_done(tried, busy, 2.0) is busy
    ended = nothing_done(tried, LinkClosed("gone"), 2.0)
    assert type(ended) is Unavailable
    # The last attempt took 5 s, and less time remains.
    assert type(nothing_done(batch(), Unavailable("few"), 6.0)) is TimedOut
    assert type(nothing_done(batch(), StorageFull("full"), 6.0)) is StorageFull
    assert nothing_done(batch(), LinkClosed("gone"), 6.0) == NextTry()
    assert type(nothing_done(batch(), LinkClosed("gone"), 10.0)) is TimedOut


def test_node_whose_clock_was_estimated_is_retried() -> None:
    tried, late, rng = batch(BatchKind.UPDATE), from_wire(*STARTED_TOO_LATE), random.Random(1)
    tried.asked.blurred = True
    assert [tried.after_busy(late, 2.0, 5, rng) for _ in range(6)] == [NextTry(same_node=True)] * 5 + [late]
    assert tried.after_busy(late, 2.0, math.inf, rng) == NextTry(same_node=True) and not tried.tries
    assert type(tried.after_busy(late, 6.0, math.inf, rng)) is TimedOut
    assert tried.after_busy(Overloaded("busy"), 2.0, math.inf, rng).pause_s > 0


def test_backoff_grows_and_fits_the_deadline() -> None:
    tried, rng = batch(), random.Random(1)
    for tries in (0, 3, 50):
        tried.tries = tries
        again = tried.after_pause(Unavailable("few"), 2.0, rng)
        assert isinstance(again, NextTry)
        full = min(PAUSE_MAX_S, PAUSE_FIRST_S * 2**tries)
        assert full / 2 <= again.pause_s <= full * 3 / 2
    assert type(tried.after_pause(Unavailable("few"), 9.9, rng)) is TimedOut


@pytest.mark.parametrize(
    ("kind", "error", "opted_in", "again"),
    [
        (BatchKind.PUT, OutcomeUnknown("few"), False, False),
        (BatchKind.PUT, OutcomeUnknown("few"), True, True),
        (BatchKind.PUT, LinkClosed("gone"), False, False),
        (BatchKind.UPDATE, OutcomeUnknown("few"), False, True),
        (BatchKind.BOUND, LinkClosed("gone"), False, True),
        (BatchKind.UPDATE, LinkClosed("gone"), True, False),  # It is unknown when the node might start it.
    ],
)
def test_write_with_unknown_outcome_is_retried_where_that_is_safe(
    kind: BatchKind, error: DHTError, opted_in: bool, again: bool
) -> None:
    tried = batch(kind)
    found = tried.after_maybe_done(error, 2.0, 3, retry_unknown=opted_in)
    assert isinstance(found, NextTry) == again and tried.unsure
    if isinstance(found, DHTError):
        assert type(found) is OutcomeUnknown and MAYBE in found.message


def test_operation_waits_until_the_lost_node_can_no_longer_start_it() -> None:
    tried = batch(BatchKind.UPDATE)
    tried.asked.asked_us = 5
    found = tried.after_maybe_done(LinkClosed("gone"), 1.25, 3, retry_unknown=False)
    assert found == NextTry(MOVE_AFTER_S - 0.25)
    tried.deadline = 1.5
    assert isinstance(tried.after_maybe_done(LinkClosed("gone"), 1.25, 3, retry_unknown=False), OutcomeUnknown)


def test_put_keeps_its_version_only_while_it_cannot_have_been_superseded() -> None:
    tried = batch()
    tried.versions = [7]
    assert tried.after_maybe_done(LinkClosed("gone"), 2.0, 3, retry_unknown=False) == NextTry()
    assert tried.versions == [7]
    assert isinstance(tried.after_maybe_done(OutcomeUnknown("few"), 2.0, 3, retry_unknown=False), OutcomeUnknown)
    assert not tried.versions


def test_stall_extends_the_deadline_once() -> None:
    tried = batch()
    tried.prolong(9.5, 30.0)
    assert tried.deadline == 9.5 + WAKE_S
    tried.prolong(20.0, 30.0)
    assert tried.deadline == 9.5 + WAKE_S
