"""The loop of `Queue.work`: runs jobs concurrently, isolates suspects, and ends when the queue is drained or the worker
is stopped (Q13 to Q15)."""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import logging
import threading
from collections.abc import Awaitable, Callable
from pickle import PicklingError
from typing import TypeAlias

from agi.core.dht.client.queues.consumables import may_be_consumed
from agi.core.dht.client.queues.consumer import Consumer
from agi.core.dht.client.queues.deliveries import Delivery, outcome_of
from agi.core.dht.client.queues.descriptions import DescribedFailure, log_failure
from agi.core.dht.client.queues.failures import FailureRecorder, note_traceback
from agi.core.dht.client.queues.isolation import SUSPECT_CRASHES, CrashSuspect, WorkCall
from agi.core.dht.errors import InvalidRequest, InvalidValue, JobLost
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.tasks import CANCEL_INTERVAL_S, cancel_all, resolve

_log = logging.getLogger("agi.core.dht.client")

CHECK_FIRST_S = 0.02
CHECK_MAX_S = 1.0
"""The backoff between checks of whether a queue is drained."""
CHECK_REST = 8
CHECK_REST_MAX_S = 8.0
"""While checks are slow, a worker rests this many times as long as they take, up to a maximum. The checks of many idle
workers would otherwise keep the nodes from serving the last jobs."""
WIND_DOWN_S = 1.0
"""How long the tasks of a drained queue get to finish their requests."""
ISOLATION_POLL_S = 0.02
REFUSED_S = 1.0
"""The pause after this process has handed back a suspect (client/queues/isolation.py) that it cannot run now. An older
node delivers the same job again."""

