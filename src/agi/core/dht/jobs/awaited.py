"""Finds the jobs that a blocked job still waits for."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Literal

from agi.core.dht.jobs.gates import PAGE, Dependency, gate_of, read_permitted
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore


@dataclass(frozen=True, slots=True)
class AwaitedJob:
    """An unfinished job that a blocked job waits for, from `JobHandle.waits_for`.

    Attributes:
        queue: the name of its queue.
        key: its idempotency key, or an empty string.
        state: "waiting", "blocked" or "running". If your role may not read its queue, it is "unknown", and the job may
            have finished.
    """

    queue: str
    id: str
    key: str
    state: Literal["waiting", "blocked", "running", "unknown"]


class AwaitedJobs:
    """Reads the dependencies of any number of blocked jobs, each dependency once.

    Args:
        may_read: whether the records of a queue may be shown, for a store that checks no permissions.
        reads_max: about how many records to read in all.

    Attributes:
        is_exhausted: whether `reads_max` has cut the last search short.
    """

    def __init__(
        self, store: QueueStore, may_read: Callable[[str], bool] = lambda queue: True, reads_max: float = math.inf
    ) -> None:
        self._store = store
        self._may_read = may_read
        self._reads_max = reads_max
        self._found: dict[Dependency, AwaitedJob | None] = {}
        self.is_exhausted = False

    async def of(self, keys: QueueKeys, record: JobRecord, limit: int) -> list[AwaitedJob]:
        """Returns the first jobs that a job waits for, which are none unless it is blocked."""
        if not record.is_gated:
            return []
        key = keys.gate(record.entry)
        value = (await self._store.get([key]))[key]
        return [] if value is None else await self.among(gate_of(value).awaited, limit)

    async def among(self, after: Sequence[Dependency], limit: int) -> list[AwaitedJob]:
        """Returns the first of these jobs that are unfinished, and then those whose state is unknown."""
        self.is_exhausted = False
        jobs = [*dict.fromkeys(after)]
        unfinished: list[AwaitedJob] = []
        unknown: list[AwaitedJob] = []
        for start in range(0, len(jobs), PAGE):
            page = jobs[start : start + PAGE]
            if len(unfinished) >= limit or not await self._read(page):
                break
            for job in filter(None, map(self._found.get, page)):
                (unknown if job.state == "unknown" else unfinished).append(job)
        return (unfinished + unknown)[:limit]

    async def _read(self, jobs: list[Dependency]) -> bool:
        """Returns whether all of these jobs are known now."""
        unread = [job for job in jobs if job not in self._found]
        if unread and len(self._found) >= self._reads_max:
            self.is_exhausted = True
            return False
        readable = set(filter(self._may_read, dict.fromkeys(job.queue for job in unread)))
        records = await read_permitted(self._store, (job for job in unread if job.queue in readable))
        for job in unread:
            is_read = job in records
            self._found[job] = (
                _awaited(job, records[job]) if is_read else AwaitedJob(job.queue, job.job.hex(), "", "unknown")
            )
        return True


def _awaited(job: Dependency, record: JobRecord | None) -> AwaitedJob | None:
    if record is None or not record.is_pending:
        return None
    if record.is_gated:
        return AwaitedJob(job.queue, record.job_id, record.key, "blocked")
    return AwaitedJob(job.queue, record.job_id, record.key, "running" if record.state == "running" else "waiting")
