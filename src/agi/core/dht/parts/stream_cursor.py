"""Reads a stream's events in order, from a head record and the chunks that it references (E6)."""

from __future__ import annotations

import math
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from itertools import takewhile
from typing import Any, NamedTuple, Protocol, TypeVar

from agi.core.dht.errors import UNREADABLE, EventsDropped, InvalidRequest, Overloaded, StorageCorrupt, Unavailable
from agi.core.dht.parts.reassembly import read_attempts
from agi.core.dht.protocol.formats.chunked_list import MEMBERS, PIECE, Segment, decode_index, members_of
from agi.core.dht.protocol.formats.streams import HEAD_PREFIX, StoredEvent, StreamHead, event_of, size_of
from agi.core.dht.protocol.registers.streams import count_starting_within
from agi.core.dht.runtime.retry import retry_until_known

T = TypeVar("T")

READ_AHEAD_CHUNKS = 256
READ_AHEAD_BYTES = 4 * 1024 * 1024
"""Each request for chunks may be four times as large as the previous one, up to these limits."""


class Page(NamedTuple):
    """Consecutive encoded events, and the offset of the first."""

    offset: int
    events: list[bytes]


class StreamReads(Protocol):
    """Reads the keys of one stream. None stands for an absent key."""

    async def read_head(self, timeout: float | None = None) -> StreamHead | None: ...

    async def read_chunks(self, segments: list[Segment], timeout: float | None = None) -> list[bytes | None]: ...


class _ChunkMissing(Exception):
    """A chunk has been deleted since the head record was read."""


class Cursor:
    """A reader's position in a stream.

    Attributes:
        after: the offset of the last event that was read, or 0 to start at the oldest one.
        retry_s: how long its reads are retried in an outage, beyond the client's timeout.
    """

    def __init__(self, store: StreamReads, after: int) -> None:
        self.after = after
        self.retry_s = 0.0
        self._store = store

    async def read_head(self) -> StreamHead | None:
        """Reads the current head record, and checks that it is of the stream to which the position belongs."""
        head = await self._read(self._store.read_head)
        if self.after and (head is None or self.after < head.origin):
            raise EventsDropped(f"the stream with the offset {self.after} was deleted or has expired")
        if head is not None and self.after > head.end:
            raise InvalidRequest(f"after must be at most {head.end}, the stream's last offset; got {self.after}")
        return head

    async def stored_pages(self) -> AsyncGenerator[Page, None]:
        """Yields the events that are stored now."""
        if (head := await self.read_head()) is not None:
            async for page in self.pages(head):
                yield page

    async def pages(self, head: StreamHead) -> AsyncIterator[Page]:
        """Yields the events up to the end of this head record, or a few more. Raises EventsDropped."""
        end = head.end
        missing = None
        attempts = read_attempts("the stream's oldest chunk")
        while self.after < end:
            if not self.after:  # Without a position, it cannot fall behind, and would start again forever.
                next(attempts)
            try:
                async for page in self._walk(head):
                    yield page
                    if self.after >= end:
                        return
                self.after = head.end
            except _ChunkMissing as error:
                if error.args == missing:  # A newer head record still references it.
                    raise StorageCorrupt(f"the chunk with the events after {self.after} is missing") from None
                missing = error.args
                if (newer := await self.read_head()) is None:
                    return
                head = newer

    async def _walk(self, head: StreamHead) -> AsyncIterator[Page]:
        if head.has_skipped(self.after):
            raise EventsDropped(f"the stream was restored from a backup that lacks the event at offset {self.after}")
        start = head.number_of(self.after) if self.after else head.dropped
        if start < head.dropped:
            raise self._dropped_error()
        # The segments to visit, the next one last, and the event number and byte position at which that one begins.
        stack: list[Segment] = []
        number, position = head.end, head.size
        for segment in reversed(head.segments):
            if number <= start:
                break
            stack.append(segment)
            number -= segment.count
            position -= size_of(segment)

        chunks = _ReadAhead(self._read_chunks, stack)
        while stack:
            segment = stack.pop()
            end_position = position + size_of(segment)
            is_skipped = number + segment.count <= start or (not self.after and end_position <= head.dropped_bytes)
            if not is_skipped:
                if segment.level > PIECE:
                    stack += reversed(segments_in(await chunks.get(segment)))
                    continue
                events = segment.members if segment.level == MEMBERS else events_in(await chunks.get(segment))
                skipped = max(0, start - number)
                dropped = count_starting_within(events, head.dropped_bytes - position)
                if self.after and dropped > skipped:
                    raise self._dropped_error()
                first = max(skipped, dropped)
                for page in _split_at_jumps(head, number + first, events[first:]):
                    self.after = page.offset + len(page.events) - 1
                    yield page
            number += segment.count
            position = end_position

    def _dropped_error(self) -> EventsDropped:
        return EventsDropped(f"the stream has dropped the event at offset {self.after + 1}")

    async def _read_chunks(self, segments: list[Segment]) -> list[bytes | None]:
        return await self._read(partial(self._store.read_chunks, segments))

    async def _read(self, read: Callable[[float | None], Awaitable[T]]) -> T:
        return await (retry_in_outage(read, self.retry_s) if self.retry_s else read(None))


