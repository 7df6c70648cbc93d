"""A job as its worker sees it."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import sys
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from datetime import timedelta
from functools import cached_property
from typing import Any, Generic, Protocol, TypeVar, cast, overload

from agi.core.dht.client.api.transactions import (
    Transaction,
    after_commit,
    before_commit,
    belongs_to,
    enclosing_transaction,
    is_inside,
    read_committed,
)
from agi.core.dht.client.codecs import Codec
from agi.core.dht.client.jobs.consumer import JobConsumer, JobDelivery
from agi.core.dht.client.jobs.postponing import Postponement
from agi.core.dht.client.jobs.results import JobCodecs, encode_progress
from agi.core.dht.client.jobs.submissions import Submitter
from agi.core.dht.client.queue_api.handles import (
    JobHandle,
    as_input,
    checked_after,
    dependency_of,
    digests_of,
    is_submitted_after,
    keys_of,
)
from agi.core.dht.client.queues.deliveries import outcome_of
from agi.core.dht.client.queues.descriptions import DescribedFailure
from agi.core.dht.client.queues.failures import note_traceback
from agi.core.dht.client.queues.transactions import post_commit_actions
from agi.core.dht.client.runs.run_calls import RunCalls, check_callable, invoke_from_loop
from agi.core.dht.client.runs.runner import Runner
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.errors import DHTError, InvalidRequest, JobCancelled, JobLost
from agi.core.dht.jobs.gates import Dependency
from agi.core.dht.jobs.records import Result
from agi.core.dht.queues.additions import DONE
from agi.core.dht.queues.arguments import seconds_of
from agi.core.dht.queues.leases import REDELIVERY_MARK_TTL_S
from agi.core.dht.runtime.loop_affinity import Unsendable

_log = logging.getLogger("agi.core.dht.client")

T = TypeVar("T")
Handle_co = TypeVar("Handle_co", covariant=True)


class QueueOf(Protocol[Handle_co]):
    """An asyncio or blocking queue, by the type of its handles."""

    name: str

    def handle(self, job_id: str) -> Handle_co: ...


class Job(Unsendable, Generic[Body, Returned]):
    """A job delivered to this worker. Finish one from `Queue.take` with `done` or `fail`.

    Attributes:
        id: the job's id, which stays the same across retries.
        key: its idempotency key, or an empty string.
        group: its group, or None.
        tries: the number of earlier failed attempts.
        attempt: the number of this attempt, starting at 1.
    """

    _instead = "a job cannot be copied or sent to another process: send its body, and finish it here"

    def __init__(self, consumer: JobConsumer, delivery: JobDelivery) -> None:
        job = delivery.job
        self.id = job.id
        self.key = job.key
        self.group = job.stored.group or None
        self.tries = job.tries
        self.attempt = job.tries + 1
        self._name = job.name
        self._consumer = consumer
        self._delivery = delivery

    def __repr__(self) -> str:
        return f"<Job {self._name} of {self._consumer.steps.keys.name!r}>"

    @cached_property
    def body(self) -> Body:
        """The payload passed to `add` or `submit`. Raises InvalidValue if the queue's codec cannot decode it."""
        return cast(Body, self._consumer.codecs.decode_body(self._delivery.job.stored.body))

    @property
    def cancelled(self) -> bool:
        """Whether the job has been cancelled through its handle. A function in a thread should check this regularly,
        and return if it is true. It costs no request."""
        return self._delivery.attempt is not None and self._delivery.attempt.cancelled

    async def report(self, progress: object) -> None:
        """Reports the job's progress, such as 0.4 or {"frames": 12}, for its handle's `status`. Each call is a write.
        A job from `add` has no handle, so nothing is stored.

        Raises InvalidValue unless MessagePack stores the value in 2 KiB.
        """
        await report_encoded(self, encode_progress(progress))

    async def done(self, result: Returned | None = None, *, tx: Transaction | None = None) -> None:
        """Acknowledges the job as complete. `result` is what the handle of a submitted job returns.

        Inside a transaction's function, or with its `tx`, the job is complete if and only if the transaction commits.
        Only one such transaction commits, however often the job is delivered. In the transaction of another client,
        the job is completed after the commit, so a crash between the two makes it run again.

        Raises JobLost if this worker's lease expired, in which case the job may have been redelivered, or if another
        transaction has completed the job. In a transaction, raises JobCancelled if the job was cancelled.
        """
        core = self._consumer.manager.core
        if tx is not None and not (isinstance(tx, Transaction) and belongs_to(tx, core)):
            raise InvalidRequest(f"tx must be a transaction of the client that took the job; got {tx!r:.40}")
        if isinstance(result, Transaction):
            raise InvalidRequest("a transaction must be passed by keyword: done(tx=tx)")
        encoded = Result(False) if self._delivery.attempt is None else self._consumer.codecs.encode_result(result)
        if (tx := tx or await enclosing_transaction()) is None:
            await self._end(encoded)
        elif belongs_to(tx, core):
            try:
                await self._end_on_commit(tx, encoded)
            except (JobCancelled, JobLost):
                self._abandon()
                raise
        else:
            self._end_after_commit(tx, encoded)

    def _abandon(self) -> None:
        """Removes a submitted job from `take` that can no longer be completed (J2)."""
        delivery = self._delivery
        worker = self._delivery.worker
        if not delivery.attempt or delivery.number not in worker.manual:
            return
        if not delivery.finish_task and worker.check_lease():
            delivery.finish_task = worker.finish(delivery.discard())
            delivery.abandoned = True

    async def _end(self, result: Result) -> None:
        await self._finish(lambda: self._delivery.complete(result))

    def _end_after_commit(self, tx: Transaction, result: Result) -> None:
        """Acknowledges the job once another client's transaction has committed. That client may use another cluster and
        another event loop, so the two steps cannot be atomic."""
        if not is_inside():
            raise InvalidRequest("done() was called by a task of a transaction's run that has not committed")
        self._check_unfinished()
        loop = asyncio.get_running_loop()

        async def end() -> None:
            try:
                await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(self._end(result), loop))
            except DHTError as error:
                _log.warning("the job %s may run again, although its transaction committed: %s", self._name, error)

        after_commit(tx, end)

    async def _end_on_commit(self, tx: Transaction, result: Result) -> None:
        """Writes the job's completion mark or its record, and acknowledges the job after the commit (Q19)."""
        delivery = self._delivery
        worker = delivery.worker
        mark = delivery.steps.keys.done(delivery.job.stored)
        if delivery.attempt is not None and delivery.attempt.cancelled:
            raise delivery.attempt.cancellation()
        self._check_unfinished()
        if not worker.check_lease():
            raise delivery.lease_error()
        effects = post_commit_actions(tx)
        if delivery.attempt is not None:
            await delivery.attempt.finish_on_commit(tx, result, is_repeat=delivery in effects.completed)
        # The function never sees the mark, so the earlier reads need no recheck (X15).
        elif (await read_committed(tx, mark)).value is not None and mark not in effects.marks:
            worker.finish(delivery.acknowledge_if_committed())  # What was read may not be committed yet.
            raise JobLost(f"job {self._name} was already completed by a transaction")
        else:
            tx.put(mark, DONE, REDELIVERY_MARK_TTL_S)
            effects.marks.add(mark)
        effects.completed[delivery] = None
        before_commit(tx, self._check_running)

    async def fail(self, error: object = "", *, delay: float | timedelta = 0.0, retry: bool = True) -> None:
        """Marks this attempt as failed, so that the job is retried after `delay` seconds.

        After its last attempt, or with `retry=False`, the job moves to the dead-letter queue with `error`. Raises
        JobLost if this worker's lease expired.
        """
        failure = error if isinstance(error, DescribedFailure) else DescribedFailure(error, str)
        text = str(failure)
        delay_s = seconds_of("delay", delay)
        note_traceback(self._delivery, failure)
        await forget_failed_calls(self, sys.exception(), None if retry else failure)
        await self._finish(lambda: self._delivery.fail(text, delay_s) if retry else self._delivery.give_up(text))

    async def postpone(
        self, delay: float | timedelta = 0.0, *, after: Iterable[JobHandle] | None = None, any_outcome: bool = False
    ) -> None:
        """Makes the job run again from its beginning after `delay` seconds, without using up an attempt.

        With `after`, a submitted job first waits for those jobs as if it had been submitted after them too, and
        `any_outcome` is as in `submit`. It occupies no worker meanwhile. Inside a transaction's function, this happens
        if and only if the transaction commits, and raises JobCancelled if the job was cancelled. Raises JobLost.
        """
        delay_s = seconds_of("delay", delay)
        delivery = self._delivery
        if after is None:
            if any_outcome:
                raise InvalidRequest("any_outcome=True needs `after`")
            await forget_failed_calls(self, sys.exception())
            await self._finish(lambda: delivery.postpone(delay_s))
            return
        if delivery.attempt is None:
            raise InvalidRequest("only a job from submit() can wait for other jobs")
        manager = self._consumer.manager
        tx = await enclosing_transaction()
        if tx is not None and not belongs_to(tx, manager.core):
            raise InvalidRequest("postpone(after=) must not be called in another client's transaction")
        self._check_unfinished()
        submitter = Submitter(manager, self._consumer.lanes)
        attempt = delivery.attempt
        given = checked_after(after)
        children = {dependency_of(each) for each in given if is_submitted_after(each, attempt.serial)}
        jobs = [*zip(map(dependency_of, given), digests_of(given), strict=True)]
        postponement = await Postponement.of(
            submitter, attempt, jobs, keys_of(given), children, delay_s, any_outcome=any_outcome
        )

        async def end() -> None:
            await postponement.advance()
            with contextlib.suppress(DHTError):  # The old entry is void, so the worker that has it removes it.
                await self._finish(delivery.discard)

        if tx is None:
            await self._finish(lambda: postponement.commit(delivery))
        else:
            await postponement.write(tx)
            before_commit(tx, self._check_running)
            after_commit(tx, end)

    @overload
    async def step(self, name: str, function: Callable[..., Awaitable[T] | T], /, *args: Any, codec: Codec[T]) -> T: ...

    @overload
    async def step(self, name: str, function: Callable[..., Any], /, *args: Any, codec: None = None) -> Any: ...

    async def step(
        self, name: str, function: Callable[..., Any], /, *args: Any, codec: Codec[Any] | None = None
    ) -> Any:
        """Calls `function(*args)` and stores what it returns. Later starts of this job get that value without a call.

        The step runs again if its worker dies before the value is stored. The value is bytes, or goes through
        MessagePack or `codec`, also the first time. A plain function runs in a thread, so it may block.

        Raises StepFailed from the function's exception. If that ends the job's function, the next attempt runs the step
        again. If the function first goes on to another step or a wait, later starts get it too, and raising it then
        fails the job at once.
        """
        return await self._calls().step(name, function, args, codec)

    async def gather(
        self,
        name: str,
        bodies: Iterable[Any],
        *,
        queue: QueueOf[JobHandle] | None = None,
        return_exceptions: bool = False,
    ) -> list[Any]:
        """Submits a job for each body, once, to `queue` or else to this job's queue. Returns their results in order.

        To wait for them, it frees the worker: it cancels this job's function, which later starts again. Once all have
        ended, it raises JobFailed or JobCancelled for the first one without a result. With `return_exceptions`, it
        returns those errors among the results.
        """
        return await self._calls().gather(name, bodies, queue, returns_errors=return_exceptions)

    async def ask(self, name: str, payload: object = None, *, timeout: float | timedelta | None = None) -> Any:
        """Shows a question in the job's `status`, and returns what its handle's `answer` gets, or None after `timeout`.

        It waits as `gather` does, by default for a year. The payload is bytes, or a value that MessagePack stores.
        """
        return await self._calls().ask(name, payload, timeout)

    def _calls(self) -> RunCalls:
        return RunCalls(self._runner_for(is_blocking=False), _LoopCaller(self._consumer))

    def _runner_for(self, *, is_blocking: bool) -> Runner:
        delivery = self._delivery
        if delivery.attempt is None or delivery.task is None:
            raise InvalidRequest("step(), gather() and ask() need a job from submit() that work() is running")
        if delivery.abandoned:
            raise asyncio.CancelledError
        self._check_unfinished()
        if not isinstance(delivery.run, Runner):
            delivery.run = Runner(self._consumer, delivery, is_blocking=is_blocking)
        return delivery.run

    async def dependencies(self, queue: QueueOf[JobHandle] | None = None) -> list[JobHandle]:
        """Returns the handles that the job has waited for, in the order of `after`. Their results last until it ends.

        Handles of other queues have no codecs. With `queue`, the call returns only that queue's jobs, with its codecs.
        Raises JobLost if the job has ended.
        """
        after = await dependencies_of(self, queue)
        codecs = self._consumer.codecs
        client: Any = self._consumer.manager.client  # Its `queue` is defined above this module.
        queues = {name: queue or client.queue(name) for name in dict.fromkeys(job.queue for job, _ in after)}
        if queue is None:
            own = self._delivery.steps.keys.name
            queues[own] = client.queue(own, codec=codecs.body, result_codec=codecs.result)
        handles = [queues[job.queue].handle(job.job.hex()) for job, _ in after]
        for handle, (_, digest) in zip(handles, after, strict=True):
            as_input(handle, digest)
        return handles

    def _check_running(self) -> None:
        if self._delivery.abandoned and not self._delivery.done:
            raise JobLost(f"this attempt of job {self._name} has ended, so the job may have been redelivered")

    def _check_unfinished(self) -> None:
        self._consumer.manager.core.live()  # Closing the client has released its jobs.
        self._check_running()
        if not self._delivery.is_held:
            raise InvalidRequest(f"job {self._name} was already finished with done() or fail()")

    async def _finish(self, steps: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Finishes the job even if the caller is cancelled. A further call then only waits for that outcome."""
        delivery = self._delivery
        if delivery.finish_task is None:
            self._check_unfinished()
            delivery.finish_task = delivery.worker.finish(steps())
        try:
            await outcome_of(delivery.finish_task)
        except DHTError:
            delivery.finish_task = None
            raise
        delivery.finish_task = None


class _LoopCaller:
    """Runs the calls of a job whose function is a coroutine."""

    check_function = staticmethod(check_callable)
    invoke = staticmethod(invoke_from_loop)

    def __init__(self, consumer: JobConsumer) -> None:
        self._consumer = consumer

    async def on_loop(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return await coroutine

    def target(self, queue: object) -> tuple[str, JobCodecs]:
        if queue is None:
            return self._consumer.steps.keys.name, self._consumer.codecs
        return _target_of(queue, self._consumer)


def _target_of(queue: object, own: JobConsumer) -> tuple[str, JobCodecs]:
    consumer = getattr(queue, "_consumer", None)  # `Queue` is defined above this module.
    if not isinstance(consumer, JobConsumer) or consumer.manager is not own.manager:
        raise InvalidRequest(f"gather() takes a queue of the client that runs the job; got {queue!r:.40}")
    return consumer.steps.keys.name, consumer.codecs


def queue_name_for(job: Job, queue: object) -> str:
    """Returns the name of an asyncio queue to which a job may submit children. Raises InvalidRequest."""
    return _target_of(queue, job._consumer)[0]


async def blocking_runner_of(job: Job) -> Runner:
    return job._runner_for(is_blocking=True)


async def forget_failed_calls(job: Job, handled: BaseException | None, final: DescribedFailure | None = None) -> None:
    """Lets `except StepFailed` postpone or fail the job, so that the next start tries the step again."""
    delivery = job._delivery
    if isinstance(delivery.run, Runner) and not delivery.abandoned:
        await delivery.run.forget(handled, final)


def delivery_of(job: Job) -> JobDelivery:
    return job._delivery


async def dependencies_of(job: Job, queue: object) -> list[tuple[Dependency, bytes]]:
    """Returns all of a job's dependencies, or those in an asyncio or blocking `queue`."""
    name = getattr(queue, "name", None)
    if queue is not None and name is None:
        raise InvalidRequest(f"queue must be a queue, as client.queue() returns; got {queue!r:.40}")
    attempt = job._delivery.attempt
    after = [] if attempt is None else (await attempt.gate()).inputs
    return [(each, digest) for each, digest in after if name in (None, each.queue)]


async def report_encoded(job: Job, progress: bytes) -> None:
    if (attempt := job._delivery.attempt) is not None:
        await attempt.report(progress)


async def hand_back(job: Job) -> None:
    """Returns a job that the application never received to its queue."""
    job._delivery.hand_back()
