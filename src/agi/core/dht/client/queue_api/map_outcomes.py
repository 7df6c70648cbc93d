"""Finds the outcomes of the jobs of one `Queue.map`, in order.

It normally follows the first few jobs through a subscription. That reports every step of every job from every replica,
so while results arrive quickly, it polls for them in batches instead.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from itertools import islice

from agi.core.dht.client.queue_api.handles import outcome_of
from agi.core.dht.client.queue_api.map_jobs import MapJobs
from agi.core.dht.errors import DHTError
from agi.core.dht.jobs.records import JobRecord

READ_AHEAD = 16
"""The outcomes of this many jobs are followed at a time."""
BUSY_S = 0.25
BUSY_RESULTS = 32
BUSY_JOBS = 128
"""A map is busy while it yields BUSY_RESULTS in BUSY_S, and has at least BUSY_JOBS outstanding."""
POLL_S = 0.02
READS_MAX = 64
"""How many records one poll reads. Their results may suddenly be large, and the first must wait for all."""
POLLED_MAX = 256
POLLED_BYTES = 1024 * 1024
"""How far the polls may be ahead of the caller's loop, in jobs and roughly in bytes of results."""


class MapOutcomes:
    """The outcomes of the first jobs in `jobs.handles`.

    Args:
        left_s: returns the time until the map's deadline.
        arrived: called when a poll has added outcomes.

    Attributes:
        queue: the outcomes that are known or being followed, in order.
    """

    def __init__(self, jobs: MapJobs, left_s: Callable[[], float], arrived: Callable[[], None]) -> None:
        self.queue: deque[asyncio.Future[JobRecord]] = deque()
        self._jobs = jobs
        self._left_s = left_s
        self._arrived = arrived
        self._taken_at: deque[float] = deque(maxlen=BUSY_RESULTS)
        self._poller: asyncio.Task[None] | None = None

    @property
    def is_polling(self) -> bool:
        return self._poller is not None

    def take_first(self, record: JobRecord) -> None:
        self.queue.popleft()
        self._taken_at.append(asyncio.get_running_loop().time())
        self._jobs.take_first(record)

    def update(self) -> None:
        """Call this whenever the jobs have changed."""
        if self._jobs.error is not None:
            self._stop_polling()
            for outcome in self.queue:
                outcome.cancel()
        elif not self._is_busy():
            self._stop_polling()
            self._follow_next()
        elif self._poller is None:
            self._poller = asyncio.create_task(self._poll_while_busy(), name="map")

    def _is_busy(self) -> bool:
        if len(self._taken_at) < BUSY_RESULTS or len(self._jobs.handles) < BUSY_JOBS:
            return False
        if self._left_s() < BUSY_S:  # Only a followed job is read once more at the deadline.
            return False
        return asyncio.get_running_loop().time() - self._taken_at[0] < BUSY_S

    def _stop_polling(self) -> None:
        if self._poller is not None:
            self._poller.cancel()
            self._poller = None

    def _follow_next(self) -> None:
        for handle in islice(self._jobs.handles, len(self.queue), READ_AHEAD):
            task = asyncio.create_task(outcome_of(handle, self._left_s()), name="map")
            self.queue.append(task)
            task.add_done_callback(lambda done: done.cancelled() or done.exception())  # It may never be reached.

    async def _poll_while_busy(self) -> None:
        try:
            with contextlib.suppress(DHTError):  # Following the next job raises it too, unless it has passed.
                await self._poll()
        except Exception as error:  # noqa: BLE001  # The iteration raises it.
            self._jobs.end(error)
        self._poller = None
        self._taken_at.clear()
        self.update()
        self._arrived()

    async def _poll(self) -> None:
        """Returns once the map is no longer busy, or a job has any outcome but a success."""
        context = self._jobs.context
        done: dict[str, JobRecord] = {}
        count = READ_AHEAD
        result_bytes = 1
        while self._is_busy():
            context.follower.end_own_range(context.records)
            ahead = max(READ_AHEAD, min(POLLED_MAX, POLLED_BYTES // result_bytes))
            ids = [job_id for job_id in self._unknown_ids(ahead) if job_id not in done][:count]
            found = await context.retrying_records.read(ids) if ids else {}

            new = {job_id: record for job_id, record in found.items() if record and record.state == "done"}
            done |= new
            self._add_in_order(done)
            if any(record is None or record.state in ("failed", "cancelled") for record in found.values()):
                return

            sizes = [len(record.result.value) for record in new.values() if record.result]
            result_bytes = max([result_bytes, *sizes])
            count = min(READS_MAX, READ_AHEAD + 3 * len(new) // 2)
            if not ids or len(new) < len(ids):
                await asyncio.sleep(POLL_S)

    def _add_in_order(self, done: dict[str, JobRecord]) -> None:
        """Moves records from `done` to the queue, up to the first job that is not among them."""
        for job_id in self._unknown_ids(POLLED_MAX):
            if job_id not in done:
                return
            outcome: asyncio.Future[JobRecord] = asyncio.get_running_loop().create_future()
            outcome.set_result(done.pop(job_id))
            self.queue.append(outcome)
            self._arrived()

    def _unknown_ids(self, first: int) -> list[str]:
        """Returns the ids of those among the `first` outstanding jobs that have no entry in the queue."""
        return [handle.id for handle in islice(self._jobs.handles, len(self.queue), first)]
