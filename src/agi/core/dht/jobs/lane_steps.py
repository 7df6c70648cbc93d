"""Keeps the records of submitted jobs up to date as the jobs move through a lane (jobs/lanes.py)."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from itertools import takewhile

import msgspec

from agi.core.dht.jobs.gates import entry_pages, mark_if_failed, records_of
from agi.core.dht.jobs.predictions import Predictions
from agi.core.dht.jobs.records import AttemptId, JobRecord, job_id_of
from agi.core.dht.jobs.submitted import JobRecords, if_of_entry
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.protocol.registers import queue_groups
from agi.core.dht.protocol.registers.queues import GroupKey, InFlightJob, NextJobs, QueueHead, StoredJob, job_of
from agi.core.dht.queues.admin import delete_keys
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import LoadedJob, QueueSteps, dead_record_of
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runtime.tasks import all_of

DROP_INTERVAL_S = 1.0
"""How often a process looks for bodies to drop from a full store, because that takes a scan."""
RETRIES_PER_READ = 64
DISCARD_FIRST = 8
DISCARD_MAX = 512
"""How many records a worker reads to find a run of cancelled jobs. The number doubles while all of them are."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SubmittedJob(LoadedJob):
    """A submitted job that a worker has taken, with its record at that time, or a prediction of it."""

    record: JobRecord

    @property
    def id(self) -> str:
        return job_id_of(self.stored.id)

    @property
    def key(self) -> str:
        return self.record.key


def is_void(record: JobRecord | None) -> bool:
    """Returns whether the entry with this record can never run, and no worker is about to count it as done."""
    return record is None or record.state == "cancelled" or (record.state == "done" and record.last_attempt is None)


def attempt_id_of(job: LoadedJob) -> AttemptId:
    return AttemptId(job.worker, job.claim.number)


