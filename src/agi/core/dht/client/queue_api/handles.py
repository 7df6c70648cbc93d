"""Handles, through which any client follows or cancels a submitted job."""

from __future__ import annotations

import asyncio
import copy
import math
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence, Set
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from datetime import timedelta
from functools import partial
from typing import Any, Generic, cast

from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.jobs.follower import Cursor, JobFollower, Waiter
from agi.core.dht.client.jobs.large_results import align_result_ttl
from agi.core.dht.client.jobs.results import JobCodecs, decode_result, encode_result
from agi.core.dht.client.jobs.retrying import retry
from agi.core.dht.client.jobs.submissions import JobOptions, Submitter
from agi.core.dht.client.queue_api.expiring import ResultRescuer, StoredResult
from agi.core.dht.client.queue_api.status import JobStatus, status_of
from agi.core.dht.client.type_variables import Returned_co
from agi.core.dht.errors import (
    DHTError,
    InvalidRequest,
    JobCancelled,
    JobChanged,
    JobFailed,
    NotFound,
    ReadOnly,
    TimedOut,
)
from agi.core.dht.jobs.awaited import AwaitedJob, AwaitedJobs
from agi.core.dht.jobs.gates import Dependency, find_gate, gate_of, keys_that_fit, read_dependencies
from agi.core.dht.jobs.records import BLOCKED, NEW, JobRecord, Result
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.queues.arguments import timeout_of
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.queues.texts import job_name
from agi.core.dht.runs.runs import Runs, RunStep
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.types import whole_number

READ_TIMEOUT_MIN_S = 2.0
LAST_READ_S = 0.5
"""A call reads its jobs once more at its timeout, so a timeout of 0 works. It waits for that until READ_TIMEOUT_MIN_S
after its start, and for as long as a reply arrives every LAST_READ_S."""
KEPT_RESULT_BYTES = 256
"""A handle keeps a result up to this size, which is about its own. It reads a larger one each time."""
BUFFERED_BYTES_MAX = 4 * 1024 * 1024
"""How much of the results that `as_completed` has yet to yield stays in memory."""
HANDLES_PER_ITERATION = 1000
"""After this many handles, `as_completed` lets the event loop run."""


@dataclass(frozen=True, slots=True)
class JobHandleContext:
    """What the `JobHandle` objects of one queue share.

    Attributes:
        records: accesses job records, and fails after the usual timeout.
        retrying_records: reads job records, and retries throughout an outage.
    """

    records: JobRecords
    retrying_records: JobRecords
    follower: JobFollower
    submitter: Submitter
    codecs: JobCodecs
    retrying_store: ClientQueueStore


