"""Takes and finishes the jobs of one `Queue` object, and replaces its worker after that has ended."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial

from agi.core.dht.client.queues.admission import Admission
from agi.core.dht.client.queues.attempts import Attempt
from agi.core.dht.client.queues.upkeep import WorkerMaintenance
from agi.core.dht.client.queues.view import QueueView, earliest_time, has_work
from agi.core.dht.client.queues.worker import POLL_S, QueueManager, QueueWorker
from agi.core.dht.errors import ClientClosed, JobLost
from agi.core.dht.protocol.registers.queues import NextJobs, QueueAnswer
from agi.core.dht.queues.lanes import Lanes
from agi.core.dht.queues.operations import LoadedJob, QueueSteps
from agi.core.dht.queues.submitted import LaneSteps, SubmittedJob
from agi.core.dht.runtime.backoff import Backoff

ADDING_S = 1.0
"""How much longer a worker that is about to time out waits for delayed jobs that are already due."""
SWEEP_WAIT_S = 0.5
"""How long a worker waits for a sweep to enqueue a lane's due jobs, before it tries lanes of a lower priority."""
JITTER_S = 0.05
"""Jitter, so that workers do not all poll for a delayed job at the same moment."""


@dataclass(eq=False)
class Delivery:
    """A job that a worker has taken, with that worker and the job's lane (the sub-queue for its priority).

    Attributes:
        attempt: updates the stored record of a submitted job. None for a job from `add`.
        finish_task: the task that acknowledges or fails the job for the application, while a caller may wait for it.
        done: whether the job has been acknowledged.
        abandoned: whether `work` has stopped waiting for the job's function, which may still run in its thread.
        stopped_worker: whether the job's function has called `stop` itself. Its failure then counts as an ordinary one,
            not as one caused by the shutdown.
    """

    worker: QueueWorker
    job: LoadedJob
    steps: QueueSteps
    attempt: Attempt | None = None
    finish_task: asyncio.Task[None] | None = None
    done: bool = False
    abandoned: bool = False
    stopped_worker: bool = False

    @property
    def number(self) -> int:
        return self.job.claim.number

    def interrupt(self) -> None:
        """Cancels the job's function, if `work` is running it."""
        if (task := self.worker.held.get(self.number)) is not None:
            task.cancel()


@dataclass(slots=True)
class _Request:
    """One call of `Consumer.take`.

    Attributes:
        ended: the previous job, which the call must acknowledge. None once it has.
        ticket: the call's place in the wait queue, if the queue has limits. It passes to the job that is taken.
    """

    until: float
    ended: Delivery | None
    is_halted: Callable[[], bool]
    crash_limit: Callable[[], int]
    ticket: tuple[Admission, int] | None = None

    def drop_ticket(self) -> None:
        if self.ticket is not None:
            (admission, number), self.ticket = self.ticket, None
            admission.worker.release(number)


