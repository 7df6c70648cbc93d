"""Blocking versions of locks, queues, transactions, watches, collections, caches, readers and writers.

The client's background thread renews their leases and receives their notifications.
"""

from __future__ import annotations

import asyncio
import contextlib
import inspect
import math
import os
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Future
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property, partial
from queue import SimpleQueue
from typing import TYPE_CHECKING, Any, Self, TypeVar

from agi.core.dht.client.api.cache import Cache, cached_entry
from agi.core.dht.client.api.large_values import STEP_BYTES, ValueReader, ValueWriter, fail, split_at_chunks, write_all
from agi.core.dht.client.api.locks import Lock, LockControl
from agi.core.dht.client.api.search import Collection
from agi.core.dht.client.api.semaphores import Permit, PermitsByOwner, Semaphore
from agi.core.dht.client.arguments import keys_of
from agi.core.dht.client.queues.handles import JobHandle, JobStatus
from agi.core.dht.client.queues.isolation import PROCESS_ISOLATION
from agi.core.dht.client.queues.job import Job, delivery_of, hand_back
from agi.core.dht.client.queues.mapping import MapWindow
from agi.core.dht.client.queues.queue import (
    GRACE_S,
    MAP_BUFFER_SIZE,
    RESULT_TTL_S,
    Queue,
    attribute_calls_to,
    map_window,
)
from agi.core.dht.client.queues.signals import sigterm_handler
from agi.core.dht.client.queues.work_loop import CHECK_MAX_S, WrongFunctionKind, check_job_function
from agi.core.dht.client.sync import greenlets
from agi.core.dht.client.sync.bridge import (
    CoroutineRunner,
    ReopenedAfterFork,
    SyncWrapper,
    in_this_process,
    iterate_blocking,
    runner_of,
    unwrap,
)
from agi.core.dht.client.sync.forwarders import (
    CollectionForwarders,
    JobForwarders,
    JobHandleForwarders,
    QueueForwarders,
    TransactionForwarders,
    ValueReaderForwarders,
)
from agi.core.dht.errors import ClientClosed, DHTError, InvalidRequest, LockHeld, LockLost, TimedOut, Unavailable
from agi.core.dht.protocol.formats.metadata import Field
from agi.core.dht.protocol.formats.vectors import Definition, Vector
from agi.core.dht.queues.admin import DeadJob, QueueStatus
from agi.core.dht.runtime.paired_mapping import PairedMapping
from agi.core.dht.types import Fence, real_number
from agi.core.dht.watch.inbox import WatchEvent
from agi.core.dht.watch.reader import LiveCopy, Watch, changed_since

if TYPE_CHECKING:
    from _typeshed import SupportsRead, SupportsWrite
    from typing_extensions import Buffer

T = TypeVar("T")
Subscribed = TypeVar("Subscribed", bound=Watch | LiveCopy | Cache)


