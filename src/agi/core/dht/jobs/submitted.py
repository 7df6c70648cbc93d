"""Reads and changes the records of submitted jobs."""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncGenerator, Callable, Collection
from contextlib import suppress
from functools import partial

import msgspec

from agi.core.dht.errors import NotFound
from agi.core.dht.jobs.digests import Origin
from agi.core.dht.jobs.gates import Gate, find_gate, gate_of, read_permitted
from agi.core.dht.jobs.origins import origin_of_resolution
from agi.core.dht.jobs.records import AttemptId, JobRecord, Result, checked_step, job_id_of, record_of
from agi.core.dht.protocol.registers.queues import job_of
from agi.core.dht.queues.admin import running_jobs
from agi.core.dht.queues.commands import REFRESH_WAKE_PREFIX, WAKE_UP_S
from agi.core.dht.queues.keys import PRIORITIES, QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import SCAN_LIMIT_MAX

INLINE_RESULT_BYTES = 64 * 1024
"""A larger result gets a key of its own, so that reading a job's status stays cheap."""
DEAD_LETTER_WAIT_S = 1.0
RESULT_MARGIN_S = 3600.0
"""The extra TTL of a large result's key while the job's record is being written, because it must not expire first."""


class JobRecords:
    """Reads and changes the records of one queue's submitted jobs."""

    def __init__(self, store: QueueStore, keys: QueueKeys) -> None:
        self.store = store
        self.keys = keys

    def key_of(self, job_id: str) -> str:
        return self.keys.record(job_id)

    async def read(self, job_ids: Collection[str]) -> dict[str, JobRecord | None]:
        keys = {job_id: self.keys.record(job_id) for job_id in job_ids}
        found = await self.store.get(list(keys.values()))
        values = {job_id: found[key] for job_id, key in keys.items()}
        return {job_id: None if value is None else record_of(value) for job_id, value in values.items()}

    async def get(self, job_id: str) -> JobRecord:
        """Returns a job's record. Raises NotFound."""
        if (record := (await self.read([job_id]))[job_id]) is None:
            raise self.not_found(job_id)
        return record

    async def were_pruned(self) -> bool:
        """Returns whether `prune` has recently deleted records, and the queue has not been deleted since."""
        return (await self.store.get([self.keys.pruned]))[self.keys.pruned] is not None

    def not_found(self, name: str) -> NotFound:
        return NotFound(f"queue {self.keys.name!r} has no job {name}: it is unknown, or its result has expired")

    async def current(self, job_id: str) -> JobRecord:
        """Like `get`, but reports a job as waiting if its worker has died or handed it back, although the stored record
        still says that it is running."""
        record = await self.get(job_id)
        if record.state != "running" or await self.is_in_flight(record):
            return record
        later = await self.get(job_id)
        return msgspec.structs.replace(later, state="waiting") if later == record else later

    async def _attempts_in_flight(self, priority: str) -> set[AttemptId]:
        head = await QueueSteps(self.store, self.keys.of_lane(priority), 1).head()
        return {AttemptId(taken.worker, taken.number) for taken in head.taken}

    async def _stored_pages(self, first_id: str) -> AsyncGenerator[dict[str, JobRecord], None]:
        prefix = self.keys.record("")
        async for page in QueueSteps(self.store, self.keys, 1).pages(prefix + first_id, prefix + "~", SCAN_LIMIT_MAX):
            yield {key.removeprefix(prefix): record_of(value) for key, value in page}

    async def _in_flight_pages(self, first_id: str) -> AsyncGenerator[dict[str, JobRecord], None]:
        """Like `_stored_pages`, for the jobs that workers have taken. Only those can be `current`ly running."""
        lanes = [QueueSteps(self.store, self.keys.of_lane(priority), 1) for priority in PRIORITIES]
        taken = set[str]()
        for lane, head in zip(lanes, await all_of(lane.head() for lane in lanes), strict=True):
            for each in sorted(head.taken, key=lambda each: each.run.id):  # This reads each chunk once.
                taken.update(job_id_of(job_of(job).id) for job in await lane.jobs_of(each.run))
        job_ids = sorted(job_id for job_id in taken if job_id >= first_id)
        for start in range(0, len(job_ids), SCAN_LIMIT_MAX):
            found = await self.read(job_ids[start : start + SCAN_LIMIT_MAX])
            yield {job_id: record for job_id, record in found.items() if record is not None}

    async def scan(self, first_id: str = "", state: str | None = None) -> AsyncGenerator[tuple[str, JobRecord], None]:
        """Yields the id and the `current` record of each job, in the order of the ids. It may leave out jobs that are
        not in `state`."""
        async for records in (self._in_flight_pages if state == "running" else self._stored_pages)(first_id):
            busy = sorted({record.priority for record in records.values() if record.state == "running"})
            in_flight = {each for priority in busy for each in await self._attempts_in_flight(priority)}
            for job_id, record in records.items():
                if record.state == "running" and record.last_attempt not in in_flight:
                    with suppress(NotFound):
                        records[job_id] = await self.current(job_id)
                yield job_id, records[job_id]

    async def is_in_flight(self, record: JobRecord) -> bool:
        """Returns whether a worker still has the job's last attempt."""
        attempt = record.last_attempt
        return attempt is not None and attempt in await self._attempts_in_flight(record.priority)

    async def await_dead_letter(self, record: JobRecord) -> None:
        """Waits briefly until a failed job is in the dead-letter queue. Its worker marks the record as failed first,
        and only then moves the job."""
        backoff = Backoff(DEAD_LETTER_WAIT_S / 256, DEAD_LETTER_WAIT_S / 8)
        with suppress(TimeoutError):
            async with asyncio.timeout(DEAD_LETTER_WAIT_S):
                while await self.is_in_flight(record):  # noqa: ASYNC110  # Nothing reports the move.
                    await asyncio.sleep(backoff.next_s())

    async def record_of_entry(self, entry: bytes) -> JobRecord | None:
        """Returns the record of the job whose queue entry has the id `entry`, or None if the record has expired, was
        deleted or belongs to a later submission."""
        job_id = job_id_of(entry)
        return if_of_entry((await self.read([job_id]))[job_id], entry)

    async def change(
        self, entry: bytes, transition: Callable[[JobRecord], JobRecord], known: JobRecord | None = None
    ) -> JobRecord | None:
        """Atomically applies `transition` to a job's record (J1), and returns the record as `record_of_entry` does.
        Passing the `known` record saves a read."""
        if (before := known or await self.record_of_entry(entry)) is None:
            return None
        after = await self.update(before, lambda each: transition(each) if each.entry == entry else each)
        if (record := if_of_entry(after, entry)) is not None and before.is_pending:
            self.report_outcome(record)
        return record

    async def update(
        self, known: JobRecord, transition: Callable[[JobRecord], JobRecord], *, is_dropped: bool = False
    ) -> JobRecord | None:
        """Applies `transition` to whichever entry the job has, until that changes nothing, and returns the record.
        `is_dropped` describes `known`, as in `checked_step`."""
        record = known
        # If a later release has stored more fields, the first compare-and-swap fails and returns the exact bytes.
        value = record.encode()
        while (new := transition(record)) != record:
            found = await self._swap(value, record, new, is_dropped=is_dropped and record.entry == known.entry)
            if found is None:
                return None
            value = found
            record = record_of(found)
        return record

    async def _swap(self, stored: bytes, old: JobRecord, new: JobRecord, *, is_dropped: bool) -> bytes | None:
        """The only write of a record outside of transactions. Returns what is stored afterwards."""
        ttl_s = checked_step(old, new, is_dropped=is_dropped)
        return await self.store.replace(self.key_of(old.job_id), stored, new.encode(), ttl_s)

    def report_outcome(self, record: JobRecord) -> None:
        if not record.is_pending and (record.stage or record.is_awaited):
            self.store.job_ended(self.keys, record)

    async def places(self, priority: str) -> dict[AttemptId, tuple[str, float]]:
        """Returns the worker and the duration of each attempt that is running in a lane."""
        steps = QueueSteps(self.store, self.keys.of_lane(priority), 1)
        head = await steps.head()
        running = zip(head.taken, await running_jobs(steps, head), strict=True)
        return {AttemptId(taken.worker, taken.number): (job.worker, job.seconds) for taken, job in running}

    def large_result_key(self, record: JobRecord) -> str:
        result = record.result or record.earlier
        return self.keys.results + result.key_suffix if result and result.key_suffix else ""

    async def finish(
        self, record: JobRecord, result: Result, store_in: Callable[[JobRecord, Result], JobRecord]
    ) -> tuple[JobRecord | None, int]:
        """Stores a job's result with the transition `store_in`, unless the job has an outcome already. Returns its
        record as `change` does, and the version of the result's key, or 0 if this call has stored none."""
        result, values = self.split_result(record, result)
        if not values:
            return await self.change(record.entry, lambda each: store_in(each, result), record), 0

        def finished(each: JobRecord) -> JobRecord:
            return store_in(each, result) if each.keep_s <= keep_s else each

        after: JobRecord | None = record
        keep_s = -math.inf
        # This repeats if a dependent has held the job meanwhile, because the result must last as long (J14).
        while after is not None and after.keep_s > keep_s:
            keep_s = after.keep_s
            (version,) = (await self.store.put(values, keep_s + RESULT_MARGIN_S)).values()
            after = await self.change(record.entry, finished, after)
            if after is not None and not after.is_pending:
                break
        if after is not None and result in (after.result, after.earlier):
            return after, version
        await self.store.delete(list(values))
        return after, 0

    def split_result(self, record: JobRecord, result: Result) -> tuple[Result, dict[str, bytes]]:
        """Splits a result into the part that the job's record stores and, if it is large, a separate key and value that
        must be stored first."""
        if len(result.value) <= INLINE_RESULT_BYTES:
            return result, {}
        suffix = f"{job_id_of(record.entry)}:{self.store.new_id().hex()}"
        return Result(result.is_bytes, key_suffix=suffix), {self.keys.results + suffix: result.value}

    async def value_of(self, record: JobRecord) -> bytes:
        """Returns the encoded result of a job that is done. Raises NotFound if it has just expired."""
        assert record.result is not None
        if not record.result.key_suffix:
            return record.result.value
        key = self.keys.results + record.result.key_suffix
        if (value := (await self.store.get([key]))[key]) is None:
            raise self.not_found(record.name)
        return value

    async def delete(self, done: Collection[JobRecord]) -> list[str]:
        """Deletes jobs that are done. Returns the keys of their large results, which may have chunks."""
        await self.store.delete([self.key_of(job_id_of(each.entry)) for each in done])
        return [self.keys.results + each.result.key_suffix for each in done if each.result and each.result.key_suffix]

    async def cancel(self, job_id: str, digest: bytes = b"", *, dependencies: bool = False) -> bool:
        """Cancels a job unless it has an outcome, or differs from `digest`. Returns whether it is cancelled. Raises
        NotFound."""

        def cancelled(each: JobRecord) -> JobRecord:
            return each if each.differs_from(digest) else each.cancelled(dependencies=dependencies)

        known = await self.get(job_id)
        while (record := await self.change(known.entry, cancelled, known)) is None:
            known = await self.get(job_id)  # It has expired, or has another entry.
        if record.state != "cancelled" or record.differs_from(digest):
            return False
        if known.is_pending:
            self.interrupt(record)
        return True

    async def resolve(self, job_id: str, result: Result, digest: bytes = b"") -> tuple[JobRecord | None, int]:
        """Like `finish`, for whichever entry a job has. The record is None if it differs from `digest`. Raises
        NotFound."""
        while not (known := await self.get(job_id)).differs_from(digest):
            if not known.is_pending:
                return known, 0
            origin = await self._origin_of_resolution(known, result) if known.key else None
            record, version = await self.finish(known, result, partial(JobRecord.resolved, origin=origin))
            if record is not None:
                return record, version
        return None, 0

    async def _origin_of_resolution(self, record: JobRecord, result: Result) -> Origin | None:
        gate = Gate([], b"", 0)
        if record.stage:
            if (value := await find_gate(self.store, self.keys, record.entry)) is None:
                return None
            gate = gate_of(value)
        known = await read_permitted(self.store, gate.submitted_after + gate.found)
        return origin_of_resolution(record, result, gate, known)

    async def cancel_unless_held(self, known: JobRecord, digest: bytes) -> None:
        """Cancels a job and its dependencies, unless a job depends on it. The hold shares the record with the outcome,
        so the two cannot miss each other (J20)."""

        def cancelled(each: JobRecord) -> JobRecord:
            return each if each.is_held or each.differs_from(digest) else each.cancelled(dependencies=True)

        record = await self.update(known, cancelled)
        if record is not None and record.state == "cancelled":
            self.report_outcome(record)
            self.interrupt(record)

    def interrupt(self, record: JobRecord) -> None:
        """Makes the worker of a job's last attempt read the record soon. It also polls."""
        if record.last_attempt is not None:
            notice = {self.keys.wake_key(record.last_attempt.worker): REFRESH_WAKE_PREFIX + self.store.new_id()}
            self.store.later(self.store.put(notice, WAKE_UP_S))

    async def start_record_ttl(self, entry: bytes) -> JobRecord | None:
        """Starts the TTL of a failed job's record, which has none while the job is in the dead-letter queue. Returns
        the record, if there is such a job."""
        key = self.key_of(job_id_of(entry))
        if (value := (await self.store.get([key]))[key]) is None:
            return None
        record = record_of(value)
        if record.entry != entry or record.state != "failed":
            return None
        await self._swap(value, record, record, is_dropped=True)
        return record


def if_of_entry(record: JobRecord | None, entry: bytes) -> JobRecord | None:
    return record if record is not None and record.entry == entry else None