def _split_at_jumps(head: StreamHead, number: int, events: list[bytes]) -> Iterator[Page]:
    """Yields the events that follow the one with this number."""
    for jump in head.jumps:
        count = head.number_of(jump.last) - number
        if 0 < count < len(events):
            yield Page(head.offset_of(number + 1), events[:count])
            number += count
            events = events[count:]
    if events:
        yield Page(head.offset_of(number + 1), events)


class _ReadAhead:
    """Reads a chunk together with the next ones on a cursor's stack."""

    def __init__(self, read: Callable[[list[Segment]], Awaitable[list[bytes | None]]], stack: list[Segment]) -> None:
        self._read = read
        self._stack = stack
        self._chunks: dict[bytes, bytes | None] = {}
        self._count = 1

    async def get(self, segment: Segment) -> bytes:
        if segment.id not in self._chunks:
            wanted = [segment, *self._following()] if segment.level == PIECE else [segment]
            self._chunks = dict(zip((each.id for each in wanted), await self._read(wanted), strict=True))
        if (chunk := self._chunks.pop(segment.id)) is None:
            raise _ChunkMissing(segment.id)
        return chunk

    def _following(self) -> list[Segment]:
        following = []
        size = 0
        for segment in takewhile(lambda each: each.level <= PIECE, reversed(self._stack[-self._count :])):
            size += size_of(segment)
            if size > READ_AHEAD_BYTES:
                break
            if segment.level == PIECE:
                following.append(segment)
        self._count = min(4 * self._count, READ_AHEAD_CHUNKS)
        return following


def described(key: str, head: StreamHead, expires_ms: int | None) -> dict[str, Any]:
    """Returns what a list of streams shows of one. The counts include dropped events that share a chunk with others."""
    return {
        "name": key.removeprefix(HEAD_PREFIX),
        "events": head.end - head.dropped,
        "bytes": head.size,
        "last_offset": head.end,
        "closed": head.is_closed,
        "expires_ms": expires_ms or None,
        "max_length": head.retention.max_length or None,
        "max_bytes": head.retention.max_bytes or None,
    }


def segments_in(index: bytes) -> list[Segment]:
    try:
        return decode_index(index)
    except UNREADABLE as error:
        raise StorageCorrupt(f"an index chunk of a stream cannot be decoded: {error}") from None


def events_in(chunk: bytes) -> list[bytes]:
    try:
        return members_of(chunk)
    except UNREADABLE as error:
        raise StorageCorrupt(f"a chunk of a stream cannot be decoded: {error}") from None


def stored_events(page: Page) -> list[StoredEvent]:
    try:
        return list(map(event_of, page.events))
    except UNREADABLE as error:
        raise StorageCorrupt(f"an event at or after offset {page.offset} cannot be decoded: {error}") from None


async def retry_in_outage(attempt: Callable[[float], Awaitable[T]], seconds: float = math.inf) -> T:
    """Like `retry_until_known`, but also waits out overload, which a writer or follower has no caller to report to."""

    async def patient_attempt(timeout: float) -> T:
        try:
            return await attempt(timeout)
        except Overloaded as error:
            raise Unavailable(error.message) from error

    return await retry_until_known(patient_attempt, seconds)