class SyncLock(SyncWrapper[Lock]):
    """A single acquisition of a distributed lock, returned by `client.lock` and `client.try_lock`. Use it once.

    A thread cannot be cancelled, so losing the lock does not interrupt the block. Instead `held` becomes False, and the
    next `check()` or the end of the block raises LockLost.

    Attributes:
        name: the lock's name.
    """

    def __init__(self, lock: Lock, call: CoroutineRunner) -> None:
        super().__init__(lock, call)
        self.name = lock.name
        self._control = LockControl(lock)

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder. It stays readable after release. Raises
        InvalidRequest if the lock was never acquired.
        """
        return self._inner.token

    @property
    def fence(self) -> Fence:
        """The lock's name and token, which other processes can pass as `fence` to `put`, `delete` and `get`. Raises
        InvalidRequest if the lock was never acquired, and LockLost if it was lost.
        """
        return self._inner.fence

    @property
    def held(self) -> bool:
        """Whether the lock is held right now, so that no other client can have it."""
        return self._inner.held

    def check(self) -> None:
        """Raises LockLost if the lock is not held."""
        self._inner.check()

    def release(self) -> None:
        """Releases the lock. The client that has waited longest acquires it next.

        Raises LockLost, or InvalidRequest if the lock was already released or never acquired; nothing changes in those
        cases. Raises OutcomeUnknown or Unavailable if the release could not be confirmed before the lease expired.
        """
        self._call(self._inner.release())

    def acquire(self, *, wait: bool) -> bool:
        """Tries to acquire the lock and returns whether it is held. For internal use: applications use `with`."""
        try:
            return self._call(self._control.acquire(wait=wait))
        except DHTError:
            raise
        except BaseException:  # Interrupted: the lock may have been acquired without the caller knowing.
            self._call(self._control.release_if_held())
            raise

    def __enter__(self) -> Self:
        if self._control.begin_block():
            self.check()
        elif not self.acquire(wait=True):
            raise LockHeld(self._control.timeout_message())
        return self

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        try:
            self._call(self._control.end_block(failed=kind is not None))
        except ClientClosed:
            if kind is None:
                raise LockLost(f"the lock {self.name!r} was given up: its client was closed") from None


def _acquire(
    call: CoroutineRunner, acquire: Callable[[], Awaitable[T | None]], release: Callable[[T], Awaitable[object]]
) -> T | None:
    """Blocks for the result of `acquire`, and releases it if a signal handler keeps it from reaching the caller."""
    taken: list[T] = []

    async def take() -> None:
        if (result := await acquire()) is not None:
            taken.append(result)

    async def undo() -> None:
        for result in taken:
            await release(result)

    try:
        call(take())
    except DHTError:
        raise
    except BaseException:
        call(undo())
        raise
    return taken[0] if taken else None


class SyncPermit(SyncLock):
    """One slot of a semaphore. It is a lock named `NAME:slot:NUMBER`, with a lease and a fencing token of its own.

    Attributes:
        slot: a number below the semaphore's `n` that no other holder has, such as the index of a GPU.
    """

    def __init__(self, permit: Permit, call: CoroutineRunner) -> None:
        super().__init__(permit, call)
        self.slot = permit.slot


class SyncSemaphore(ReopenedAfterFork[Semaphore]):
    """A distributed semaphore, returned by `client.semaphore`. Each `with` block holds one `SyncPermit`, and any number
    of threads may share the object.

    Attributes:
        name: the semaphore's name.
        n: how many permits it has.
    """

    def __init__(
        self, semaphore: Semaphore, call: CoroutineRunner, reopen: Callable[[], Semaphore] | None = None
    ) -> None:
        super().__init__(semaphore, call, reopen)
        self.name, self.n = semaphore.name, semaphore.n
        self._blocks_by_process: dict[int, PermitsByOwner[SyncPermit]] = {}

    @property
    def _blocks(self) -> PermitsByOwner[SyncPermit]:
        return self._blocks_by_process.setdefault(os.getpid(), PermitsByOwner())

    def acquire(self) -> SyncPermit:
        """Waits for a permit. Release it with `release`, or use it as a context manager.

        Raises LockHeld after the semaphore's timeout, and InvalidRequest if a holder has another `n`.
        """
        permit = self._take(self._inner.acquire)
        assert permit is not None
        return permit

    def try_acquire(self) -> SyncPermit | None:
        """Returns a permit, or None if all are held or promised to earlier waiters. Raises Unavailable, and
        InvalidRequest if a holder has another `n`.
        """
        return self._take(self._inner.try_acquire)

    def _take(self, acquire: Callable[[], Awaitable[Permit | None]]) -> SyncPermit | None:
        permit = _acquire(self._call, acquire, lambda permit: LockControl(permit).release_if_held())
        return None if permit is None else SyncPermit(permit, self._call)

    def __enter__(self) -> SyncPermit:
        self._blocks.check_has_no_permit(thread := threading.get_ident())
        self._blocks.begin(thread, permit := self.acquire().__enter__())
        return permit

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        self._blocks.end(threading.get_ident()).__exit__(kind, error, trace)


class SyncJob(JobForwarders):
    """A job delivered to this worker. Finish one from `SyncQueue.take` with `done` or `fail`.

    Attributes:
        id: the job's id, which stays the same across retries.
        key: its idempotency key, or an empty string.
        tries: the number of earlier failed attempts.
        attempt: the number of this attempt, starting at 1.
    """

    def __init__(self, job: Job, call: CoroutineRunner) -> None:
        super().__init__(job, call)
        self.id, self.key, self.tries, self.attempt = job.id, job.key, job.tries, job.attempt

    @cached_property
    def body(self) -> Any:
        """The payload passed to `add` or `submit`. Raises InvalidValue if the queue's codec cannot decode it."""
        return self._inner.body

    @property
    def cancelled(self) -> bool:
        """Whether the job has been cancelled through its handle. A function in a thread should check this regularly,
        and return if it is true. It costs no request.
        """
        return self._inner.cancelled

    def done(self, result: object = None, *, tx: SyncTransaction | None = None) -> None:
        """Acknowledges the job as complete. `result` is what the handle of a submitted job returns.

        Inside a transaction's function, or with its `tx`, the job is complete if and only if the transaction commits.
        Only one such transaction commits, however often the job is delivered. In the transaction of another client, the
        job is completed after the commit, so a crash between the two makes it run again.

        Raises JobLost if this worker's lease expired, in which case the job may have been redelivered, or if another
        transaction has completed the job. In a transaction, raises JobCancelled if the job was cancelled.
        """
        self._call(self._inner.done(_transaction_of(result), tx=_transaction_of(tx)))