class JobHandle(Unsendable, Generic[Returned_co]):
    """A submitted job, returned by `Queue.submit` and `Queue.handle`. Two handles of one job are equal.

    A handle from `submit` becomes outdated once a job with other inputs takes over its key. It then changes nothing,
    and `status` and `result` raise JobChanged. One from `Queue.handle` stands for whichever job has the key.

    Attributes:
        id: the job's id, from which `Queue.handle` makes a handle in any client.
    """

    _instead = "a handle cannot be copied or sent to another process: send its id, and call queue.handle(id) there"

    def __init__(
        self,
        access: JobHandleContext,
        job_id: str,
        cursor: Cursor | None = None,
        options: JobOptions | None = None,
        digest: bytes = b"",
        key: str = "",
    ) -> None:
        self.id = job_id
        self._job_key = key
        """The job's idempotency key, if it is known."""
        self._access = access
        self._cursor = cursor
        self._options = options
        """Those of the submission that has returned this handle, if one has."""
        self._digest = digest
        """That of the inputs whose result it stands for, or empty for any (J18)."""
        self._is_input = False
        """Whether it is from `Job.dependencies`, so that its job has had an outcome."""
        self._done: JobRecord | None = None

    def __repr__(self) -> str:
        return f"<JobHandle {self._name}>"

    def __eq__(self, other: object) -> bool:
        return self._key == other._key if isinstance(other, JobHandle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self.id)

    @property
    def _key(self) -> str:
        return self._access.records.key_of(self.id)

    @property
    def _name(self) -> str:
        return job_name(self.id, self._job_key)

    @contextmanager
    def _naming_job(self) -> Iterator[None]:
        """Puts the key into the error about a missing job, which the store knows only by its id."""
        try:
            yield
        except NotFound as error:
            raise NotFound(error.message.replace(self.id, self._name)) from None

    async def status(self) -> JobStatus:
        """Returns the job's state and progress. Raises NotFound if the id is unknown or the job has expired."""
        records = self._access.records
        with self._naming_job():
            record = self._done or await records.current(self.id)
        record = record.restored() if self._is_input else record
        self._check_current(record)
        return await status_of(records, self.id, record, {})

    async def waits_for(self, limit: int = 100) -> list[AwaitedJob]:
        """Returns up to `limit` of the unfinished jobs that this job waits for, in the order of `after`. The list is
        empty unless the job is blocked. Raises NotFound and JobChanged, as `status` does."""
        if (count := whole_number(limit)) is None or count < 1:
            raise InvalidRequest(f"limit must be a positive integer; got {limit!r:.40}")
        submitter = self._access.submitter
        with self._naming_job():
            record = self._done or await self._access.records.get(self.id)
        self._check_current(record)
        return await AwaitedJobs(submitter.store).of(submitter.lanes.plain.keys, record, count)

    async def steps(self) -> list[RunStep]:
        """Returns the `step`, `gather` and `ask` calls that a run has stored, oldest first. It reads the run's whole
        history, which is gone once the run is done. Raises NotFound and JobChanged, as `status` does."""
        records = self._access.records
        with self._naming_job():
            record = self._done or await records.get(self.id)
        self._check_current(record)
        return await Runs.of(records).steps(record)

    async def answer(self, question_id: str, value: object) -> bool:
        """Answers one of the `questions` in this run's status, with bytes or a value that MessagePack stores.

        Returns whether the question has this answer, by this call or another. That is False if it has another answer
        or has timed out, and once the run is done or replaced. Raises NotFound, and OutcomeUnknown, after which a retry
        is safe.
        """
        submitter = self._access.submitter
        with self._naming_job():
            is_answered, record = await Runs.of(self._access.records).answer(self.id, question_id, encode_result(value))
        if is_answered and record.is_gated:
            with suppress(DHTError):  # The queue's workers poll.
                await submitter.manager.resolver.advance(submitter.lanes.plain.keys.name, [record.entry])
        return is_answered

    def _check_current(self, record: JobRecord) -> None:
        self._job_key = record.key
        if record.differs_from(self._digest):
            raise JobChanged(f"job {record.name} was replaced by another submission of its key")

    async def result(self, timeout: float | timedelta | None = None) -> Returned_co:
        """Waits until the job is done, and returns what its function returned. With no timeout, waits forever, also
        through outages. Neither a timeout nor the cancellation of this call affects the job.

        Raises JobFailed, with the worker's traceback, if the job was dead-lettered. Raises JobCancelled, TimedOut,
        NotFound if the id is unknown or the result has expired, and JobChanged if a job with other inputs has replaced
        the one that was submitted.
        """
        seconds = timeout_of(timeout)
        access = self._access
        records = access.retrying_records if seconds == math.inf else access.records
        # Waiting for an input that runs again would occupy a worker that it may need.
        with self._naming_job():
            record = self._done or await (records.get(self.id) if self._is_input else self._outcome(seconds))
            if self._is_input:  # A withheld result will do, because the dependent's own is then checked too (J17).
                record = record.restored()
                self._keep_if_small(record)
            return cast(Returned_co, await self._result_of(record, records))

    async def _result_of(self, record: JobRecord, records: JobRecords) -> Any:
        self._check_current(record)
        if record.is_pending:
            raise JobChanged(f"job {record.name} is running again, so its dependents cannot use its earlier outcome")
        if record.state == "cancelled":
            why = f": {record.error}" if record.error and record.stage in (NEW, BLOCKED) else ""
            raise JobCancelled(f"job {record.name} was cancelled{why}")
        if record.result is None:
            where = record.traceback and f"\n\nIn the worker:\n{record.traceback}"
            raise JobFailed(f"job {record.name} has failed: {record.error}{where}")
        try:
            value = await records.value_of(record)
        except NotFound:
            self._check_current(await records.get(self.id))  # A replacement deletes the large result.
            raise
        return self._access.codecs.decode_result(decode_result(Result(record.result.is_bytes, value)))

    async def cancel(self, *, dependencies: bool = False) -> bool:
        """Cancels the job unless it is done or has failed. Returns whether it is cancelled, by this call or another.

        A waiting job never starts. A running coroutine is cancelled, and a running thread can check `job.cancelled`.
        Either way, the job has no result. Raises NotFound, and OutcomeUnknown, after which a retry is safe.

        Args:
            dependencies: also cancel the jobs that no other job waits for, at any depth. That goes on after the call.
        """
        self._cursor = None
        with self._naming_job():
            is_cancelled = await self._access.records.cancel(self.id, self._digest, dependencies=dependencies)
            if is_cancelled and dependencies:
                await self._extend_cancellation()
        return is_cancelled

    async def _extend_cancellation(self) -> None:
        """Cancels the dependencies of a job that an earlier call has cancelled without them."""
        record = await self._access.records.get(self.id)
        if record.state != "cancelled" or record.cancels_dependencies or record.differs_from(self._digest):
            return
        submitter = self._access.submitter
        keys = submitter.lanes.plain.keys
        if (gate := await find_gate(submitter.store, keys, record.entry)) is not None:
            await submitter.manager.resolver.advance(keys.name, [record.entry])
            await submitter.manager.resolver.cancel_unheld(gate_of(gate).cancelled_with)

    async def resolve(self, result: object = None) -> bool:
        """Gives the job this result without a worker, unless it has an outcome. Returns whether it has this result, by
        this call or another. A job with a `delay` then never runs, so its function can handle a timeout.

        Raises NotFound, and OutcomeUnknown, after which a retry is safe.
        """
        access = self._access
        encoded = access.codecs.encode_result(result)
        self._cursor = None
        with self._naming_job():
            record, version = await access.records.resolve(self.id, encoded, self._digest)
        if record is None or record.result is None:
            return False
        if version:
            await align_result_ttl(access.submitter.manager.client, access.records, record, version)
            return True
        return Result(record.result.is_bytes, await access.records.value_of(record)) == encoded

    async def retry(self, *, dependencies: bool = False) -> bool:
        """Puts a failed or cancelled job at the back of its queue, with all its attempts. Its handles then wait for the
        new outcome. Returns False, and does nothing, if the job is waiting, running or done.

        A run resumes: it repeats no call that had finished, and the failed and cancelled children that it awaits are
        retried too.

        Raises NotFound if the job has expired, was dropped from the dead-letter queue, or was cancelled and lost its
        body to free a full store. Raises OutcomeUnknown.

        Args:
            dependencies: also retry the failed and cancelled jobs of `after`, at any depth.
        """
        with self._naming_job():
            return await retry(self._access.submitter, self.id, self._digest, dependencies=dependencies)

    async def _outcome(self, seconds: float) -> JobRecord:
        """Returns the job's record once it is neither waiting nor running. Raises NotFound, TimedOut."""
        outcomes = _Outcomes(seconds, is_urgent=True)
        try:
            outcomes.add(self)
            found = await outcomes.next()
        finally:
            outcomes.close()
        if found is None:
            raise TimedOut(f"job {self._name} did not finish within {seconds:g} s")
        _, record = found
        if isinstance(record, DHTError):
            raise copy.copy(record)  # Other calls may have got the same object.
        assert record is not None
        self._keep_if_small(record)
        return record

    def _keep(self, record: JobRecord) -> None:
        self._done = record

    def _keep_if_small(self, record: JobRecord) -> None:
        is_lasting = record.state == "done" and (self._digest or not record.key)  # A key's job may be replaced.
        self._done = record if is_lasting and _size_of(record) <= KEPT_RESULT_BYTES else None


