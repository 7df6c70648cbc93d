"""Waits for the outcomes of any number of submitted jobs, with a bounded number of watches."""

from __future__ import annotations

import asyncio
import contextlib

from agi.core.dht.client.api.base import KeyValueClient
from agi.core.dht.errors import Unavailable
from agi.core.dht.queues.records import JobRecord, record_of
from agi.core.dht.queues.submitted import JobRecords

WATCHES_MAX = 256
"""How many jobs a client watches at a time. Further ones wait for a watch in turn, and are polled meanwhile."""
POLL_S, POLLS_PER_S = 1.0, 500
"""The interval of those polls. It grows with their number, so that they stay below this rate."""


class OutcomeWatcher:
    """Notifies the calls of one client that are waiting for a submitted job to finish."""

    def __init__(self, client: KeyValueClient) -> None:
        self._client = client
        self._watches = asyncio.Semaphore(WATCHES_MAX)
        self._calls = 0

    async def outcome(self, records: JobRecords, job_id: str) -> JobRecord:
        """Returns a job's record once it is neither waiting nor running. Raises NotFound."""
        self._calls += 1
        turn = asyncio.ensure_future(self._watches.acquire())
        try:
            while True:
                await asyncio.wait([turn], timeout=max(POLL_S, self._calls / POLLS_PER_S))
                if turn.done():
                    with contextlib.suppress(Unavailable):  # An outage, or too many watches.
                        return await self._watch(records, job_id)
                    await asyncio.sleep(POLL_S)
                if not (record := await records.get(job_id)).is_pending:
                    return record
        finally:
            self._calls -= 1
            if not turn.cancel() and not turn.cancelled():
                self._watches.release()

    async def _watch(self, records: JobRecords, job_id: str) -> JobRecord:
        record = None
        async with self._client.watch(records.key_of(job_id)) as watch:
            while record is None or record.is_pending:
                event = await watch.next()
                if event.value is not None:
                    record = record_of(event.value)
                elif record is None or not event.complete:
                    record = await records.get(job_id)
        return record