class SyncJobHandle(ReopenedAfterFork[JobHandle], JobHandleForwarders):
    """A submitted job, returned by `SyncQueue.submit` and `SyncQueue.handle`. Two handles of one job are equal.

    Attributes:
        id: the job's id, from which `SyncQueue.handle` makes a handle in any client.
    """

    def __init__(self, handle: JobHandle, call: CoroutineRunner, reopen: Callable[[], JobHandle] | None = None) -> None:
        super().__init__(handle, call, reopen)
        self.id = handle.id

    def __eq__(self, other: object) -> bool:
        return unwrap(self) == unwrap(other) if isinstance(other, SyncJobHandle) else NotImplemented

    def __hash__(self) -> int:
        return hash(self._inner)


class SyncQueue(ReopenedAfterFork[Queue], QueueForwarders):
    """A job queue with at-least-once delivery, returned by `SyncDHTClient.queue`.

    The lease is renewed in the background, so even a function that computes for hours keeps its job.
    """

    def __init__(self, queue: Queue, call: CoroutineRunner, reopen: Callable[[], Queue] | None = None) -> None:
        super().__init__(queue, call, reopen)
        self.name = queue.name

    def _wrap(self, handle: JobHandle) -> SyncJobHandle:
        return SyncJobHandle(handle, self._call, lambda: self._inner.handle(handle.id))

    def add(
        self,
        body: Any,
        *,
        delay: float | timedelta = 0.0,
        key: str = "",
        timeout: float | None = None,
        tx: SyncTransaction | None = None,
    ) -> None:
        """Appends a job to the queue, immediately or after `delay` seconds.

        `key` is an idempotency key: within one day, a job with the same key is added only once. Inside a transaction's
        function, or with its `tx`, the job is added if and only if the transaction commits.

        Pass `tx` if the queue belongs to another client of the same cluster, or if the call is made in a thread that
        the function started. Without it, another client's queue accepts only a job with a `key`, and adds it
        immediately. In a task that outlives the function, the call waits for the outcome, and raises InvalidRequest
        unless that run has committed. If a job without `tx` is discarded with its transaction, a warning is logged.

        Raises InvalidValue, InvalidKey, Unavailable, and OutcomeUnknown if the job may have been added. With a `key`,
        retrying is safe.
        """
        self._call(self._inner.add(body, delay=delay, key=key, timeout=timeout, tx=_transaction_of(tx)))

    def submit(
        self,
        body: Any,
        *,
        priority: str = "normal",
        delay: float | timedelta = 0.0,
        key: str = "",
        result_ttl: float | timedelta = RESULT_TTL_S,
        timeout: float | None = None,
        tx: SyncTransaction | None = None,
    ) -> SyncJobHandle:
        """Adds a job as `add` does, and returns a handle through which to get its result or cancel it.

        Args:
            priority: "high", "normal" or "low". A job starts only if none of a higher priority is waiting.
            key: an idempotency key. Until the job that has this key expires, the call returns that job's handle.
            result_ttl: how many seconds the job is kept after it is done or cancelled.
            tx: the transaction whose commit submits the job. The handle works after that.

        Raises InvalidValue, InvalidKey, InvalidTTL, Unavailable, and OutcomeUnknown if the job may have been submitted.
        With a `key`, retrying is safe.
        """
        submitting = self._inner.submit(
            body,
            priority=priority,
            delay=delay,
            key=key,
            result_ttl=result_ttl,
            timeout=timeout,
            tx=_transaction_of(tx),
        )
        return self._wrap(self._call(submitting))

    def submit_many(
        self,
        bodies: Iterable[Any],
        *,
        priority: str = "normal",
        delay: float | timedelta = 0.0,
        result_ttl: float | timedelta = RESULT_TTL_S,
        timeout: float | None = None,
        tx: SyncTransaction | None = None,
    ) -> list[SyncJobHandle]:
        """Submits any number of jobs in order, as `submit` does, and returns their handles.

        If the call fails, its first jobs may have been submitted. `timeout` applies to each request. In a transaction,
        each job counts as one of its keys.
        """
        if not isinstance(bodies, bytes | str):
            bodies = list(bodies)  # Consume the iterator here, since it may not be thread-safe.
        submitting = self._inner.submit_many(
            bodies, priority=priority, delay=delay, result_ttl=result_ttl, timeout=timeout, tx=_transaction_of(tx)
        )
        return [self._wrap(handle) for handle in self._call(submitting)]

    def map(
        self,
        bodies: Iterable[Any],
        *,
        buffersize: int = MAP_BUFFER_SIZE,
        priority: str = "normal",
        result_ttl: float | timedelta = RESULT_TTL_S,
        timeout: float | timedelta | None = None,
    ) -> Iterator[Any]:
        """Submits a job for each body, and yields their results in the same order.

        Nothing is submitted until the iteration begins, and `bodies` may be endless. If the iteration ends early, for
        example with JobFailed or because the client closes, the outstanding jobs are cancelled.

        Args:
            buffersize: the most jobs that are submitted and whose results are not yet yielded.
            result_ttl: as in `submit`. A result must last until all earlier ones have been yielded.
            timeout: raises TimedOut if the whole iteration takes longer than this many seconds. None sets no limit.
        """
        return self._results(map_window(self._inner, bodies, buffersize, priority, result_ttl, timeout), iter(bodies))

    def _results(self, window: MapWindow, bodies: Iterator[Any]) -> Iterator[Any]:
        """Like `MapWindow.results`, but consumes `bodies` in the calling thread, where it may use the client."""
        call = in_this_process(self._call)
        try:
            while True:
                while batch := window.next_bodies(bodies):
                    call(window.submit(batch))
                if not window:
                    return
                yield call(window.next_result())
        finally:  # If this is garbage-collected in the client's thread, closing the client cancels the jobs.
            with contextlib.suppress(ClientClosed, InvalidRequest):
                call(window.close())

    def cancel_many(self, jobs: Iterable[SyncJobHandle | str]) -> int:
        """Cancels any number of jobs, given by their handles or ids. Returns how many of them are cancelled, by this
        call or another. The others are done, have failed or have expired.

        The call is not atomic. If it fails, repeat it.
        """
        given = (
            jobs if isinstance(jobs, str) else [unwrap(job) if isinstance(job, SyncJobHandle) else job for job in jobs]
        )
        return self._call(self._inner.cancel_many(given))

    def handle(self, job_id: str) -> SyncJobHandle:
        """Returns the handle of a job that any client has submitted to this queue. It makes no request, so an unknown
        id raises NotFound only when the handle is used.
        """
        return self._wrap(self._inner.handle(job_id))

    def as_completed(
        self, jobs: Iterable[SyncJobHandle], *, timeout: float | timedelta | None = None
    ) -> Iterator[SyncJobHandle]:
        """Yields each of any number of handles as soon as its job is done, has failed or is cancelled.

        Raises TimedOut if some jobs have not finished after `timeout` seconds. With None, waits forever.
        """
        given = list(jobs)
        inner = [unwrap(job) if isinstance(job, SyncJobHandle) else job for job in given]
        wrappers = dict(zip(map(id, inner), given, strict=True))
        completed = iterate_blocking(self._inner.as_completed(inner, timeout=timeout), self._call, at_once=1)
        return (wrappers[id(handle)] for handle in completed)

    def join(
        self, *, timeout: float | None = None, progress: Callable[[QueueStatus], object] | None = None
    ) -> QueueStatus:
        """Waits until the queue is drained: no job is waiting, running or awaiting a retry. Returns its status then.

        Dead-lettered jobs, and delayed jobs that are not due, do not count. `progress` is called with the status about
        once a second. Raises TimedOut after `timeout` seconds. With None, waits forever, also through outages. Raises
        FolderUnusable if the directory of a local store was deleted.

        A retry that is more than an hour away does not count either. The call needs only read permission.
        """
        if not callable(progress) or (timeout is not None and not (real_number(timeout) or 0) > 0):
            return self._call(self._inner.join(timeout=timeout, progress=progress))
        until = math.inf if timeout is None else time.monotonic() + timeout
        while True:  # In steps, so that `progress` runs in the calling thread.
            seen: list[QueueStatus] = []
            try:
                step_s = max(0.0, min(CHECK_MAX_S, until - time.monotonic()))
                return self._call(self._inner.join(timeout=step_s, progress=seen.append))
            except (TimedOut, Unavailable):
                if time.monotonic() >= until:
                    raise TimedOut(f"queue {self.name!r} was not drained within {timeout:g} s") from None
            if seen:
                progress(seen[-1])

    def jobs(self, state: str | None = None) -> Iterator[JobStatus]:
        """Yields the status of each submitted job that has not expired, or of those in one state, ordered by id."""
        yield from iterate_blocking(self._inner.jobs(state), self._call)

    def dead(self) -> Iterator[DeadJob]:
        """Yields the jobs in the dead-letter queue, which have failed their last attempt."""
        yield from iterate_blocking(self._inner.dead(), self._call)

    def add_many(
        self,
        bodies: Iterable[Any],
        *,
        delay: float | timedelta = 0.0,
        timeout: float | None = None,
        tx: SyncTransaction | None = None,
    ) -> None:
        """Appends any number of jobs, in order.

        Up to 4,096 jobs or 4 MiB are added atomically. If a larger call fails, its first jobs may have been added.
        `timeout` applies to each request. In a transaction, as in `add`, the jobs count towards its size limit.
        """
        if not isinstance(bodies, bytes | str):
            bodies = list(bodies)  # Consume the iterator here, since it may not be thread-safe.
        self._call(self._inner.add_many(bodies, delay=delay, timeout=timeout, tx=_transaction_of(tx)))

    def work(
        self,
        function: Callable[[Any], object],
        *,
        concurrency: int = 1,
        idle: float | None = None,
        time_limit: float | None = None,
        grace: float = GRACE_S,
    ) -> int:
        """Runs a worker: calls `function` with the body of each job. Returns the number of jobs that succeeded.

        A job is acknowledged when the function returns, and the return value is the result of a submitted job. If the
        function raises, the job is retried with exponential backoff: after 1 s, then 2 s, and so on. If the call is
        interrupted, its running jobs are requeued. Cluster failures do not stop the worker. Unless the application
        handles SIGTERM, a worker in the main thread shuts down as with `stop` before that signal ends the process.
        `current_job` gives the function the job's id and attempt.

        A thread cannot be cancelled, so a blocking function runs on after its job has timed out or been handed back,
        while a new thread takes its place. Under a `running` limit or in a schedule, the thread of a job that has timed
        out first keeps its place for up to `grace` seconds. Under gevent, each job runs in a greenlet.

        Args:
            concurrency: the maximum number of jobs to run at a time.
            idle: return after this many seconds without a job, once the queue is drained (see `join`). None runs
                forever.
            time_limit: an attempt that takes longer than this many seconds is cancelled, and counts as failed.
            grace: how many seconds running jobs get to finish after `stop` or SIGTERM, and to clean up after their time
                limit.

        `function` is a plain function, and runs in up to `concurrency` threads. A thread cannot be stopped, so the
        function runs to its end even if its job is cancelled or handed back.
        """
        check_job_function(function)
        threads = _JobThreads(function, self)
        try:
            with sigterm_handler():
                return self._call(
                    self._inner.work(threads.do, concurrency=concurrency, idle=idle, time_limit=time_limit, grace=grace)
                )
        finally:
            threads.end()

    def current_job(self) -> SyncJob:
        """Returns the job that the caller is running, with its `id` and `attempt`. Call it from the function passed to
        this queue's `work`.

        The function may finish the job itself, for example with `done(tx=tx)`. Raises InvalidRequest outside a job.
        """
        name, job = _thread_job.get(("", None))
        return job if job is not None and name == self.name else SyncJob(self._inner.current_job(), self._call)

    def stop(self) -> None:
        """Makes the `work` calls of this object shut down gracefully, and later ones return at once.

        They take no more jobs, and give running jobs their `grace` period. Jobs that are unfinished then are handed
        back without using up an attempt. This call does not wait, and is safe in a job, a signal handler or any thread.

        A job that fails during the shutdown keeps its attempt too, up to ten times, unless it has called `stop` itself.
        If the call comes from a thread other than the main one, which may be working for that job, it does so once.
        """
        self._inner.stop()

    def take(self, *, timeout: float | None = None) -> SyncJob | None:
        """Returns the next job, or None if none arrives within `timeout` seconds. With None, waits forever.

        The job belongs to this client until you call its `done` or `fail`, or the client closes or crashes. During an
        outage no job arrives. Raises FolderUnusable if the directory of a local store was deleted.

        Unlike `work`, a loop of these calls does not isolate the jobs that may have crashed a worker.
        """
        job = _acquire(self._call, partial(self._inner.take, timeout=timeout), hand_back)
        return None if job is None else SyncJob(job, self._call)


