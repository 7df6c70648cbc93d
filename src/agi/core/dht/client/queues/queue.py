"""Job queues (`DHTClient.queue`) with at-least-once delivery, for any number of producers and workers on any hosts.

queues/operations.py implements the operations, and protocol/registers/queues.py the state machine of the head record.
Each `Queue` object that takes jobs has one worker (client/queues/worker.py), which starts with the first job and
stops when it is idle.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from contextvars import ContextVar
from datetime import timedelta
from functools import partial
from typing import Any

from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.api.transactions import (
    Transaction,
    after_commit,
    before_commit,
    belongs_to,
    client_of,
    enclosing_transaction,
    is_inside,
    pending_action,
    seconds_left,
)
from agi.core.dht.client.queues.consumer import Consumer, Delivery, outcome_of
from agi.core.dht.client.queues.signals import is_terminating, stopped_by_sigterm
from agi.core.dht.client.queues.transactions import QueueEffects
from agi.core.dht.client.queues.work_loop import CHECK_FIRST_S, CHECK_MAX_S, WorkLoop, check_job_function
from agi.core.dht.client.queues.worker import QueueManager
from agi.core.dht.errors import DHTError, InvalidKey, InvalidRequest, InvalidTTL, JobLost, OutcomeUnknown, TimedOut
from agi.core.dht.protocol.registers.locks import LEASE_MS_MAX
from agi.core.dht.protocol.registers.queues import NextJobs
from agi.core.dht.queues import admin, backup
from agi.core.dht.queues.additions import DONE, TAKEOVER_S
from agi.core.dht.queues.admin import DeadJob, QueueStatus
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.leases import REDELIVERY_S
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.retry import TIMEOUT_S
from agi.core.dht.runtime.signal_handlers import hide_from_handlers, separate_handlers
from agi.core.dht.types import check_timeout, real_number, whole_number

_log = logging.getLogger("agi.core.dht.client")

LEASE_S_MIN = 1.0
DELAY_S_MAX = 366 * 86400.0
CONCURRENCY_MAX = 1024
GRACE_S = 8.0
"""The default grace period, which ends before Docker kills a container (10 s)."""
RELAY_WAIT_S = 1.0
"""How long a committed transaction waits, within its timeout, for its jobs to be enqueued and acknowledged."""
OVERTIME_S, SILENT_OVERTIME_S = 0.25, 2.0
"""How long after its timeout a call ends if the cluster is unreachable, and if it is merely silent."""

_current_job: ContextVar[tuple[Queue, Delivery] | None] = ContextVar("the running job", default=None)
hide_from_handlers(_current_job)


class Job(Unsendable):
    """A job delivered to this worker. Finish one from `Queue.take` with `done` or `fail`.

    Attributes:
        id: the job's id, which stays the same across retries.
        body: the payload passed to `add`.
        key: its idempotency key, or an empty string.
        tries: the number of earlier failed attempts.
        attempt: the number of this attempt, starting at 1.
    """

    _instead = "a job cannot be copied or sent to another process: send its body, and finish it here"

    def __init__(self, queue: Queue, delivery: Delivery) -> None:
        job = delivery.job
        self.id, self.body, self.key, self.tries = job.id, job.stored.body, job.stored.key, job.tries
        self.attempt = job.tries + 1
        self._queue = queue
        self._delivery = delivery

    def __repr__(self) -> str:
        return f"<Job {self.id} of {self._queue.name!r}>"

    async def done(self, *, tx: Transaction | None = None) -> None:
        """Acknowledges the job as complete.

        Inside a transaction's function, or with its `tx`, the job is complete if and only if the transaction commits.
        Only one such transaction commits, however often the job is delivered. In the transaction of another client,
        the job is completed after the commit, so a crash between the two makes it run again.

        Raises JobLost if this worker's lease expired, in which case the job may have been redelivered, or if another
        transaction has completed the job.
        """
        core = self._queue._manager.core
        if tx is not None and not (isinstance(tx, Transaction) and belongs_to(tx, core)):
            raise InvalidRequest(f"tx must be a transaction of the client that took the job; got {tx!r:.40}")
        if (tx := tx or await enclosing_transaction()) is None:
            await self._end()
        elif belongs_to(tx, core):
            await self._end_on_commit(tx)
        else:
            self._end_after_commit(tx)

    async def _end(self) -> None:
        await self._finish(lambda: self._queue._consumer.end(self._delivery))

    def _end_after_commit(self, tx: Transaction) -> None:
        """Acknowledges the job once another client's transaction has committed. That client may use another cluster and
        another event loop, so the two steps cannot be atomic."""
        if not is_inside():
            raise InvalidRequest("done() was called by a task of a transaction's run that has not committed")
        self._check_held()
        loop = asyncio.get_running_loop()

        async def end() -> None:
            try:
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._end(), loop))
            except DHTError as error:
                _log.warning("the job %s may run again, although its transaction committed: %s", self.id, error)

        after_commit(tx, end)

    async def _end_on_commit(self, tx: Transaction) -> None:
        """Writes the job's completion mark, and acknowledges the job after the commit (Q19)."""
        delivery, consumer = self._delivery, self._queue._consumer
        worker, mark = delivery.worker, self._queue._keys.done(delivery.job.stored)
        self._check_held()
        if not worker.check_lease():
            raise JobLost(f"the worker's lease expired, so job {self.id} may have been redelivered")
        effects = _effects_of(tx)
        if await tx.get(mark) is not None and mark not in effects.marks:
            worker.finish(consumer.end_if_committed(delivery))  # What was read may not be committed yet.
            raise JobLost(f"job {self.id} was already completed by a transaction")
        tx.put(mark, DONE, REDELIVERY_S)
        effects.marks.add(mark)
        effects.completed[delivery] = consumer
        before_commit(tx, self._check_running)

    async def fail(self, error: object = "", *, delay: float | timedelta = 0.0) -> None:
        """Marks this attempt as failed, so that the job is retried after `delay` seconds.

        After its last attempt, the job moves to the dead-letter queue with `error`. Raises JobLost if this worker's
        lease expired.
        """
        text, delay_s = str(error), _seconds("delay", delay, DELAY_S_MAX)
        await self._finish(lambda: self._queue._consumer.fail(self._delivery, text, delay_s))

    def _check_running(self) -> None:
        if self._delivery.abandoned and not self._delivery.done:
            raise JobLost(f"this attempt of job {self.id} has ended, so the job may have been redelivered")

    def _check_held(self) -> None:
        self._check_running()
        if self._delivery.number not in self._delivery.worker.held:
            raise InvalidRequest(f"job {self.id} was already finished with done() or fail()")

    async def _finish(self, steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Finishes the job even if the caller is cancelled. A further call then only waits for that outcome."""
        delivery = self._delivery
        if delivery.finishing is None:
            self._check_held()
            delivery.finishing = delivery.worker.finish(steps())
        try:
            await outcome_of(delivery.finishing)
        except DHTError:
            delivery.finishing = None
            raise
        delivery.finishing = None


class Queue(Unsendable):
    """A job queue with at-least-once delivery, returned by `DHTClient.queue`. Any number of clients can share it.

    Attributes:
        name: the queue's name.
    """

    _instead = "a queue cannot be copied or sent to another process: call queue() on a client in that process"

    def __init__(self, manager: QueueManager, name: str, *, lease: float | timedelta, tries: int) -> None:
        lease_s, count = _in_seconds(lease), whole_number(tries)
        if lease_s is None or not LEASE_S_MIN <= lease_s <= LEASE_MS_MAX / 1000:
            raise InvalidTTL(
                f"lease must be between {LEASE_S_MIN:g} and {LEASE_MS_MAX // 1000} seconds; got {lease!r:.40}"
            )
        if count is None or count < 1:
            raise InvalidRequest(f"tries must be a positive integer; got {tries!r:.40}")
        self.name = name
        self._manager = manager
        self._attempts = count
        self._keys = QueueKeys(name)
        self._adding = self._steps(TIMEOUT_S)
        self._patient = ClientQueueStore(manager.client, math.inf, manager.later, manager.traffic)
        self._working = QueueSteps(self._patient, self._keys, count)
        self._adding.guard = self._working.guard = manager.keeper.guard
        self._consumer = Consumer(manager, self._working, lease_s)
        self._loops: list[WorkLoop] = []
        self._stopped = self._in_outage = False

    def __repr__(self) -> str:
        return f"<Queue {self.name!r}>"

    def _steps(self, retry_for_s: float) -> QueueSteps:
        manager = self._manager
        store = ClientQueueStore(manager.client, retry_for_s, manager.later, manager.traffic)
        return QueueSteps(store, self._keys, self._attempts)

    # --- producers

    async def add(
        self,
        body: bytes,
        *,
        delay: float | timedelta = 0.0,
        key: str = "",
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Appends a job to the queue, immediately or after `delay` seconds.

        `key` is an idempotency key: within one day, a job with the same key is added only once. Inside a transaction's
        function, or with its `tx`, the job is added if and only if the transaction commits.

        Raises InvalidValue, InvalidKey, Unavailable, and OutcomeUnknown if the job may have been added. With a `key`,
        retrying is safe.
        """
        delay_s, steps = _seconds("delay", delay, DELAY_S_MAX), self._within(timeout)
        if not isinstance(key, str):
            raise InvalidKey(f"a job's idempotency key must be a str; got {key!r:.40}")
        if tx := await self._transaction(tx, timeout, idempotent=bool(key)):
            self._add_on_commit(tx, [body], delay_s, key)
            return
        try:  # Each request has the whole timeout, and so reports its own error if it is the first.
            async with asyncio.timeout(None if timeout is None else check_timeout(timeout) + OVERTIME_S) as limit:
                if key:
                    await steps.add_once(body, delay_s, key, min(TAKEOVER_S, (timeout or math.inf) / 3))
                else:
                    await steps.add([body], delay_s)
        except TimeoutError:
            if not limit.expired():
                raise
            raise OutcomeUnknown(f"the job may have been added, but that was not confirmed in {timeout:g} s") from None

    async def add_many(
        self,
        bodies: Iterable[bytes],
        *,
        delay: float | timedelta = 0.0,
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Appends any number of jobs, in order.

        Up to 4,096 jobs or 4 MiB are added atomically. If a larger call fails, its first jobs may have been added.
        `timeout` applies to each request. In a transaction, as in `add`, the jobs count towards its size limit.
        """
        if isinstance(bodies, bytes | str):
            raise InvalidRequest("add_many() takes a list of bodies: use add() for a single job")
        delay_s = _seconds("delay", delay, DELAY_S_MAX)
        if tx := await self._transaction(tx, timeout):
            self._add_on_commit(tx, bodies, delay_s, "")
        else:
            await self._within(timeout).add(bodies, delay_s)

    def _add_on_commit(self, tx: Transaction, bodies: Iterable[bytes], delay_s: float, key: str) -> None:
        """The transaction's client relays the jobs, because this one may run in another event loop."""
        client = client_of(tx)
        assert isinstance(client, QueueCalls)
        queue = self if belongs_to(tx, self._manager.core) else client.queue(self.name)
        _effects_of(tx).add(tx, queue._manager, queue._adding, bodies, delay_s, key)

    async def _transaction(self, tx: object, timeout: float | None, *, idempotent: bool = False) -> Transaction | None:
        """Returns the transaction that new jobs belong to: `tx`, or else the one that this client is running."""
        if tx is None:
            current = await enclosing_transaction()
            if current is None or belongs_to(current, self._manager.core):
                return current
            if idempotent:  # The other client may use another cluster.
                return None
            raise InvalidRequest("inside another client's transaction, add jobs with `tx=tx` or an idempotency key")
        if not isinstance(tx, Transaction):
            raise InvalidRequest(f"tx must be the argument of a transaction's function; got {tx!r:.40}")
        if timeout is not None:
            raise InvalidRequest("timeout cannot be combined with tx: pass it to transact()")
        return tx

    async def join(
        self, *, timeout: float | None = None, progress: Callable[[QueueStatus], object] | None = None
    ) -> QueueStatus:
        """Waits until the queue is drained: no job is waiting, running or awaiting a retry. Returns its status then.

        Dead-lettered jobs, and delayed jobs that are not due, do not count. `progress` is called with the status about
        once a second. Raises TimedOut after `timeout` seconds. With None, waits forever, also through outages.
        Raises FolderUnusable if the directory of a local store was deleted.
        """
        if progress is not None and not callable(progress):
            raise InvalidRequest(f"progress must be a function; got {progress!r:.40}")
        seconds = math.inf if timeout is None else _seconds("timeout", timeout, DELAY_S_MAX)
        clock = self._manager.core.clock
        until, report_at, backoff = clock.monotonic() + seconds, 0.0, Backoff(CHECK_FIRST_S, CHECK_MAX_S)
        async with self._ends_in_outage(seconds):
            while True:
                if await admin.is_drained(self._working, clock.wall_ms()):
                    return await admin.status(self._working)
                if progress is not None and clock.monotonic() >= report_at:
                    report_at = clock.monotonic() + CHECK_MAX_S
                    progress(await admin.status(self._working))
                if (left_s := until - clock.monotonic()) <= 0:
                    raise TimedOut(f"queue {self.name!r} was not drained within {seconds:g} s")
                await asyncio.sleep(min(backoff.next_s(), left_s))
        raise TimedOut(f"queue {self.name!r} was not drained within {seconds:g} s: the cluster is unavailable")

    @contextlib.asynccontextmanager
    async def _ends_in_outage(self, seconds: float) -> AsyncIterator[None]:
        """Abandons the block if `seconds` have passed and the cluster is unavailable. A working cluster gets the time
        to answer, so that even a timeout of 0 finds a waiting job. Raises FolderUnusable."""
        loop, core, failures = asyncio.get_running_loop(), self._manager.core, self._patient.failures
        until = loop.time() + seconds
        timer: asyncio.TimerHandle | None = None

        def check() -> None:
            nonlocal timer
            if not core.connected:  # The block raises ClientClosed.
                return
            cluster, is_late = core.live().cluster, loop.time() >= until + SILENT_OVERTIME_S
            if not cluster.up or self._patient.failures > failures or (is_late and cluster.answering < len(cluster.up)):
                limit.reschedule(loop.time())
            else:
                timer = loop.call_later(OVERTIME_S, check)

        def begin_overtime() -> None:
            nonlocal failures, timer
            failures, timer = self._patient.failures, loop.call_later(OVERTIME_S, check)

        if seconds < math.inf:
            timer = loop.call_at(until, begin_overtime)
        try:
            async with asyncio.timeout(None) as limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            self._patient.check_directory()
        finally:
            if timer is not None:
                timer.cancel()

    # --- operators

    async def status(self) -> QueueStatus:
        """Returns the number of waiting jobs, each worker's running jobs, and how long the next job has waited."""
        return await admin.status(self._adding)

    async def dead(self) -> AsyncIterator[DeadJob]:
        """Yields the jobs in the dead-letter queue, which have failed their last attempt."""
        async for _, _, job in admin.dead_jobs(self._adding):
            yield job

    async def retry_dead(self) -> int:
        """Requeues all dead-lettered jobs with their attempt counts reset. Returns their number."""
        return await admin.retry_dead(self._adding)

    async def drop_dead(self) -> int:
        """Deletes all dead-lettered jobs. Returns their number."""
        return await admin.drop_dead(self._adding)

    async def repair(self) -> tuple[int, int]:
        """Requeues the jobs of dead workers now, and deletes chunks orphaned by crashed producers.

        Returns the number of dead workers and of deleted chunks. Running workers also requeue such jobs automatically.
        """
        return await admin.repair(self._adding)

    async def delete(self) -> None:
        """Deletes the queue with all its jobs, dead-lettered jobs and idempotency keys.

        Running jobs are not interrupted, and workers go on with an empty queue. The call is not atomic, so stop the
        producers first. If it fails, repeat it.
        """
        await admin.delete(self._adding)

    def _within(self, timeout: float | None) -> QueueSteps:
        return self._adding if timeout is None else self._steps(check_timeout(timeout))

    # --- workers

    async def work(
        self,
        function: Callable[[bytes], Awaitable[object]],
        *,
        concurrency: int = 1,
        idle: float | None = None,
        time_limit: float | None = None,
        grace: float = GRACE_S,
    ) -> int:
        """Runs a worker: calls `function` with the body of each job. Returns the number of jobs that succeeded.

        A job is acknowledged when the function returns. If the function raises, the job is retried with exponential
        backoff: after 1 s, then 2 s, and so on. If the call is cancelled, its running jobs are requeued. Cluster
        failures do not stop the worker. Unless the application handles SIGTERM, a worker in the main thread shuts down
        as with `stop` before that signal ends the process. `current_job` gives the function the job's id and attempt.

        Args:
            concurrency: the maximum number of jobs to run at a time.
            idle: return after this many seconds without a job, once the queue is drained (see `join`). None runs
                forever.
            time_limit: an attempt that takes longer than this many seconds is cancelled, and counts as failed.
            grace: how many seconds running jobs get to finish after `stop` or SIGTERM, and to clean up after their time
                limit.
        """
        count, idle_s = whole_number(concurrency), None if idle is None else _seconds("idle", idle, DELAY_S_MAX)
        if count is None or not 1 <= count <= CONCURRENCY_MAX:
            raise InvalidRequest(f"concurrency must be between 1 and {CONCURRENCY_MAX}; got {concurrency!r:.40}")
        check_job_function(function)
        limit_s = None if time_limit is None else _seconds("time_limit", time_limit, DELAY_S_MAX)
        if limit_s == 0:
            raise InvalidRequest("time_limit must be positive, or None for no limit; got 0")

        def run(delivery: Delivery) -> Awaitable[object]:
            _current_job.set((self, delivery))  # Each job has a task, and so a context, of its own.
            return function(delivery.job.stored.body)

        loop = WorkLoop(self._consumer, run, count, idle_s, limit_s, _seconds("grace", grace, DELAY_S_MAX))
        self._loops.append(loop)
        try:
            if self._stopped:
                return 0
            async with contextlib.nullcontext() if self._manager.simulated else stopped_by_sigterm(loop.stop):
                with separate_handlers():
                    succeeded = await loop.run()
                if is_terminating():
                    await self._manager.end_relays()
                return succeeded
        finally:
            self._loops.remove(loop)

    def current_job(self) -> Job:
        """Returns the job of this queue that the calling function of `work` is running, with its `id` and `attempt`.

        The function may finish the job itself, for example with `done(tx=tx)`. Raises InvalidRequest outside a job.
        """
        running = _current_job.get()
        if running is None or running[0].name != self.name:
            raise InvalidRequest(f"current_job() must be called by a function that work() runs for queue {self.name!r}")
        return Job(*running)

    def stop(self) -> None:
        """Makes the `work` calls of this object shut down gracefully, and later ones return at once.

        They take no more jobs, and give running jobs their `grace` period. Jobs that are unfinished then are handed
        back without using up an attempt. This call does not wait, and is safe in a job, a signal handler or any thread.
        """
        self._stopped = True
        if (running := _current_job.get()) is not None:
            note_stop(Job(*running))
        for loop in self._loops.copy():
            loop.stop()

    async def take(self, *, timeout: float | None = None) -> Job | None:
        """Returns the next job, or None if none arrives within `timeout` seconds. With None, waits forever.

        The job belongs to this client until you call its `done` or `fail`, or the client closes or crashes. During
        an outage no job arrives. Raises FolderUnusable if the directory of a local store was deleted.
        """
        seconds = math.inf if timeout is None else _seconds("timeout", timeout, DELAY_S_MAX)
        async with self._ends_in_outage(seconds):
            delivery = await self._consumer.take_or_recover(seconds)
            self._in_outage = False
            if delivery is None:
                return None
            delivery.worker.manual.add(delivery.number)
            return Job(self, delivery)
        if not self._in_outage:
            self._in_outage = True
            _log.warning("take() finds no jobs in queue %r while the cluster is unavailable", self.name)
        return None


def note_stop(job: Job) -> None:
    """Records that a job has called `stop`. If it then fails, the shutdown is not the cause (Q15)."""
    job._delivery.stopped_worker = True


async def restore_head(queue: Queue, dumped: bytes) -> None:
    """Adds the jobs of a dumped head record to a queue that may be in use, unless it has them. The dump's other keys
    must already be stored."""
    steps = queue._adding
    name = steps.store.new_id()
    store = ClientQueueStore(queue._manager.client, TIMEOUT_S, queue._manager.later)
    while True:  # Each repetition means that another load has finished.
        new = await backup.QueueDump(store, steps.keys).new_jobs(dumped)
        try:
            await queue._manager.client.update(steps.keys.head, partial(new.merged_into, name=name))
        except backup.LoadedMeanwhile:
            continue
        break
    await steps.change(NextJobs(""))  # This wakes a worker.
    await queue._manager.flush()


class QueueCalls(CallGroup):
    """The job queue method of `DHTClient`."""

    _queues: QueueManager

    def queue(self, name: str, *, lease: float | timedelta = 30.0, tries: int = 5) -> Queue:
        """Returns the job queue with this name. Any number of clients can add jobs to it and run them (docs/queue.md).

        Args:
            lease: if a worker crashes, its jobs are redelivered after about this many seconds.
            tries: a job moves to the dead-letter queue after this many failed attempts, including worker crashes.

        Raises InvalidKey, InvalidTTL, InvalidRequest.
        """
        return Queue(self._queues, name, lease=lease, tries=tries)


def _effects_of(tx: Transaction) -> QueueEffects:
    """Returns a transaction's queue operations, which are applied if it commits."""
    if (effects := pending_action(tx, QueueEffects)) is None:
        after_commit(tx, effects := QueueEffects(RELAY_WAIT_S, lambda: seconds_left(tx)))
    return effects


def _in_seconds(value: object) -> float | None:
    return value.total_seconds() if isinstance(value, timedelta) else real_number(value)


def _seconds(what: str, value: object, most: float) -> float:
    seconds = _in_seconds(value)
    if seconds is None or not 0 <= seconds <= most:
        raise InvalidRequest(f"{what} must be between 0 and {most:g} seconds; got {value!r:.40}")
    return float(seconds)
