"""Job queues (`DHTClient.queue`) with at-least-once delivery, for any number of producers and workers on any hosts.

queues/operations.py implements the operations, and protocol/registers/queue_transitions.py changes the head record.
Each `Queue` object that takes jobs has one worker (client/queues/worker.py), which starts with the first job and
stops when it is idle.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterable, AsyncIterator, Awaitable, Callable, Iterable
from contextvars import ContextVar
from dataclasses import replace
from datetime import timedelta
from functools import cached_property, partial
from itertools import repeat
from typing import Any, Generic, overload

from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.api.features import require
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.api.transactions import Transaction, belongs_to, client_of, enclosing_transaction
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.codecs import Codec
from agi.core.dht.client.jobs.consumer import JobConsumer, JobDelivery
from agi.core.dht.client.jobs.keyed import IfChanged
from agi.core.dht.client.jobs.manager import JobManager
from agi.core.dht.client.jobs.periodic import StoredQueueSettings, new_schedule
from agi.core.dht.client.jobs.pruning import prune
from agi.core.dht.client.jobs.resubmitting import resubmitting_users
from agi.core.dht.client.jobs.results import JobCodecs
from agi.core.dht.client.jobs.series import Series
from agi.core.dht.client.jobs.submissions import JobOptions, Submitter
from agi.core.dht.client.queue_api import handles
from agi.core.dht.client.queue_api.handles import JobHandle, JobHandleContext, JobStatus, Question
from agi.core.dht.client.queue_api.job import Job
from agi.core.dht.client.queue_api.map_jobs import MapJobs
from agi.core.dht.client.queue_api.mapping import MapWindow, inputs_of
from agi.core.dht.client.queue_api.options import checked_keys, job_options
from agi.core.dht.client.queues.consumer import GATE_POLL_WAIT_S
from agi.core.dht.client.queues.signals import is_terminating, stopped_by_sigterm
from agi.core.dht.client.queues.transactions import post_commit_actions
from agi.core.dht.client.queues.work_loop import CHECK_FIRST_S, CHECK_MAX_S, WorkLoop, check_job_function
from agi.core.dht.client.queues.worker import POLL_S
from agi.core.dht.client.type_variables import Body, Returned, Returned_co
from agi.core.dht.errors import InvalidKey, InvalidRequest, InvalidTTL, NotFound, OutcomeUnknown, TimedOut
from agi.core.dht.jobs import backup
from agi.core.dht.jobs.digests import Inputs, dependency_digests
from agi.core.dht.jobs.gates import read_dependencies
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.records import Run, checked_state, dependency_name, job_id_named, job_id_of
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.features import GROUPS
from agi.core.dht.protocol.registers.locks import LEASE_MS_MAX
from agi.core.dht.protocol.registers.queues import NextJobs, head_of
from agi.core.dht.queues.additions import TAKEOVER_S
from agi.core.dht.queues.admin import DeadJob, QueueStatus, queue_names
from agi.core.dht.queues.arguments import (
    DELAY_S_MAX,
    checked_group,
    in_seconds,
    limits_of,
    seconds_of,
    timeout_of,
)
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.schedules import Schedule
from agi.core.dht.queues.settings import QueueLimits
from agi.core.dht.runs.runs import Runs
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.signal_handlers import hide_from_handlers, wrap_handlers
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import check_timeout, whole_number

_log = logging.getLogger("agi.core.dht.client")

LEASE_S_MIN = 1.0
RESULT_TTL_S = 86400.0
CONCURRENCY_MAX = 1024
MAP_BUFFER_SIZE = 1024
EDGES_MAX = 100_000
CANCELLATIONS_MAX = 256
"""How many jobs `cancel_many` cancels at a time."""
GRACE_S = 8.0
"""The default grace period, which ends before Docker kills a container (10 s)."""
OUTAGE_S = 30.0
"""How long after its timeout `take` still waits for the cluster, so that a polling loop survives a restart."""
OVERTIME_S = 0.25
SILENT_OVERTIME_S = 2.0
"""How long after its timeout a call ends if the cluster is unreachable, and if it is merely silent."""

_current_job: ContextVar[tuple[Queue, JobDelivery] | None] = ContextVar("the running job", default=None)
_calling_job: ContextVar[JobDelivery | None] = ContextVar("the job that makes a call", default=None)
"""The same job, except in a signal handler that interrupts it. A blocking job's thread has only this variable."""
hide_from_handlers(_calling_job)