_thread_job: ContextVar[tuple[str, SyncJob]] = ContextVar("the queue and the job that this thread is running")


def _transaction_of(tx: Any) -> Any:
    return unwrap(tx) if isinstance(tx, SyncTransaction) else tx


class _JobThreads:
    """The daemon threads that run the jobs of one `work` call, one per concurrent job.

    They stop with the process, even in the middle of a job. An executor's threads would keep the process alive after
    Ctrl-C until their functions returned. Under gevent, each job gets a greenlet in the thread that called `work`.
    A thread that is still running a cancelled job is replaced, or the next job would wait for it.
    """

    def __init__(self, function: Callable[[Any], object], queue: SyncQueue) -> None:
        self._function = function
        self._queue = queue
        self._jobs: SimpleQueue[tuple[SyncJob, Future[object]] | None] = SimpleQueue()
        self._threads = self._running = 0
        self._stuck: list[Future[object]] = []
        self._spawn = greenlets.spawner() if greenlets.are_threads() else None

    async def do(self, body: object) -> object:
        job = SyncJob(unwrap(self._queue).current_job(), runner_of(self._queue))
        job.body = body  # It is decoded already.
        done: Future[object] = Future()
        if self._spawn is not None:
            self._spawn(self._run_job, job, done)
            return await _outcome(job, done)
        self._running += 1
        self._stuck = [done for done in self._stuck if not done.done()]
        if self._running + len(self._stuck) > self._threads:
            self._threads += 1
            threading.Thread(target=self._run, name=f"queue {self._queue.name} {self._threads}", daemon=True).start()
        self._jobs.put((job, done))
        try:
            return await _outcome(job, done)
        finally:
            self._running -= 1
            if not done.done():
                PROCESS_ISOLATION.add_stray_thread(done)
                self._stuck.append(done)

    def end(self) -> None:
        for _ in range(self._threads):
            self._jobs.put(None)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            self._run_job(*job)

    def _run_job(self, job: SyncJob, done: Future[object]) -> None:
        _thread_job.set((self._queue.name, job))
        attribute_calls_to(delivery_of(unwrap(job)))
        if done.set_running_or_notify_cancel():
            try:
                result = self._do(job.body)
            except BaseException as error:  # noqa: BLE001  # This fails the job, not the thread.
                done.set_exception(error)
            else:
                done.set_result(result)

    def _do(self, body: object) -> object:
        try:
            result = self._function(body)
        except (StopIteration, SystemExit) as error:  # A future rejects the first; the second stops event loops.
            raise RuntimeError(repr(error)) from error
        if inspect.isawaitable(result):
            if inspect.iscoroutine(result):
                result.close()
            raise WrongFunctionKind
        return result


