"""A job queue's head record: each command alone, and all of them against a model."""

from __future__ import annotations

import pytest
from queue_model import PiecesAndHead, do_all_jobs

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.formats.chunked_list import PIECE
from agi.core.dht.protocol.registers.consensus import QUEUE, UNCONDITIONAL, State
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.registers.queues import (
    AddJobs,
    JobsDue,
    NextJobs,
    WorkersLeft,
    answer_of,
    head_of,
    pack,
)
from agi.core.dht.protocol.wire.messages import Op


@pytest.mark.parametrize("seed", range(8))
def test_every_job_completes_under_random_commands(seed: int) -> None:
    do_all_jobs(seed)


def test_jobs_start_in_order_however_long_the_queue_is() -> None:
    store = PiecesAndHead(1, faults=False)
    jobs = [b"%08d" % number for number in range(3000)]
    for job in jobs:
        store.add(job)
    assert len(store.value or b"") < 20_000
    for number, job in enumerate(jobs):
        taken = store.take("w", number).taken[0]
        assert store.job(taken) == job
        store.do(NextJobs("w", ends=[taken.claim]))
    assert not head_of(store.value).runs


def test_partly_claimed_chunk_stays_in_the_head() -> None:
    store = PiecesAndHead(3, faults=False)
    store.add(*[b"old"] * 10, apart=True)
    store.add(*[b"old"] * 5, apart=True)
    store.do(NextJobs("dies", list(range(10))))
    taken = store.do(NextJobs("lives", [1])).taken[0]
    store.do(WorkersLeft(["dies"]))
    for _ in range(60):
        store.add(*[b"new"] * 5, apart=True)
    assert any(run.level > PIECE for run in head_of(store.value).runs)
    store.do(NextJobs("lives", ends=[taken.claim]))
    assert taken.run.id in store.pieces


def test_jobs_of_a_dead_worker_are_requeued_at_the_front() -> None:
    store = PiecesAndHead(4, faults=False)
    store.add(b"1", b"2", b"3")
    store.do(NextJobs("dies", [1, 2]))
    assert store.do(NextJobs("ends", [1])).taken[0].tries == 0
    store.do(WorkersLeft(["dies"]))
    store.do(WorkersLeft(["ends"], died=False))
    found = [store.do(NextJobs("w", [number])).taken[0] for number in range(3)]
    assert [(store.job(taken), taken.tries) for taken in found] == [(b"3", 0), (b"1", 1), (b"2", 1)]


def test_late_command_completes_no_other_job() -> None:
    store = PiecesAndHead(7, faults=False)
    store.add(b"1", b"2")
    taken = store.do(NextJobs("w", [1])).taken[0]
    store.do(NextJobs("w", ends=[taken.claim]))
    assert store.job(store.do(NextJobs("w", [1])).taken[0]) == b"2", "the worker does not know of this one"
    assert store.do(NextJobs("w", ends=[taken.claim])).lost == [1]
    assert store.do(NextJobs("w", back=[1])).ready == 1


def test_each_job_wakes_a_worker_and_each_worker_wakes_the_next() -> None:
    store = PiecesAndHead(5, faults=False)
    for worker in ("a", "b", "c", "d"):
        store.do(NextJobs(worker, [1], waits=True))
    assert store.do(AddJobs(b"1", [b"1", b"2"])).wake == ["a", "b"]
    assert store.do(AddJobs(b"1", [b"1", b"2"])).wake == ["a", "b"], "the first reply may have been lost"
    assert store.do(NextJobs("b", [2])).wake == ["c"], "a may have died"
    assert store.do(AddJobs(b"1", [b"1", b"2"])).wake == ["a", "c"], "b has answered, and d is not needed"
    assert store.do(JobsDue(5)).wake == ["d"]


def test_a_worker_sweeps_for_delayed_jobs_when_the_first_is_due() -> None:
    store = PiecesAndHead(6, faults=False)
    store.do(JobsDue(10_000))
    store.do(JobsDue(20_000))
    store.now_ms = 9000
    assert not store.do(NextJobs("a", [1])).sweep
    store.now_ms = 10_000
    first = store.do(NextJobs("a", [1])).sweep
    assert first
    store.do(JobsDue(10_000))
    answer = store.do(NextJobs("b", [1]))
    assert not answer.sweep, "a is sweeping, but may crash"
    assert 15_000 <= answer.next_sweep_ms < 16_000, "a is sweeping, but may crash"
    store.now_ms = 1000
    assert store.do(NextJobs("b", [1])).sweep, "a clock that was ahead delays no sweep"
    store.now_ms += 6000
    assert store.do(NextJobs("b", [1])).sweep, "a has died"
    store.do(JobsDue(0, first))
    store.now_ms += 6000
    last = store.do(NextJobs("b", [1])).sweep
    assert last > first, "a's sweep is complete, but b crashed during its own"
    store.do(JobsDue(0, last))
    store.now_ms += 6000
    assert not store.do(NextJobs("b", [1])).sweep


def test_coordinator_applies_queue_commands_idempotently() -> None:
    def op(command: bytes) -> Op:
        return Op(bytes(16), b"q", QUEUE, UNCONDITIONAL, command)

    state, result = apply(op(pack(AddJobs(b"1", [b"job"]))), b"q", State(), 5, lambda version: version + 1)
    assert state.value is not None
    assert answer_of(result.record or b"").ready == 1
    again, result = apply(op(pack(AddJobs(b"1", [b"job"]))), b"q", state, 5, lambda version: version + 1)
    assert again.value == state.value
    assert answer_of(result.record or b"").ready == 1
    for value, command in ((b"other things", pack(NextJobs("w"))), (None, b"no command")):
        same, result = apply(op(command), b"q", State(1, value), 5, lambda version: version + 1)
        assert same.value == value
        assert result.error is not None
        assert result.error[0] == InvalidRequest.code
