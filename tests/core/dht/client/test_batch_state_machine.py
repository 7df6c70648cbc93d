"""The states of a batch, and the effect of each event."""

from __future__ import annotations

import math
from unittest import mock

import pytest

from agi.core.dht.client import timing
from agi.core.dht.client.batching.state_machine import (
    STEPS,
    AskedNode,
    BatchAction,
    BatchEvent,
    BatchKind,
    BatchProgress,
    BatchState,
    Stamp,
)
from agi.core.dht.client.timing import WAKE_S
from agi.core.dht.config.schema import NetworkConfig
from agi.core.dht.coordinator.requests import HEDGE_S
from agi.core.dht.errors import (
    AccessDenied,
    DHTError,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Truncated,
)
from agi.core.dht.protocol.invariants import InvariantViolation
from agi.core.dht.protocol.registers.consensus import MOVE_AFTER_S
from agi.core.dht.protocol.registers.fair_queue import HELD_S
from agi.core.dht.protocol.replication.quorum import TIE_S
from agi.core.dht.protocol.timers import TICK_S

WAYS = """
    waiting:      replicas_asked -> direct: await        coordinator_asked -> coordinated: await
                  nothing_done -> waiting: try_again     failed -> ended: end
                  replica_behind -> waiting: coordinate
    direct:       answered -> ended: end                 failed -> ended: end
                  unclear -> waiting: coordinate         no_room -> waiting: send
                  superseded -> waiting: rewrite
    coordinated:  answered -> ended: end                 failed -> ended: end
                  no_room -> waiting: send
                  nothing_done -> waiting: try_again     maybe_done -> waiting: repeat
                  silent -> waiting: coordinate          links_broke -> cut_off: keep
                  superseded -> waiting: rewrite
    cut_off:      process_back -> cut_off: ask_again     coordinator_asked -> coordinated: await
                  maybe_done -> waiting: repeat          failed -> ended: end
                  silent -> waiting: coordinate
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
    made.state = state
    made.asked = AskedNode(1, "n1", "run", 1.0)
    return made


def walk(way: Way) -> None:
    state, event, after, action = way
    moved = batch(state=state)
    assert moved.take(event) is action
    assert moved.state is after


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
        (BatchKind.DELETE, NotReady("leaving"), True, BatchEvent.NOTHING_DONE),
        (BatchKind.UPDATE, Overloaded("busy"), False, BatchEvent.NOTHING_DONE),
    ],
)
def test_errors_are_classified_by_their_possible_effect(
    kind: BatchKind, error: DHTError, others_done: bool, event: BatchEvent
) -> None:
    assert batch(kind).classify(error, others_done=others_done) is event


def test_only_non_idempotent_writes_wait_for_the_same_process() -> None:
    waits = {kind for kind in BatchKind if batch(kind).classify_lost_links() is BatchEvent.LINKS_BROKE}
    operations = {BatchKind.UPDATE, BatchKind.TX_STEP}
    assert waits == {BatchKind.PUT, BatchKind.DELETE, *operations}
    assert batch(BatchKind.GET).classify_lost_links() is BatchEvent.NOTHING_DONE
    versioned = batch()
    versioned.stamp = Stamp([7], 1, 0)
    assert versioned.classify_lost_links() is BatchEvent.MAYBE_DONE


@pytest.mark.parametrize(
    ("kind", "asked_us", "has_reply", "at"),
    [
        (BatchKind.GET, 0, False, -math.inf),
        (BatchKind.IDEMPOTENT_UPDATE, 0, False, -math.inf),
        (BatchKind.PUT, 0, True, math.inf),
        (BatchKind.DELETE, 0, False, math.inf),
        (BatchKind.UPDATE, 0, True, -math.inf),
        (BatchKind.UPDATE, 0, False, math.inf),  # It is unknown when the node might start it.
        (BatchKind.UPDATE, 5, False, 1.0 + MOVE_AFTER_S),
    ],
)
def test_a_batch_is_resent_only_when_that_is_safe(kind, asked_us, has_reply, at) -> None:
    tried = batch(kind)
    tried.asked.asked_us = asked_us
    assert tried.safe_to_resend_at(has_reply=has_reply) == at


def test_a_plain_write_with_versions_can_fail_over() -> None:
    tried = batch()
    tried.stamp = Stamp([7], 1, 0)
    assert tried.safe_to_resend_at(has_reply=False) == -math.inf
    tried.move()
    assert tried.moved
    assert tried.unsure
    assert tried.late == ("n1",)


def test_timings_keep_their_order() -> None:
    assert timing.FALLBACK_AFTER_S < timing.READ_LATE_MAX_S <= timing.SILENT_S < MOVE_AFTER_S < timing.PUT_LATE_S
    assert NetworkConfig().timeout_ms / 1000 > timing.PUT_LATE_S + timing.REPLY_S + timing.MARGIN_S
    assert max(HEDGE_S, TIE_S, HELD_S) + TICK_S < timing.SILENT_S


def test_stall_extends_the_deadline_once() -> None:
    tried = batch()
    tried.prolong(9.5, 30.0)
    assert tried.deadline == 9.5 + WAKE_S
    tried.prolong(20.0, 30.0)
    assert tried.deadline == 9.5 + WAKE_S