async def _outcome(job: SyncJob, done: Future[object]) -> object:
    """Waits for the result of a job's thread. If the job is cancelled through its handle or is overdue, this keeps
    waiting, so that it counts towards `concurrency` and the queue's limits until its function returns or `work` gives
    up on it."""
    delivery = delivery_of(unwrap(job))
    while True:
        try:
            return await asyncio.wrap_future(done)
        except asyncio.CancelledError:
            if done.done() or delivery.abandoned or not (job.cancelled or delivery.overdue):
                raise


class SyncTransaction(TransactionForwarders):
    """The handle through which a `SyncDHTClient.transact` function reads and writes. Valid only inside that
    function."""

    def put(
        self, key: str, value: bytes, ttl_seconds: float | timedelta | None = None, *, keep_ttl: bool = False
    ) -> None:
        """Buffers a write, which is applied atomically with the others when the transaction commits. With `keep_ttl`,
        the key keeps its expiry time.

        Otherwise `ttl_seconds` counts from the commit, and a put without it removes the expiry.
        """
        self._inner.put(key, value, ttl_seconds, keep_ttl=keep_ttl)

    def delete(self, key: str) -> None:
        """Buffers a delete, which is applied atomically with the other writes when the transaction commits."""
        self._inner.delete(key)


class _Subscription(ReopenedAfterFork[Subscribed]):
    """The base of watches, copies and caches. A forked process subscribes again, unless the parent had closed it."""

    _is_closed = False

    def _close(self) -> None:
        self._is_closed = True
        with contextlib.suppress(ClientClosed):  # Closing the client has already ended the subscription.
            self._call(self._inner.close())

    def _resume(self, inner: Any) -> Any:
        if self._is_closed:
            self._call(inner.close())
        return inner