class _Outcomes:
    """Collects the outcomes of one call's jobs, in the order in which they become known."""

    def __init__(self, seconds: float, *, is_urgent: bool, rescuer: ResultRescuer | None = None) -> None:
        self._rescuer = rescuer
        self._loop = asyncio.get_running_loop()
        self._began = self._loop.time()
        self._until = self._began + seconds
        self._is_urgent = is_urgent
        self._pending: dict[int, tuple[JobHandle, Waiter]] = {}
        self._ended: deque[tuple[JobHandle, JobRecord | DHTError | None]] = deque()
        self._hopeless: list[tuple[JobHandle, ReadOnly]] = []
        """The unfinished jobs of a read-only store, which are reported after all that have ended."""
        self._unread: set[int] | None = None
        """After the timeout, the jobs whose last read is outstanding."""
        self._news = asyncio.Event()
        self._count = self._bytes = 0

    def __len__(self) -> int:
        return len(self._pending) + len(self._ended) + len(self._hopeless)

    def add(self, handle: JobHandle) -> None:
        if handle._done is not None:
            self._ended.append((handle, None))
            self._protect(handle, handle._done, is_kept=True)
            return
        self._count += 1
        access = handle._access
        waiter = partial(self._on_read, self._count)
        cursor = handle._cursor
        handle._cursor = None
        self._pending[self._count] = handle, waiter
        access.follower.follow(access.retrying_records, handle.id, waiter, cursor, is_urgent=self._is_urgent)

    def _on_read(self, number: int, found: JobRecord | DHTError) -> None:
        handle, waiter = self._pending[number]
        if isinstance(found, JobRecord):
            handle._job_key = found.key
        is_over = isinstance(found, DHTError) or not found.is_pending
        if not is_over and cast(JobRecord, found).differs_from(handle._digest):
            handle._access.follower.unfollow(handle._key, waiter)
            is_over = True
        if self._unread is not None:
            self._unread.discard(number)
        elif not is_over:
            return
        self._news.set()
        if isinstance(found, ReadOnly):
            del self._pending[number]
            self._hopeless.append((handle, found))
        elif is_over:
            is_kept = self._bytes < BUFFERED_BYTES_MAX or not _size_of(found)
            self._bytes += _size_of(found) * is_kept
            del self._pending[number]
            self._ended.append((handle, found if is_kept else None))
            self._protect(handle, found, is_kept=is_kept)

    def _protect(self, handle: JobHandle, found: JobRecord | DHTError, *, is_kept: bool) -> None:
        """Has a result that is only in the store fetched before it expires."""
        result = found.result if isinstance(found, JobRecord) else None
        access = handle._access
        if self._rescuer is None or result is None:
            return
        if result.key_suffix or not is_kept:
            stored = StoredResult(access.retrying_store, access.retrying_records, handle.id, handle._keep)
            self._rescuer.watch(id(handle), stored)

    async def next(self) -> tuple[JobHandle, JobRecord | DHTError | None] | None:
        """Returns the next job that has ended, with its record if that was kept. Returns None after the timeout."""
        while not self._ended:
            if self._hopeless and not self._pending:
                return self._hopeless[0]
            if self._unread is None and self._loop.time() >= self._until:
                self._unread = set(self._pending)
                for handle, _ in self._pending.values():
                    handle._access.follower.read_soon(handle._key, is_urgent=self._is_urgent)
            if self._unread is None:
                await self._wait(self._until)
            elif not self._unread or not await self._wait(
                max(self._began + READ_TIMEOUT_MIN_S, self._loop.time() + LAST_READ_S)
            ):
                return None
        handle, found = self._ended.popleft()
        self._bytes -= _size_of(found)
        if isinstance(found, JobRecord) and found.state == "failed":  # The caller may go on to retry or drop it.
            await handle._access.retrying_records.await_dead_letter(found)
        return handle, found

    async def _wait(self, until: float) -> bool:
        self._news.clear()
        try:
            async with asyncio.timeout_at(None if until == math.inf else until):
                return await self._news.wait()
        except TimeoutError:
            return self._news.is_set()

    def close(self) -> None:
        for handle, waiter in self._pending.values():
            handle._access.follower.unfollow(handle._key, waiter)


