"""The requests of one stream: commands for its head record, its chunks, and the chores that replies hand out."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import NamedTuple

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.features import require
from agi.core.dht.client.batching.state_machine import BatchKind
from agi.core.dht.client.core.operations import new_op
from agi.core.dht.errors import (
    BatchError,
    DHTError,
    OutcomeUnknown,
    Reason,
    StorageFull,
    TimedOut,
    reason_of,
)
from agi.core.dht.parts.stream_cursor import segments_in
from agi.core.dht.protocol.features import STREAMS
from agi.core.dht.protocol.formats.chunked_list import (
    MEMBERS,
    PIECE,
    Segment,
    count_of,
    encode_chunk,
)
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.formats.streams import (
    RANDOM_BYTES,
    StreamHead,
    chunk_key,
    chunk_segment,
    encode,
    head_of,
    size_of,
)
from agi.core.dht.protocol.registers.consensus import STREAM
from agi.core.dht.protocol.registers.streams import (
    INLINE_BYTES,
    Append,
    Chores,
    Command,
    Compact,
    Delete,
    Replacement,
    Settings,
    WriterPosition,
    chores_of,
    index_to_open,
    next_fold,
    replace_segments,
)

CHUNK_BYTES = 256 * 1024
"""The most that a chunk holds, unless it is a single event."""
DELETE_DELAY_S = 1.0
"""Dropped chunks are kept this long. Otherwise no reader could get ahead of a busy stream's oldest event."""
CHUNK_LEASE_S = 3600.0
"""A command may reference a new chunk for this long. Later the nodes may have collected it as an orphan (E9)."""


class Batch(NamedTuple):
    """Events that are ready for a command: inline, or in chunks that were stored after the boot time `stored_at`."""

    events: list[bytes]
    chunks: list[Segment]
    last_size: int
    stored_at: float | None = None


