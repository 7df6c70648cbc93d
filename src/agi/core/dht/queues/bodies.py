"""Finds the body of a submitted job, which is stored with its entry in the queue rather than in its record."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import NamedTuple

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


async def find_body(lane: QueueSteps, entry: bytes) -> FoundBody | None:
    """Returns the body of a failed or cancelled job, or None if it no longer exists. A cancelled job that no worker has
    reached yet is still in its lane, which is then searched."""
    for _ in range(SEARCHES):
        if (found := await _removed_from_lane(lane, entry)) is not None:
            return found
        async for job in _jobs_in_lane(lane):
            if job.id == entry:
                return FoundBody(job.body)
    return await _removed_from_lane(lane, entry)


async def _removed_from_lane(lane: QueueSteps, entry: bytes) -> FoundBody | None:
    cancelled, dead = lane.keys.cancelled + entry.hex(), f"{lane.keys.dead}{entry.hex()}:"
    if (body := (await lane.store.get([cancelled]))[cancelled]) is not None:
        return FoundBody(body, cancelled)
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
    runs = (await lane.head()).segments[::-1]
    while runs:
        if (run := runs.pop()).level <= PIECE:
            for encoded in await lane.jobs_of(run):
                yield job_of(encoded)
        elif (index := await lane.store.get_chunk(lane.keys.chunk_key(run.id))) is not None:
            runs += decode_index(index)[::-1]