async def outcome_of(handle: JobHandle, seconds: float) -> JobRecord:
    """The first half of `JobHandle.result`, for `map`."""
    return await handle._outcome(seconds)


async def result_of(handle: JobHandle, record: JobRecord) -> Any:
    """The second half, which retries throughout an outage."""
    return await handle._result_of(record, handle._access.retrying_records)


def checked_after(given: object, name: str = "after") -> list[JobHandle]:
    """Returns a list of handles. Those of a set are sorted, because its order differs between processes."""
    found: list[Any] = list(given) if isinstance(given, Iterable) else [given]
    wrong = [each for each in found if each is given or not isinstance(each, JobHandle)]
    if wrong:
        raise InvalidRequest(f"{name} must be a list of the handles of jobs; got {wrong[0]!r:.40}")
    return sorted(found, key=dependency_of) if isinstance(given, Set) else found


def is_submitted_after(handle: JobHandle, serial: int) -> bool:
    """Whether this process has submitted a job later than the attempt with this serial number began."""
    return handle._options is not None and handle._options.serial > serial


def dependency_of(handle: JobHandle) -> Dependency:
    return Dependency(handle._access.submitter.lanes.plain.keys.name, bytes.fromhex(handle.id))


def as_input(handle: JobHandle, digest: bytes) -> None:
    """Makes a new handle that of a running job's dependency."""
    handle._digest = digest
    handle._is_input = True