class SyncWatch(_Subscription[Watch], Iterator[WatchEvent]):
    """An iterator over the latest state of each key that changes. Returned by `SyncDHTClient.watch`."""

    def __init__(self, inner: Watch, call: CoroutineRunner, reopen: Callable[[], Watch] | None = None) -> None:
        super().__init__(inner, call, reopen)
        self._received: dict[int, deque[WatchEvent]] = {}
        """By process. An event waits here for the next call if its own was interrupted."""

    def next(self, timeout: float | None = None) -> WatchEvent:
        """Returns the next event. Raises TimedOut after `timeout` seconds, and the errors of `SyncDHTClient.watch`."""

        async def receive() -> None:
            if not received:
                received.append(await inner.next(timeout))

        inner, received = self._inner, self._received.setdefault(os.getpid(), deque())
        while True:
            self._call(receive())
            with contextlib.suppress(IndexError):  # Another thread has taken it.
                return received.popleft()

    def close(self) -> None:
        """Ends the watch. Closing twice is harmless."""
        self._close()

    def __next__(self) -> WatchEvent:
        try:
            return self.next()
        except InvalidRequest:
            if self._inner.closed:
                raise StopIteration from None
            raise

    def __enter__(self) -> Self:
        self._call(self._inner.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class SyncLiveCopy(_Subscription[LiveCopy], PairedMapping[bytes]):
    """A read-only, continuously updated mapping of the keys under a prefix. Returned by `SyncDHTClient.copy`.

    Any thread may read it.
    """

    def __init__(self, inner: LiveCopy, call: CoroutineRunner, reopen: Callable[[], LiveCopy] | None = None) -> None:
        super().__init__(inner, call, reopen)
        self._thread = threading.local()

    def _resume(self, inner: Any) -> Any:
        self._thread = threading.local()
        if self._original.is_complete and not self._is_closed:
            self._call(inner.__aenter__())
        return super()._resume(inner)

    def changed(self, timeout: float | None = None, *, since: int | None = None) -> None:
        """Waits until something has changed since the caller's last call, or since the copy was opened. Any number of
        callers can wait. Raises TimedOut after `timeout` seconds, and the errors of `SyncDHTClient.watch`.

        `since` is an earlier value of `changes` to compare with instead. Pass it if your calls come from different
        tasks or threads, because the copy cannot recognize those as one caller.
        """
        seen = getattr(self._thread, "seen", None) if since is None else since
        self._thread.seen = self._call(changed_since(self._inner, seen, timeout))

    def catch_up(self, timeout: float | None = None) -> None:
        """Waits until the copy includes every write that was acknowledged before this call. This costs one request per
        node. Raises TimedOut if too few nodes reply within `timeout`, and the errors of `SyncDHTClient.watch`.
        """
        self._call(self._inner.catch_up(timeout))

    def close(self) -> None:
        """Ends the watch. Closing twice is harmless."""
        self._close()

    def _lookup(self, key: str) -> bytes:
        return self._inner._lookup(key)

    def __iter__(self) -> Iterator[str]:
        return iter(self._inner)

    def _pairs(self) -> Iterator[tuple[str, bytes]]:
        return iter(self._inner.items())

    def __len__(self) -> int:
        return len(self._inner)

    @property
    def is_complete(self) -> bool:
        """Whether the initial snapshot has been loaded."""
        return self._inner.is_complete

    @property
    def changes(self) -> int:
        """The number of changes applied so far. Comparing it is a cheap way to detect updates."""
        return self._inner.changes

    def __enter__(self) -> Self:
        self._call(self._inner.__aenter__())
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class SyncCollection(ReopenedAfterFork[Collection], CollectionForwarders):
    """A set of items under one key prefix that supports vector search. Returned by `SyncDHTClient.collection`."""

    @property
    def prefix(self) -> str:
        """The prefix under which the items are stored."""
        return self._inner.prefix

    @property
    def definition(self) -> Definition:
        """The number of dimensions, the distance metric and the name of the embedding model."""
        return self._inner.definition

    def packed(
        self,
        vector: Vector | Sequence[Vector] | None = None,
        value: bytes = b"",
        fields: Mapping[str, Field] | None = None,
        *,
        text: str | None = None,
    ) -> bytes:
        """Serializes an item, for client methods such as `put(..., if_absent=True)` and `put_large`."""
        return self._inner.packed(vector, value, fields, text=text)


class SyncCache(_Subscription[Cache]):
    """A read-through cache for the keys under a prefix, with bounded staleness. Returned by `SyncDHTClient.cache`.

    Any thread may use it, and a cache hit is served without involving the client's background thread.
    """

    def close(self) -> None:
        """Discards all cached values and ends the subscription. Closing a closed cache does nothing."""
        self._close()

    def __len__(self) -> int:
        return len(self._inner)

    def get(self, key: str, *, timeout: float | None = None) -> bytes | None:
        """Returns a key's value, or None if it is absent. Reads from the cluster only on a cache miss.

        Raises InvalidKey, Unavailable.
        """
        found = cached_entry(self._inner, key)
        return found.value if found is not None else self._call(self._inner.get(key, timeout=timeout))

    def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, bytes | None]:
        """Returns the value of each key, or None where it is absent. Raises the same errors as `get`."""
        return self._call(self._inner.get_many(keys_of(keys), timeout=timeout))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class SyncValueReader(ReopenedAfterFork[ValueReader], ValueReaderForwarders):
    """One version of a key's value, returned by `client.open_reader`. It has no position and needs no closing, and
    several threads may use it at once.

    Attributes:
        key, version, expires_at, created_at, updated_at: as in an `Entry`.
        size: the value's size in bytes.
    """

    def __init__(
        self, inner: ValueReader, call: CoroutineRunner, reopen: Callable[[], ValueReader] | None = None
    ) -> None:
        super().__init__(inner, call, reopen)
        self.key, self.size, self.version = inner.key, inner.size, inner.version
        self.expires_at, self.created_at, self.updated_at = inner.expires_at, inner.created_at, inner.updated_at

    def write_to(self, file: SupportsWrite[bytes], offset: int = 0, size: int | None = None) -> int:
        """Copies the value, or a range of it, to a binary file object in bounded memory. Returns the number of bytes.

        Raises the errors of `read` and of the file, which may then be partly written.
        """
        count = 0
        for start, step in split_at_chunks(self.size, offset, size):
            write_all(file, self.read(start, step))
            count += step
        return count


