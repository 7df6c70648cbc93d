"""Job queue mutants. Each breaks one of the rules Q1 to Q20 (design/protocol.md), and must be caught.

A model (queue_model.py) catches the bugs in the head record. Those in producers and workers need a simulated cluster or
a small real one.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any
from unittest import mock

import msgspec
import queue_crashes as crashes
import queue_flow as flow
import queue_scenarios as scenarios
from cluster import Cluster
from queue_model import do_all_jobs

from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.queue_api import adding as calls
from agi.core.dht.client.queue_api import job as job_calls
from agi.core.dht.client.queue_api.map_outcomes import MapOutcomes
from agi.core.dht.client.queues.consumer import Consumer
from agi.core.dht.client.queues.deliveries import Delivery
from agi.core.dht.client.queues.isolation import CrashSuspect
from agi.core.dht.client.queues.lease_keeper import KeptLease
from agi.core.dht.client.queues.work_loop import WorkLoop
from agi.core.dht.client.queues.worker import QueueWorker
from agi.core.dht.jobs import backup
from agi.core.dht.protocol.formats import chunked_list
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.protocol.registers import queue_transitions as queue
from agi.core.dht.protocol.registers import slot_table
from agi.core.dht.protocol.registers.queues import (
    AddJobs,
    ChunkStored,
    InFlightJob,
    JobClaim,
    JobsDue,
    NextJobs,
    QueueHead,
)
from agi.core.dht.protocol.registers.transaction_terms import ReadValue
from agi.core.dht.queues import leases, outbox
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import LoadedJob, QueueSteps
from lab.workloads.queues import BURSTS_EVERY, run_queues

Plant = Callable[[], AbstractContextManager[Any]]
Catch = Callable[[int], None]
"""Raises AssertionError, or any other error, if it notices something."""


@contextlib.contextmanager
def requiring_polls():
    """Fails unless a map polls. A mock would keep the simulated clients alive beyond their run."""
    poll = MapOutcomes._poll
    polls = []

    async def counted(self):
        polls.append(None)
        await poll(self)

    with mock.patch.object(MapOutcomes, "_poll", counted):
        yield
    assert polls, "no map was busy"


def simulated(seed: int) -> None:
    report = run_queues(seed)
    assert not report.findings, str(report)


def in_bursts(seed: int) -> None:
    simulated(BURSTS_EVERY * seed)


def hears_at_once(_: int) -> None:
    """Checks that an idle worker receives a new job promptly."""

    async def scenario() -> None:
        async with Cluster(3) as cluster:
            jobs = (await cluster.client()).queue("jobs")
            others = (await cluster.client()).queue("jobs")
            taking = asyncio.create_task(jobs.take())
            await asyncio.sleep(0.3)
            await others.add(b"job")
            async with asyncio.timeout(2):
                assert await taking is not None

    asyncio.run(scenario())


def stops_in_time(_: int) -> None:
    """Checks that a worker that cannot renew its lease stops its job before another worker gets it."""

    async def scenario() -> None:
        async with Cluster(3) as cluster:
            first = await cluster.client()
            second = await cluster.client()
            works = False

            async def function(body: bytes) -> None:
                nonlocal works
                works = True
                try:
                    await asyncio.sleep(60)
                finally:
                    works = False

            queue = first.queue("jobs", lease=1)
            await queue.add(b"job")
            working = asyncio.create_task(queue.work(function))
            await asyncio.sleep(0.2)
            assert works
            with mock.patch.object(queue._working.store, "put", lambda *_, **__: asyncio.sleep(60)):
                assert await second.queue("jobs", lease=1).take(timeout=10) is not None
                assert not works, "two workers do one job"
            working.cancel()

    asyncio.run(scenario())


def dies_while_it_fails(_: int) -> None:
    """Checks that no job is lost if a worker crashes while reporting a failure."""

    async def scenario() -> None:
        async with Cluster(3) as cluster:
            queue = (await cluster.client()).queue("jobs")
            await queue.add(b"job")
            job = await queue.take()
            assert job is not None
            with mock.patch.object(queue._working.store, "put", lambda *_, **__: asyncio.sleep(60)):
                failing = asyncio.create_task(job.fail("why", delay=5))
                await asyncio.sleep(0.2)
                failing.cancel()
            status = await queue.status()
            assert len(status.running) + status.delayed == 1, "it is gone"

    asyncio.run(scenario())


def gives_back_what_it_does_not_know(_: int) -> None:
    """Checks that a job that a delayed command claimed for a live worker is redelivered."""

    async def scenario() -> None:
        async with Cluster(3) as cluster:
            first = await cluster.client()
            second = await cluster.client()
            queue = first.queue("jobs", lease=1)
            await queue.add_many([b"known", b"unknown"])
            job = await queue.take()
            assert job is not None
            await queue._working.change(NextJobs(job._delivery.worker.name, [99]))
            assert await second.queue("jobs").take(timeout=2) is not None

    asyncio.run(scenario())


def worker_unnamed() -> AbstractContextManager[Any]:
    """Q1: the write that takes a job names its worker. Here it only returns the job."""
    take = queue._take

    def careless(head: QueueHead, *rest: Any) -> InFlightJob | None:
        taken = take(head, *rest)
        head.taken = [each for each in head.taken if each is not taken]
        return taken

    return mock.patch.object(queue, "_take", careless)


def addition_unknown() -> AbstractContextManager[Any]:
    """Q2: a retried add is deduplicated. Here it adds the job again."""

    def careless(head: QueueHead, *rest: Any) -> None:
        head.added = []
        queue._add_jobs(head, *rest)

    return mock.patch.dict(queue._CHANGES, {AddJobs: careless})


def slots_are_ignored() -> AbstractContextManager[Any]:
    """Q2: an addition is recognised by its slot. Here only by its id, which a burst of others displaces."""
    return mock.patch.object(slot_table, "has_seen", lambda *_: False)


def relay_is_cut_short() -> AbstractContextManager[Any]:
    """Q12: a relay that is stopped finishes its current entry. Here it ends at once."""
    return mock.patch.object(outbox, "RELAY_CANCEL_TIMEOUT_S", 0.0)


def number_is_enough() -> AbstractContextManager[Any]:
    """Q2: finishing a job specifies the attempt. Here the worker's number is enough."""
    return mock.patch.object(InFlightJob, "claim", property(lambda taken: JobClaim(taken.number, b"", 0)))


