"""The stored side of one call of `Queue.map`: submits its jobs, deletes those that were read, and cancels the rest."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections import deque
from collections.abc import Awaitable, Callable

from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.batches import Batcher
from agi.core.dht.client.jobs.large_results import delete_result
from agi.core.dht.client.jobs.submissions import JobOptions
from agi.core.dht.client.queue_api.handles import JobHandle, JobHandleContext
from agi.core.dht.client.queues.manager import MAP_END_WAIT_S
from agi.core.dht.errors import ClientClosed, DHTError, StorageFull
from agi.core.dht.jobs.records import JobRecord, job_id_of
from agi.core.dht.runtime.retry import is_transient, overall_error
from agi.core.dht.runtime.retry_policy import PAUSE_MAX_S
from agi.core.dht.runtime.tasks import all_of, cancel_all

_log = logging.getLogger("agi.core.dht.client")

DELETIONS_AT_ONCE = 256
DELETION_DELAY_S = 0.02
"""Results that were read wait this long for others, with which they share a request."""


class MapJobs:
    """Works in the background, so that each batch has whatever has accumulated during the previous one.

    Attributes:
        unsent: the bodies whose submission is not yet confirmed. Any thread may append to it.
        handles: the submitted jobs whose results have not been read, in order.
        error: what has ended the call, if anything.
        changed: called after any of these has changed.
    """

    def __init__(
        self, context: JobHandleContext, options: JobOptions, cancel: Callable[[list[str]], Awaitable[int]]
    ) -> None:
        self.context = context
        self.unsent: list[bytes] = []
        self.handles: deque[JobHandle] = deque()
        self.error: BaseException | None = None
        self.changed: Callable[[], None] = lambda: None
        self._options = options
        self._cancel = cancel
        self._manager = context.submitter.manager
        self._batcher = Batcher(context.submitter, options)
        self._unconfirmed: list[str] = []
        self._taken: JobRecord | None = None
        self._read: list[JobRecord] = []
        self._ended = asyncio.Event()
        self._owner: asyncio.Task[None] | None = None
        self._submitting: asyncio.Task[None] | None = None
        self._deleting: asyncio.Task[None] | None = None

    def start_submitting(self) -> None:
        """Submits bodies until `unsent` is empty."""
        if self._owner is None:
            self._owner = asyncio.create_task(self._clean_up_at_end(), name="map")
            self._manager.maps[self._owner] = self.end
            self._owner.add_done_callback(self._manager.maps.pop)
        if self._submitting is None or self._submitting.done():
            self._submitting = asyncio.create_task(self._submit_unsent(), name="map")

    def take_first(self, record: JobRecord) -> None:
        """Forgets the first job, which is done. It stays in the store unless `delete_taken` follows."""
        self.handles.popleft()
        self._taken = record
        if self.error is None and (self._deleting is None or self._deleting.done()):
            self._deleting = self._manager.later(self._delete_read_soon())
        self.changed()

    def delete_taken(self) -> None:
        """Adds the last job that was taken to the next deletion. Any thread may call this."""
        assert self._taken is not None
        self._read.append(self._taken)

    def end(self, error: BaseException | None = None) -> None:
        """Stops submitting, and starts to clean up."""
        if self.error is None:
            self.error = ClientClosed("map() has ended with its client or its process") if error is None else error
        self._ended.set()
        self.changed()

    async def close(self) -> None:
        self.end()
        if self._owner is not None:
            await asyncio.wait([self._owner], timeout=MAP_END_WAIT_S)

    async def _submit_unsent(self) -> None:
        try:
            while self.unsent and self.error is None:
                handles = await self._submit(self._batcher.first_batch(self.unsent))
                self.handles += handles
                del self.unsent[: len(handles)]
                self.changed()
        except Exception as error:  # noqa: BLE001  # The iteration raises it.
            self.end(error)

    async def _submit(self, bodies: list[bytes]) -> list[JobHandle]:
        """Submits one batch, and retries throughout an outage."""
        context = self.context
        jobs = context.submitter.new_jobs(bodies, self._options)
        cursor = context.follower.cursor(context.records)
        self._unconfirmed = ids = [job_id_of(job.id) for job in jobs]
        overall: DHTError | None = None
        while True:
            try:
                await self._batcher.submit(jobs, queue_timeout_s(), has_more=len(self.unsent) > len(jobs))
            except DHTError as error:
                overall = overall_error(overall, error)
                if self.error is not None or isinstance(error, StorageFull) or not is_transient(error):
                    if overall is error:
                        raise
                    raise overall from error
                context.retrying_store.check_directory()
                await asyncio.sleep(PAUSE_MAX_S)
            else:
                self._unconfirmed = []
                return [JobHandle(context, job_id, cursor) for job_id in ids]

    async def _delete_read_soon(self) -> None:
        while self.error is None:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(DELETION_DELAY_S):
                    await self._ended.wait()
            await self._delete_read()
            if not self._read:
                return

    async def _delete_read(self) -> None:
        for _ in range(0, len(self._read), DELETIONS_AT_ONCE):
            batch = self._read[:DELETIONS_AT_ONCE]
            results = await self.context.records.delete(batch)
            await all_of(delete_result(self._manager.client, key) for key in results)
            del self._read[: len(batch)]

    async def _clean_up_at_end(self) -> None:
        """Runs from the first job on, because the end of `asyncio.run` waits for the tasks that it cancels, whereas
        it may never finish an abandoned generator."""
        try:
            with contextlib.suppress(asyncio.CancelledError):
                await self._ended.wait()
                await self._clean_up()
                return
            self.end()
            async with asyncio.timeout(0 if self._manager.closed else MAP_END_WAIT_S):
                await self._clean_up()
        except (DHTError, TimeoutError) as error:
            if count := len(self.handles) + len(self._unconfirmed):
                reason = str(error) or "the client was closed"
                _log.warning("map() has ended early, and up to %d of its jobs may still run: %s", count, reason)
        finally:
            await cancel_all(filter(None, [self._submitting]))

    async def _clean_up(self) -> None:
        if tasks := [task for task in (self._submitting, self._deleting) if task is not None]:
            await asyncio.wait(tasks)  # A submission that is in flight may still commit.
        await self._cancel([*(handle.id for handle in self.handles), *self._unconfirmed])
        self.handles = deque()
        self._unconfirmed = []
        await self._delete_read()