class SyncValueWriter(SyncWrapper[ValueWriter]):
    """Streams a value into a key, returned by `client.open_writer`. Readers see nothing of it before `commit`.

    A call that fails or is interrupted aborts the writer, so a partial value is never committed.

    Attributes:
        key: the key that is written.
    """

    def __init__(self, inner: ValueWriter, call: CoroutineRunner) -> None:
        super().__init__(inner, call)
        self.key = inner.key

    @property
    def size(self) -> int:
        """The number of bytes written so far."""
        return self._inner.size

    @property
    def version(self) -> int:
        """The value's version once it is committed, and 0 until then."""
        return self._inner.version

    @property
    def closed(self) -> bool:
        """Whether the writer has been committed or aborted."""
        return self._inner.closed

    def write(self, data: Buffer) -> int:
        """Appends bytes or another contiguous buffer, and returns its size in bytes.

        Raises InvalidValue, InvalidRequest if the writer is closed, Unavailable, StorageFull, and VersionConflict if
        the condition is already known to fail.
        """
        try:
            return self._call(self._inner.write(data))
        except DHTError:
            raise
        except BaseException:  # Interrupted, perhaps before the call started.
            self._fail()
            raise

    def write_from(self, file: SupportsRead[bytes]) -> int:
        """Appends the rest of a binary file object, in bounded memory, and returns the number of bytes.

        Raises the errors of `write` and of the file.
        """
        before = self.size
        try:
            while self.write(file.read(STEP_BYTES)):
                pass
        except BaseException:
            self._fail()
            raise
        return self.size - before

    def commit(self) -> int:
        """Replaces the key's value with what was written, closes the writer, and returns the new version.

        Raises InvalidRequest if the writer is closed. Raises VersionConflict, WrongFence, FenceRejected, StorageFull or
        Unavailable if the old value is unchanged, and otherwise OutcomeUnknown.
        """
        return self._call(self._inner.commit())

    def abort(self) -> None:
        """Closes the writer and deletes what it has uploaded. The key is unchanged. Does nothing if it is closed."""
        with contextlib.suppress(ClientClosed):  # Nothing can be committed any more.
            self._call(self._inner.abort())

    def _fail(self) -> None:
        with contextlib.suppress(ClientClosed):
            self._call(fail(self._inner))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._call(self._inner.__aexit__(None))
        else:
            self.abort()
