"""The loop of `Queue.work`: runs jobs concurrently, isolates suspects, and ends when the queue is drained or the worker
is stopped (Q13 to Q15)."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
from collections.abc import Awaitable, Callable

from agi.core.dht.client.api.queue_consumer import Consumer, Delivery, outcome_of
from agi.core.dht.errors import InvalidRequest, JobLost
from agi.core.dht.runtime.tasks import cancel_all, resolve

_log = logging.getLogger("agi.core.dht.client")

RETRY_S, RETRY_S_MAX = 1.0, 3600.0
"""The backoff before a failed job is retried, which doubles with each attempt, and its maximum."""
CHECK_FIRST_S, CHECK_MAX_S = 0.02, 1.0
"""The backoff between checks of whether a queue is drained."""
WIND_DOWN_S = 1.0
"""How long the tasks of a drained queue get to finish their requests."""


class WrongFunctionKind(InvalidRequest):
    """`work` was given a plain function on the asyncio client, or an async one on the blocking client."""

    def __init__(self) -> None:
        super().__init__("work() of a DHTClient takes an `async def`, and that of a SyncDHTClient a plain function")


def check_job_function(function: object) -> None:
    """Raises InvalidRequest unless calling `function` runs a job."""
    if not callable(function):
        raise InvalidRequest(f"work() requires a function; got {function!r:.40}")
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise InvalidRequest("work() requires a function without `yield`, because calling a generator does not run it")


class WorkLoop:
    """One call of `work`, with one task for each job that may run at a time.

    Attributes:
        stopping: whether it has stopped taking jobs.
    """

    def __init__(
        self,
        consumer: Consumer,
        function: Callable[[bytes], Awaitable[object]],
        idle_s: float | None,
        time_limit_s: float | None,
        grace_s: float,
    ) -> None:
        self.stopping = False
        self._consumer = consumer
        self._function = function
        self._idle_s = idle_s
        self._time_limit_s = time_limit_s
        self._grace_s = grace_s
        self._loop = asyncio.get_running_loop()
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._succeeded = 0
        self._active = 0
        """The number of tasks that have a job, or had one within the idle timeout."""
        self._engaged = 0
        """The number of tasks that have a job or are asking for one."""
        self._isolating = False
        """Whether one task has a suspect, so that the others must not start jobs."""
        self._changed = asyncio.Event()

    def stop(self, grace_s: float | None = None) -> None:
        """Stops taking jobs, and ends the call after the grace period at the latest. Safe in any thread, and in a
        signal handler."""
        self.stopping = True
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            self._loop.call_soon_threadsafe(self._stop, self._grace_s if grace_s is None else grace_s)

    def _stop(self, grace_s: float) -> None:
        self._loop.call_later(grace_s, resolve, self._stopped, None)
        self._consumer.interrupt()
        self._notify()

    async def run(self, concurrency: int) -> int:
        """Returns the number of jobs that succeeded."""
        self._active = concurrency
        tasks = [asyncio.create_task(self._work()) for _ in range(concurrency)]
        watcher = asyncio.create_task(self._stop_when_drained())
        try:
            pending: set[asyncio.Future[None]] = {*tasks, watcher, self._stopped}
            while not self._stopped.done() and not pending.isdisjoint(tasks):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
        finally:
            self.stopping = True
            await cancel_all([*tasks, watcher])
        await self._consumer.manager.flush()  # Cancelled tasks hand their jobs back in the background.
        return self._succeeded

    async def _stop_when_drained(self) -> None:
        pause_s = CHECK_FIRST_S
        while True:
            while self._active:
                pause_s = CHECK_FIRST_S
                await self._changed.wait()
            if await self._consumer.is_drained() and not self._active:
                self.stop(WIND_DOWN_S)
                return
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, CHECK_MAX_S)

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _halted(self) -> bool:
        return self.stopping or self._isolating

    async def _work(self) -> None:
        """Runs jobs one after another. After the idle timeout the task stands by, since more jobs may still come."""
        active = True
        while not self.stopping:
            if self._isolating:
                await self._changed.wait()
                continue
            self._engaged += 1
            delivery = await self._consumer.take(self._idle_s if active else None, None, self._halted)
            if delivery is not None:
                self._active += not active
                active = True
                await self._run_from(delivery)
            if active and not self._halted() and self._idle_s is not None:
                self._active -= 1
                active = False
            self._engaged -= 1
            if not self._active or (self._isolating and self._engaged == 1):
                self._notify()

    async def _run_from(self, delivery: Delivery | None) -> None:
        """Runs this job and the following ones, until the task is idle or halted."""
        consumer, alone = self._consumer, False
        while delivery is not None:
            if delivery.job.suspect and not self._halted():
                alone = True
                await self._isolate(delivery)
            elif alone and not delivery.job.suspect:
                alone = self._end_isolation()
            if self.stopping or (self._isolating and not alone):
                await consumer.hand_back(delivery.worker, delivery.number)
                return
            ended = delivery if await self._attempt(delivery) else None
            if self.stopping or (self._isolating and not alone):
                if ended is not None:
                    await self._acknowledge(ended)
                return
            # Suspects come in a row, so the isolation lasts until another job arrives, or none.
            delivery = await consumer.take(0 if alone else self._idle_s, ended, self._halted)
            if delivery is None and alone:
                alone = self._end_isolation()
                delivery = await consumer.take(self._idle_s, None, self._halted)

    async def _isolate(self, delivery: Delivery) -> None:
        """Waits until this is the only job, so that a crash can be blamed on it (Q13)."""
        self._isolating = True
        self._consumer.interrupt()
        try:
            while self._engaged > 1 and not self.stopping:
                await self._changed.wait()
        except asyncio.CancelledError:
            self._consumer.drop(delivery.worker, delivery.number)
            raise

    def _end_isolation(self) -> bool:
        self._isolating = False
        self._notify()
        return False

    async def _acknowledge(self, delivery: Delivery) -> None:
        with contextlib.suppress(JobLost):
            await outcome_of(delivery.worker.finish(self._consumer.end(delivery)))

    async def _attempt(self, delivery: Delivery) -> bool:
        """Runs a job. Returns True if it succeeded, and otherwise schedules its retry."""
        worker = delivery.worker
        try:
            failure = await self._call(delivery) if worker.check_lease() else "its worker's lease expired"
        except (Exception, asyncio.CancelledError):
            task = worker.held.get(delivery.number)
            error = task.exception() if task is not None and task.done() and not task.cancelled() else None
            if isinstance(error, SystemExit):  # It is ending this process, and would end the next worker too.
                worker.finish(self._fail(delivery, _describe(error)))
            else:
                self._consumer.drop(worker, delivery.number)
            raise
        if failure is None:
            self._succeeded += 1
        elif worker.check_lease():
            await outcome_of(worker.finish(self._fail(delivery, failure)))
        return failure is None

    async def _fail(self, delivery: Delivery, failure: str) -> None:
        backoff_s = min(RETRY_S_MAX, RETRY_S * 2.0 ** min(delivery.job.tries, 20))
        try:
            await self._consumer.fail(delivery, failure, backoff_s)
        except JobLost:
            return
        except Exception:
            self._consumer.drop(delivery.worker, delivery.number)
            raise

    async def _call(self, delivery: Delivery) -> str | None:
        """Calls the function. Returns a description of the failure, or None on success."""
        worker, job = delivery
        task = asyncio.ensure_future(_result(self._function, job.stored.body))
        worker.held[delivery.number] = task
        if self._time_limit_s is not None:
            worker.set_time_limit(delivery.number, self._time_limit_s)
        try:
            await asyncio.wait((task,), timeout=self._time_limit_s)
        finally:
            if timed_out := not task.done():
                await cancel_all((task,))
        name = self._consumer.steps.keys.name
        if timed_out:
            _log.warning("the job %s of %r exceeded its time limit of %g s", job.id, name, self._time_limit_s)
            return f"it exceeded its time limit of {self._time_limit_s:g} s"
        if task.cancelled():
            return "it was cancelled"
        error = task.exception()
        if isinstance(error, WrongFunctionKind):
            raise error
        if error is not None:  # This fails the job, not the worker.
            _log.warning("the job %s of %r failed: %s", job.id, name, _describe(error), exc_info=error)
            return _describe(error)
        return None


def _describe(error: BaseException) -> str:
    try:
        return repr(error)
    except Exception:  # noqa: BLE001  # A broken `__repr__` in the job's exception must not stop the worker.
        return type(error).__name__


async def _result(function: Callable[[bytes], Awaitable[object]], body: bytes) -> object:
    result = function(body)
    if not inspect.isawaitable(result):
        raise WrongFunctionKind
    return await result
