"""Reads the jobs that a head record references, without taking them."""

from __future__ import annotations

from codecs import getincrementaldecoder
from collections.abc import AsyncGenerator, Iterable, Sequence
from itertools import islice

from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, decode_index, members_of
from agi.core.dht.protocol.registers.queues import InFlightJob, JobList, QueueHead, StoredJob, job_of
from agi.core.dht.queues.operations import QueueSteps

READ_BYTES = 2 << 20
"""After this many bytes, a status or a page of the console reads no further jobs."""
CHUNKS_AT_ONCE = 8
"""The most chunks in one request. Their sizes are unknown beforehand, so the last request may exceed READ_BYTES."""
PREVIEW_BYTES = 80


class EntryReader:
    """Reads chunks of jobs, each once, until it has read READ_BYTES. A job that was added alone may have a chunk of
    its own, so while chunks are small, it reads ahead."""

    def __init__(self) -> None:
        self._chunks: dict[str, list[bytes]] = {}
        self._bytes = 0
        self._largest = 1

    @property
    def is_exhausted(self) -> bool:
        return self._bytes >= READ_BYTES

    def count(self, value: bytes) -> None:
        """Counts a value that was read in another way."""
        self._bytes += len(value)
        self._largest = max(self._largest, len(value))

    async def waiting(
        self, steps: QueueSteps, head: QueueHead, skip: int = 0
    ) -> AsyncGenerator[tuple[int, StoredJob], None]:
        """Yields a lane's waiting jobs from position `skip` on, group by group and in order, each with its position.
        It leaves out those whose chunk is gone, and ends early if the reader is exhausted."""
        left = [run for jobs in head.lists.values() for run in segments_of(jobs)][::-1]
        position = 0
        while left:
            run = left.pop()
            if position + run.count <= skip:
                position += run.count
            elif run.level > PIECE and (index := await steps.store.get_chunk(steps.keys.chunk_key(run.id))):
                left += reversed(decode_index(index))
            elif (jobs := await self._jobs_of(steps, run, reversed(left))) is None:
                return
            else:
                for place, job in enumerate(jobs, position):
                    if place >= skip:
                        yield place, job_of(job)
                position += run.count

    async def taken(self, steps: QueueSteps, taken: InFlightJob, following: Iterable[Segment] = ()) -> StoredJob | None:
        """Returns a running job, or None if it has just ended or the reader is exhausted. `following` has the segments
        of this lane that the caller will ask for next."""
        jobs = await self._jobs_of(steps, taken.run, following)
        return job_of(jobs[0]) if jobs else None

    async def _jobs_of(self, steps: QueueSteps, run: Segment, following: Iterable[Segment]) -> Sequence[bytes] | None:
        if run.level != PIECE:
            return run.members
        key = steps.keys.chunk_key(run.id)
        if key not in self._chunks:
            if self.is_exhausted:
                return None
            await self._read(steps, key, following)
        return self._chunks[key][run.start : run.start + run.count]

    async def _read(self, steps: QueueSteps, key: str, following: Iterable[Segment]) -> None:
        room = min(CHUNKS_AT_ONCE, len(self._chunks) + 1, (READ_BYTES - self._bytes) // self._largest)
        ahead = (steps.keys.chunk_key(run.id) for run in islice(following, max(0, room - 1)) if run.level == PIECE)
        keys = {key, *ahead}.difference(self._chunks)
        found = await steps.store.get(sorted(keys)) if len(keys) > 1 else {key: await steps.store.get_chunk(key)}
        for name, value in found.items():
            self.count(value or b"")
            self._chunks[name] = [] if value is None else members_of(value)


def segments_of(jobs: JobList) -> list[Segment]:
    return [*(requeued.run for requeued in jobs.again), *jobs.runs]


def preview_of(body: bytes) -> str:
    r"""Returns the start of a job's body as text, with escapes for bytes that are not UTF-8, and a mark if it is cut.

    >>> preview_of(b"a\xff"), preview_of("é".encode() * 41) == "é" * 40 + "…"
    ('a\\xff', True)
    """
    is_whole = len(body) <= PREVIEW_BYTES
    text = getincrementaldecoder("utf-8")("backslashreplace").decode(body[:PREVIEW_BYTES], final=is_whole)
    return text if is_whole else f"{text}…"
