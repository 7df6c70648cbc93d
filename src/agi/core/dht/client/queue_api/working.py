"""The methods of `Queue` that take and run jobs."""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable
from contextvars import ContextVar

from agi.core.dht.client.jobs.consumer import JobConsumer, JobDelivery
from agi.core.dht.client.queue_api.base import QueueBase
from agi.core.dht.client.queue_api.calling import attribute_calls_to, calling_job
from agi.core.dht.client.queue_api.job import Job
from agi.core.dht.client.queues.signals import is_terminating, stopped_by_sigterm
from agi.core.dht.client.queues.work_loop import WorkLoop, check_job_function
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.errors import InvalidRequest, TimedOut
from agi.core.dht.queues.arguments import seconds_of, timeout_of
from agi.core.dht.types import whole_number

CONCURRENCY_MAX = 1024
GRACE_S = 8.0
"""The default grace period, which ends before Docker kills a container (10 s)."""
OUTAGE_S = 30.0
"""How long after its timeout `take` still waits for the cluster, so that a polling loop survives a restart."""

_current_job: ContextVar[tuple[JobConsumer, JobDelivery] | None] = ContextVar("the running job", default=None)


class WorkingCalls(QueueBase[Body, Returned]):
    async def work(
        self,
        function: Callable[[Body], Awaitable[object]],
        *,
        concurrency: int = 1,
        idle: float | None = None,
        time_limit: float | None = None,
        grace: float = GRACE_S,
    ) -> int:
        """Runs a worker: calls `function` with the body of each job. Returns the number of jobs that succeeded.

        A job is acknowledged when the function returns, and the return value is the result of a submitted job. If the
        function raises, the job is retried with exponential backoff: after 1 s, then 2 s, and so on. If the call is
        cancelled, its running jobs are requeued. Cluster failures do not stop the worker. Unless the application
        handles SIGTERM, a worker in the main thread shuts down as with `stop` before that signal ends the process.
        `current_job` gives the function the job's id and attempt. Ctrl-C hands the running jobs back at once, and a job
        that holds the GIL delays a shutdown.

        If the process crashes with one job, that job loses an attempt, even if its function has not started. If it
        crashes with several, each is spared for up to three such crashes.

        A thread cannot be cancelled, so a blocking function runs on after its job has timed out or been handed back,
        while a new thread takes its place. Under a `running` limit or in a schedule, the thread of a job that has timed
        out first keeps its place for up to `grace` seconds. Under gevent, each job runs in a greenlet.

        Args:
            concurrency: the maximum number of jobs to run at a time. They are threads or tasks, so for CPU-bound work,
                start one process per core instead.
            idle: return after this many seconds without a job, once the queue is drained (see `join`). None runs
                forever.
            time_limit: an attempt that takes longer than this many seconds is cancelled, and counts as failed. One that
                blocks its whole process past the limit may still succeed.
            grace: how many seconds running jobs get to finish after `stop` or SIGTERM, and to clean up after their time
                limit.
        """
        count = whole_number(concurrency)
        idle_s = None if idle is None else seconds_of("idle", idle)
        if count is None or not 1 <= count <= CONCURRENCY_MAX:
            raise InvalidRequest(f"concurrency must be between 1 and {CONCURRENCY_MAX}; got {concurrency!r:.40}")
        check_job_function(function)
        limit_s = None if time_limit is None else seconds_of("time_limit", time_limit)
        if limit_s == 0:
            raise InvalidRequest("time_limit must be positive, or None for no limit; got 0")

        def run(delivery: JobDelivery) -> Awaitable[object]:
            _current_job.set((self._consumer, delivery))  # Each job has a task, and so a context, of its own.
            attribute_calls_to(delivery)
            return function(self._codecs.decode_body(delivery.job.stored.body))

        loop = WorkLoop(
            self._consumer, self._codecs.encode_result, run, count, idle_s, limit_s, seconds_of("grace", grace)
        )
        self._loops.append(loop)
        try:
            if self._stopped:
                return 0
            async with contextlib.nullcontext() if self._manager.simulated else stopped_by_sigterm(loop.stop):
                succeeded = await loop.run()
                if is_terminating():
                    await self._manager.end_relays()
                return succeeded
        finally:
            self._loops.remove(loop)

    def current_job(self) -> Job[Body, Returned]:
        """Returns the job that the caller is running, with its `id` and `attempt`. Call it from the function passed to
        this queue's `work`.

        The function may finish the job itself, for example with `done(tx=tx)`. Raises InvalidRequest outside a job.
        """
        running = _current_job.get()
        if running is None or running[0].steps.keys.name != self.name:
            raise InvalidRequest(f"current_job() must be called by a function that work() runs for queue {self.name!r}")
        return Job(*running)

    def stop(self) -> None:
        """Makes the `work` calls of this object shut down gracefully, and later ones return at once.

        They take no more jobs, and give running jobs their `grace` period. Jobs that are unfinished then are handed
        back without using up an attempt. This call does not wait, and is safe in a job, a signal handler or any thread.

        A job that fails during the shutdown keeps its attempt too, up to ten times, unless it has called `stop` itself.
        If the call comes from a thread other than the main one, which may be working for that job, it does so once.
        """
        self._stopped = True
        caller = calling_job()
        if caller is not None:
            caller.stopped_worker = True
        for loop in self._loops.copy():
            loop.stop(by_job=caller is not None)

    async def take(self, *, timeout: float | None = None) -> Job[Body, Returned] | None:
        """Returns the next job, or None if none arrives within `timeout` seconds. With None, waits forever.

        The job belongs to this client until you call its `done` or `fail`, or the client closes or crashes.

        None means that the cluster has answered that there is no job. In an outage, the call keeps trying for 30 s past
        its `timeout`, and then raises TimedOut. Raises FolderUnusable if the directory of a local store was deleted.

        Unlike `work`, a loop of these calls does not isolate the jobs that may have crashed a worker.
        """
        seconds = timeout_of(timeout)
        async with self._timeout_in_outage(seconds + OUTAGE_S):
            delivery = await self._take_and_start(seconds)
            if delivery is None:
                return None
            delivery.worker.manual.add(delivery.number)
            return Job(self._consumer, delivery)
        raise TimedOut(
            f"queue {self.name!r} gave no answer within {seconds + OUTAGE_S:g} s: the cluster is unavailable"
        )

    async def _take_and_start(self, seconds: float) -> JobDelivery | None:
        clock = self._manager.core.clock
        consumer = self._consumer
        until = clock.monotonic() + seconds
        while (delivery := await consumer.take_or_recover(max(0.0, until - clock.monotonic()))) is not None:
            try:
                if delivery.attempt is None or await delivery.attempt.start():
                    return delivery
                if delivery.worker.check_lease():
                    await delivery.fail("", 0)  # It has an outcome already, so this only removes it.
            except BaseException:
                delivery.hand_back()
                raise
        return None
