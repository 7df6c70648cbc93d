"""Estimates the key count, size and last modification time for each key prefix.

Hashing spreads keys evenly over the ring, so a node samples token ranges until it has seen enough keys, and
extrapolates.
"""

from __future__ import annotations

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Sequence
from dataclasses import dataclass
from itertools import chain, islice
from operator import itemgetter
from typing import TypeAlias, TypeVar

from agi.core.dht import parts
from agi.core.dht.parts import large
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.formats.omitted_values import LARGE_RECORD_BYTES
from agi.core.dht.protocol.formats.record import (
    FLAGS,
    HEADER,
    REGISTER,
    SHRUNK,
    TOMBSTONE,
    expires_ms_of,
    hlc_of,
    watermark_position,
)
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring.consistent import Partition, Ring
from agi.core.dht.ring.transition import JointRing

T = TypeVar("T")
_Items: TypeAlias = list[tuple[bytes, bytes, int]]
"""The key, header and size of some records."""

KEYS_MAX = 20_000
"""How many keys a node samples to estimate the statistics per prefix. It finishes the token range in which it reaches
this number."""
PAGE_KEYS = 500
"""Keys read from the store at a time. Requests are served between pages."""
PREFIXES_MAX = 10_000
"""Far more than the console shows, because it first adds up the nodes' rows and filters them by permission."""
CHUNKS_MAX = 10_000
CHUNKS_S = 0.3
"""How many chunks of large values a node lists, and for how long, before it samples them like other keys."""
CHUNKS_PER_PAGE = 16
"""Few, because some stores read the values in order to list the keys."""
_CHUNKS = large.CHUNK_PREFIX.encode()
_WORK_RECORDS = large.WORK_PREFIX.encode()
_BEGINNING = re.compile(rb"[^:/]{1,64}[:/]")


def prefix_of(key: bytes) -> bytes:
    """Returns a key's prefix up to and including its first colon or slash, or empty bytes.

    >>> prefix_of(b"agent:7:state"), prefix_of(b"a/b"), prefix_of(b"alone")
    (b'agent:', b'a/', b'')
    """
    found = _BEGINNING.match(key)
    return b"" if found is None else found[0]


async def prefixes(node: NodeBase, down: Collection[str] = ()) -> dict[str, object]:
    """Returns a row of [prefix, keys, bytes, last modified in ms] for each key prefix, and whether the numbers are
    estimates.

    So that the results of all nodes add up, a key is counted only by its first replica, skipping the unreachable nodes
    listed in `down`. As in `agi-dht du`, the bytes are those of the keys and values, and a chunk adds only its size, to
    the prefix of the key that it belongs to.
    """
    assert node.ring is not None
    ring = node.ring.after if isinstance(node.ring, JointRing) else node.ring

    def is_mine(part: Partition) -> bool:
        return next((name for name in part.replicas if name not in down), "") == node.node_id

    chunks = await _all_chunks(node, ring, is_mine)
    mine = [*filter(is_mine, ring.partitions_of(node.node_id))]
    width = sum(part.width for part in mine)
    seen = 0
    sample = _Tally(node)
    for part in mine:
        if sample.records >= KEYS_MAX:
            break
        seen += part.width
        for first, last in part.ranges():
            async for items in _pages(node, first, last):
                await sample.add([item for item in items if chunks is None or not item[0].startswith(_CHUNKS)])

    found = sample.rows
    for row in found.values():
        row.keys = round(row.keys * width / seen)
        row.size = round(row.size * width / seen)
    for name, row in (chunks or {}).items():
        found[name].add(row.keys, row.size, row.newest_ms)
    rows = [(name, row.keys, row.size, row.newest_ms) for name, row in found.items()]
    kept = foremost(rows, PREFIXES_MAX, [itemgetter(1), itemgetter(2), itemgetter(3)])
    return {"prefixes": kept, "more": len(rows) - len(kept), "estimated": seen < width}


