"""Frees the chunks of a large value within minutes after a plain put or delete has replaced its manifest.

The general collector (node/garbage/orphan_gc.py) waits for hours, because it cannot tell an orphan from a part whose
manifest is still to be written. This one takes only chunks that meet three conditions, and leaves the rest to it:

    - They have no work record, which a writer keeps until it has stored the manifest (parts/large.py). A record that
      has not been renewed for ABANDONED_MS is deleted first, unless its writer resumes during the grace period.
    - The key's value, read after the work record, does not reference them. The last such read is a consensus round,
      because a quorum read misses an unfinished write that may still take effect.
    - The key was written or deleted after they were stored, or their upload was abandoned. That spares a copy of raw
      records, as from `agi-dht load`, which has no work record and whose manifest may follow much later.

Polling costs the write path nothing, and finds orphans whichever client, port or version has caused them.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import struct
from collections.abc import Callable, Coroutine
from typing import Any

import xxhash

from agi.core.dht.errors import DHTError
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.garbage.sweep import ReadKeys, Sweep
from agi.core.dht.parts.large import ABANDONED_MS, CHUNK_PREFIX, CHUNKS, MARK, head_of
from agi.core.dht.protocol.formats.record import HEADER, hlc_of, is_live
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.replica.chores import Chore
from agi.core.dht.runtime.tasks import all_of

NAME = "chunks"
SWEEP_INTERVAL_S = 50.0
"""The shortest pause between sweeps. It is below `chores.PERSISTED_PERIOD_MIN_S`, so that no due time is stored and an
idle node writes nothing to its disk."""
GRACE_S = 120.0
"""How long orphaned chunks are kept, so that open readers can finish."""
IDLE_FACTOR = 10
PAUSE_MAX_S = 300.0
"""With many large values, the pause between sweeps is IDLE_FACTOR times as long as the search for orphans took.
PAUSE_MAX_S keeps it short, because a sweep must see a deleted key's tombstone before that is reclaimed."""
PAGE_KEYS = 1000
READ_KEYS = 16
DELETE_KEYS = 16

_PREFIX = CHUNK_PREFIX.encode()
_ENTRY = struct.Struct(">8sqQ")
"""An orphaned value: the hash of its chunk prefix, when it was first found orphaned, and its key's latest version,
which a tombstone does not keep for long. A wrong clock only changes the grace period."""
_POSITION = bytes(8)
"""The name of the saved entry that records the sweep's position instead of an orphan. Its version field holds the first
64 bits of the hash in the chunk key that the sweep has reached."""


