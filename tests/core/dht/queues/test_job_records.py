"""The state machine of a job's record (J1): every transition, from every phase."""

from __future__ import annotations

import itertools

import msgspec
import pytest

from agi.core.dht.jobs.records import NEW, NEXT_PHASES, AttemptId, JobRecord, Phase, Result, checked_step, record_of
from agi.core.dht.protocol.invariants import InvariantViolation

ATTEMPT = AttemptId("worker", 1)
ENTRY = bytes(16)
GATED = Phase.NEW, Phase.BLOCKED
PENDING = *GATED, Phase.QUEUED, Phase.RUNNING


def started(record):
    """The count of attempts would make the states endless."""
    return msgspec.structs.replace(record.started(ATTEMPT), attempts=0)


def each(phases, target):
    return dict.fromkeys(phases, target)


MODEL = {
    JobRecord.blocked: {Phase.NEW: Phase.BLOCKED},
    JobRecord.ready: each(GATED, Phase.QUEUED),
    started: {Phase.QUEUED: Phase.RUNNING},
    lambda record: record.awaiting_retry(ATTEMPT, "error"): {Phase.RUNNING: Phase.QUEUED},
    lambda record: record.finished(Result(True)): each(PENDING, Phase.DONE),
    JobRecord.cancelled: each(PENDING, Phase.CANCELLED),
    lambda record: record.failed("error"): each(PENDING, Phase.DEAD) | each(GATED, Phase.FAILED),
    lambda record: record.stopped_by(("other", bytes(12)), None): each(GATED, Phase.FAILED),
    JobRecord.requeued_if_failed: {Phase.DEAD: Phase.QUEUED},
    JobRecord.dropped: {Phase.DEAD: Phase.FAILED},
    JobRecord.awaited: {},
    lambda record: record.with_progress(ATTEMPT, b"\1"): {},
    lambda record: msgspec.structs.replace(record.held(), hold_revision=1): {},
    lambda record: msgspec.structs.replace(record.released(), hold_revision=2): {},
}
"""Where each transition leads. It leaves any other phase as it is."""


def reachable():
    records = [JobRecord(ENTRY, "normal", 60, stage=stage) for stage in (0, NEW)]
    for old in records:  # Breadth-first: new records are appended during the loop.
        records += {transition(old) for transition in MODEL}.difference(records)
    return records


def test_every_transition_takes_its_step_from_every_state() -> None:
    steps = set()
    for old, (transition, targets) in itertools.product(reachable(), MODEL.items()):
        new = transition(old)
        is_repeated_start = transition is started and old.last_attempt == ATTEMPT
        is_unmarked_drop = transition is JobRecord.dropped and not old.stage  # Only its TTL shows that.
        assert new.phase is (old.phase if is_repeated_start or is_unmarked_drop else targets.get(old.phase, old.phase))
        assert transition(new) == new
        assert record_of(new.encode()) == new
        steps.add((old.phase, new.phase))
    assert steps == {(old, new) for old in Phase for new in {old, *NEXT_PHASES[old]}}


@pytest.mark.violates
def test_only_legal_steps_are_written_and_only_ended_jobs_expire() -> None:
    samples = {record.phase: record for record in reachable() if not record.hold_revision}
    for old, new in itertools.product(samples.values(), repeat=2):
        if old.phase is new.phase:
            assert checked_step(old, new) == (0 if old.phase in PENDING else None)
        elif new.phase in NEXT_PHASES[old.phase]:
            assert checked_step(old, new) == (0 if new.phase in (*PENDING, Phase.DEAD) else 60)
        else:
            with pytest.raises(InvariantViolation, match="J1"):
                checked_step(old, new)
    for record in samples.values():
        assert bool(checked_step(record, record.held())) == record.expires
        if record.phase not in (Phase.NEW, Phase.QUEUED):
            with pytest.raises(InvariantViolation, match="J1"):
                checked_step(None, record)


@pytest.mark.parametrize("linked", [[], [2, 3, True]])
def test_the_records_of_0_17_0_keep_their_bytes(linked) -> None:
    stored = msgspec.msgpack.encode([ENTRY, "low", 60.0, "key", "waiting", 0, None, b"", "", None, "", 0, *linked])
    record = record_of(stored)
    assert record.phase is (Phase.BLOCKED if linked else Phase.QUEUED)
    assert record.encode() == stored
