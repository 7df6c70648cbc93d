"""Handles, through which any client follows or cancels a submitted job."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

from agi.core.dht.client.queues.outcomes import OutcomeWatcher
from agi.core.dht.client.queues.results import decode_progress, decode_result
from agi.core.dht.errors import InvalidRequest, JobCancelled, JobFailed, NotFound, TimedOut
from agi.core.dht.queues.arguments import timeout_of
from agi.core.dht.queues.records import JobRecord, JobState
from agi.core.dht.queues.submitted import JobRecords
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.tasks import cancel_all

READ_TIMEOUT_MIN_S = 2.0
"""How long a call may take to read a job's state, even if its timeout is shorter. A timeout of 0 therefore works."""


@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state of a submitted job.

    Attributes:
        state: "waiting", "running", "done", "failed" or "cancelled". A job also waits for its delay, or for a retry.
        key: its idempotency key, or an empty string.
        attempts: how often it has started.
        progress: what its latest attempt has last reported, or None.
        error: the error of its last failed attempt, or an empty string.
    """

    id: str
    state: JobState
    priority: str
    key: str
    attempts: int
    progress: Any
    error: str


def status_of(job_id: str, record: JobRecord) -> JobStatus:
    progress = decode_progress(record.progress)
    return JobStatus(job_id, record.state, record.priority, record.key, record.attempts, progress, record.error)


@dataclass(frozen=True, slots=True)
class JobHandleContext:
    """The stores and the watcher that the `JobHandle` objects of one queue share.

    Attributes:
        records: accesses job records, and fails after the usual timeout.
        retrying_records: reads job records, and retries throughout an outage.
    """

    records: JobRecords
    retrying_records: JobRecords
    watcher: OutcomeWatcher


class JobHandle(Unsendable):
    """A submitted job, returned by `Queue.submit` and `Queue.handle`.

    Attributes:
        id: the job's id, from which `Queue.handle` makes a handle in any client.
    """

    _instead = "a handle cannot be copied or sent to another process: send its id, and call queue.handle(id) there"

    def __init__(self, access: JobHandleContext, job_id: str) -> None:
        self.id = job_id
        self._access = access
        self._final: JobRecord | None = None

    def __repr__(self) -> str:
        return f"<JobHandle {self.id}>"

    async def status(self) -> JobStatus:
        """Returns the job's state and progress. Raises NotFound if the id is unknown or the job has expired."""
        return status_of(self.id, self._final or await self._access.records.current(self.id))

    async def result(self, timeout: float | timedelta | None = None) -> Any:
        """Waits until the job is done, and returns what its function returned. With no timeout, waits forever, also
        through outages. Neither a timeout nor the cancellation of this call affects the job.

        Raises JobFailed if the job was dead-lettered, JobCancelled, TimedOut, and NotFound if the id is unknown or the
        result has expired.
        """
        record = await self._outcome(timeout_of(timeout))
        if record.state == "cancelled":
            raise JobCancelled(f"job {self.id} was cancelled")
        if record.result is None:
            raise JobFailed(f"job {self.id} has failed: {record.error}")
        return decode_result(record.result.is_bytes, await self._access.records.value_of(record))

    async def cancel(self) -> bool:
        """Cancels the job unless it is done or has failed. Returns whether it is cancelled, by this call or another.

        A waiting job never starts. A running coroutine is cancelled, and a running thread can check `job.cancelled`.
        Either way, the job has no result. Raises NotFound, and OutcomeUnknown, after which a retry is safe.
        """
        return await self._access.records.cancel(self.id)

    async def _outcome(self, seconds: float) -> JobRecord:
        """Returns the job's record once it is neither waiting nor running. Raises NotFound, TimedOut."""
        if self._final is not None:
            return self._final
        access, began = self._access, asyncio.get_running_loop().time()
        until = None if seconds == math.inf else began + seconds
        try:
            async with asyncio.timeout_at(until and max(until, began + READ_TIMEOUT_MIN_S)) as limit:
                if (record := await access.retrying_records.get(self.id)).is_pending:
                    limit.reschedule(until)
                    record = await access.watcher.outcome(access.retrying_records, self.id)
        except TimeoutError:
            if not limit.expired():
                raise
            raise TimedOut(f"job {self.id} did not finish within {seconds:g} s") from None
        if record.state == "failed":  # The caller may go on to retry or drop it.
            await access.records.await_dead_letter(record)
        self._final = record if record.is_final else None
        return record


async def as_completed(handles: Iterable[JobHandle], seconds: float) -> AsyncIterator[JobHandle]:
    """Yields each handle as soon as its job is done, has failed or is cancelled. Raises TimedOut."""
    handles = list(handles)
    if (other := next((each for each in handles if not isinstance(each, JobHandle)), handles)) is not handles:
        raise InvalidRequest(f"as_completed() requires the handles of jobs; got {other!r:.40}")
    ended: asyncio.Queue[asyncio.Task[JobHandle]] = asyncio.Queue(len(handles))
    late = 0

    async def wait(handle: JobHandle) -> JobHandle:
        with contextlib.suppress(NotFound):  # Its `result` raises that.
            await handle._outcome(seconds)
        return handle

    tasks = [asyncio.create_task(wait(handle)) for handle in handles]
    for task in tasks:
        task.add_done_callback(ended.put_nowait)
    try:
        for _ in tasks:
            if isinstance((task := await ended.get()).exception(), TimedOut):
                late += 1
            else:
                yield task.result()
    finally:
        await cancel_all(tasks)
    if late:
        raise TimedOut(f"{late} of {len(tasks)} jobs did not finish within {seconds:g} s")