class Queue(Unsendable, Generic[Body, Returned]):
    """A job queue with at-least-once delivery, returned by `DHTClient.queue`. Any number of clients can share it.

    Its type arguments are those of its bodies and results, as in `Queue[Request, Reply]`.

    Attributes:
        name: the queue's name.
    """

    _instead = "a queue cannot be copied or sent to another process: call queue() on a client in that process"

    def __init__(
        self, manager: JobManager, name: str, *, lease: float | timedelta, tries: int, codecs: JobCodecs
    ) -> None:
        lease_s = in_seconds(lease)
        count = whole_number(tries)
        if lease_s is None or not LEASE_S_MIN <= lease_s <= LEASE_MS_MAX / 1000:
            raise InvalidTTL(
                f"lease must be between {LEASE_S_MIN:g} and {LEASE_MS_MAX // 1000} seconds; got {lease!r:.40}"
            )
        if count is None or count < 1:
            raise InvalidRequest(f"tries must be a positive integer; got {tries!r:.40}")
        self.name = name
        self._manager = manager
        self._attempts = count
        self._codecs = codecs
        self._keys = QueueKeys(name)
        self._adding = self._steps(queue_timeout_s())
        self._patient = ClientQueueStore(manager.client, math.inf, manager.later, manager.traffic)
        self._working = QueueSteps(self._patient, self._keys, count)
        self._consumer = JobConsumer(manager, self._working, lease_s, lambda names: self._settings.tick(names), codecs)
        self._lanes = Lanes(self._adding, manager.prepare)
        self._loops: list[WorkLoop] = []
        self._stopped = False

    def __repr__(self) -> str:
        return f"<Queue {self.name!r}>"

    def _steps(self, retry_for_s: float) -> QueueSteps:
        manager = self._manager
        store = ClientQueueStore(manager.client, retry_for_s, manager.later, manager.traffic)
        steps = QueueSteps(store, self._keys, self._attempts)
        manager.prepare(steps)
        return steps

    @cached_property
    def _settings(self) -> StoredQueueSettings:
        return StoredQueueSettings(Submitter(self._manager, self._lanes))

    @cached_property
    def _handle_context(self) -> JobHandleContext:
        stores = self._adding.store, self._patient
        records, patient = (JobRecords(store, self._keys) for store in stores)
        return JobHandleContext(
            records, patient, self._manager.follower, Submitter(self._manager, self._lanes), self._codecs, self._patient
        )

    # --- producers

    async def add(
        self,
        body: Body,
        *,
        delay: float | timedelta = 0.0,
        key: str = "",
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Appends a job to the queue, immediately or after `delay` seconds.

        `key` is an idempotency key: within one day, a job with the same key is added only once. Inside a transaction's
        function, or with its `tx`, the job is added if and only if the transaction commits. A signal handler is never
        part of the transaction. Finding a delayed job takes a scan, which needs a majority of every replica set.

        Pass `tx` if the queue belongs to another client of the same cluster, or if the call is made in a thread that
        the function started. Without it, another client's queue accepts only a job with a `key`, and adds it
        immediately. In a task that outlives the function, the call waits for the outcome, and raises InvalidRequest
        unless that run has committed.

        Raises InvalidValue, InvalidKey, Unavailable, and OutcomeUnknown if the job may have been added. That comes at
        most 40 s after a lost reply, whatever the `timeout`. With a `key`, retrying is safe.
        """
        delay_s = seconds_of("delay", delay)
        steps = self._within(timeout)
        encoded = self._codecs.encode_body(body)
        if not isinstance(key, str):
            raise InvalidKey(f"a job's idempotency key must be a str; got {key!r:.40}")
        if tx := await self._transaction(tx, timeout, idempotent=bool(key)):
            self._add_on_commit(tx, [encoded], delay_s, key)
            return
        try:  # Each request has the whole timeout, and so reports its own error if it is the first.
            async with asyncio.timeout(None if timeout is None else check_timeout(timeout) + OVERTIME_S) as limit:
                if key:
                    await steps.add_once(encoded, delay_s, key, min(TAKEOVER_S, (timeout or math.inf) / 3))
                else:
                    await steps.add([encoded], delay_s)
        except TimeoutError:
            if not limit.expired():
                raise
            raise OutcomeUnknown(f"the job may have been added, but that was not confirmed in {timeout:g} s") from None
        await steps.finish_follow_ups()

    async def add_many(
        self,
        bodies: Iterable[Body],
        *,
        delay: float | timedelta = 0.0,
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Appends any number of jobs, in order.

        Up to 4,096 jobs or 4 MiB are added atomically, unless they have a `delay`. If a larger or delayed call
        fails, some of its jobs may have been added, which a transaction rules out.
        `timeout` applies to each request. In a transaction, as in `add`, the jobs count towards its size limit.
        """
        if isinstance(bodies, bytes | str):
            raise InvalidRequest("add_many() takes a list of bodies: use add() for a single job")
        delay_s = seconds_of("delay", delay)
        encoded = map(self._codecs.encode_body, bodies)
        if tx := await self._transaction(tx, timeout):
            self._add_on_commit(tx, encoded, delay_s, "")
        else:
            steps = self._within(timeout)
            await steps.add(encoded, delay_s)
            await steps.finish_follow_ups()

    def _add_on_commit(self, tx: Transaction, bodies: Iterable[bytes], delay_s: float, key: str) -> None:
        queue = self._for_transaction(tx)
        post_commit_actions(tx).add(
            tx, queue._manager, queue._adding, *queue._adding.outbox_entry(bodies, delay_s, key)
        )

    def _for_transaction(self, tx: Transaction) -> Queue:
        """Returns this queue as opened by the transaction's client. That client may have a different event loop, so it
        is the one that must move the jobs from the outbox into the queue."""
        client = client_of(tx)
        assert isinstance(client, QueueCalls)
        return self if belongs_to(tx, self._manager.core) else client.queue(self.name)

    async def _transaction(self, tx: object, timeout: float | None, *, idempotent: bool = False) -> Transaction | None:
        """Returns the transaction that new jobs belong to: `tx`, or else the one that this client is running."""
        if tx is None:
            current = await enclosing_transaction()
            if current is None:
                return None
            if belongs_to(current, self._manager.core):
                return current
            if idempotent:  # The other client may use another cluster.
                return None
            raise InvalidRequest("inside another client's transaction, add jobs with `tx=tx` or an idempotency key")
        if not isinstance(tx, Transaction):
            raise InvalidRequest(f"tx must be the argument of a transaction's function; got {tx!r:.40}")
        if timeout is not None:
            raise InvalidRequest("timeout cannot be combined with tx: pass it to transact()")
        return tx

    # --- jobs with handles

    async def submit(
        self,
        body: Body,
        *,
        priority: str = "normal",
        group: str | None = None,
        delay: float | timedelta = 0.0,
        key: str = "",
        retry: bool = False,
        if_changed: IfChanged = "raise",
        after: Iterable[JobHandle] = (),
        any_outcome: bool = False,
        result_ttl: float | timedelta | None = None,
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> JobHandle[Returned]:
        """Adds a job as `add` does, and returns a handle through which to get its result or cancel it.

        Args:
            priority: "high", "normal" or "low". A job starts only if none of a higher priority is waiting.
            group: a name of up to 128 bytes, such as a tenant's. Within a priority, a free slot goes to the group with
                the fewest running jobs. "" means none. A job that submits to its own queue passes its group on.
            key: an idempotency key. Until the job that has this key expires, the call returns that job's handle.
            retry: if that job has failed or is cancelled, submit this one in its place, with the same id.
            if_changed: what to do if that job has another body or other dependencies, or if those have changed.
                "raise" raises JobChanged, "rerun" replaces the job in any state, and "keep" returns its handle.
                `Json` and `MessagePack` bodies are compared without the order of their sets and dicts, and others as
                bytes. Options such as `priority` are not compared.
            after: jobs of any queues that must be done first. Otherwise this one shares their failure or cancellation.
                A blocked job waits for the new outcome of one that is retried, whereas an ended job needs a retry too.
                Their results last until it is done, is cancelled or leaves the dead-letter queue, for at most 366 days.
                Their `result_ttl` then starts again.
            any_outcome: run even if some of those jobs have failed or are cancelled.
            result_ttl: how many seconds the job is kept after it is done or cancelled. By default a day, and with a
                `key` at least as long as its dependencies.
            tx: the transaction whose commit submits the job. The handle works after that.

        Raises InvalidValue, InvalidKey, InvalidTTL, JobChanged, Unavailable, and OutcomeUnknown if the job may have
        been submitted. With a `key`, retrying is safe.
        """
        given = handles.checked_after(after)
        ttl = RESULT_TTL_S if result_ttl is None else result_ttl
        options = job_options(priority, ttl, delay, key, group_for(self, group), given, retry, if_changed, any_outcome)
        if key and given:
            options = await handles.with_inputs(
                options, given, self._within(timeout).store, inherits_ttl=result_ttl is None
            )
        return (await self._submit([body], options, timeout, tx))[0]

    async def submit_many(
        self,
        bodies: Iterable[Body],
        *,
        priority: str = "normal",
        group: str | None = None,
        delay: float | timedelta = 0.0,
        keys: Iterable[str] | None = None,
        retry: bool = False,
        if_changed: IfChanged = "raise",
        after: Iterable[JobHandle] = (),
        any_outcome: bool = False,
        result_ttl: float | timedelta | None = None,
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> list[JobHandle[Returned]]:
        """Submits any number of jobs in order, as `submit` does, and returns their handles.

        If the call fails, its first jobs may have been submitted. `timeout` applies to each request. A transaction that
        submits jobs may use 100,000 keys and write 64 MiB. Each job counts as one key, or as up to three with `after`,
        `retry` or "rerun". Jobs that become ready at once, when their dependencies are done, start in any order.

        Args:
            keys: a different idempotency key for each body. Repeating the call then submits only what is missing.
            result_ttl: by default a day, and with `keys` 366 days, so that a campaign can resume.
        """
        if isinstance(bodies, bytes | str):
            raise InvalidRequest("submit_many() takes a list of bodies: use submit() for a single job")
        if result_ttl is None:
            result_ttl = RESULT_TTL_S if keys is None else DELAY_S_MAX
        given = handles.checked_after(after)
        group = group_for(self, group)
        options = job_options(priority, result_ttl, delay, "", group, given, retry, if_changed, any_outcome)
        names = None if keys is None else checked_keys(keys)
        if names and given:
            options = await handles.with_inputs(options, given, self._within(timeout).store, inherits_ttl=False)
        return await self._submit(bodies, options, timeout, tx, names)

    async def _submit(
        self,
        bodies: Iterable[Any],
        options: JobOptions,
        timeout: float | None,
        tx: object,
        keys: list[str] | None = None,
    ) -> list[JobHandle[Returned]]:
        seconds = queue_timeout_s() if timeout is None else check_timeout(timeout)
        context = self._handle_context
        mark = None
        is_keyed = bool(options.key) or keys is not None
        encoded, inputs = self._encode(bodies, options, is_keyed=is_keyed)
        if keys is not None and len(keys) != len(encoded):
            raise InvalidRequest(f"submit_many() needs one key for each of its {len(encoded)} bodies; got {len(keys)}")
        if len(encoded) * len(options.after) > EDGES_MAX and len(options.after) > 1:
            raise InvalidRequest(f"jobs times dependencies must be at most {EDGES_MAX}: join them in one job first")
        if not is_keyed and (options.retry or options.if_changed == "rerun"):
            option = "retry=True" if options.retry else 'if_changed="rerun"'
            raise InvalidRequest(f"{option} replaces the job that has the same key, so it needs a key")
        within = await self._transaction(tx, timeout, idempotent=is_keyed)
        queue = self if within is None else self._for_transaction(within)
        submitter = Submitter(queue._manager, queue._lanes, None if timeout is None else seconds)
        jobs = submitter.new_jobs(encoded, options, keys, inputs)
        await submitter.check_access(options)
        reads_first = is_keyed and options.reads_first
        async with resubmitting_users(submitter, jobs, options, within) if is_keyed else contextlib.nullcontext():
            if within is not None:
                missing = await submitter.without_existing(jobs, options, within) if reads_first else jobs
                await submitter.submit_on_commit(within, missing, options)
            else:
                mark = None if is_keyed else context.follower.mark(context.records)
                series = Series(submitter, options)
                await (series.submit_keyed if keys or reads_first else series.submit)(jobs, seconds)
                await submitter.advance()
        return [
            JobHandle(context, job_id_of(job.id), mark, options, submitter.digests.get(job.id, b""), key)
            for job, key in zip(jobs, keys or repeat(options.key), strict=False)
        ]

    def _encode(self, bodies: Iterable[Any], options: JobOptions, *, is_keyed: bool) -> tuple[list[Any], list[Inputs]]:
        """Returns the encoded bodies, and the inputs of jobs that have keys."""
        if not is_keyed:
            return [self._codecs.encode_body(body) for body in bodies], []
        keyed = [self._codecs.encode_keyed_body(body) for body in bodies]
        shared = dependency_digests(options.after, options.digests)
        return [body.stored for body in keyed], [Inputs(body.digest, body.value_digest, *shared) for body in keyed]

    def map(
        self,
        bodies: Iterable[Body] | AsyncIterable[Body],
        *,
        buffersize: int = MAP_BUFFER_SIZE,
        priority: str = "normal",
        group: str | None = None,
        result_ttl: float | timedelta = RESULT_TTL_S,
        timeout: float | timedelta | None = None,
    ) -> AsyncIterator[Returned]:
        """Submits a job for each body, and yields their results in the same order.

        Nothing is submitted until the iteration begins, and `bodies` may be endless. If the iteration ends early, for
        example with JobFailed or because the client closes or the process exits, the outstanding jobs are cancelled.
        Each result is deleted once it has been read, and unread ones expire. A list, set or dict is copied, whereas
        an iterator is read during the loop. With `DHTClient`, `bodies` may also be an async iterable.

        Args:
            buffersize: the most jobs that are submitted and whose results are not yet yielded. Raise it above the
                number of jobs that can run at once, or some workers stay idle.
            result_ttl: as in `submit`. A result must last until all earlier ones have been yielded.
            timeout: raises TimedOut if the whole iteration takes longer than this many seconds. With None, it
                waits forever, also through outages.
        """
        window = map_window(self, bodies, buffersize, priority, group, result_ttl, timeout)
        return window.results(bodies if isinstance(bodies, AsyncIterable) else inputs_of(bodies))

    async def cancel_many(self, jobs: Iterable[JobHandle | str]) -> int:
        """Cancels any number of jobs, given by their handles or ids. Returns how many of them are cancelled, by this
        call or another. The others are done, have failed or have expired.

        The call is not atomic. If it fails, repeat it.
        """
        if isinstance(jobs, str):
            raise InvalidRequest("cancel_many() takes a list of jobs: use handle(id).cancel() for a single job")
        given = [job if isinstance(job, JobHandle) else self.handle(job) for job in jobs]

        async def cancel(handle: JobHandle) -> bool:
            with contextlib.suppress(NotFound):
                return await handle.cancel()
            return False

        count = 0
        for start in range(0, len(given), CANCELLATIONS_MAX):
            count += sum(await all_of(map(cancel, given[start : start + CANCELLATIONS_MAX])))
        if count:
            await self._lanes.discard_cancelled()
        return count

    async def prune(self, keep: Iterable[JobHandle]) -> int:
        """Deletes every job of this queue that has a key and is not in `keep`, with its result. Returns their number.

        Pass all the handles that a campaign's script has got. An unfinished job is stopped as by `cancel`, and one that
        an unfinished job depends on stays. The call is not atomic. If it fails, repeat it.
        """
        given = handles.checked_after(keep, "keep")
        kept = {job.job.hex() for job in map(handles.dependency_of, given) if job.queue == self.name}
        if not kept:
            raise InvalidRequest(f"keep has no job of queue {self.name!r}: use delete() to delete all of them")
        for after in {id(each): each for each in map(handles.submitted_after, given)}.values():
            # The script's next run would compute that job again.
            if lost := next((job for job in after if job.queue == self.name and job.job.hex() not in kept), None):
                name = dependency_name(lost, (await read_dependencies(self._adding.store, [lost]))[lost])
                raise InvalidRequest(f"keep must include the dependencies of its jobs; it lacks {name}")
        return await prune(Submitter(self._manager, self._lanes), kept)

    def handle(self, job_id: str = "", *, key: str = "") -> JobHandle[Returned]:
        """Returns the handle of a job that any client has submitted to this queue, by its id or its key. It makes no
        request, so an unknown job raises NotFound only when the handle is used."""
        return JobHandle(self._handle_context, job_id_named(job_id, key), key=key)

    def as_completed(
        self, jobs: Iterable[JobHandle[Returned_co]], *, timeout: float | timedelta | None = None
    ) -> AsyncIterator[JobHandle[Returned_co]]:
        """Yields each of any number of handles as soon as its job is done, has failed or is cancelled.

        A result stays readable until the loop has moved past its handle, even if its `result_ttl` ends earlier.

        Raises TimedOut if some jobs have not finished after `timeout` seconds. With None, waits forever.
        """
        return handles.as_completed(jobs, timeout_of(timeout))

    # --- limits and schedules

    async def set_limits(
        self, *, running: int | None = None, per_second: float | None = None, running_per_group: int | None = None
    ) -> None:
        """Replaces the limits that all workers of the queue share. They stay until they are set again.

        Without arguments, it lifts them. A dead worker's jobs stop counting when its lease expires, and a thread
        that runs on past its `time_limit` stops counting after `grace` seconds.

        Args:
            running: how many jobs may run at a time, including those that started before this call.
            per_second: how many jobs may start per second. The starts are evenly spaced, so an idle queue saves up no
                burst. Lifting the limits resets the spacing.
            running_per_group: how many jobs of one group may run at a time in each priority. It does not apply to jobs
                without a group.
        """
        await self._settings.set_limits(limits_of(running, per_second, running_per_group))

    async def limits(self) -> QueueLimits:
        """Returns the queue's limits."""
        return (await self._lanes.read()).settings.limits

    async def pause(self) -> None:
        """Makes all workers stop taking jobs until `resume` is called. Running jobs go on, and producers can add more.
        The ticks that a schedule misses meanwhile make a single job."""
        exists = (await self._lanes.read()).exists
        await self._lanes.set_paused(True)
        if not exists:
            _log.warning("the queue %r does not exist, and will start paused if it is created", self.name)

    async def resume(self) -> None:
        """Lets the workers of a paused queue take jobs again."""
        await self._lanes.set_paused(False)

    async def is_paused(self) -> bool:
        """Returns whether the queue is paused."""
        return await self._lanes.is_paused()

    async def schedule(
        self,
        name: str,
        body: Body | bytes = b"",
        *,
        every: float | timedelta | None = None,
        cron: str | None = None,
        timezone: str | None = None,
        priority: str = "normal",
        overlap: bool = True,
        result_ttl: float | timedelta = RESULT_TTL_S,
    ) -> None:
        """Creates or replaces a periodic job. The queue's workers submit one job for each tick, however many of them
        run. Ticks that pass while none is running make a single job, as soon as one starts.

        The next tick stays as it is unless the times change, so every process may make this call when it starts.

        A job's `key` is the schedule's name, `@` and the time of the tick in milliseconds. Daylight saving time works
        as in Debian's cron: a job for a fixed time runs once if that time occurs twice, and right after the change if
        it is skipped. An expression with `*` as its hour or minute follows the clock.

        Args:
            every: the interval in seconds. The first tick is one interval from now.
            cron: instead of `every`, a cron expression such as "30 2 * * mon-fri". With six fields, the first is the
                second.
            timezone: the time zone of `cron`, such as "Europe/Paris". The default is UTC.
            overlap: if False, a tick is skipped while the job of the previous one is waiting or running.
        """
        body = self._codecs.encode_scheduled_body(body)
        await self._settings.schedule(new_schedule(name, body, every, cron, timezone, priority, overlap, result_ttl))

    async def unschedule(self, name: str) -> bool:
        """Deletes a periodic job, and returns whether it existed. The jobs that it has made are not affected."""
        return await self._settings.unschedule(name)

    async def schedules(self) -> list[Schedule]:
        """Returns the queue's periodic jobs, each with its next tick and the id of its latest job."""
        return await self._settings.schedules()

    # --- waiting

    async def join(
        self, *, timeout: float | None = None, progress: Callable[[QueueStatus], object] | None = None
    ) -> QueueStatus:
        """Waits until no job is waiting, blocked, running or awaiting a retry. Returns the drained queue's status.

        Failed jobs, and delayed jobs that are not due, do not count, so check the status's `dead` and `failed`.
        `progress` is called with the status about once a second. Raises TimedOut after `timeout` seconds. With None,
        waits forever, also through outages.
        Raises FolderUnusable if the directory of a local store was deleted.

        A retry that is more than an hour away does not count either. The call needs only read permission.
        """
        if progress is not None and not callable(progress):
            raise InvalidRequest(f"progress must be a function; got {progress!r:.40}")
        seconds = timeout_of(timeout)
        clock = self._manager.core.clock
        lanes = self._consumer.lanes
        began = clock.monotonic()
        until = began + seconds
        report_at = 0.0
        backoff = Backoff(CHECK_FIRST_S, CHECK_MAX_S)
        async with self._timeout_in_outage(seconds):
            while True:
                if await lanes.is_drained(self._manager.now_ms()):
                    return await lanes.status(is_final=True)
                self._manager.core.check_can_wait(f"queue {self.name!r} has unfinished jobs")
                if progress is not None and clock.monotonic() >= report_at:
                    report_at = clock.monotonic() + CHECK_MAX_S
                    progress(await lanes.status())
                if (left_s := until - clock.monotonic()) <= 0:
                    raise TimedOut(f"queue {self.name!r} was not drained within {seconds:g} s")
                if clock.monotonic() > began + POLL_S and left_s > GATE_POLL_WAIT_S:
                    await self._consumer.poll_gates()  # The last worker may have crashed before a release.
                await asyncio.sleep(min(backoff.next_s(), left_s))
        raise TimedOut(f"queue {self.name!r} was not drained within {seconds:g} s: the cluster is unavailable")

    @contextlib.asynccontextmanager
    async def _timeout_in_outage(self, seconds: float) -> AsyncIterator[None]:
        """Cancels the block, without an error, if `seconds` have passed and the cluster is unavailable. A working
        cluster gets extra time to answer, so that even a timeout of 0 finds a waiting job. Raises FolderUnusable."""
        loop = asyncio.get_running_loop()
        core = self._manager.core
        failures = self._patient.failures
        until = loop.time() + seconds
        timer: asyncio.TimerHandle | None = None

        def check() -> None:
            nonlocal timer
            if not core.connected:  # The block raises ClientClosed.
                return
            session = core.live()
            is_late = loop.time() >= until + SILENT_OVERTIME_S
            is_silent = session.dispatcher.liveness.suspects_outage(core.clock.monotonic())
            has_failed = not session.cluster.up or self._patient.failures > failures
            if has_failed or (is_late and is_silent):
                limit.reschedule(loop.time())
            else:
                timer = loop.call_later(OVERTIME_S, check)

        def begin_overtime() -> None:
            nonlocal failures, timer
            failures = self._patient.failures
            timer = loop.call_later(OVERTIME_S, check)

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
        """Returns the number of waiting jobs, each worker's running jobs, and how long the next job has waited.

        Cancelled jobs do not count, except among those that a long queue leaves `unchecked`.
        """
        return await self._lanes.status()

    async def jobs(self, state: str | None = None) -> AsyncIterator[JobStatus]:
        """Yields the status of each submitted job that has not expired, or of those in one state, ordered by id."""
        wanted = checked_state(state)
        records = self._handle_context.records
        places: dict[Run, tuple[str, float]] = {}
        async for job_id, record in records.scan(state=wanted):
            if wanted in (None, record.state):
                yield await handles.status_of(records, job_id, record, places)

    async def questions(self) -> AsyncIterator[Question]:
        """Yields the open questions of this queue's runs, ordered by their jobs' ids. It reads no other jobs."""
        async for stored in Runs.of(self._handle_context.records).all_questions():
            yield handles.question_of(stored)

    async def dead(self) -> AsyncIterator[DeadJob]:
        """Yields the jobs in the dead-letter queue, which have failed their last attempt. Each has its stored `body`,
        and that body `decoded` by the queue's codec, or else a `decode_error`."""
        async for job in self._lanes.dead_jobs():
            try:
                described = replace(job, decoded=self._codecs.decode_body(job.body))
            except Exception as error:  # noqa: BLE001  # Such a body may be why the job has failed.
                described = replace(job, decode_error=f"{type(error).__name__}: {error}")
            yield described

    async def retry_dead(self) -> int:
        """Requeues all dead-lettered jobs with their attempt counts reset. Returns their number.

        Jobs that have failed because they depend on these need a retry of their own. `status` counts them as `failed`.
        """
        return await self._lanes.retry_dead()

    async def drop_dead(self) -> int:
        """Deletes all dead-lettered jobs. Returns their number."""
        return await self._lanes.drop_dead()

    async def repair(self) -> tuple[int, int]:
        """Requeues the jobs of dead workers now, and deletes chunks orphaned by crashed producers.

        Returns the number of dead workers and of deleted chunks. Running workers also requeue such jobs automatically.
        """
        return await self._lanes.repair()

    async def delete(self) -> None:
        """Deletes the queue with all its jobs, results, idempotency keys, limits and schedules.

        Running jobs are not interrupted, and workers go on with an empty queue. The call is not atomic, so stop the
        producers first. If it fails, repeat it.
        """
        await self._lanes.delete(partial(self._manager.resolver.advance, self.name))
        self._manager.opened_lanes.clear()

    def _within(self, timeout: float | None) -> QueueSteps:
        return self._adding if timeout is None else self._steps(check_timeout(timeout))

    # --- workers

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
            _current_job.set((self, delivery))  # Each job has a task, and so a context, of its own.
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
        if running is None or running[0].name != self.name:
            raise InvalidRequest(f"current_job() must be called by a function that work() runs for queue {self.name!r}")
        return Job(running[0]._consumer, running[1])

    def stop(self) -> None:
        """Makes the `work` calls of this object shut down gracefully, and later ones return at once.

        They take no more jobs, and give running jobs their `grace` period. Jobs that are unfinished then are handed
        back without using up an attempt. This call does not wait, and is safe in a job, a signal handler or any thread.

        A job that fails during the shutdown keeps its attempt too, up to ten times, unless it has called `stop` itself.
        If the call comes from a thread other than the main one, which may be working for that job, it does so once.
        """
        self._stopped = True
        caller = _calling_job.get()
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


def map_window(
    queue: Queue, bodies: object, size: object, priority: str, group: object, result_ttl: object, timeout: object
) -> MapWindow:
    """Validates the arguments of `Queue.map`, and returns the window of its jobs. Raises InvalidRequest."""
    if isinstance(bodies, bytes | str):
        raise InvalidRequest("map() takes a list of bodies: use submit() for a single job")
    count = whole_number(size)
    if count is None or count < 1:
        raise InvalidRequest(f"buffersize must be a positive integer; got {size!r:.40}")
    options = job_options(priority, result_ttl, 0, "", group_for(queue, group))
    jobs = MapJobs(queue._handle_context, options, queue.cancel_many)
    return MapWindow(jobs, count, timeout_of(timeout))


def attribute_calls_to(delivery: JobDelivery) -> None:
    """Marks the current context as running a job's function, so that `stop` knows its caller (Q15)."""
    wrap_handlers()
    _calling_job.set(delivery)


def group_for(queue: Queue, group: object) -> str:
    """Returns the group of a new job. Raises InvalidRequest.

    The calling job's group is the default only in its own queue. In another, it would change the order of the jobs, and
    shut out older workers (J28). Another client may belong to another cluster.
    """
    if group is not None:
        return checked_group(group)
    caller = _calling_job.get()
    if caller is None or caller.steps.keys.name != queue.name or not caller.worker.belongs_to(queue._manager):
        return ""
    return caller.job.stored.group


def calling_job() -> JobDelivery | None:
    """Returns the job whose function is making this call."""
    return _calling_job.get()


def records_of(queue: Queue) -> JobRecords:
    return queue._handle_context.records


def lanes_of(queue: Queue) -> Lanes:
    return queue._lanes


async def restore_head(queue: Queue, dumped: bytes, priority: str = "") -> int:
    """Merges the jobs of a dumped head record into a queue that may be in use, skipping those that the queue already
    has. The dump's other keys must already be stored. `priority` selects the lane to which the record belongs, if
    any. Returns the number of missing chunks, which workers will dead-letter."""
    steps = queue._lanes.lane(priority) if priority else queue._adding
    if head_of(dumped).groups:
        await require(queue._manager.core, GROUPS)
    name = steps.store.new_id()
    store = ClientQueueStore(queue._manager.client, queue_timeout_s(), queue._manager.later)
    missing = await backup.QueueDump(store, steps.keys).missing_chunks(dumped)
    while True:  # Each repetition means that another load has finished.
        new = await backup.QueueDump(store, steps.keys).new_jobs(dumped)
        try:
            await queue._manager.client.update(steps.keys.head, partial(new.merged_into, name=name))
        except backup.ConcurrentLoad:
            continue
        break
    await steps.change(NextJobs(""))  # This wakes a worker.
    if priority:
        await store.delete([steps.keys.all_marked])  # A dump has no marks of blocked jobs.
        await queue._lanes.announce()
    await queue._manager.flush()
    return missing


class QueueCalls(CallGroup):
    """The job queue methods of `DHTClient`."""

    _queues: JobManager

    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: None = None,
        result_codec: None = None,
    ) -> Queue[bytes, Any]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Body],
        result_codec: None = None,
    ) -> Queue[Body, Body]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: None = None,
        result_codec: Codec[Returned],
    ) -> Queue[bytes, Returned]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Body],
        result_codec: Codec[Returned],
    ) -> Queue[Body, Returned]: ...
    @overload
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Any] | None = None,
        result_codec: Codec[Any] | None = None,
    ) -> Queue[Any, Any]: ...
    def queue(
        self,
        name: str,
        *,
        lease: float | timedelta = 30.0,
        tries: int = 5,
        codec: Codec[Any] | None = None,
        result_codec: Codec[Any] | None = None,
    ) -> Queue:
        """Returns the job queue with this name. Any number of clients can add jobs to it and run them (docs/queue.md).

        A child process renews the lease while a job blocks the interpreter. Frozen executables, embedded interpreters
        and clients with a custom transport object have no such process, so their `lease` must exceed any blocking call.

        The queue's keys start with `queue:NAME:`, where the name is percent-encoded except for ASCII letters, digits,
        spaces and `_.-~/@+=,`. The nodes remove a queue without jobs or workers a day after its last use.

        `lease` and `tries` apply to the jobs that this object takes, whoever has added them.

        A codec is called from one thread at a time, so do slow work, such as a download, in the job itself. A result
        that it rejects, for example with ValueError or TypeError, fails the job without a retry. After other errors,
        the worker keeps trying to encode the same value for 2 s. If the value contains a file, an iterator or over a
        million objects, the job is retried instead.

        Args:
            lease: if a worker crashes, its jobs are redelivered after about this many seconds.
            tries: a job moves to the dead-letter queue after this many failed attempts, including worker crashes.
            codec: converts bodies and results, such as Json(Model), Arrays() or TEXT. Producers and workers must agree
                on it. Without one, a body is bytes, and a result is bytes or a value that MessagePack stores.
            result_codec: converts the results instead, if they have another type than the bodies. Without it, reading
                a result raises InvalidValue if the type of the bodies would drop some of its fields.

        Raises InvalidKey, InvalidTTL, InvalidRequest.
        """
        return Queue(self._queues, name, lease=lease, tries=tries, codecs=JobCodecs(codec, result_codec))

    async def queues(self, prefix: str = "") -> list[str]:
        """Returns the sorted names of the job queues that start with `prefix`."""
        store = ClientQueueStore(self._queues.client, queue_timeout_s(), self._queues.later, self._queues.traffic)
        return await queue_names(store, prefix)


def manager_of(client: QueueCalls) -> JobManager:
    return client._queues