def unknown_job_stays() -> AbstractContextManager[Any]:
    """Q2: a worker releases unknown jobs that the head record assigns to it. Here it only renews its lease."""

    async def careless(self: QueueWorker) -> None: ...

    return mock.patch.object(QueueWorker, "_requeue_abandoned", careless)


def ended_before_stored() -> AbstractContextManager[Any]:
    """Q3: a job's next attempt is stored before the current one ends. Here it is stored afterwards."""
    fail = QueueSteps.fail

    async def careless(self: QueueSteps, job: LoadedJob, error: str, delay_s: float) -> bool:
        had = await self._remove_job(job.worker, job.claim)
        await fail(self, job, error, delay_s)
        return had

    return mock.patch.object(QueueSteps, "fail", careless)


def named_before_stored() -> AbstractContextManager[Any]:
    """Q3: a chunk is stored before the head record references it. Here it is stored a moment later."""
    put = ClientQueueStore.put

    async def careless(self: ClientQueueStore, items: Any, ttl_s: float | None = None, **options: Any) -> None:
        async def later() -> None:
            await asyncio.sleep(0.1)
            await put(self, items, ttl_s, **options)

        if ":piece:" in next(iter(items)):
            self.later(later())
        else:
            await put(self, items, ttl_s, **options)

    return mock.patch.object(ClientQueueStore, "put", careless)


def piece_goes_early() -> AbstractContextManager[Any]:
    """Q4: a chunk is kept while it contains a running job. Here it is deleted with its last waiting job."""
    return mock.patch.object(
        queue, "_unreferenced", lambda head, pieces: sorted(pieces - {run.id for run in head.runs})
    )


def begun_pieces_move() -> AbstractContextManager[Any]:
    """Q5: only untouched chunks move to an index. Here the first one moves too."""

    def careless(held: list[Segment], _: object) -> list[Segment]:
        first = held[: chunked_list.FOLD]
        return first if len({max(PIECE, run.level) for run in first}) == 1 else []

    return mock.patch.object(chunked_list, "_neighbours", careless)


def overtaken_chunks_move() -> AbstractContextManager[Any]:
    """Q5: only untouched chunks move to an index. Here others do, once a load has put jobs in front of them."""
    return mock.patch.object(QueueHead, "partly_taken_chunks", lambda _: set())


def whole_run_replaced() -> AbstractContextManager[Any]:
    """Q6: a new chunk replaces exactly the jobs that it contains. Here it replaces their whole segment."""
    put_in_place = chunked_list.put_in_place

    def careless(held: list[Segment], old: list[Segment], new: Segment) -> bool:
        for place, run in enumerate(held):
            if len(old) == 1 and run.id == old[0].id and run.level < PIECE:
                held[place] = new
                return True
        return put_in_place(held, old, new)

    return mock.patch.object(queue, "put_in_place", careless)


