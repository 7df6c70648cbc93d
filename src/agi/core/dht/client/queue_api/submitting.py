"""The methods of `Queue` that submit jobs, and that take their handles."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterable, AsyncIterator, Iterable
from datetime import timedelta
from itertools import repeat
from typing import Any

from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.batches import Batcher
from agi.core.dht.client.jobs.keyed import IfChanged
from agi.core.dht.client.jobs.pruning import prune
from agi.core.dht.client.jobs.resubmitting import resubmitting_users
from agi.core.dht.client.jobs.submissions import JobOptions, Submitter
from agi.core.dht.client.queue_api import handles
from agi.core.dht.client.queue_api.base import QueueBase, context_of
from agi.core.dht.client.queue_api.calling import group_for
from agi.core.dht.client.queue_api.handles import JobHandle
from agi.core.dht.client.queue_api.map_jobs import MapJobs
from agi.core.dht.client.queue_api.mapping import MapWindow, inputs_of
from agi.core.dht.client.queue_api.options import checked_keys, job_options
from agi.core.dht.client.type_variables import Body, Returned, Returned_co
from agi.core.dht.errors import InvalidRequest, NotFound
from agi.core.dht.jobs.digests import Inputs, dependency_digests
from agi.core.dht.jobs.gates import read_dependencies
from agi.core.dht.jobs.records import dependency_name, job_id_named, job_id_of
from agi.core.dht.queues.arguments import DELAY_S_MAX, timeout_of
from agi.core.dht.runs.runs import Runs
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import check_timeout, whole_number

RESULT_TTL_S = 86400.0
MAP_BUFFER_SIZE = 1024
EDGES_MAX = 100_000
CANCELLATIONS_MAX = 256
"""How many jobs `cancel_many` cancels at a time."""


class SubmittingCalls(QueueBase[Body, Returned]):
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
        cursor = None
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
        manager, lanes = self._for_transaction(within)
        submitter = Submitter(manager, lanes, None if timeout is None else seconds)
        jobs = submitter.new_jobs(encoded, options, keys, inputs)
        await submitter.check_access(options)
        reads_first = is_keyed and options.reads_first
        async with resubmitting_users(submitter, jobs, options, within) if is_keyed else contextlib.nullcontext():
            if within is not None:
                missing = await submitter.without_existing(jobs, options, within) if reads_first else jobs
                await submitter.submit_on_commit(within, missing, options)
            else:
                cursor = None if is_keyed else context.follower.cursor(context.records)
                batcher = Batcher(submitter, options)
                await (batcher.submit_keyed if keys or reads_first else batcher.submit)(jobs, seconds)
                await submitter.advance()
        return [
            JobHandle(context, job_id_of(job.id), cursor, options, submitter.digests.get(job.id, b""), key)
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
        async with Runs(self._adding.store, self._adding.keys).freeing_histories():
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


def map_window(
    queue: SubmittingCalls,
    bodies: object,
    size: object,
    priority: str,
    group: object,
    result_ttl: object,
    timeout: object,
) -> MapWindow:
    """Validates the arguments of `Queue.map`, and returns the window of its jobs. Raises InvalidRequest."""
    if isinstance(bodies, bytes | str):
        raise InvalidRequest("map() takes a list of bodies: use submit() for a single job")
    count = whole_number(size)
    if count is None or count < 1:
        raise InvalidRequest(f"buffersize must be a positive integer; got {size!r:.40}")
    options = job_options(priority, result_ttl, 0, "", group_for(queue, group))
    jobs = MapJobs(context_of(queue), options, queue.cancel_many)
    return MapWindow(jobs, count, timeout_of(timeout))
