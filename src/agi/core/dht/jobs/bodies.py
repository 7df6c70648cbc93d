"""Finds the body of a submitted job, which is stored with its entry in the queue rather than in its record."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NamedTuple

from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.protocol.formats.chunked_list import PIECE, decode_index
from agi.core.dht.protocol.registers.queues import StoredJob, job_of
from agi.core.dht.queues.operations import QueueSteps, dead_record_of
from agi.core.dht.queues.outbox import outbox_entry_of
from agi.core.dht.queues.sweeps import SWEEP_JOBS

SEARCHES = 2
"""A search follows the way that jobs move, but misses one that has just failed an attempt and moved backwards."""


class FoundBody(NamedTuple):
    """A job's body, and the key that stores nothing but this job, if there is one."""

    body: bytes
    key: str = ""


async def find_body(lane: QueueSteps, record: JobRecord) -> FoundBody | None:
    """Returns the body of a failed or cancelled job, or None if it no longer exists. A cancelled job that no worker has
    reached yet is still in its lane, which is then searched."""
    entry = record.entry
    found = await _in_usual_places(lane, record)
    for _ in range(SEARCHES):
        found = found or await _removed_from_lane(lane, entry) or await _among(_jobs_in_lane(lane), entry)
    return found or await _removed_from_lane(lane, entry)


async def _in_usual_places(lane: QueueSteps, record: JobRecord) -> FoundBody | None:
    """Looks wherever that takes no scan."""
    if record.state == "cancelled":
        return await _kept_body(lane, record.entry) or await _among(_enqueued_jobs(lane), record.entry)
    key = lane.keys.dead_job(StoredJob(record.entry, b"", added_ms=record.added_ms))
    value = (await lane.store.get([key]))[key]
    return None if value is None else FoundBody(job_of(dead_record_of(value)[0]).body, key)


async def _among(jobs: AsyncIterator[StoredJob], entry: bytes) -> FoundBody | None:
    async for job in jobs:
        if job.id == entry:
            return FoundBody(job.body)
    return None


async def _kept_body(lane: QueueSteps, entry: bytes) -> FoundBody | None:
    key = lane.keys.cancelled + entry.hex()
    body = (await lane.store.get([key]))[key]
    return None if body is None else FoundBody(body, key)


async def _removed_from_lane(lane: QueueSteps, entry: bytes) -> FoundBody | None:
    if (found := await _kept_body(lane, entry)) is not None:
        return found
    dead = f"{lane.keys.dead}{entry.hex()}:"
    for key, value in await lane.store.scan(dead, f"{dead}~", 1):
        return FoundBody(job_of(dead_record_of(value)[0]).body, key)
    return None


async def _jobs_in_lane(lane: QueueSteps) -> AsyncIterator[StoredJob]:
    async for page in lane.pages(lane.keys.outbox, f"{lane.keys.outbox}~", SWEEP_JOBS):
        for job in (job for _, value in page for job in outbox_entry_of(value).jobs):
            yield job
    async for page in lane.pages(lane.keys.later, f"{lane.keys.later}~", SWEEP_JOBS):
        for _, value in page:
            yield job_of(value)
    async for job in _enqueued_jobs(lane):
        yield job


async def _enqueued_jobs(lane: QueueSteps) -> AsyncIterator[StoredJob]:
    runs = (await lane.head()).segments[::-1]
    while runs:
        run = runs.pop()
        if run.level <= PIECE:
            for encoded in await lane.jobs_of(run):
                yield job_of(encoded)
        elif (index := await lane.store.get_chunk(lane.keys.chunk_key(run.id))) is not None:
            runs += decode_index(index)[::-1]