def renewed(handle: JobHandle, fresh: JobHandle) -> JobHandle:
    """Makes `fresh`, a new handle in a forked process, stand for the same submission as `handle`."""
    fresh._options = handle._options
    fresh._digest = handle._digest
    fresh._job_key = handle._job_key
    return fresh


def submitted_after(handle: JobHandle) -> Sequence[Dependency]:
    return () if handle._options is None else handle._options.after


def digests_of(after: Sequence[JobHandle]) -> tuple[bytes, ...]:
    return tuple(handle._digest for handle in after)


def keys_of(after: Sequence[JobHandle]) -> list[str]:
    """Returns the known keys of some jobs. Those that no submission has returned come first, because they are the
    likeliest to be missing."""
    return [handle._job_key for handle in sorted(after, key=lambda each: each._options is not None) if handle._job_key]


async def with_inputs(
    options: JobOptions, after: Sequence[JobHandle], store: QueueStore, *, inherits_ttl: bool
) -> JobOptions:
    """Completes the options of jobs with keys. It reads the dependencies whose handles no submission has returned."""
    pairs = list(zip(options.after, after, strict=True))
    found = await read_dependencies(store, (job for job, handle in pairs if handle._options is None))
    digests = []
    keep_s = options.keep_s
    for job, handle in pairs:
        record = found.get(job) if handle._options is None else None
        digests.append(handle._digest or (record.digest if record else b""))
        keep_s = max(keep_s, handle._options.keep_s if handle._options else record.own_keep_s if record else 0)
    missing = [handle for job, handle in pairs if job in found and found[job] is None]
    keys = keys_that_fit([*keys_of(missing), *options.after_keys])
    return replace(options, digests=tuple(digests), keep_s=keep_s if inherits_ttl else options.keep_s, after_keys=keys)


def _size_of(found: JobRecord | DHTError | None) -> int:
    return len(found.result.value) if isinstance(found, JobRecord) and found.result is not None else 0


async def as_completed(handles: Iterable[JobHandle], seconds: float) -> AsyncIterator[JobHandle]:
    """Yields each handle as soon as its job is done, has failed or is cancelled. Raises TimedOut."""
    handles = list(handles)
    if (other := next((each for each in handles if not isinstance(each, JobHandle)), handles)) is not handles:
        raise InvalidRequest(f"as_completed() requires the handles of jobs; got {other!r:.40}")
    rescuer = ResultRescuer()
    outcomes = _Outcomes(seconds, is_urgent=False, rescuer=rescuer)
    count = len(handles)
    try:
        for start in range(0, count, HANDLES_PER_ITERATION):
            await asyncio.sleep(0)
            for handle in handles[start : start + HANDLES_PER_ITERATION]:
                outcomes.add(handle)
        del handles
        while outcomes:
            if (ended := await outcomes.next()) is None:
                raise TimedOut(f"{len(outcomes)} of {count} jobs did not finish within {seconds:g} s")
            handle, found = ended
            if isinstance(found, DHTError) and not isinstance(found, NotFound):  # Its `result` raises that.
                raise copy.copy(found)
            if isinstance(found, JobRecord) and found.state == "done":
                handle._done = handle._done or found  # The caller most likely asks for the result now.
            try:
                yield handle
            finally:
                rescuer.forget(id(handle))
                if handle._done is not None:
                    handle._keep_if_small(handle._done)
            if len(outcomes) % HANDLES_PER_ITERATION == 0:
                await asyncio.sleep(0)
    finally:
        outcomes.close()
        rescuer.close()
