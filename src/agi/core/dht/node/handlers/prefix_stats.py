"""Estimates the key count, size and last modification time for each key prefix.

Hashing spreads keys evenly over the ring, so a node samples token ranges until it has seen enough keys, and
extrapolates.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Collection, Sequence
from itertools import chain, islice
from operator import itemgetter
from typing import TypeVar

from agi.core.dht import parts
from agi.core.dht.parts import large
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
from agi.core.dht.ring.transition import JointRing

T = TypeVar("T")

KEYS_MAX = 20_000
"""How many keys a node samples to estimate the statistics per prefix. It finishes the token range in which it reaches
this number."""
PAGE_KEYS = 500
"""Keys read from the store at a time. Requests are served between pages."""
PREFIXES_MAX = 10_000
"""Far more than the console shows, because it first adds up the nodes' rows and filters them by permission."""
_LARGE_PARTS = large.CHUNK_PREFIX.encode(), large.WORK_PREFIX.encode()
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
    mine = [
        part
        for part in ring.partitions_of(node.node_id)
        if next((name for name in part.replicas if name not in down), "") == node.node_id
    ]
    width = sum(part.width for part in mine)

    seen = 0
    keys = 0
    found: dict[bytes, list[int]] = {}
    now_ms = node.clock.wall_ms()
    part_prefixes = tuple(layout.prefix.encode() for layout in parts.declared())
    for part in mine:
        if keys >= KEYS_MAX:
            break
        seen += part.width
        for first, last in part.ranges():
            after = None
            complete = False
            while not complete:
                page = await node.store.list_tokens(first, last, PAGE_KEYS, after)
                live = [item for item in page.items if _is_live(item[1], now_ms)]
                keys += len(live)
                small = [key for key, header, size in live if header[FLAGS] & REGISTER and size < LARGE_RECORD_BYTES]
                registers = dict(zip(small, await node.store.get_many(small), strict=True))
                for key, header, size in live:
                    manifest = parts.manifest_of(key.decode()) if key.startswith(part_prefixes) else None
                    row = found.setdefault(prefix_of(key if manifest is None else manifest.encode()), [0, 0, 0])
                    row[0] += manifest is None
                    row[1] += _bytes_of(key, size, registers.get(key))
                    row[2] = max(row[2], physical_ms(watermark_position(hlc_of(header))))

                complete = page.complete
                after = page.items[-1][0] if page.items else after
                await asyncio.sleep(0)

    scale = width / seen if seen else 1.0
    rows: list[tuple[bytes, int, int, int]] = [
        (name, round(row[0] * scale), round(row[1] * scale), row[2]) for name, row in found.items()
    ]
    kept = foremost(rows, PREFIXES_MAX, [itemgetter(1), itemgetter(2), itemgetter(3)])
    return {"prefixes": kept, "more": len(rows) - len(kept), "estimated": seen < width}


def _is_live(header: bytes, now_ms: int) -> bool:
    return not (header[FLAGS] & (TOMBSTONE | SHRUNK) or 0 < expires_ms_of(header) <= now_ms)


def _bytes_of(key: bytes, record_size: int, register: bytes | None) -> int:
    """Returns what a record adds to the size of keys and values. A register's consensus state does not count, which
    matters only if it is small."""
    if key.startswith(_LARGE_PARTS):
        return record_size - HEADER if key.startswith(_LARGE_PARTS[0]) else 0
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