def late_writer_deletes() -> AbstractContextManager[Any]:
    """Q6: only its writer's first command may delete a chunk. Here a retry does too."""

    def careless(head: QueueHead, command: ChunkStored, now_ms: int, answer: Any) -> None:
        if head.moves != command.name:
            answer.gone.append(command.new.id)
        queue._chunk_stored(head, command, now_ms, answer)

    return mock.patch.dict(queue._CHANGES, {ChunkStored: careless})


def lost_worker_goes_on() -> AbstractContextManager[Any]:
    """Q7: a worker stops its jobs before its lease is over. Here it only takes no more."""

    def careless(self: QueueWorker) -> None:
        self.lost = self.ended = True

    return mock.patch.object(QueueWorker, "_lose", careless)


def lease_only_expires() -> AbstractContextManager[Any]:
    """Q7: a worker that does not renew its lease is dead. Here only one whose lease has expired."""
    lease_of = leases.lease_of
    return mock.patch.object(
        leases, "lease_of", lambda value: msgspec.structs.replace(lease_of(value), lease_s=math.inf)
    )


def nobody_told_of_delay() -> AbstractContextManager[Any]:
    """Q8: the client that delays a job updates the sweep time in the head record. Here it does not."""
    change = QueueSteps.change

    async def careless(self: QueueSteps, command: Any) -> Any:
        if isinstance(command, JobsDue) and command.ms and not command.sweep:
            return None
        return await change(self, command)

    return mock.patch.object(QueueSteps, "change", careless)


def nobody_woken() -> AbstractContextManager[Any]:
    """Q9: adding a job wakes workers. Here they have to poll."""
    return mock.patch.object(queue, "_wake", lambda *_: None)


def dead_key_reused() -> AbstractContextManager[Any]:
    """Q10: a job never returns to a key that it has left. Here it is always dead-lettered under the same one."""
    return mock.patch.object(QueueKeys, "dead_job", lambda keys, job: keys.dead + job.id.hex())


def missing_chunk_is_done() -> AbstractContextManager[Any]:
    """Q10: a missing chunk is reported. Here its jobs are dropped."""
    return mock.patch.object(QueueSteps, "_report_missing", mock.AsyncMock())


def every_copy_runs() -> AbstractContextManager[Any]:
    """Q11: an idempotency key's record selects one copy of its job. Here all of them run."""
    return mock.patch.object(QueueSteps, "_is_duplicate", mock.AsyncMock(return_value=False))


def producers_do_not_wait() -> AbstractContextManager[Any]:
    """Q11: producers wait for the one that created the key's record. Here they take over at once."""
    return mock.patch.object(calls, "TAKEOVER_S", 0.0)


def outbox_is_abandoned() -> AbstractContextManager[Any]:
    """Q12: others relay an outbox entry if its client crashes. Here only that client does."""
    return mock.patch.object(QueueSteps, "relay_abandoned", mock.AsyncMock())


def neighbours_are_blamed() -> AbstractContextManager[Any]:
    """Q13: a crash with several running jobs costs none of them an attempt. Here it costs all of them one."""
    return mock.patch.object(QueueSteps, "_spare", mock.AsyncMock())


def suspects_run_together() -> AbstractContextManager[Any]:
    """Q13: a suspect runs alone. Here it runs like any other job."""
    return mock.patch.object(WorkLoop, "_isolate", mock.AsyncMock())


def idle_is_drained() -> AbstractContextManager[Any]:
    """Q14: `work` returns only when no job can come back. Here it returns when it finds none."""
    return mock.patch.object(Consumer, "is_drained", mock.AsyncMock(return_value=True))


def stop_keeps_jobs() -> AbstractContextManager[Any]:
    """Q15: a worker that stops hands its unfinished jobs back. Here they wait for its lease to expire."""
    return mock.patch.object(Delivery, "hand_back", lambda *_: None)


def keeper_is_ignored() -> AbstractContextManager[Any]:
    """Q16: the keeper's renewals count as the worker's. Here a worker that was blocked gives up its lease."""
    return mock.patch.object(KeptLease, "kept_at", 0.0)


def dump_reads_once() -> AbstractContextManager[Any]:
    """Q17: a dump reads the queue again if jobs have entered the head record. Here one pass is enough."""
    return mock.patch.object(backup, "ROUNDS", 1)


def load_overwrites() -> AbstractContextManager[Any]:
    """Q17: a load merges the head record. Here it replaces it."""
    return mock.patch.object(backup, "merged", lambda value, dumped, name: dumped)


def other_queues_are_blamed() -> AbstractContextManager[Any]:
    """Q13: a crash is excused for the jobs of all queues in the process. Here only for those of one worker."""

    def careless(head: QueueHead, command: NextJobs, *rest: Any) -> None:
        queue._next_jobs(head, msgspec.structs.replace(command, shared=False), *rest)

    return mock.patch.dict(queue._CHANGES, {NextJobs: careless})


