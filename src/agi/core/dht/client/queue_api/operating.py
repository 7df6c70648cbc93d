"""The methods of `Queue` that show, await, repair and delete the whole queue."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from dataclasses import replace
from functools import partial

from agi.core.dht.client.queue_api.base import QueueBase
from agi.core.dht.client.queue_api.status import JobStatus, Question, question_of, status_of
from agi.core.dht.client.queues.consumer import GATE_POLL_WAIT_S
from agi.core.dht.client.queues.work_loop import CHECK_FIRST_S, CHECK_MAX_S
from agi.core.dht.client.queues.worker import POLL_S
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.errors import InvalidRequest, TimedOut
from agi.core.dht.jobs.records import AttemptId, checked_state
from agi.core.dht.queues.admin import DeadJob, QueueStatus
from agi.core.dht.queues.arguments import timeout_of
from agi.core.dht.runs.runs import Runs
from agi.core.dht.runtime.backoff import Backoff


class OperatingCalls(QueueBase[Body, Returned]):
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

    async def status(self) -> QueueStatus:
        """Returns the number of waiting jobs, each worker's running jobs, and how long the next job has waited.

        Cancelled jobs do not count, except among those that a long queue leaves `unchecked`.
        """
        return await self._lanes.status()

    async def jobs(self, state: str | None = None) -> AsyncIterator[JobStatus]:
        """Yields the status of each submitted job that has not expired, or of those in one state, ordered by id."""
        wanted = checked_state(state)
        records = self._handle_context.records
        places: dict[AttemptId, tuple[str, float]] = {}
        async for job_id, record in records.scan(state=wanted):
            if wanted in (None, record.state):
                yield await status_of(records, job_id, record, places)

    async def questions(self) -> AsyncIterator[Question]:
        """Yields the open questions of this queue's runs, ordered by their jobs' ids. It reads no other jobs."""
        async for stored in Runs.of(self._handle_context.records).all_questions():
            yield question_of(stored)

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
        async with Runs(self._adding.store, self._adding.keys).freeing_histories():
            await self._lanes.delete(partial(self._manager.resolver.advance, self.name))
            self._manager.opened_lanes.clear()
