"""Finds a job by whatever an operator knows of it: its id or its key, whether it was submitted or added."""

from __future__ import annotations

import math
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from functools import partial
from typing import Literal, NamedTuple

from msgspec.structs import replace

from agi.core.dht.errors import InvalidKey, NotFound
from agi.core.dht.jobs.records import JobRecord, Phase, is_job_id, job_id_for_key
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.registers.queues import InFlightJob, QueueHead, StoredJob, job_of
from agi.core.dht.queues.admin import READ_JOBS, running_jobs
from agi.core.dht.queues.arguments import idempotency_key_of
from agi.core.dht.queues.entries import EntryReader
from agi.core.dht.queues.keys import time_of
from agi.core.dht.queues.operations import QueueSteps, dead_record_of

_ADDED_ID = re.compile("[0-9a-f]{16,32}")
ENTRY_OVERHEAD = 100
"""What a job counts towards a search's limit, besides its body."""


class AddedJob(NamedTuple):
    """A job in the place where the queue stores it. That is the state of a job from `add`, which has no record.

    Attributes:
        at_ms: when it started, began to wait or failed, or when it is due.
        worker: the host and process that are running it.
    """

    state: Literal["running", "waiting", "delayed", "dead"]
    stored: StoredJob
    attempts: int
    error: str = ""
    at_ms: int = 0
    worker: str = ""


async def find_job(plain: QueueSteps, name: str, bytes_max: float = math.inf) -> JobRecord | AddedJob:
    """Returns the job that has `name` as its id, or else as its key. Raises InvalidKey, NotFound.

    Args:
        bytes_max: how much of the added jobs to search.
    """
    if not name:
        raise InvalidKey("a job's id or key must not be empty")
    records = JobRecords(plain.store, plain.keys)
    by_key = job_id_for_key(idempotency_key_of(name))
    for job_id in (name, by_key) if is_job_id(name) else (by_key,):
        with suppress(NotFound):
            return await records.current(job_id)
    missing = f"queue {plain.keys.name!r:.100} has no job with the id or key {name!r:.100}"
    size = 0
    async with aclosing(_candidates(plain, name)) as jobs:
        async for job in jobs:
            if name in (job.stored.id.hex(), job.stored.key):
                return job
            size += len(job.stored.body) + ENTRY_OVERHEAD
            if size > bytes_max:
                raise NotFound(f"{missing} among its submitted jobs and its first added ones")
    raise NotFound(f"{missing}: it is unknown or has expired, or it was added without a handle and is done")


async def find_entry(lane: QueueSteps, record: JobRecord, bytes_max: float) -> AddedJob | None:
    """Returns the entry of a submitted job in its lane. Returns None if it has none, has just moved, or waits behind
    `bytes_max` of other jobs."""
    if record.state == "failed":
        candidates = _dead(lane, lane.keys.dead + record.entry.hex())
    elif record.state in ("running", "cancelled"):
        head = await lane.head()
        candidates = _running(lane, replace(head, taken=[*filter(partial(_is_attempt, record), head.taken)]))
    elif record.phase is Phase.QUEUED:
        candidates = _queued(lane)
    else:
        return None
    size = 0
    async with aclosing(candidates):
        async for job in candidates:
            if job.stored.id == record.entry:
                return job
            size += len(job.stored.body) + ENTRY_OVERHEAD
            if size > bytes_max:
                break
    return None


def _is_attempt(record: JobRecord, taken: InFlightJob) -> bool:
    return record.last_attempt == (taken.worker, taken.number)


async def _candidates(plain: QueueSteps, name: str) -> AsyncGenerator[AddedJob, None]:
    """Yields the added jobs that may have a name. A job that moves meanwhile may be missed."""
    keys = plain.keys
    if _ADDED_ID.fullmatch(name):
        async for job in _dead(plain, keys.dead + name):
            yield job
    for place in (_running(plain, await plain.head()), _dead(plain, keys.dead), _queued(plain)):
        async for job in place:
            yield job


async def _running(lane: QueueSteps, head: QueueHead) -> AsyncGenerator[AddedJob, None]:
    for taken, running in zip(head.taken, await running_jobs(lane, head), strict=True):
        for stored in map(job_of, await lane.jobs_of(taken.run)):
            yield AddedJob("running", stored, stored.tries + taken.tries + 1, "", taken.since_ms, running.worker)


async def _queued(lane: QueueSteps) -> AsyncGenerator[AddedJob, None]:
    later = lane.keys.later
    async for page in lane.pages(later, f"{later}~", READ_JOBS):
        for key, value in page:
            stored = job_of(value)
            yield AddedJob("delayed", stored, stored.tries, at_ms=time_of(key, later))
    head = await lane.head()
    position = 0
    while True:  # A reader keeps what it has read, so each one covers only a part.
        reader = EntryReader()
        async for place, stored in reader.waiting(lane, head, position):
            position = place + 1
            yield AddedJob("waiting", stored, stored.tries, at_ms=stored.added_ms)
        if not reader.is_exhausted:
            break


async def _dead(lane: QueueSteps, prefix: str) -> AsyncGenerator[AddedJob, None]:
    async for page in lane.pages(prefix, f"{prefix}~", READ_JOBS):
        for packed, error, died_ms in (dead_record_of(value) for _, value in page):
            stored = job_of(packed)
            yield AddedJob("dead", stored, stored.tries, error, died_ms)