@dataclass(slots=True)
class _Row:
    keys: int = 0
    size: int = 0
    newest_ms: int = 0

    def add(self, keys: int, size: int, newest_ms: int) -> None:
        self.keys += keys
        self.size += size
        self.newest_ms = max(self.newest_ms, newest_ms)


class _Tally:
    """Adds up the live records of some listings, by prefix."""

    def __init__(self, node: NodeBase) -> None:
        self.records = 0
        self.rows = defaultdict[bytes, _Row](_Row)
        self._store = node.store
        self._now_ms = node.clock.wall_ms()
        self._part_prefixes = tuple(layout.prefix.encode() for layout in parts.declared())

    async def add(self, items: _Items) -> None:
        live = [item for item in items if _is_live(item[1], self._now_ms)]
        self.records += len(live)
        small = [key for key, header, size in live if header[FLAGS] & REGISTER and size < LARGE_RECORD_BYTES]
        registers = dict(zip(small, await self._store.get_many(small), strict=True))
        for key, header, size in live:
            manifest = parts.manifest_of(key.decode()) if key.startswith(self._part_prefixes) else None
            row = self.rows[prefix_of(key if manifest is None else manifest.encode())]
            modified_ms = physical_ms(watermark_position(hlc_of(header)))
            row.add(manifest is None, _bytes_of(key, size, registers.get(key)), modified_ms)


async def _pages(node: NodeBase, first: int, last: int) -> AsyncIterator[_Items]:
    after = None
    complete = False
    while not complete:
        page = await node.store.list_tokens(first, last, PAGE_KEYS, after)
        yield page.items
        complete = page.complete
        after = page.items[-1][0] if page.items else after
        await asyncio.sleep(0)


async def _all_chunks(node: NodeBase, ring: Ring, is_mine: Callable[[Partition], bool]) -> dict[bytes, _Row] | None:
    """Counts this node's share of the chunks of large values, or returns None if that takes too long. A few of them can
    outweigh all other keys, so a sample would get the sizes wrong."""
    tally = _Tally(node)
    until = node.clock.monotonic() + CHUNKS_S
    start = _CHUNKS
    for _ in range(0, CHUNKS_MAX, CHUNKS_PER_PAGE):
        if not (keys := await node.store.list_keys(start, prefix_end(_CHUNKS), CHUNKS_PER_PAGE)):
            return tally.rows
        for key in keys:
            if is_mine(ring.partition(key)):
                token = ring.token(key)
                async for items in _pages(node, token, token):
                    await tally.add([item for item in items if item[0] == key])
        if node.clock.monotonic() > until:
            break
        start = keys[-1] + b"\0"
        await asyncio.sleep(0)
    return None


def _is_live(header: bytes, now_ms: int) -> bool:
    return not (header[FLAGS] & (TOMBSTONE | SHRUNK) or 0 < expires_ms_of(header) <= now_ms)


def _bytes_of(key: bytes, record_size: int, register: bytes | None) -> int:
    """Returns what a record adds to the size of keys and values. A register's consensus state does not count, which
    matters only if it is small."""
    if key.startswith(_CHUNKS):
        return record_size - HEADER
    if key.startswith(_WORK_RECORDS):
        return 0
    if register is None or not register[FLAGS] & REGISTER:
        return len(key) + record_size - HEADER
    value = state_of(register).value or b""
    head = large.head_of(value)
    return len(key) + (0 if head is not None and head.id else large.size_of(value))


def foremost(rows: Sequence[T], count: int, measures: Sequence[Callable[[T], int]]) -> list[T]:
    """Returns up to `count` rows, of which each measure chooses an equal share. A table of them then begins with the
    right rows, by whichever measure it is sorted.

    >>> foremost([(3, 1), (3, 2), (2, 1), (1, 9)], 2, [itemgetter(0), itemgetter(1)])
    [(3, 1), (1, 9)]
    """
    rankings = [sorted(range(len(rows)), key=[*map(measure, rows)].__getitem__, reverse=True) for measure in measures]
    places = dict.fromkeys(chain.from_iterable(zip(*rankings, strict=True)))
    return [rows[place] for place in islice(places, count)]