class ChunkCollector(Sweep):
    """Deletes the orphaned chunks for which this node is the first live replica.

    Args:
        read: reads the records of keys at QUORUM, including tombstones.
        decide: reads the records of keys in consensus rounds.
        delete: deletes a key if it still has this version.
    """

    def __init__(
        self,
        node: NodeComponents,
        read: ReadKeys,
        decide: ReadKeys,
        delete: Callable[[bytes, int], Coroutine[Any, Any, None]],
    ) -> None:
        super().__init__(node, _ENTRY)
        self._read = read
        self._decide = decide
        self._delete = delete
        self._searched_s = self._page_began = 0.0

    def start(self) -> None:
        with contextlib.suppress(struct.error):  # The orphans are found again.
            orphans = self._known
            for name, since_ms, version in _ENTRY.iter_unpack(self._node.chores.place(NAME)):
                if name != _POSITION:
                    orphans.put(name, since_ms, version)
                else:
                    orphans = self._found
                    self._at = b"%b%016x" % (_PREFIX, version) if version else b""
        self._node.chores.add(
            Chore(
                name=NAME,
                run=self.sweep,
                period_s=SWEEP_INTERVAL_S,
                retry_s=SWEEP_INTERVAL_S,
                jitter=0,
                place=self._place,
                survives_any_error=True,
            )
        )

    def _place(self) -> bytes:
        """Encodes the known orphans and the sweep's position for the next process, so that short-lived nodes free them
        too. An orphan takes 24 bytes here, and stands for over 1 MiB of chunks. The orphans of earlier sweeps come
        first, then the position, then those of the current sweep."""
        digits = re.match(rb"[0-9a-f]{16}", self._at.removeprefix(_PREFIX))
        at = int(digits[0], 16) if digits else 0
        found = self._found.packed
        return self._known.packed + (_ENTRY.pack(_POSITION, 0, at) + found if at or found else b"")

    async def sweep(self) -> float:
        """Checks each value of which this node has chunks, and returns the pause before the next sweep. It continues an
        interrupted sweep.

        Raises DHTError, TimeoutError. The error of one group of values is raised after the others have been checked.
        """
        self._searched_s = 0.0
        failure = await self._scan(_PREFIX, PAGE_KEYS, self._check_page)
        self._finish()
        if failure is not None:
            raise failure
        return min(PAUSE_MAX_S, max(SWEEP_INTERVAL_S, IDLE_FACTOR * self._searched_s))

    def _begin_page(self) -> None:
        self._page_began = self._node.clock.monotonic()

    async def _check_page(self, keys: list[bytes]) -> None:
        clock = self._node.clock
        failure = None
        values = [list(chunks) for _, chunks in itertools.groupby(keys, _prefix_of)]
        led = [chunks for chunks in values if any(map(self._node.leads, chunks))]
        self._searched_s += clock.monotonic() - self._page_began

        for first in range(0, len(led), READ_KEYS):
            began = clock.monotonic()
            some = led[first : first + READ_KEYS]
            try:
                orphans = await self._find_orphans(some, is_final=False)
                self._searched_s += clock.monotonic() - began
                for chunks, version in orphans:
                    await self._collect(chunks, version)
            except DHTError as error:
                failure = failure or error
                for name in map(_name_of, some):  # The orphans among them keep the time at which they were first found.
                    if noted := self._found.get(name) or self._known.get(name):
                        self._found.put(name, *noted)

        await asyncio.sleep(0)
        if failure is not None:
            raise failure

    async def _collect(self, chunks: list[bytes], found: int) -> None:
        """Remembers a value's orphaned chunks, and deletes them once the grace period has passed.

        `found` is the version of the value's key, or 0 if it is unknown.
        """
        name = _name_of(chunks)
        now_ms = self._node.clock.wall_ms()
        since_ms, version = self._found.get(name) or self._known.get(name) or (now_ms, 0)
        if version := max(version, found):
            self._found.put(name, since_ms, version)
            if abs(now_ms - since_ms) >= GRACE_S * 1000:
                await self._delete_older_chunks(list(filter(self._node.leads, chunks)), version)

    async def _find_orphans(self, values: list[list[bytes]], *, is_final: bool) -> list[tuple[list[bytes], int]]:
        """Returns the values that have neither a running writer nor a manifest. Each of `values` is a list of chunk
        keys, and is returned with a version below which its chunks are orphans, or 0. Only a result that
        `is_final` permits their deletion."""
        assert CHUNKS.kept_by is not None
        owners: dict[str, tuple[str, list[bytes]]] = {}
        for chunks in values:
            chunk = chunks[0].decode(errors="replace")
            if (key := CHUNKS.head(chunk)) is not None:
                owners[CHUNKS.kept_by(chunk)] = (key, chunks)

        now_ms = self._node.clock.wall_ms()
        finished: dict[str, int] = {}  # The version that the writer's chunks are below, if it is known.
        for work, record in (await self._read(list(owners))).items():
            if record is None or not is_live(record, now_ms):
                finished[work] = hlc_of(record) if record else 0
            elif now_ms - physical_ms(hlc_of(record)) > ABANDONED_MS and (
                not is_final or await self._revoke(work, record)
            ):
                finished[work] = hlc_of(record) + (ABANDONED_MS << 16)

        records = await (self._decide if is_final else self._read)([owners[work][0] for work in finished])
        orphans = []
        for work in finished:
            key, chunks = owners[work]
            record = records[key]
            stored = record[HEADER:] if record else b""
            head = head_of(stored)
            # What only looks like a manifest is left to the general collector.
            if head.id != work.rpartition(":")[2] if head else not stored.startswith(MARK):
                orphans.append((chunks, max(finished[work], hlc_of(record) if record else 0)))
        return orphans

    async def _revoke(self, work: str, record: bytes) -> bool:
        """Deletes a work record, and returns False if its writer has renewed it first."""
        await self._delete(work.encode(), hlc_of(record))
        return not is_live((await self._decide([work]))[work], self._node.clock.wall_ms())

    async def _delete_older_chunks(self, chunks: list[bytes], version: int) -> None:
        """Deletes the orphaned chunks that are older than `version`, a version of the user key that they
        belonged to."""
        is_certain = False
        for first in range(0, len(chunks), DELETE_KEYS):
            some = chunks[first : first + DELETE_KEYS]
            now_ms = self._node.clock.wall_ms()
            older = {
                key: hlc_of(header)
                for key, header in zip(some, self._node.replica.headers(some), strict=True)
                if header and is_live(header, now_ms) and hlc_of(header) < version  # The store lists tombstones too.
            }
            if older and not is_certain:
                is_certain = bool(await self._find_orphans([chunks], is_final=True))
                if not is_certain:
                    return
            await all_of(itertools.starmap(self._delete, older.items()))
            await asyncio.sleep(0)


def _prefix_of(chunk: bytes) -> bytes:
    return chunk.rpartition(b":")[0]


def _name_of(chunks: list[bytes]) -> bytes:
    return xxhash.xxh3_64_digest(_prefix_of(chunks[0]))