def suspects_never_part() -> AbstractContextManager[Any]:
    """Q13: jobs without excuses left never run together. Here long ones do."""
    return mock.patch.object(CrashSuspect, "is_exclusive", False)


def head_removed_blindly() -> AbstractContextManager[Any]:
    """Q18: a finished queue's head record is removed only if it is unchanged. Here it is removed in any case."""
    return mock.patch.object(ClientQueueStore, "remove", lambda store, key, _: store.delete([key]))


def completion_is_forgotten() -> AbstractContextManager[Any]:
    """Q19: a job that a transaction has completed is not delivered again. Here it is, after a crash."""
    return mock.patch.object(QueueSteps, "is_committed", mock.AsyncMock(return_value=False))


def completion_is_not_read() -> AbstractContextManager[Any]:
    """Q19: a transaction reads the mark that it writes. Here it overwrites it."""
    return mock.patch.object(job_calls, "read_committed", mock.AsyncMock(return_value=ReadValue(0, None)))


def swept_keys_are_forgotten() -> AbstractContextManager[Any]:
    """Q20: a sweep deletes the keys that its predecessor has enqueued. Here it enqueues them again."""
    return mock.patch.object(QueueSteps, "finish_interrupted", mock.AsyncMock())


PLANTED: dict[str, tuple[Plant, Catch]] = {
    "worker-unnamed": (worker_unnamed, do_all_jobs),
    "addition-unknown": (addition_unknown, do_all_jobs),
    "slots-are-ignored": (slots_are_ignored, in_bursts),
    "relay-is-cut-short": (relay_is_cut_short, flow.a_client_closes_during_its_relay),
    "number-is-enough": (number_is_enough, do_all_jobs),
    "unknown-job-stays": (unknown_job_stays, gives_back_what_it_does_not_know),
    "ended-before-stored": (ended_before_stored, dies_while_it_fails),
    "named-before-stored": (named_before_stored, simulated),
    "piece-goes-early": (piece_goes_early, do_all_jobs),
    "begun-pieces-move": (begun_pieces_move, do_all_jobs),
    "overtaken-chunks-move": (overtaken_chunks_move, do_all_jobs),
    "swept-keys-are-forgotten": (swept_keys_are_forgotten, crashes.a_move_into_the_queue_is_interrupted),
    "whole-run-replaced": (whole_run_replaced, do_all_jobs),
    "late-writer-deletes": (late_writer_deletes, do_all_jobs),
    "lost-worker-goes-on": (lost_worker_goes_on, stops_in_time),
    "lease-only-expires": (lease_only_expires, scenarios.a_dead_workers_lease_does_not_expire),
    "nobody-told-of-delay": (nobody_told_of_delay, scenarios.a_delayed_job_becomes_due),
    "nobody-woken": (nobody_woken, hears_at_once),
    "dead-key-reused": (dead_key_reused, scenarios.a_retried_job_fails_again_at_once),
    "missing-chunk-is-done": (missing_chunk_is_done, scenarios.a_chunk_is_missing),
    "every-copy-runs": (every_copy_runs, scenarios.a_stalled_producer_is_taken_over),
    "producers-do-not-wait": (producers_do_not_wait, scenarios.producers_contend_for_a_key),
    "outbox-is-abandoned": (outbox_is_abandoned, scenarios.a_client_crashes_after_its_commit),
    "neighbours-are-blamed": (neighbours_are_blamed, scenarios.a_worker_crashes_with_several_jobs),
    "suspects-run-together": (suspects_run_together, scenarios.a_worker_crashes_with_several_jobs),
    "idle-is-drained": (idle_is_drained, scenarios.jobs_come_back_after_the_idle_timeout),
    "stop-keeps-jobs": (stop_keeps_jobs, scenarios.a_worker_is_stopped),
    "keeper-is-ignored": (keeper_is_ignored, scenarios.a_job_blocks_the_event_loop),
    "dump-reads-once": (dump_reads_once, scenarios.jobs_move_during_a_dump),
    "load-overwrites": (load_overwrites, scenarios.a_dump_is_loaded_into_a_queue_in_use),
    "other-queues-are-blamed": (other_queues_are_blamed, crashes.only_the_culprit_is_dead_lettered),
    "suspects-never-part": (suspects_never_part, crashes.only_the_culprit_is_dead_lettered),
    "head-removed-blindly": (head_removed_blindly, crashes.a_queue_is_used_while_it_is_retired),
    "completion-is-forgotten": (
        completion_is_forgotten,
        crashes.a_worker_crashes_after_completing_a_job_in_a_transaction,
    ),
    "completion-is-not-read": (completion_is_not_read, crashes.two_deliveries_of_a_job_are_completed_in_transactions),
}
"""Each bug, and what catches it within a few seeds."""
