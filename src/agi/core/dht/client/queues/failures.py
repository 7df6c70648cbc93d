"""Decides whether a job that has raised an exception uses up an attempt (Q15).

It does, unless its worker is shutting down. A shutdown excuses neither a job that has called `stop` itself, nor one
that shutdowns have already excused EXCUSED_FAILURES_MAX times.

Signals arrive in the main thread, whereas another thread that calls `stop` may be working for a job. Such a shutdown
excuses a job only once: if the same happens again, both failures count.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable
from dataclasses import replace

from agi.core.dht.client.queues.deliveries import Delivery
from agi.core.dht.client.queues.descriptions import DescribedFailure
from agi.core.dht.errors import DHTError, JobLost
from agi.core.dht.queues.operations import EXCUSED_FAILURES_MAX
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.tasks import resolve

RETRY_S = 1.0
RETRY_S_MAX = 3600.0
"""The backoff before a failed job is retried, which doubles with each attempt, and its maximum."""
SIGNAL_WAIT_S = 0.25
"""How long to wait after a job fails, in case a shutdown begins and excuses the failure. A signal that is sent to all
processes may kill a job's child process first."""
PENDING_FAILURES_PER_TASK = 4
"""How many failures may wait for a signal at a time, per unit of concurrency. One more ends the oldest wait."""
EXCUSED_COUNT_TIMEOUT_S = 1.0
"""How long a shutdown waits to learn how often a job has been excused."""


class FailureRecorder:
    """Records the failed jobs of one `work` call. Whether a failure uses up an attempt is decided in the background,
    while the worker goes on.

    Args:
        excused: called with a job that must be handed back without using up an attempt.
        broken: called with the error if a failure cannot be recorded.

    Attributes:
        pending: the tasks that are making this decision, each within SIGNAL_WAIT_S and EXCUSED_COUNT_TIMEOUT_S.
        is_stopped_by_thread: whether a thread that may be working for a job has begun the shutdown.
    """

    def __init__(
        self,
        concurrency: int,
        excused: Callable[[Delivery], None],
        broken: Callable[[BaseException], None],
    ) -> None:
        self.pending: set[asyncio.Task[None]] = set()
        self.is_stopped_by_thread = False
        self._concurrency = concurrency
        self._excused = excused
        self._broken = broken
        self._shutdown: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._recording: set[asyncio.Task[None]] = set()
        self._waits: deque[asyncio.Future[None]] = deque()
        """The futures that end the waits of the latest failures."""

    def end_signal_waits(self) -> None:
        """Stops waiting for a shutdown signal that could excuse the recent failures, so that they use up an attempt."""
        while self._waits:
            resolve(self._waits.popleft(), None)

    def shut_down(self) -> None:
        resolve(self._shutdown, None)

    async def add(self, delivery: Delivery, error: str) -> None:
        """Starts deciding, in the background, whether a job's failure uses up an attempt. Waits if the worker's jobs
        fail faster than their failures are recorded."""
        is_due = asyncio.get_running_loop().create_future()
        self._waits.append(is_due)
        if len(self._waits) > PENDING_FAILURES_PER_TASK * self._concurrency:
            resolve(self._waits.popleft(), None)
        task = asyncio.create_task(self._count_unless_excused(delivery, error, is_due))
        self.pending.add(task)
        task.add_done_callback(self.pending.discard)
        if len(self._recording) >= self._concurrency:
            await asyncio.wait(self._recording, return_when=asyncio.FIRST_COMPLETED)

    async def settled(self) -> None:
        """Waits until the failures so far are recorded, so that a crash can no longer be blamed on their jobs."""
        for tasks in (self.pending, self._recording):
            if tasks:
                await asyncio.wait(tasks)

    def count_failed_attempt(self, delivery: Delivery, error: str) -> asyncio.Task[None]:
        """Records in the background that a job has failed and used up an attempt."""
        return delivery.worker.finish(self._fail(delivery, error))

    async def _count_unless_excused(self, delivery: Delivery, error: str, is_due: asyncio.Future[None]) -> None:
        await asyncio.wait((self._shutdown, is_due), timeout=SIGNAL_WAIT_S, return_when=asyncio.FIRST_COMPLETED)
        coincides_with_shutdown = not is_due.done() and self._shutdown.done()
        if coincides_with_shutdown and not delivery.stopped_worker and await self._try_excuse_failure(delivery):
            self._excused(delivery)
        elif delivery.worker.check_lease():
            task = self.count_failed_attempt(delivery, error)
            self._recording.add(task)
            task.add_done_callback(self._on_recorded)

    async def _try_excuse_failure(self, delivery: Delivery) -> bool:
        if not self.is_stopped_by_thread:
            return await _count_shutdown(delivery, "stop") <= EXCUSED_FAILURES_MAX
        if (count := await _count_shutdown(delivery, "thread")) == 2:
            delivery.job = replace(delivery.job, tries=delivery.job.tries + 1)
        return count <= 1

    def _on_recorded(self, task: asyncio.Task[None]) -> None:
        self._recording.discard(task)
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self._broken(error)

    async def _fail(self, delivery: Delivery, error: str) -> None:
        backoff_s = Backoff(RETRY_S, RETRY_S_MAX).after(delivery.job.tries)
        try:
            await delivery.fail(error, backoff_s)
        except JobLost:
            return
        except Exception:
            delivery.hand_back()
            raise


async def _count_shutdown(delivery: Delivery, kind: str) -> int:
    """Counts a shutdown against a job. Returns how many of this kind it has had, or 0 if that is not known in time."""
    with contextlib.suppress(DHTError, TimeoutError):
        async with asyncio.timeout(EXCUSED_COUNT_TIMEOUT_S):
            return await delivery.steps.count_shutdown(delivery.job, kind)
    return 0


def note_traceback(delivery: Delivery, failure: DescribedFailure) -> None:
    """Keeps the traceback of a submitted job's error for its handle."""
    delivery.job = replace(delivery.job, traceback=failure.traceback)
