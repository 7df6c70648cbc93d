"""The console's list of streams, and a stream's newest events. Each page reads a bounded number of bytes."""

from __future__ import annotations

import math
from contextlib import suppress
from typing import Any

from agi.core.dht.errors import EventsDropped, NotFound, StorageCorrupt
from agi.core.dht.node.http.console_jobs import Row
from agi.core.dht.node.http.console_source import Source
from agi.core.dht.node.http.console_values import text_of
from agi.core.dht.node.http.console_viewer import Viewer
from agi.core.dht.parts.stream_cursor import Cursor, described, stored_events
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment
from agi.core.dht.protocol.formats.record import HEADER, expires_ms_of
from agi.core.dht.protocol.formats.streams import HEAD_PREFIX, MARK, StreamHead, chunk_key, head_of, size_of
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import encode_key

STREAMS_MAX = 50
EVENT_COUNTS = 50, 10, 1
"""How many events a page has: the first of these numbers whose chunks fit into READ_BYTES, or else the last."""
READ_BYTES = 2 << 20
EVENT_CHARACTERS = 2000
ROW_CHARACTERS = 120
"""How much of an event the stream's page shows, and the list of streams."""


class _TooLarge(Exception):  # control flow, not an error
    """The next chunks would exceed a page's budget."""


class _Budget:
    def __init__(self, size: float) -> None:
        self._left = size

    def spend(self, size: int) -> None:
        if size > self._left:
            raise _TooLarge
        self._left -= size


class _Reads:
    """The keys of one stream, for its cursor."""

    def __init__(self, source: Source, key: str, budget: _Budget) -> None:
        self._source = source
        self._key = key
        self._budget = budget

    async def read_head(self, timeout: float | None = None) -> StreamHead | None:
        value = (await self._source.get([self._key]))[self._key]
        return None if value is None else head_of(value)

    async def read_chunks(self, segments: list[Segment], timeout: float | None = None) -> list[bytes | None]:
        self._budget.spend(sum(size_of(each) for each in segments if each.level == PIECE))
        keys = [chunk_key(self._key, each.id) for each in segments]
        found = await self._source.get(keys)
        return [found[key] for key in keys]


async def list_streams(viewer: Viewer) -> dict[str, Any]:
    """Lists the streams whose names have a `prefix`, each with its newest event. Pass `next` as `after` to get the
    following page."""
    prefix, after = ((HEAD_PREFIX + viewer.asked(name)).encode() for name in ("prefix", "after"))
    viewer.check(None)
    viewer.audit("scan", prefix)
    found, following = await viewer.matching(prefix, after, STREAMS_MAX, lambda value: value.startswith(MARK))
    budget = _Budget(READ_BYTES)

    async def row_of(key: str, record: bytes) -> Row:
        row: Row = {"name": key.removeprefix(HEAD_PREFIX)}
        try:
            head = head_of(record[HEADER:])
            row = described(key, head, expires_ms_of(record))
            with suppress(_TooLarge, EventsDropped):
                row["newest"] = await _events(_Reads(viewer.source, key, budget), head, head.end, 1, ROW_CHARACTERS)
        except StorageCorrupt as error:
            row["error"] = str(error)
        return row

    rows = await all_of(row_of(key.decode(), record) for key, record in found.items())
    return {"streams": rows, "next": following.decode("utf-8", "backslashreplace").removeprefix(HEAD_PREFIX)}


async def newest_events(viewer: Viewer) -> dict[str, Any]:
    """Returns the last events of a `stream`, newest first. Pass `next` as `after` to get the older ones."""
    name = viewer.asked("stream")
    key = HEAD_PREFIX + name
    viewer.check(encode_key(key))
    viewer.audit("get", key.encode())
    if (head := await _Reads(viewer.source, key, _Budget(0)).read_head()) is None:
        raise NotFound(f"there is no stream {name!r:.80}")
    last = min(viewer.asked_number("after") or head.end, head.end)
    events: list[Row] = []
    for count in EVENT_COUNTS:
        with suppress(_TooLarge):
            reads = _Reads(viewer.source, key, _Budget(READ_BYTES if count > 1 else math.inf))
            events = await _events(reads, head, last, count, EVENT_CHARACTERS)
            break
    older = head.number_of(last) - count
    following = str(head.offset_of(older)) if len(events) == count and older > head.dropped else ""
    return {"stream": described(key, head, None), "events": events, "next": following}


async def _events(reads: _Reads, head: StreamHead, last: int, count: int, characters: int) -> list[Row]:
    """Returns those of the `count` events up to the offset `last` that the stream still has, newest first."""

    async def read(after: int) -> list[Row]:
        rows: list[Row] = []
        cursor = Cursor(reads, after)
        async for page in cursor.pages(head):
            wanted = page._replace(events=page.events[: max(0, last + 1 - page.offset)])
            for offset, event in enumerate(stored_events(wanted), page.offset):
                value = None if event.value is None else text_of(event.value, characters)
                rows.append({"offset": offset, "writer": event.writer, "value": value})
            if cursor.after >= last:
                break
        return rows[::-1]

    if head.number_of(last) <= head.dropped:
        return []
    with suppress(EventsDropped):  # Then the oldest event is one of these.
        return await read(head.offset_of(max(head.dropped, head.number_of(last) - count)))
    return await read(0)
