"""Reads the jobs that a head record references, without taking them."""

from __future__ import annotations

from codecs import getincrementaldecoder
from collections.abc import AsyncGenerator, Sequence

from agi.core.dht.protocol.formats.chunked_list import MEMBERS, PIECE, Segment, decode_index, members_of
from agi.core.dht.protocol.registers.queues import InFlightJob, QueueHead, StoredJob, job_of
from agi.core.dht.queues.operations import QueueSteps

READ_BYTES = 2 << 20
"""After this many bytes, a status or a page of the console reads no further jobs."""
PREVIEW_BYTES = 80


class EntryReader:
    """Reads chunks of jobs, each once, until it has read READ_BYTES."""

    def __init__(self) -> None:
        self._chunks: dict[str, list[bytes]] = {}
        self._bytes = 0

    @property
    def is_exhausted(self) -> bool:
        return self._bytes >= READ_BYTES

    def count(self, value: bytes) -> None:
        """Counts a value that was read in another way."""
        self._bytes += len(value)

    async def waiting(
        self, steps: QueueSteps, head: QueueHead, skip: int = 0
    ) -> AsyncGenerator[tuple[int, StoredJob], None]:
        """Yields a lane's waiting jobs from position `skip` on, in order, each with its position. It leaves out those
        whose chunk is gone, and ends early if the reader is exhausted."""
        left = [*(requeued.run for requeued in head.again), *head.runs][::-1]
        position = 0
        while left:
            run = left.pop()
            if position + run.count <= skip:
                position += run.count
            elif run.level > PIECE and (index := await steps.store.get_chunk(steps.keys.chunk_key(run.id))):
                left += reversed(decode_index(index))
            elif (jobs := await self._jobs_of(steps, run)) is None:
                return
            else:
                for place, job in enumerate(jobs, position):
                    if place >= skip:
                        yield place, job_of(job)
                position += run.count

    async def taken(self, steps: QueueSteps, taken: InFlightJob) -> StoredJob | None:
        """Returns a running job, or None if it has just ended or the reader is exhausted."""
        jobs = await self._jobs_of(steps, taken.run)
        return job_of(jobs[0]) if jobs else None

    async def _jobs_of(self, steps: QueueSteps, run: Segment) -> Sequence[bytes] | None:
        if run.level == MEMBERS:
            return run.members
        key = steps.keys.chunk_key(run.id)
        if key not in self._chunks:
            if self.is_exhausted:
                return None
            value = await steps.store.get_chunk(key) if run.level == PIECE else None
            self.count(value or b"")
            self._chunks[key] = [] if value is None else members_of(value)
        return self._chunks[key][run.start : run.start + run.count]


def preview_of(body: bytes) -> str:
    r"""Returns the start of a job's body as text, with escapes for bytes that are not UTF-8, and a mark if it is cut.

    >>> preview_of(b"a\xff"), preview_of("é".encode() * 41) == "é" * 40 + "…"
    ('a\\xff', True)
    """
    is_whole = len(body) <= PREVIEW_BYTES
    text = getincrementaldecoder("utf-8")("backslashreplace").decode(body[:PREVIEW_BYTES], final=is_whole)
    return text if is_whole else f"{text}…"
