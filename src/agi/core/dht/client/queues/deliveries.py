"""A job that a worker has taken, and the ways in which it ends."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, replace
from typing import Any, Generic

from agi.core.dht.client.queues.hooks import AttemptSteps, RunEnding
from agi.core.dht.client.queues.worker import QueueWorker
from agi.core.dht.client.type_variables import TypeVar
from agi.core.dht.errors import ClientClosed, JobLost
from agi.core.dht.protocol.registers.queues import NextJobs, QueueAnswer
from agi.core.dht.queues.operations import LoadedJob, QueueSteps
from agi.core.dht.queues.starts import Place

Attempt = TypeVar("Attempt", bound=AttemptSteps, default=Any)


@dataclass(eq=False)
class Delivery(Generic[Attempt]):
    """A job that a worker has taken, with that worker and the job's lane (the sub-queue for its priority).

    Attributes:
        attempt: updates the stored record of a submitted job. None for a job from `add`.
        place: its place under the queue's limits, until that passes to the next job or is released.
        run: is set once its function has called `step`, `gather` or `ask`.
        task: the task in which `work` runs its function, for as long as the worker holds the job.
        result: what that function returned, encoded, unless the attempt had ended by then.
        finish_task: the task that finishes the job for the application or for `stop`, while one may wait for it.
        done: whether the job has been acknowledged.
        declined: whether `work` hands it back without having started it.
        overdue: whether its function has exceeded its time limit, and keeps its place for the grace period.
        abandoned: whether the attempt has ended, although the job's function may still run in its thread.
        stopped_worker: whether the job's function has called `stop` itself. Its failure then counts as an ordinary one,
            not as one caused by the shutdown.
    """

    worker: QueueWorker
    job: LoadedJob
    steps: QueueSteps
    attempt: Attempt | None = None
    place: Place | None = None
    run: RunEnding | None = None
    task: asyncio.Task[None] | None = None
    result: object = None
    finish_task: asyncio.Task[None] | None = None
    done: bool = False
    declined: bool = False
    overdue: bool = False
    abandoned: bool = False
    stopped_worker: bool = False

    @property
    def number(self) -> int:
        return self.job.claim.number

    @property
    def is_held(self) -> bool:
        return self.number in self.worker.held

    @property
    def counts_as_done(self) -> bool:
        return self.attempt is None or self.attempt.completes_job

    def stop(self) -> None:
        """Ends the attempt when its worker or `work` call ends. A job that has just succeeded is completed. Any
        other is cancelled once, so that it can clean up, unless it is closing the client itself."""
        if self.result is not None and self.task is not None and not self.task.cancelling():
            self.finish_task = self.finish_task or self.worker.finish(self.complete(self.result))
        elif not self.abandoned and (self.worker.lost or self.task is not asyncio.current_task()):
            self.abandoned = True
            self.interrupt()

    def interrupt(self) -> None:
        """Cancels the job's function, if `work` is running it."""
        if self.task is not None:
            self.task.cancel()

    def hand_back(self) -> asyncio.Task[None]:
        return self.worker.hand_back(self.number)

    async def complete(self, result: object) -> None:
        """Stores a submitted job's result, and acknowledges the job. Raises JobLost."""
        if self.attempt is not None:
            await self.attempt.finish(result)
        await self.acknowledge()

    async def acknowledge(self) -> None:
        """Acknowledges a job. Raises JobLost."""
        command = NextJobs(self.worker.name)
        (command.ends if self.counts_as_done else command.aside).append(self.job.claim)
        answer = await self.steps.change(command)
        await self.after_acknowledgement(answer)
        if answer.lost and not self.worker.check_lease():
            raise self.lease_error()

    async def after_acknowledgement(self, answer: QueueAnswer) -> None:
        """Cleans up after acknowledging a job. Only this worker can finish its jobs while it has the lease, so if the
        job was already gone, an earlier attempt of this call acknowledged it."""
        self.worker.release(self.number)
        self.done = True
        if self.job.stored.key and (not answer.lost or self.worker.check_lease()):
            await self.steps.mark_done(self.job.stored)

    async def acknowledge_if_committed(self) -> None:
        if await self.steps.is_committed(self.job.stored):
            await self.acknowledge_committed()

    async def acknowledge_committed(self) -> None:
        """Acknowledges a job that a transaction has already completed (Q19)."""
        self.done = True
        await self.steps.acknowledge_committed(self.job)
        self.worker.release(self.number)

    async def fail(self, error: str, delay_s: float) -> None:
        """Reports a failed attempt. Raises JobLost."""
        if self.run is not None:  # A step may have reset its tries. Without a delay, the head record would count on.
            delay_s = max(delay_s, 0.001)
        had = await self.steps.fail(self.job, error, delay_s)
        self.worker.release(self.number)
        if not had and not self.worker.check_lease():
            raise self.lease_error()

    async def postpone(self, delay_s: float) -> None:
        """Delays the job without counting the attempt. Raises JobLost."""
        had = await self.steps.postpone(self.job, delay_s)
        self.worker.release(self.number)
        if not had and not self.worker.check_lease():
            raise self.lease_error()

    async def give_up(self, error: str) -> None:
        """Dead-letters the job, even if it has attempts left. Raises JobLost."""
        self.job = replace(self.job, is_last=True)
        await self.fail(error, 0)

    async def discard(self) -> None:
        """Removes a submitted job that has an outcome. A transaction may have read one that was never committed."""
        assert self.attempt is not None
        if await self.attempt.is_pending():
            self.hand_back()
        else:
            await self.fail("", 0)

    async def drop(self) -> None:
        """Removes an entry that this attempt has made void, by giving its job a new one (J2)."""
        await self.steps.remove_void(self.job)
        self.worker.release(self.number)

    def lease_error(self) -> JobLost:
        return JobLost(f"the worker's lease expired, so job {self.job.name} may have been redelivered")


async def outcome_of(task: asyncio.Task[None]) -> None:
    """Waits for a task of `QueueWorker.finish`, and raises its error. Cancelling the caller leaves the task running."""
    await asyncio.wait((task,))
    if task.cancelled():
        raise ClientClosed("the client is closed")
    task.result()
