"""Frees the chunks of a large value within minutes after a plain put or delete has replaced its manifest.

The general collector (node/orphan_gc.py) waits for hours, because it cannot tell an orphan from a part whose manifest
is still to be written. Here the work record tells them apart (parts/large.py): it exists from before the first chunk
until after the manifest, and is read before the manifest. Ids are never reused, so the deletes need no condition.

Polling costs the write path nothing, and finds orphans whichever client, port or version has caused them.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import secrets
import struct
from collections.abc import Awaitable, Callable

import structlog
import xxhash

from agi.core.dht.coordinator.coordinator import replied
from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.parts.large import CHUNK_PREFIX, CHUNKS, head_of
from agi.core.dht.protocol.messages import Delete
from agi.core.dht.protocol.record import HEADER, is_live
from agi.core.dht.replica.chores import Chore
from agi.core.dht.types import Consistency

_log = structlog.get_logger("agi.core.dht.node.chunk_gc")

NAME = "chunks"
PERIOD_S = 50.0
"""Below `chores.STORED_FROM_S`, so that an idle node writes nothing to its disk."""
GRACE_S = 120.0
"""How long orphaned chunks are kept, so that open readers can finish."""
IDLE_FACTOR, PAUSE_MAX_S = 100, 1800.0
"""With many large values, the pause is this multiple of the time that the search took."""
PAGE_KEYS, READ_KEYS, DELETE_KEYS = 1000, 16, 16
SAVED_MAX = 1000
"""The number of orphaned values whose age survives a restart."""
TIMEOUT_S = 10.0

_PREFIX = CHUNK_PREFIX.encode()
_ENTRY = struct.Struct(">Qq")


class ChunkCollector:
    """Deletes the orphaned chunks for which this node is the first live replica.

    Args:
        read: reads the records of keys at QUORUM.

    Attributes:
        deleted: the number of chunks deleted so far.
    """

    def __init__(self, node: NodeComponents, read: Callable[[list[str]], Awaitable[dict[str, bytes | None]]]) -> None:
        self.deleted = 0
        self._node, self._read = node, read
        self._since_ms: dict[int, int] = {}
        """When each value was first found orphaned, by the hash of its chunks' prefix. A wrong clock only changes the
        grace period."""
        self._name, self._numbers = f"{NAME}-{secrets.token_hex(8)}", itertools.count(1)

    def start(self) -> None:
        with contextlib.suppress(struct.error):  # The orphans are found again.
            self._since_ms = dict(_ENTRY.iter_unpack(self._node.chores.place(NAME)))
        self._node.chores.add(Chore(NAME, self.sweep, PERIOD_S, PERIOD_S, 0, self._place))

    def _place(self) -> bytes:
        return b"".join(_ENTRY.pack(*each) for each in itertools.islice(self._since_ms.items(), SAVED_MAX))

    async def sweep(self) -> float:
        """Checks each value of which this node has chunks, and returns the pause before the next sweep. Raises
        DHTError, TimeoutError."""
        clock, before = self._node.clock, self.deleted
        start, searched_s, seen = _PREFIX, 0.0, set[int]()
        while start:
            began = clock.monotonic()
            async with asyncio.timeout(TIMEOUT_S):  # 0xff never occurs in UTF-8.
                keys = await self._node.store.list_keys(start, _PREFIX + b"\xff", PAGE_KEYS)
            start = keys[-1] + b"\0" if len(keys) == PAGE_KEYS else b""
            values = [list(chunks) for _, chunks in itertools.groupby(keys, _prefix_of)]
            orphans = await self._orphans([chunks for chunks in values if any(map(self._node.leads, chunks))])
            searched_s += clock.monotonic() - began
            for chunks in orphans:
                seen.add(name := xxhash.xxh3_64_intdigest(_prefix_of(chunks[0])))
                if abs(clock.wall_ms() - self._since_ms.setdefault(name, clock.wall_ms())) >= GRACE_S * 1000:
                    await self._delete(list(filter(self._node.leads, chunks)))
            await asyncio.sleep(0)
        self._since_ms = {name: since_ms for name, since_ms in self._since_ms.items() if name in seen}
        if self.deleted > before:
            _log.info("forgotten_parts_deleted", count=self.deleted - before)
        return min(PAUSE_MAX_S, max(PERIOD_S, IDLE_FACTOR * searched_s))

    async def _orphans(self, values: list[list[bytes]]) -> list[list[bytes]]:
        """Takes the chunks of several values, and returns those of the values that have no writer and no manifest."""
        assert CHUNKS.kept_by is not None
        owners = {
            CHUNKS.kept_by(chunk): (key, chunks)
            for chunks in values
            if (key := CHUNKS.head(chunk := chunks[0].decode())) is not None
        }
        finished = [work for work, record in (await self._read(list(owners))).items() if record is None]
        orphans = []
        for first in range(0, len(finished), READ_KEYS):
            some = finished[first : first + READ_KEYS]
            records = await self._read([owners[work][0] for work in some])
            for work in some:
                key, chunks = owners[work]
                with contextlib.suppress(StorageCorrupt):  # An unreadable manifest keeps its chunks.
                    head = head_of(record[HEADER:] if (record := records[key]) else None)
                    if head is None or head.id != work.rpartition(":")[2]:
                        orphans.append(chunks)
        return orphans

    async def _delete(self, chunks: list[bytes]) -> None:
        for first in range(0, len(chunks), DELETE_KEYS):
            some, now_ms = chunks[first : first + DELETE_KEYS], self._node.clock.wall_ms()
            # The store lists tombstones too, and deleting those again would keep them forever.
            headers = self._node.replica.headers(some)
            if live := [key for key, header in zip(some, headers, strict=True) if is_live(header, now_ms)]:
                request = Delete(next(self._numbers), Consistency.QUORUM, int(TIMEOUT_S * 1000), live)
                await replied(self._node.ready_coordinator().write, request, self._name)
                self.deleted += len(live)


def _prefix_of(chunk: bytes) -> bytes:
    return chunk.rpartition(b":")[0]