class Consumer:
    """Takes, acknowledges and fails jobs for one `Queue` object. It holds them under the lease of a `QueueWorker`,
    which it starts on first use and replaces once that has ended.

    Args:
        steps: the storage operations for jobs that were enqueued with `add`. They retry forever.
        tick: submits the job of a schedule that is due, given the schedule's name.
    """

    def __init__(
        self, manager: QueueManager, steps: QueueSteps, lease_s: float, tick: Callable[[str], Awaitable[None]]
    ) -> None:
        self.manager = manager
        self.steps = steps
        self.view = QueueView(Lanes(steps, self._prepare), self.interrupt)
        self.worker: QueueWorker | None = None
        self._lease_s = lease_s
        self._worker_lock = asyncio.Lock()
        self._admission: Admission | None = None
        self._upkeep = WorkerMaintenance(manager, self.view, tick)
        self._prepare(steps)

    def _prepare(self, steps: QueueSteps) -> None:
        steps.not_idle, steps.is_closing = self.manager.register_again, self.manager.is_closed

    async def take(
        self,
        timeout: float | None,
        ended: Delivery | None = None,
        is_halted: Callable[[], bool] = bool,
        crash_limit: Callable[[], int] = int,
    ) -> Delivery | None:
        """Acknowledges the job `ended`, if any, and takes the next one, if possible in the same write.

        Returns None on timeout, or if it would have to wait while `is_halted()` is true. `interrupt` makes a waiting
        call check `is_halted()` again. Jobs with `crash_limit()` or more crashes are left to other workers.
        """
        until = math.inf if timeout is None else asyncio.get_running_loop().time() + timeout
        request = _Request(until, ended, is_halted, crash_limit)
        try:
            return await self._take(request)
        finally:
            request.drop_ticket()
            if request.ended is not None:  # That job succeeded, so acknowledge it although the call has failed.
                self.manager.later(self.end(request.ended))

    async def _take(self, request: _Request) -> Delivery | None:
        loop, view, is_halted = asyncio.get_running_loop(), self.view, request.is_halted
        while True:
            worker, changes = await self._ensure_worker(), view.changes
            if request.ended is not None and (request.ended.worker is not worker or view.settings.limits):
                await self._acknowledge_previous(request)
            if view.settings.limits and not await self._admit(worker, request):
                return None
            if worker.ended or changes != view.changes:
                continue
            waits = worker.listening and loop.time() < request.until
            delivery, answer = await self._ask(worker, request, waits=waits)
            if delivery is not None:
                return delivery
            if worker.lost or changes != view.changes:
                continue
            if answer.sweep:  # Delayed jobs are due, and this client is enqueuing them.
                request.until = max(request.until, loop.time() + ADDING_S)
            if loop.time() >= request.until:
                return None
            if not waits:
                await worker.listen()
            if (
                waits and worker.must_register and not is_halted()
            ):  # Another task's command may have come after this one.
                continue
            if is_halted() or (waits and not await self._wait(worker, answer, request.until, is_halted)):
                self.manager.later(worker.pass_on())
                return None

    async def _acknowledge_previous(self, request: _Request) -> None:
        assert request.ended is not None
        with contextlib.suppress(JobLost):
            await self.end(request.ended)
        request.ended = None

    async def _admit(self, worker: QueueWorker, request: _Request) -> bool:
        """Waits until the queue's limits let this call take a job. Returns False on timeout, or once
        `request.is_halted()` is true."""
        if self._admission is None or self._admission.worker is not worker:
            self._admission = Admission(self.manager, self.view, worker)
        if request.ticket is None or request.ticket[0] is not self._admission:
            request.drop_ticket()
            request.ticket = self._admission, self._admission.new_ticket()
        return await self._admission.wait(request.ticket[1], request.until, request.is_halted)

    async def _ask(self, worker: QueueWorker, request: _Request, *, waits: bool) -> tuple[Delivery | None, QueueAnswer]:
        """Asks for a job once. Without a job, the answer says when delayed jobs are due in any lane."""
        number = worker.new_number()
        worker.must_register &= not waits
        try:
            if self.view.has_lanes:
                delivery, answer = await self._ask_lanes_for_job(worker, number, request, waits=waits)
            else:
                delivery, answer = await self._ask_lane_for_job(self.steps, worker, number, request, waits=waits)
            if delivery is not None and request.ticket is not None:
                admission, ticket = request.ticket
                await admission.start(ticket)
                worker.on_release(number, partial(admission.worker.release, ticket))
                request.ticket = None
        except (Exception, asyncio.CancelledError):
            self.drop(worker, number)
            raise
        if delivery is None:
            worker.release(number)
        elif not worker.check_lease():  # It expired during the call. Retry as a new worker.
            self.drop(worker, number)
            return None, answer
        return delivery, answer

    async def _ask_lanes_for_job(
        self, worker: QueueWorker, number: int, request: _Request, *, waits: bool
    ) -> tuple[Delivery | None, QueueAnswer]:
        """Requests a job from each lane that has any, highest priority first. If none yields a job and `waits` is set,
        registers the worker as idle in every lane."""
        view, changes = self.view, self.view.changes
        heads, merged = await view.read(), QueueAnswer(now_ms=self.manager.now_ms())
        ready = view.lanes_with_work(heads, merged.now_ms)
        lanes = ready.copy() or ([] if request.ended is None else [request.ended.steps])
        joined = [each for each, head in heads.items() if worker.name in head.waiting]
        lanes += [each for each in view.known if waits and each not in lanes and each not in joined]
        if request.ended is not None and (request.ended.steps is not lanes[0] or changes != view.changes):
            await self._acknowledge_previous(request)
        merged.next_sweep_ms = earliest_time(
            *(head.next_sweep_ms(merged.now_ms) for each, head in heads.items() if each not in lanes)
        )
        for steps in lanes if changes == view.changes else ():
            delivery, answer = await self._ask_lane_for_job(steps, worker, number, request, waits=waits)
            if (
                delivery is None
                and steps in ready[:-1]
                and not heads[steps].ready
                and await self._wait_for_due_jobs(steps)
            ):
                delivery, answer = await self._ask_lane_for_job(steps, worker, number, request, waits=waits)
            if delivery is not None:
                view.move_to_back(steps)
                return delivery, answer
            merged.next_sweep_ms = earliest_time(merged.next_sweep_ms, answer.next_sweep_ms)
            merged.sweep, merged.now_ms = merged.sweep or answer.sweep, answer.now_ms
        return None, merged

    async def _wait_for_due_jobs(self, steps: QueueSteps) -> bool:
        """Waits briefly for a sweep to enqueue a lane's due jobs, so that lower-priority jobs do not overtake them.
        Returns whether the lane has jobs."""
        loop, backoff = asyncio.get_running_loop(), Backoff(SWEEP_WAIT_S / 256, SWEEP_WAIT_S / 8)
        until = loop.time() + SWEEP_WAIT_S
        while True:
            if (head := await steps.head()).ready or not head.sweeping_until_ms or loop.time() >= until:
                return head.ready > 0
            await asyncio.sleep(backoff.next_s())

    async def _ask_lane_for_job(
        self, steps: QueueSteps, worker: QueueWorker, number: int, request: _Request, *, waits: bool
    ) -> tuple[Delivery | None, QueueAnswer]:
        isolation, ended = self.manager.isolation, request.ended
        shared, ends = isolation.is_shared(self), () if ended is None else (ended.job.claim,)
        job, answer = await steps.take(
            worker.name, number, ends, waits=waits, shared=shared, crash_limit=request.crash_limit()
        )
        if ended is not None:
            await self._after_end(ended, answer)
            request.ended = None
        if job is None:
            return None, answer
        if not shared and isolation.is_shared(self):
            await self._share(worker)
        delivery = Delivery(worker, job, steps)
        if isinstance(job, SubmittedJob) and isinstance(steps, LaneSteps):
            delivery.attempt = Attempt(steps, job, delivery.interrupt)
            self._upkeep.follow(worker, delivery.attempt)
        return delivery, answer

    async def take_or_recover(self, timeout: float | None) -> Delivery | None:
        """Like `take`, but before returning None it requeues the jobs of dead workers. It tries once more if there were
        any such workers, or if the queue's lanes or settings have changed."""
        delivery, changes = await self.take(timeout), self.view.changes
        if delivery is not None or self.worker is None:
            return delivery
        return await self.take(0) if await self.worker.requeue_dead() or changes != self.view.changes else None

    async def share(self) -> None:
        """Marks the running jobs as sharing their process with another worker (Q13)."""
        if self.worker is not None and self.worker.held and not self.manager.closed:
            await asyncio.wait([self.manager.later(self._share(self.worker))])

    async def _share(self, worker: QueueWorker) -> None:
        await self.view.broadcast(NextJobs(worker.name, shared=True))

    def interrupt(self) -> None:
        """Wakes all waiting `take` calls."""
        while self.worker is not None and self.worker.wake():
            pass
        if self._admission is not None:
            self._admission.interrupt()

    async def _wait(
        self, worker: QueueWorker, answer: QueueAnswer, until: float, is_halted: Callable[[], bool]
    ) -> bool:
        """Waits until a job may be available. Returns False on timeout, or when halted."""
        loop, rng, changes = asyncio.get_running_loop(), self.manager.core.rng, self.view.changes
        began, next_sweep_ms = loop.time() - answer.now_ms / 1000, answer.next_sweep_ms
        while not is_halted():
            poll_at = loop.time() + POLL_S * (1.1 + 0.1 * rng.random())
            if next_sweep_ms:
                poll_at = min(poll_at, began + next_sweep_ms / 1000 + JITTER_S * rng.random())
            if (found := await worker.wait(min(poll_at, until) - loop.time())) is None or worker.ended:
                return not is_halted()
            heads = found.values()
            # The node's clock may have been behind when it replied. If ours is ahead, the take just finds nothing.
            now_ms = max(int(1000 * (loop.time() - began)), self.steps.store.wall_ms())
            next_sweep_ms = earliest_time(*(head.next_sweep_ms(now_ms) for head in heads))
            if worker.must_register or changes != self.view.changes or any(has_work(head, now_ms) for head in heads):
                return not is_halted()
            if loop.time() >= until:
                break
        return False

    async def _ensure_worker(self) -> QueueWorker:
        if self.worker is None or self.worker.ended:
            async with self._worker_lock:
                if self.manager.closed:
                    raise ClientClosed("the client is closed")
                if self.worker is None or self.worker.ended:
                    worker = QueueWorker(self.manager, self.view, self._lease_s)
                    await worker.begin()
                    self.worker = self.manager.workers[worker.name] = worker
                    worker.spawn(self._upkeep.run(worker), "upkeep")
                    await self._upkeep.submit_scheduled_jobs()  # A short-lived worker may be the only one.
        return self.worker

    async def is_drained(self) -> bool:
        """Returns whether the queue is drained, apart from jobs that this client's application got from `take`."""
        own = {(worker.name, number) for worker in self.manager.workers.values() for number in worker.manual}
        heads = await self.view.read()
        if any((taken.worker, taken.number) not in own for head in heads.values() for taken in head.taken):
            return False  # The usual answer, without the write that asks for the time.
        now_ms = await self.steps.now_ms()
        if await self.view.lanes.is_drained(now_ms, own):
            return True
        for steps, head in heads.items():
            await steps.relay_abandoned()
            if not 0 < head.next_sweep_ms(now_ms) <= now_ms:
                await steps.schedule_sweep()
        return False

    async def idle_workers(self) -> int:
        return len({worker for head in (await self.view.read()).values() for worker in head.waiting})

    async def end(self, delivery: Delivery) -> None:
        """Acknowledges a job. Raises JobLost."""
        answer = await delivery.steps.change(NextJobs(delivery.worker.name, ends=[delivery.job.claim]))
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
            await delivery.steps.mark_done(job.stored)

    async def acknowledge_if_committed(self, delivery: Delivery) -> None:
        """Acknowledges a job if a transaction has completed it (Q19)."""
        if await delivery.steps.is_committed(delivery.job.stored):
            await self.acknowledge_committed(delivery)

    async def acknowledge_committed(self, delivery: Delivery) -> None:
        """Acknowledges a job that a transaction has already completed (Q19)."""
        delivery.done = True
        await delivery.steps.acknowledge_committed(delivery.job)
        delivery.worker.release(delivery.number)

    async def fail(self, delivery: Delivery, error: str, delay_s: float) -> None:
        """Reports a failed attempt. Raises JobLost."""
        had = await delivery.steps.fail(delivery.job, error, delay_s)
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
