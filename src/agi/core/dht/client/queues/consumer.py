"""Takes and finishes the jobs of one `Queue` object, and replaces its worker after that has ended."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Callable
from dataclasses import dataclass

from agi.core.dht.client.queues.worker import POLL_S, QueueManager, QueueWorker
from agi.core.dht.errors import ClientClosed, JobLost
from agi.core.dht.protocol.registers.queues import NextJobs, QueueAnswer
from agi.core.dht.queues import admin
from agi.core.dht.queues.operations import LoadedJob, QueueSteps

ADDING_S = 1.0
"""How much longer a worker that is about to time out waits for delayed jobs that are already due."""
JITTER_S = 0.05
"""Jitter, so that workers do not all poll for a delayed job at the same moment."""


@dataclass(eq=False)
class Delivery:
    """A job, and the worker whose lease covers it.

    Attributes:
        finishing: the task that acknowledges or fails the job for the application, while a caller may wait for it.
        done: whether the job has been acknowledged.
        abandoned: whether `work` has stopped waiting for the job's function, which may still run in its thread.
        stopped_worker: whether the job's function has called `stop`, so that the shutdown does not excuse its failure.
    """

    worker: QueueWorker
    job: LoadedJob
    finishing: asyncio.Task[None] | None = None
    done: bool = False
    abandoned: bool = False
    stopped_worker: bool = False

    @property
    def number(self) -> int:
        return self.job.claim.number


class Consumer:
    """The worker side of one `Queue` object.

    Args:
        steps: the queue operations, on a store that retries forever.
    """

    def __init__(self, manager: QueueManager, steps: QueueSteps, lease_s: float) -> None:
        self.manager = manager
        self.steps = steps
        self.worker: QueueWorker | None = None
        self._lease_s = lease_s
        self._worker_lock = asyncio.Lock()
        steps.not_idle, steps.is_closing = manager.register_again, manager.is_closed

    async def take(
        self,
        timeout: float | None,
        ended: Delivery | None = None,
        halted: Callable[[], bool] = bool,
        skips: Callable[[], int] = int,
    ) -> Delivery | None:
        """Acknowledges the job `ended`, if any, and takes the next one in the same write.

        Returns None on timeout, or instead of waiting if `halted()` is true. `interrupt` makes it check that.
        Jobs with `skips()` or more crashes are left to other workers.
        """
        loop, isolation = asyncio.get_running_loop(), self.manager.isolation
        until = math.inf if timeout is None else loop.time() + timeout
        while True:
            worker = await self._ensure_worker()
            waits = worker.listening and loop.time() < until
            if ended is not None and ended.worker is not worker:
                with contextlib.suppress(JobLost):
                    await self.end(ended)
                ended = None
            number = worker.new_number()
            worker.must_register &= not waits
            ends = () if ended is None else (ended.job.claim,)
            try:
                shared = isolation.is_shared(self)
                job, answer = await self.steps.take(
                    worker.name, number, ends, waits=waits, shared=shared, skips=skips()
                )
                if ended is not None:
                    await self._after_end(ended, answer)
                    ended = None
                if job is not None and not shared and isolation.is_shared(self):
                    await self._share(worker)
            except (Exception, asyncio.CancelledError):
                self.drop(worker, number)
                if ended is not None:  # That job succeeded, so acknowledge it anyway.
                    self.manager.later(self.end(ended))
                raise
            if job is not None and not worker.check_lease():  # It expired during the call. Retry as a new worker.
                self.drop(worker, number)
                continue
            if job is not None:
                return Delivery(worker, job)
            worker.release(number)
            if answer.sweep:  # Delayed jobs are due, and this client is enqueuing them.
                until = max(until, loop.time() + ADDING_S)
            if loop.time() >= until:
                return None
            if not waits:
                await worker.listen()
            if waits and worker.must_register and not halted():  # Another task's command may have come after this one.
                continue
            if halted() or (waits and not await self._wait(worker, answer, until, halted)):
                self.manager.later(worker.pass_on())
                return None

    async def take_or_recover(self, timeout: float | None) -> Delivery | None:
        """Like `take`, but does not return None while a dead worker has jobs."""
        delivery = await self.take(timeout)
        if delivery is None and self.worker is not None and await self.worker.requeue_dead():
            return await self.take(0)
        return delivery

    async def share(self) -> None:
        """Marks the running jobs as sharing their process with another worker (Q13)."""
        if self.worker is not None and self.worker.held and not self.manager.closed:
            await asyncio.wait([self.manager.later(self._share(self.worker))])

    async def _share(self, worker: QueueWorker) -> None:
        await self.steps.change(NextJobs(worker.name, shared=True))

    def interrupt(self) -> None:
        """Wakes all waiting `take` calls."""
        while self.worker is not None and self.worker.wake():
            pass

    async def _wait(self, worker: QueueWorker, answer: QueueAnswer, until: float, halted: Callable[[], bool]) -> bool:
        """Waits until a job may be available. Returns False on timeout, or when halted."""
        loop, rng = asyncio.get_running_loop(), self.manager.core.rng
        began, sweep_ms = loop.time() - answer.now_ms / 1000, answer.sweep_ms
        while not halted():
            poll_at = loop.time() + POLL_S * (0.8 + 0.4 * rng.random())
            if sweep_ms:
                poll_at = min(poll_at, began + sweep_ms / 1000 + JITTER_S * rng.random())
            if await worker.wait(min(poll_at, until) - loop.time()) or worker.ended:
                return not halted()
            head = await self.steps.head()  # Reading the head is cheaper than a failed take.
            # The node's clock may have been behind when it replied. If ours is ahead, the take just finds nothing.
            now_ms = max(int(1000 * (loop.time() - began)), self.steps.store.wall_ms())
            sweep_ms = head.sweep_ms(now_ms)
            if head.ready or 0 < sweep_ms <= now_ms:
                return not halted()
            if loop.time() >= until:
                break
        return False

    async def _ensure_worker(self) -> QueueWorker:
        if self.worker is None or self.worker.ended:
            async with self._worker_lock:
                if self.manager.closed:
                    raise ClientClosed("the client is closed")
                if self.worker is None or self.worker.ended:
                    worker = QueueWorker(self.manager, self.steps, self._lease_s)
                    await worker.begin()
                    self.worker = self.manager.workers[worker.name] = worker
        return self.worker

    async def is_drained(self) -> bool:
        """Returns whether the queue is drained, apart from jobs that this client's application got from `take`."""
        steps = self.steps
        own = {(worker.name, number) for worker in self.manager.workers.values() for number in worker.manual}
        head = await steps.head()
        if any((taken.worker, taken.number) not in own for taken in head.taken):
            return False  # The usual answer, without the write that asks for the time.
        now_ms = await steps.now_ms()
        if await admin.is_drained(steps, now_ms, own):
            return True
        await steps.relay_abandoned()
        if not 0 < head.sweep_ms(now_ms) <= now_ms:
            await steps.schedule_sweep()
        return False

    async def end(self, delivery: Delivery) -> None:
        """Acknowledges a job. Raises JobLost."""
        answer = await self.steps.change(NextJobs(delivery.worker.name, ends=[delivery.job.claim]))
        await self._after_end(delivery, answer)
        if answer.lost and not delivery.worker.check_lease():
            raise _lost(delivery)

    async def _after_end(self, delivery: Delivery, answer: QueueAnswer) -> None:
        """Cleans up after acknowledging a job. Only this worker can finish its jobs while it has the lease, so if the
        job was already gone, an earlier attempt of this call acknowledged it."""
        worker, job = delivery.worker, delivery.job
        worker.release(delivery.number)
        delivery.done = True
        if job.stored.key and (not answer.lost or worker.check_lease()):
            await self.steps.mark_done(job.stored)

    async def end_if_committed(self, delivery: Delivery) -> None:
        """Acknowledges a job if a transaction has completed it (Q19)."""
        if await self.steps.is_committed(delivery.job.stored):
            await self.end_committed(delivery)

    async def end_committed(self, delivery: Delivery) -> None:
        delivery.done = True
        await self.steps.end_committed(delivery.job)
        delivery.worker.release(delivery.number)

    async def fail(self, delivery: Delivery, error: str, delay_s: float) -> None:
        """Reports a failed attempt. Raises JobLost."""
        had = await self.steps.fail(delivery.job, error, delay_s)
        delivery.worker.release(delivery.number)
        if not had and not delivery.worker.check_lease():
            raise _lost(delivery)

    def drop(self, worker: QueueWorker, number: int) -> None:
        """Hands a job back in the background."""
        worker.hand_back(number)


async def outcome_of(task: asyncio.Task[None]) -> None:
    """Waits for a task of `QueueWorker.finish`, and raises its error. Cancelling the caller leaves the task running."""
    await asyncio.wait((task,))
    if task.cancelled():
        raise ClientClosed("the client is closed")
    task.result()


def _lost(delivery: Delivery) -> JobLost:
    return JobLost(f"the worker's lease expired, so job {delivery.job.id} may have been redelivered")
