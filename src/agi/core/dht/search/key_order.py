"""Finds the rows of an index whose keys are in a range, and lists keys in order.

Each block of rows is sorted by key on its own, so a range costs two binary searches per block however wide it is, and
no sort blocks the event loop for long. Rows that were written since their block was sorted are compared one by one.
"""

from __future__ import annotations

import asyncio
import heapq
from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from itertools import chain, islice

import numpy as np

from agi.core.dht.search.columns import Array, grown

SORT_KEYS = 2048
"""The number of rows in a block."""
STALE_SHARE = 64
"""A block is sorted again once more than one in this many of its rows were written."""


class KeyOrder:
    """The order of `keys`, a list by row. Its owner must report every row that it writes."""

    def __init__(self, keys: list[bytes]) -> None:
        self._keys = keys
        self._blocks: dict[int, tuple[list[bytes], Array]] = {}
        """By first row: a block's keys in order, and their rows."""
        self._stale = np.zeros(0, bool)

    def invalidate(self, rows: Array) -> None:
        if len(self._stale) < len(self._keys):
            self._stale = grown(self._stale, 2 * len(self._keys))
        self._stale[rows] = True

    async def sort(self) -> None:
        """Makes `between` cheap. It is correct either way."""
        keys = self._keys
        for first in range(0, len(keys), SORT_KEYS):
            stale = self._stale[first : first + SORT_KEYS]
            if np.count_nonzero(stale) * STALE_SHARE > SORT_KEYS:
                rows = sorted(range(first, min(first + SORT_KEYS, len(keys))), key=keys.__getitem__)
                self._blocks[first] = [keys[row] for row in rows], np.array(rows)
                stale[:] = False
                if len(keys) > SORT_KEYS:
                    await asyncio.sleep(0)

    def sorted_keys(self, mask: Array, count: int) -> Iterator[bytes]:
        """Yields the keys of the rows that a mask selects, in order. They are sorted lazily, about `count` at a time,
        so keys that the caller never reaches cost almost nothing. The bounds of each batch come from merging samples of
        the sorted blocks."""
        chosen = grown(mask, len(self._stale))
        stale = sorted(map(self._keys.__getitem__, np.flatnonzero(chosen & self._stale).tolist()))
        chosen &= ~self._stale
        runs = [(keys, chosen.take(rows).nonzero()[0]) for keys, rows in self._blocks.values()]
        runs = [run for run in (*runs, (stale, np.arange(len(stale)))) if len(run[1])]
        stride = 1 + count // (2 * len(runs) + 1)
        samples = heapq.merge(*(map(keys.__getitem__, places[stride - 1 :: stride]) for keys, places in runs))
        for bound in chain(islice(samples, count // stride, None, count // stride + 1), [None]):
            found: list[bytes] = []
            for number, (keys, places) in enumerate(runs):
                end = len(places) if bound is None else places.searchsorted(bisect_right(keys, bound))
                found += map(keys.__getitem__, places[:end].tolist())
                runs[number] = keys, places[end:]
            yield from sorted(found)

    def snapshot(self) -> KeyOrder:
        """Returns a copy that any thread may use for the rows that are now in use, as long as they are not reused."""
        copy = KeyOrder(self._keys)
        copy._blocks = self._blocks.copy()
        copy._stale = self._stale.copy()
        return copy

    def keys_from(self, start: bytes, rows: Array, count: int) -> Iterable[bytes]:
        """Like `sorted_keys`, for those of these rows with start <= key."""
        if len(rows) <= SORT_KEYS:
            return sorted(key for key in map(self._keys.__getitem__, rows.tolist()) if start <= key)
        mask = np.zeros(len(self._stale), bool)
        mask[rows] = self.between(start, b"")[rows] if start else True
        return self.sorted_keys(mask, count)

    def between(self, start: bytes, end: bytes) -> Array:
        """Returns a mask of the rows with start <= key < end. An empty `end` means no upper bound."""
        mask = np.zeros(len(self._keys), bool)
        for keys, rows in self._blocks.values():
            mask[rows[bisect_left(keys, start) : bisect_left(keys, end) if end else None]] = True
        stale = np.flatnonzero(self._stale).tolist()
        mask[stale] = [start <= key and (not end or key < end) for key in map(self._keys.__getitem__, stale)]
        return mask