class LaneSteps(QueueSteps):
    """The operations on one lane: the queue of the submitted jobs of one priority.

    A job's record decides whether it may run, and takes the place of its completion mark (J2).
    """

    def __init__(self, store: QueueStore, keys: QueueKeys, attempts: int) -> None:
        super().__init__(store, keys, attempts)
        self.records = JobRecords(store, keys)
        self.predictions = Predictions()
        self._discarding = asyncio.Lock()
        self._discard_counts: dict[GroupKey, int] = {}
        self._next_drop = 0.0

    def public_id(self, job: StoredJob) -> str:
        return job_id_of(job.id)

    async def keys_of(self, jobs: list[StoredJob]) -> list[str]:
        records = await records_of(self.store, self.keys, [job.id for job in jobs])
        return [job.key if (record := records[job.id]) is None else record.key for job in jobs]

    async def _load(self, taken: InFlightJob) -> LoadedJob | None:
        if (job := await super()._load(taken)) is None:
            return None
        record = await self._likely_record(job)
        if record is not None and record.is_pending:
            return SubmittedJob(
                job.worker,
                job.claim,
                job.stored,
                job.tries,
                job.crashes,
                is_first_delivery=job.is_first_delivery,
                record=record,
            )
        await self._settle(job, record, "", 0)
        if is_void(record):
            await self.discard_cancelled(job.stored.group)
        return None

    async def _likely_record(self, job: LoadedJob) -> JobRecord | None:
        is_new = not job.tries and not job.crashes
        if self.may_predict and is_new and (predicted := self.predictions.predict(job.stored)) is not None:
            return predicted
        record = await self.records.record_of_entry(job.stored.id)
        if record is not None:
            self.predictions.learn(record)
        return record

    async def discard_cancelled(self, group: str | None = None) -> bool:
        """Removes a batch of cancelled jobs from the front of each list, or of one group's, in one write for each (J7).
        Returns whether there may be more."""
        async with self._discarding:
            head = await self.head()
            lists = head.lists
            self._discard_counts = {key: count for key, count in self._discard_counts.items() if key in lists}
            if group is not None:
                key = queue_groups.key_of(head, group)
                lists = {} if key is None else {key: lists[key]}
            has_more = False
            for key, jobs in lists.items():
                if jobs.runs and await self._discard_from(key, jobs.runs[0]):
                    has_more = True
                elif jobs.again:
                    has_more |= await self._discard_from(key, jobs.again[0].run)
            return has_more

    async def _discard_from(self, key: GroupKey, first: Segment) -> bool:
        if first.level > PIECE:
            await self._open(first.id)
            return True
        most = self._discard_counts.get(key, DISCARD_FIRST)
        jobs = [job_of(job) for job in (await self.jobs_of(first))[:most]]
        found = await self.records.read([job_id_of(job.id) for job in jobs]) if jobs else {}
        pairs = ((job, if_of_entry(found[job_id_of(job.id)], job.id)) for job in jobs)
        void = list(takewhile(lambda pair: is_void(pair[1]), pairs))
        count = 0
        if void:
            await self.keep_bodies(void)
            segment = Segment(len(void), first.level, first.id, first.start)
            count = (await self.change(NextJobs("", discard=segment))).discarded
        has_more = count > 0 and len(void) == len(jobs)
        self._discard_counts[key] = min(2 * most, DISCARD_MAX) if has_more else DISCARD_FIRST
        return has_more

    async def keep_bodies(self, jobs: list[tuple[StoredJob, JobRecord | None]]) -> None:
        """Stores the bodies of cancelled jobs that are about to leave the lane, for as long as their records exist.
        A full store drops them instead."""
        by_ttl: dict[float, dict[str, bytes]] = {}
        for job, record in jobs:
            if record is not None and record.state == "cancelled":
                by_ttl.setdefault(record.own_keep_s, {})[self.keys.cancelled + job.id.hex()] = job.body
        if by_ttl and (
            await self.store.is_full(self.keys.head)
            or not all(await all_of(self.store.put_if_room(bodies, ttl_s) for ttl_s, bodies in by_ttl.items()))
        ):
            self.follow_up(self.drop_kept_bodies)

    async def drop_kept_bodies(self) -> None:
        """Frees the space of the cancelled jobs' bodies, which can then no longer be retried."""
        if (now := self.store.boottime()) >= self._next_drop:
            self._next_drop = now + DROP_INTERVAL_S
            await delete_keys(self, await self.store.list_keys(self.keys.cancelled))
            async for entries in entry_pages(self.store, self.keys.closed_gates):
                records = await records_of(self.store, self.keys, entries)
                await all_of(mark_if_failed(self.store, self.keys, record) for record in records.values())
                await delete_keys(self, [*map(self.keys.closed_gate, entries)])

    async def is_committed(self, job: StoredJob) -> bool:
        record = await self.records.record_of_entry(job.id)
        return record is not None and record.state == "done"

    async def acknowledge_committed(self, job: LoadedJob) -> bool:
        """Acknowledges a job whose record says that it is done. Returns whether it was still assigned to the worker."""
        return not (await self.change(NextJobs(job.worker, ends=[job.claim]))).lost

    async def fail(self, job: LoadedJob, error: str, delay_s: float, *, taken_ms: int = 0) -> bool:
        if not self.is_last_attempt(job):
            record = await self.records.change(
                job.stored.id, lambda each: each.awaiting_retry(attempt_id_of(job), error)
            )
        elif (await self.head()).is_assigned(job.worker, job.claim):
            job = replace(job, is_last=True)
            record = await self.records.change(
                job.stored.id, lambda each: each.failed(error, job.traceback, job.stored.added_ms)
            )
        else:
            return False
        return await self._settle(job, record, error, delay_s)

    async def postpone(self, job: LoadedJob, delay_s: float) -> bool:
        record = await self.records.change(
            job.stored.id, lambda each: each.awaiting_retry(attempt_id_of(job), each.error)
        )
        if record is not None and record.is_pending:
            return await super().postpone(job, delay_s)
        return await self._settle(job, record, "", 0)

    async def _settle(self, job: LoadedJob, record: JobRecord | None, error: str, delay_s: float) -> bool:
        """Removes, acknowledges, retries or dead-letters a job's queue entry, according to the state in its record.
        Returns whether the job was still assigned to the worker."""
        if record is None or record.state == "cancelled":
            await self.keep_bodies([(job.stored, record)])
            return await self._remove_job(job.worker, job.claim)
        if record.state == "done":
            # The first delivery of an entry whose job another attempt has finished is a copy from a second relay (Q12).
            is_copy = job.is_first_delivery and record.last_attempt != attempt_id_of(job)
            return await (self._remove_job(job.worker, job.claim) if is_copy else self.acknowledge_committed(job))
        if record.state == "failed":
            return await self._bury(job, record)
        return await super().fail(job, error, delay_s)

    async def _bury(self, job: LoadedJob, record: JobRecord) -> bool:
        """Dead-letters the entry of a failed job. A crash may have left two copies of it (Q3), which share the one
        dead letter that the record names."""
        stored = msgspec.structs.replace(job.stored, added_ms=record.added_ms or job.stored.added_ms)
        key = self.keys.dead_job(stored)
        if stored.added_ms != job.stored.added_ms and (await self.store.get([key]))[key] is not None:
            return await self._remove_job(job.worker, job.claim)
        # This delivery is no attempt if an earlier one has failed the job.
        tries = job.tries if record.last_attempt == attempt_id_of(job) or job.is_last else max(0, job.tries - 1)
        had = await super().fail(replace(job, stored=stored, tries=tries, is_last=True), record.error, 0)
        later = await self.records.record_of_entry(stored.id)
        if later is None or later.is_final:  # A retry has overtaken this worker, and has found no letter to delete.
            await self.store.delete([key])
        return had

    async def has_retries(self, start: str, end: str) -> bool:
        async for page in self.pages(start, end, RETRIES_PER_READ):
            entries = [self.keys.job_of_retry(key) for key, _ in page]
            found = await self.records.read([*map(job_id_of, entries)])
            if not all(is_void(if_of_entry(found[job_id_of(entry)], entry)) for entry in entries):
                return True
        return False

    async def requeue_dead(self, jobs: dict[str, StoredJob], head: QueueHead, sweep: int) -> bool:
        """The records must be waiting before a worker gets the jobs, so an intent lets the next sweep finish (J9)."""
        intent = f"{min(jobs)} {max(jobs)}".replace(self.keys.dead, "").encode()
        await self.store.put({self.keys.retrying: intent})
        await all_of(self.records.change(job.id, JobRecord.requeued_if_failed) for job in jobs.values())
        if is_moved := await super().requeue_dead(jobs, head, sweep):
            await self.store.remove(self.keys.retrying, intent)
        return is_moved

    async def finish_interrupted(self, head: QueueHead, sweep: int) -> None:
        await super().finish_interrupted(head, sweep)
        if (intent := (await self.store.get([self.keys.retrying]))[self.keys.retrying]) is None:
            return
        first, last = (self.keys.dead + name for name in intent.decode().split())
        async for page in self.pages(first, last + "\0", RETRIES_PER_READ):
            dead = {key: job_of(dead_record_of(value)[0]) for key, value in page}
            records = await all_of(self.records.record_of_entry(job.id) for job in dead.values())
            jobs = {key: dead[key] for key, each in zip(dead, records, strict=True) if each and each.state == "waiting"}
            if jobs and not await super().requeue_dead({key: self.revived(jobs[key]) for key in jobs}, head, sweep):
                return
        await self.store.remove(self.keys.retrying, intent)

    async def drop_dead(self, jobs: dict[str, StoredJob]) -> None:
        """Dependencies are released last, because `retry_dead` can run a job for as long as it has a dead letter."""
        records = await all_of(self.records.start_record_ttl(job.id) for job in jobs.values())
        await super().drop_dead(jobs)
        gated = (record for record in records if record is not None and record.stage)
        for record in await all_of(self.records.change(each.entry, JobRecord.dropped, each) for each in gated):
            if record is not None:
                self.records.report_outcome(record)
