"""Finds a job by whatever an operator knows of it: its id or its key, whether it was submitted or added."""

from __future__ import annotations

import math
import re
from collections.abc import AsyncGenerator
from contextlib import aclosing, suppress
from typing import Literal, NamedTuple

from agi.core.dht.errors import InvalidKey, NotFound
from agi.core.dht.protocol.registers.queues import StoredJob, job_of
from agi.core.dht.queues.admin import READ_JOBS
from agi.core.dht.queues.arguments import idempotency_key_of
from agi.core.dht.queues.entries import EntryReader
from agi.core.dht.queues.operations import QueueSteps, dead_record_of
from agi.core.dht.queues.records import JobRecord, is_job_id, job_id_for_key
from agi.core.dht.queues.submitted import JobRecords

_ADDED_ID = re.compile("[0-9a-f]{16,32}")
ENTRY_OVERHEAD = 100
"""What a job counts towards a search's limit, besides its body."""


class AddedJob(NamedTuple):
    """A job from `add`. It has no record, so its state is the place where the queue stores it."""

    state: Literal["running", "waiting", "delayed", "dead"]
    stored: StoredJob
    attempts: int
    error: str = ""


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


async def _candidates(plain: QueueSteps, name: str) -> AsyncGenerator[AddedJob, None]:
    """Yields the added jobs that may have a name. A job that moves meanwhile may be missed."""
    keys = plain.keys
    if _ADDED_ID.fullmatch(name):
        async for job in _dead(plain, keys.dead + name):
            yield job
    head = await plain.head()
    for taken in head.taken:
        for stored in map(job_of, await plain.jobs_of(taken.run)):
            yield AddedJob("running", stored, stored.tries + taken.tries + 1)
    async for job in _dead(plain, keys.dead):
        yield job
    async for page in plain.pages(keys.later, f"{keys.later}~", READ_JOBS):
        for stored in (job_of(value) for _, value in page):
            yield AddedJob("delayed", stored, stored.tries)
    position = 0
    while True:  # A reader keeps what it has read, so each one covers only a part.
        reader = EntryReader()
        async for place, stored in reader.waiting(plain, head, position):
            position = place + 1
            yield AddedJob("waiting", stored, stored.tries)
        if not reader.is_exhausted:
            break


async def _dead(plain: QueueSteps, prefix: str) -> AsyncGenerator[AddedJob, None]:
    async for page in plain.pages(prefix, f"{prefix}~", READ_JOBS):
        for packed, error, _ in (dead_record_of(value) for _, value in page):
            stored = job_of(packed)
            yield AddedJob("dead", stored, stored.tries, error)
