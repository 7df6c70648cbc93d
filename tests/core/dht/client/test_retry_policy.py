"""Which failures are retried, how often, and after which pause."""

import math
import random

import pytest

from agi.core.dht.errors import (
    AccessDenied,
    DHTError,
    LinkClosed,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Reason,
    StorageFull,
    TimedOut,
    Unavailable,
    from_wire,
    reason_of,
    to_wire,
    with_reason,
)
from agi.core.dht.protocol.registers import consensus
from agi.core.dht.runtime.retry_policy import NO_FAILURES, PAUSE_FIRST_S, PAUSE_MAX_S, RetryPolicy


def retried(error, left_s=10.0, *, retries=3, refusals=math.inf, is_idempotent=True, **facts):
    """Returns the pauses before the retries of a request that keeps failing, and its final error."""
    policy = RetryPolicy(retries, refusals, rng=random.Random(1))
    failures = NO_FAILURES
    pauses = []
    while True:
        retry = policy.decide(error, failures, left_s - sum(pauses), is_idempotent=is_idempotent, **facts)
        if isinstance(retry, DHTError):
            return pauses, retry
        failures = retry.failures
        pauses.append(retry.pause_s)


@pytest.mark.parametrize(
    ("error", "facts", "count", "final"),
    [
        (AccessDenied(), {}, 0, AccessDenied),
        (Unavailable(), {}, 3, Unavailable),
        (Unavailable(), {"took_s": 11}, 0, TimedOut),
        (LinkClosed(), {"took_s": 11}, 3, Unavailable),
        (LinkClosed(), {"left_s": 0}, 0, TimedOut),
        (StorageFull(), {}, 1, StorageFull),
        (StorageFull(), {"took_s": 11}, 0, StorageFull),
        (Overloaded(), {"refusals": 2}, 2, Overloaded),
        (OutcomeUnknown(), {}, 3, OutcomeUnknown),
        (OutcomeUnknown(), {"is_idempotent": False}, 0, OutcomeUnknown),
    ],
)
def test_retries_stop_when_attempts_or_time_run_out(error, facts, count, final):
    pauses, ended = retried(error, **facts)
    assert (len(pauses), type(ended)) == (count, final)


@pytest.mark.parametrize(
    "error",
    [
        Overloaded(),
        NotReady(),
        *(with_reason(each, Unavailable()) for each in (Reason.NOT_CONNECTED, Reason.CALL_EXPIRED)),
    ],
)
def test_some_failures_are_retried_until_the_deadline(error):
    assert 9 < sum(retried(error, retries=0)[0]) < 10


def test_a_retry_is_immediate_if_waiting_cannot_help():
    assert not any(retried(LinkClosed(), has_other_node=True)[0])
    assert all(retried(LinkClosed())[0])
    first, *later = retried(with_reason(Reason.CALL_EXPIRED, Unavailable()))[0]
    assert not first
    assert all(later)


def test_backoff_grows():
    for tries, pause_s in enumerate(retried(Unavailable(), retries=8)[0], 1):
        assert 0.5 <= pause_s / min(PAUSE_MAX_S, PAUSE_FIRST_S * 2**tries) <= 1.5


@pytest.mark.parametrize(
    "wire", [consensus.STARTED_TOO_LATE, consensus.OUTCOME_FORGOTTEN, to_wire(consensus.past_deadline_error())]
)
def test_a_reason_is_read_from_its_code(wire):
    code, _, needed, reason = wire
    assert reason_of(from_wire(code, "reworded", needed, reason)) is reason_of(from_wire(*wire)) is not Reason.NONE
    assert from_wire(*wire).answered == 0