Encode: TypeAlias = Callable[[object], object]
"""Turns what a function returns into the result that its attempt stores."""
NO_RESULT = object()
"""The result of a job from `add`, which stores none."""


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
        encode: Encode,
        function: Callable[[Delivery], Awaitable[object]],
        concurrency: int,
        idle_s: float | None,
        time_limit_s: float | None,
        grace_s: float,
    ) -> None:
        self.stopping = False
        self._consumer = consumer
        self._encode = encode
        self._function = function
        self._idle_s = idle_s
        self._time_limit_s = time_limit_s
        self._grace_s = grace_s
        self._loop = asyncio.get_running_loop()
        self._stopped: asyncio.Future[None] = self._loop.create_future()
        self._succeeded = 0
        self._active = concurrency
        """The number of tasks that have a job, or had one within the idle timeout."""
        self._isolation = consumer.manager.isolation
        self._now = consumer.manager.core.clock.monotonic
        self._work_call = WorkCall(consumer, consumer.interrupt, consumer.share)
        self._polling = asyncio.Lock()
        self._failures = FailureRecorder(concurrency, self._on_excused_failure, self._stop_with_error)
        self._unfinished: list[Delivery] = []
        """The jobs to hand back when the last task has ended, all at once so that they keep their order."""
        self._interrupted = asyncio.Event()
        self._changed = asyncio.Event()

    def stop(self, grace_s: float | None = None, *, by_job: bool = False) -> None:
        """Stops taking jobs, and ends the call after the grace period at the latest. Safe in any thread, and in a
        signal handler. If a job itself asks for the stop (`by_job`), earlier failures still use up an attempt."""
        if not (by_job or self.stopping or threading.current_thread() is threading.main_thread()):
            self._failures.is_stopped_by_thread = asyncio._get_running_loop() is not self._loop
        self.stopping = True
        with contextlib.suppress(RuntimeError):  # The event loop is closed.
            if by_job:
                self._loop.call_soon_threadsafe(self._failures.end_signal_waits)
            self._loop.call_soon_threadsafe(self._stop, self._grace_s if grace_s is None else grace_s)

    def _stop(self, grace_s: float) -> None:
        self._loop.call_later(grace_s, resolve, self._stopped, None)
        self._consumer.interrupt()
        self._failures.shut_down()
        self._notify()

    def _stop_with_error(self, error: BaseException) -> None:
        if not self._stopped.done():
            self._stopped.set_exception(error)

    def _on_excused_failure(self, delivery: Delivery) -> None:
        self._unfinished.append(delivery)
        self._interrupted.set()

    async def run(self) -> int:
        """Returns the number of jobs that succeeded."""
        try:
            await self._isolation.join(self._work_call)
            await self._run()
        finally:
            self._isolation.leave(self._work_call)
        await self._consumer.manager.flush()  # Unfinished jobs are handed back in the background.
        return self._succeeded

    async def _run(self) -> None:
        tasks = [asyncio.create_task(self._work()) for _ in range(self._active)]
        watchers = [asyncio.create_task(self._stop_when_drained()), asyncio.create_task(self._serve_idle_workers())]
        try:
            pending: set[asyncio.Future[None]] = {*tasks, *watchers, self._stopped}
            while not self._stopped.done() and not pending.isdisjoint(tasks):
                done, pending = await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
                for task in done:
                    task.result()
        finally:
            self.stopping = True
            self._failures.shut_down()
            resolve(self._stopped, None)
            # Another cancellation may end the wait below, so the last step does not depend on it.
            ended = asyncio.gather(*tasks, *self._failures.pending, return_exceptions=True)
            ended.add_done_callback(lambda _: self._return_unfinished_jobs(len(self._unfinished)))
            await cancel_all([*tasks, *watchers])
            await asyncio.wait((ended,))

    def _return_unfinished_jobs(self, count: int) -> None:
        self._unfinished.sort(key=lambda delivery: delivery.number)
        for delivery in self._unfinished[:count]:
            delivery.hand_back()
        del self._unfinished[:count]

    async def _serve_idle_workers(self) -> None:
        """During a long grace period, requeues interrupted jobs early, but only as many as idle workers will take. Any
        more would wait in the queue, where the jobs that are requeued later would overtake them."""
        await self._interrupted.wait()
        while True:
            await asyncio.sleep(WIND_DOWN_S)
            if self._unfinished:
                self._return_unfinished_jobs(await self._consumer.idle_workers())

    async def _stop_when_drained(self) -> None:
        backoff = Backoff(CHECK_FIRST_S, CHECK_MAX_S)
        took_s = 0.0
        while True:
            while self._active:
                backoff.reset()
                await self._changed.wait()
            began = self._now()
            if await self._consumer.is_drained() and not self._active:
                self.stop(WIND_DOWN_S)
                return
            before_s = took_s  # One slow check is no sign of load.
            took_s = self._now() - began
            await asyncio.sleep(max(backoff.next_s(), min(CHECK_REST * min(before_s, took_s), CHECK_REST_MAX_S)))

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _halted(self) -> bool:
        return self.stopping or self._isolation.blocks_new_jobs(self._now())

    def _take(self, timeout: float | None, ended: Delivery | None = None) -> Awaitable[Delivery | None]:
        return self._consumer.take(timeout, ended, self._halted, self._isolation.crash_limit)

    async def _work(self) -> None:
        """Runs jobs one after another. After the idle timeout the task stands by, since more jobs may still come."""
        active = True
        while not self.stopping:
            if self._halted():
                async with self._polling:  # The suspect may belong to another thread. One task polls for all.
                    while self._halted() and not self.stopping:  # noqa: ASYNC110  # ISOLATION_MAX_S bounds this.
                        await asyncio.sleep(ISOLATION_POLL_S)
                continue
            self._work_call.active_tasks += 1
            delivery = await self._take(self._idle_s if active else None)
            if delivery is not None:
                self._active += not active
                active = True
                await self._run_from(delivery)
            if active and not self._halted() and self._idle_s is not None:
                self._active -= 1
                active = False
            self._work_call.active_tasks -= 1
            if not self._active:
                self._notify()

    async def _run_from(self, delivery: Delivery | None) -> None:
        """Runs this job and the following ones, until the task is idle or halted."""
        isolation = self._isolation
        suspect: CrashSuspect | None = None
        try:
            while delivery is not None:
                isolation.release(suspect)
                crashes = delivery.job.crashes
                is_suspect = crashes >= SUSPECT_CRASHES
                suspect = isolation.claim(self._work_call, crashes, self._now()) if is_suspect else None
                halted = self._halted() if suspect is None else not await self._await_start(delivery, suspect)
                if halted or (is_suspect and suspect is None):
                    delivery.declined = True
                    await outcome_of(delivery.hand_back())
                    await asyncio.sleep(0 if halted else REFUSED_S)
                    return
                ended = delivery if await self._attempt(delivery) else None
                if self.stopping or (suspect is None and self._halted()):
                    if ended is not None:
                        await self._acknowledge(ended)
                    return
                if suspect is not None:  # Suspects come in a row, so the isolation lasts until the next job arrives.
                    suspect.ended = True
                    if (delivery := await self._take(0, ended)) is not None:
                        continue
                    isolation.release(suspect)
                    ended = None
                delivery = await self._take(self._idle_s, ended)
        finally:
            isolation.release(suspect)

    async def _await_start(self, delivery: Delivery, suspect: CrashSuspect) -> bool:
        """Waits until a suspect is alone, and then until the queue's limits let it start. Returns whether it may."""
        try:
            await self._isolate(suspect)
            suspect.since = self._now()
            may_start = await self._consumer.await_delayed_start(delivery, lambda: self.stopping)
        except (Exception, asyncio.CancelledError):
            self._unfinished.append(delivery)
            raise
        suspect.since = self._now()
        return may_start

    async def _isolate(self, suspect: CrashSuspect) -> None:
        """Waits up to ISOLATION_MAX_S for the process's other jobs to end, so that a crash is blamed on this one
        (Q13)."""
        await self._failures.settled()
        while self._isolation.must_wait(suspect, self._now()) and not self.stopping:  # noqa: ASYNC110  # Threads.
            await asyncio.sleep(ISOLATION_POLL_S)

    async def _acknowledge(self, delivery: Delivery) -> None:
        with contextlib.suppress(JobLost):
            await outcome_of(delivery.worker.finish(delivery.acknowledge()))

    async def _attempt(self, delivery: Delivery) -> bool:
        """Runs a job. Returns True if it succeeded and must be acknowledged. Any other outcome is handled here."""
        try:
            failure = await self._run_job(delivery)
        except (Exception, asyncio.CancelledError) as reason:
            task = delivery.task
            error = task.exception() if task is not None and task.done() and not task.cancelled() else None
            if isinstance(reason, asyncio.CancelledError) and delivery.result is not None:
                delivery.stop()
            if delivery.finish_task is not None:
                raise
            if isinstance(error, SystemExit):  # It is ending this process, and would end the next worker too.
                described = DescribedFailure(error)
                note_traceback(delivery, described)
                self._failures.count_failed_attempt(delivery, str(described))
            else:
                self._unfinished.append(delivery)
            raise
        if delivery.finish_task is not None:
            await asyncio.wait((delivery.finish_task,))
        if not delivery.is_held:  # The function, or the end of its worker, has finished the job.
            self._succeeded += delivery.done
            return False
        if failure is None:
            self._succeeded += 1
        elif isinstance(failure, DescribedFailure):
            note_traceback(delivery, failure)
            await self._failures.add(delivery, str(failure))
        elif delivery.worker.may_run_jobs():
            await outcome_of(self._failures.count_failed_attempt(delivery, failure))
        return failure is None

    async def _run_job(self, delivery: Delivery) -> DescribedFailure | str | None:
        """Like `_call`, but also records the start and the result of a submitted job, outside of its time limit."""
        attempt = delivery.attempt
        worker = delivery.worker
        if attempt is not None and not await attempt.start():
            return "it has an outcome already"
        if not worker.may_run_jobs():
            return "its worker has ended"
        failure = await self._call(delivery)
        if attempt is not None and isinstance(failure, DescribedFailure) and failure.is_final:
            await attempt.give_up(str(failure), failure.traceback)
        if attempt is None or delivery.result is None or failure is not None:
            return failure
        try:
            await outcome_of(worker.finish(attempt.finish(delivery.result)))
        except JobLost as error:
            return error.message
        return "it was cancelled" if attempt.cancelled else None

    async def _call(self, delivery: Delivery) -> DescribedFailure | str | None:
        """Calls the function. Returns what it raised, a description of another failure, or None on success."""
        worker = delivery.worker
        job = delivery.job
        name = self._consumer.steps.keys.name
        task = delivery.task = asyncio.ensure_future(self._result(delivery))
        worker.held[delivery.number] = delivery.stop
        self._work_call.started[delivery] = self._now()
        if self._time_limit_s is not None:
            worker.set_time_limit(delivery.number, self._time_limit_s)
        try:
            await asyncio.wait((task,), timeout=self._time_limit_s)
            if timed_out := not task.done():
                delivery.overdue = self._consumer.counts_stray_thread(delivery)
                task.cancel()  # Only once for now, because another cancellation would cut its cleanup short.
                await asyncio.wait((task,), timeout=max(self._grace_s, CANCEL_INTERVAL_S))
        finally:
            if not delivery.abandoned:
                task.cancel()
            delivery.abandoned = True
            del self._work_call.started[delivery]
            while not task.done():
                await asyncio.wait((task,), timeout=CANCEL_INTERVAL_S)
                task.cancel()
        try:
            error = task.exception()
        except asyncio.CancelledError as cancellation:
            error = cancellation
        if delivery.run is not None and (ending := await delivery.run.end(error)) is not None:
            return ending
        if task.cancelled():  # Its traceback shows where a coroutine was waiting.
            note_traceback(delivery, DescribedFailure(error))
        if timed_out:
            _log.warning("the job %s of %r exceeded its time limit of %g s", job.name, name, self._time_limit_s)
            return f"it exceeded its time limit of {self._time_limit_s:g} s"
        if task.cancelled():
            return "it was cancelled"
        if error is None:
            return None
        if isinstance(error, WrongFunctionKind):
            raise error
        return log_failure(error, job.name, name)

    async def _result(self, delivery: Delivery) -> None:
        """Notes a success in the job's own task, because the function's last step may trigger a shutdown."""
        running = self._function(delivery)
        if not inspect.isawaitable(running):
            raise WrongFunctionKind
        value = await running
        for pause_s in ENCODING_PAUSES_S:
            with contextlib.suppress(EncodeAgain):
                delivery.result = result_to_store(delivery, value, self._encode, may_retry=pause_s > 0)
                break
            await asyncio.sleep(pause_s)
        if delivery.abandoned:  # The function has swallowed its cancellation.
            raise asyncio.CancelledError