class StreamStore:
    """The keys of one stream, and the retention that this client's appends ask for."""

    def __init__(self, client: KeyValueClient, key: str, settings: Settings) -> None:
        self.core = core_of(client)
        self.key = key
        self.settings = settings
        self.chores: set[asyncio.Task[None]] = set()
        self._client = client

    # --- reads

    async def read_head(self, timeout: float | None = None) -> StreamHead | None:
        await require(self.core, STREAMS)
        (record,) = await self.core.read_quorum_many([self.key.encode()], self.core.seconds(timeout))
        return None if record is None else head_of(record[HEADER:])

    async def read_chunks(self, segments: list[Segment], timeout: float | None = None) -> list[bytes | None]:
        keys = [chunk_key(self.key, each.id).encode() for each in segments]
        records = await self.core.read_quorum_many(keys, self.core.seconds(timeout))
        return [None if record is None else record[HEADER:] for record in records]

    # --- writes

    async def send(self, command: Command, timeout: float | None, stored_at: float | None = None) -> int:
        """Sends a command, starts the chores of its reply, and returns its result. `stored_at` is as in `Batch`."""
        await require(self.core, STREAMS)
        op = new_op(self.key, STREAM, None)
        op.value = encode(command)
        op.ttl_ms = self.settings.ttl_ms or 0  # The coordinator then allows for the uncertainty of its clock.
        if stored_at is not None:
            op.deadline_ms = self._deadline_ms(stored_at)
        try:
            result = await self.core.execute(op, timeout)
        except DHTError as error:
            if reason_of(error) is Reason.UNKNOWN_OPERATION:  # An older node was down during the check.
                raise STREAMS.error() from None
            raise
        if result.record is not None:
            chores = chores_of(result.record)
            if isinstance(command, Delete):
                self.in_background(partial(self._delete, chores.dropped, []))
            else:
                self.start_chores(chores)
        return result.number

    def _deadline_ms(self, stored_at: float) -> int:
        left_s = stored_at + CHUNK_LEASE_S - self.core.clock.boottime()
        if left_s <= 0:
            raise TimedOut(f"the process was paused for over {CHUNK_LEASE_S:g} s; nothing was appended")
        now_ms = self.core.time.expiry_ms()
        return now_ms and now_ms + int(left_s * 1000)

    async def append(self, batch: Batch, timeout: float | None, writer: WriterPosition | None = None) -> int:
        command = Append(batch.events, batch.chunks, batch.last_size, self.settings, writer)
        return await self.send(command, timeout, batch.stored_at)

    async def prepare(self, events: list[bytes], timeout: float | None, *, as_chunks: bool = False) -> Batch:
        """Stores events as chunks, unless they are small enough for the head."""
        if not as_chunks and fit_inline(events):
            return Batch(events, [], len(events[-1]))
        await require(self.core, STREAMS)
        stored_at = self.core.clock.boottime()
        segments, chunks = self.pack(events)
        await self._put(chunks, timeout)
        return Batch([], segments, len(events[-1]), stored_at)

    def pack(self, events: list[bytes]) -> tuple[list[Segment], dict[str, bytes]]:
        """Encodes events as chunks. Returns their segments, and the chunks by key."""
        chunks: dict[str, bytes] = {}
        return [self._add_chunk(chunks, group) for group in _chunk_groups(events)], chunks

    def _add_chunk(self, chunks: dict[str, bytes], events: list[bytes]) -> Segment:
        segment = chunk_segment(PIECE, len(events), sum(map(len, events)), self.core.rng.randbytes(RANDOM_BYTES))
        chunks[chunk_key(self.key, segment.id)] = encode_chunk(events)
        return segment

    def _add_index(self, chunks: dict[str, bytes], below: list[Segment]) -> Segment:
        size = sum(map(size_of, below))
        segment = chunk_segment(below[0].level + 1, count_of(below), size, self.core.rng.randbytes(RANDOM_BYTES))
        chunks[chunk_key(self.key, segment.id)] = encode(below)
        return segment

    async def _put(self, chunks: dict[str, bytes], timeout: float | None) -> None:
        try:
            await self._client.put_many(chunks, consistency=self.core.strong_level(BatchKind.PUT), timeout=timeout)
        except BatchError as error:
            if stored := [key for key in chunks if key not in error.failed]:  # They could keep a full store full.
                self.in_background(partial(self._client.delete_many, stored))
            raise _as_refusal(next(iter(error.failed.values()))) from None

    # --- chores

    def in_background(self, work: Callable[[], Awaitable[object]]) -> None:
        """Runs work that may fail without harm. Closing the client waits for it."""
        task = asyncio.create_task(_ignoring_errors(work), name="stream chores")
        for owner in (self.chores, self.core.upkeep):
            owner.add(task)
            task.add_done_callback(owner.discard)

    def start_chores(self, chores: Chores) -> None:
        if chores.compact is not None:
            self.in_background(partial(self._compact, chores.compact))
        if chores.dropped or chores.unused:
            self.in_background(partial(self._delete_later, chores.dropped, chores.unused))

    async def _compact(self, head: StreamHead) -> None:
        stored_at = self.core.clock.boottime()
        replacements: list[Replacement] = []
        chunks: dict[str, bytes] = {}

        def plan(old: list[Segment], new: list[Segment]) -> None:
            replacements.append(Replacement([each.named() for each in old], new))
            replace_segments(head.segments, replacements[-1])

        for inline in [each for each in head.segments if each.level == MEMBERS]:
            plan([inline], [self._add_chunk(chunks, inline.members)])
        while below := next_fold(head):
            plan(below, [self._add_index(chunks, below)])
        moves = len(replacements)
        if (index := index_to_open(head)) is not None:
            (stored,) = await self.read_chunks([index])
            if stored is not None:
                plan([index], segments_in(stored))
        try:
            await self._put(chunks, None)
        except StorageFull:  # Opening the index needs no new chunk, and frees space.
            del replacements[:moves]
        if replacements:  # Otherwise the index is missing, and the reply would ask for the same chore again.
            await self.send(Compact(replacements), None, stored_at)

    async def _delete_later(self, dropped: list[Segment], unused: list[Segment]) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DELETE_DELAY_S):
                await self.core.closing.wait()
        await self._delete(dropped, unused)

    async def _delete(self, dropped: list[Segment], unused: list[Segment]) -> None:
        """Deletes chunks. It walks the indexes depth first, so that its memory does not depend on their size."""
        indexes = [each for each in dropped if each.level > PIECE]
        stored = await self.read_chunks(indexes)
        await self._client.delete_many([chunk_key(self.key, each.id) for each in dropped + unused])
        for index in filter(None, stored):
            await self._delete(segments_in(index), [])


def fit_inline(events: list[bytes]) -> bool:
    return sum(map(len, events)) <= INLINE_BYTES


def _chunk_groups(events: list[bytes]) -> Iterator[list[bytes]]:
    first = size = 0
    for place, event in enumerate(events):
        if size and size + len(event) > CHUNK_BYTES:
            yield events[first:place]
            first, size = place, 0
        size += len(event)
    yield events[first:]


def _as_refusal(error: DHTError) -> DHTError:
    """Returns the error of an append whose chunk has failed. Whether the chunk was stored makes no difference."""
    if isinstance(error, OutcomeUnknown):
        return TimedOut("too few replicas stored the events in time; nothing was appended")
    return error


async def _ignoring_errors(work: Callable[[], Awaitable[object]]) -> None:
    with contextlib.suppress(DHTError):
        await work()