ENCODING_PAUSES_S = (0.1, 0.4, 1.5, 0.0)
"""The pause after each failed attempt to encode a result. The last attempt has none."""
_VALUE_ERRORS = (
    InvalidValue,
    TypeError,
    ValueError,
    AttributeError,
    RecursionError,
    OverflowError,
    NotImplementedError,
    PicklingError,
)


class EncodeAgain(Exception):  # control flow, not an error
    """A result's codec has failed for a reason that may pass, such as an outage of a store that it uses."""


def result_to_store(delivery: Delivery, value: object, encode: Encode, *, may_retry: bool) -> object:
    """Encodes a job's return value. Returns None if its attempt has ended. Raises DescribedFailure, and EncodeAgain if
    it `may_retry`."""
    job = delivery.job
    if delivery.abandoned:
        return None
    if delivery.finish_task is not None or not delivery.is_held:
        if value is not None and delivery.attempt is not None:
            _log.warning("the job %s was finished by done() or fail(), so its return value is not stored", job.name)
        return None
    try:
        return NO_RESULT if delivery.attempt is None else encode(value)
    except Exception as error:
        may_pass = not isinstance(error, _VALUE_ERRORS)
        if may_pass and may_be_consumed(value):  # Only running the job again gives the whole result.
            raise
        if may_pass and may_retry:
            raise EncodeAgain from None
        if isinstance(error, OSError | MemoryError):  # These say nothing about the value.
            raise
        # A retry of the job would repeat its effects, and fail in the same way.
        raise log_failure(error, job.name, delivery.steps.keys.name, is_final=True) from None
