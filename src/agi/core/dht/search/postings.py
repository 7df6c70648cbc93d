"""The inverted index of one collection at one node.

As in search/key_order.py, each block of rows is sorted on its own, and the rows written since are searched directly. A
write therefore only records its terms. A sorted block is one immutable array of terms (search/analysis.py), each with
its row in the bits that are otherwise zero, so there is no dictionary.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from functools import partial
from typing import NamedTuple

import numpy as np

from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.search.bm25 import FREQUENCY, LOW_BITS, KeywordQuery, Matches, find_directly, length_of
from agi.core.dht.search.columns import Array, grown

BLOCK_ROWS = 4096
FRESH_MAX = 64
"""A block is sorted again once more of its rows than this were written."""
FRESH_ROW_BYTES = 100
INLINE_BYTES = 1 << 20
"""Work on more terms than fit in this size runs in a thread."""
_EMPTY = np.zeros(0, np.uint64)


class PostingsSnapshot(NamedTuple):
    """The postings as one search sees them. Any thread may use it, because a row in use never changes.

    Attributes:
        fresh: for each block, the terms of the rows that were written since it was sorted.
        stale: a mask of those rows.
        text_rows: for each row, the row with its item's terms. An item with several vectors has them in its first.
        counted: a mask of the rows that the statistics count: one for each item with terms.
        tokens: the position of each row's key on the hash ring.
    """

    blocks: list[Array]
    fresh: list[dict[int, bytes]]
    stale: Array
    lengths: Array
    text_rows: Array
    counted: Array
    tokens: Array

    def totals(self, terms: Array, fitting: Array, arcs: bytes) -> bytes:
        """Returns the statistics of the rows in the mask `fitting` (`bm25.weights_of`). Unless `arcs` is empty, it has
        the first and the last token of each range to count, ascending."""
        chosen = grown(fitting[: len(self.counted)], len(self.counted)) & self.counted
        if arcs:
            firsts, lasts = np.frombuffer(arcs, "<u8").reshape(-1, 2).T
            places = lasts.searchsorted(self.tokens).clip(max=len(lasts) - 1)
            chosen &= (firsts[places] <= self.tokens) & (self.tokens <= lasts[places])
        having = np.zeros(len(terms), int)
        for _, found in self._matches(terms, chosen):
            having += np.bincount(found.terms, minlength=len(terms))
        sizes = [np.count_nonzero(chosen), self.lengths.sum(where=chosen, dtype=int)]
        return np.concatenate([sizes, having]).astype("<i8").tobytes()

    def scores(self, query: KeywordQuery, fitting: Array) -> Array:
        """Returns the BM25 score of the item in each row of the mask `fitting`."""
        scores = np.zeros(max(len(self.lengths), len(fitting)))
        for first, found in self._matches(query.terms, grown(fitting[: len(self.lengths)], len(self.lengths))):
            lengths = self.lengths[first : first + BLOCK_ROWS]
            scores[first : first + len(lengths)] += query.scores(found, lengths)
        scores[: len(self.lengths)] = scores[self.text_rows]
        return scores[: len(fitting)] * fitting

    def _matches(self, terms: Array, chosen: Array) -> Iterator[tuple[int, Matches]]:
        """Yields matches in the chosen rows, each with the first row of their block, to which they are relative."""
        last = terms | LOW_BITS
        for number, (block, fresh) in enumerate(zip(self.blocks, self.fresh, strict=True)):
            first = number * BLOCK_ROWS
            mask = chosen[first : first + BLOCK_ROWS]
            if not mask.any():
                continue
            if rows := [row for row in fresh if mask[row]]:
                yield first, find_directly(terms, np.array(rows), [fresh[row] for row in rows])
            starts = block.searchsorted(terms)
            ends = block.searchsorted(last, "right")
            present = np.flatnonzero(starts < ends)
            if len(present):
                starts = starts[present]
                ends = ends[present]
                entries = np.concatenate([block[a:b] for a, b in zip(starts.tolist(), ends.tolist(), strict=True)])
                found = Matches(_rows_of(entries), present.repeat(ends - starts), (entries & FREQUENCY).astype(float))
                is_valid = (mask & ~self.stale[first : first + BLOCK_ROWS])[found.rows]
                yield first, found if is_valid.all() else Matches(*(each[is_valid] for each in found))


class Postings:
    """The terms of an index's rows. It has no size until a row has some.

    Attributes:
        term_bytes: the memory that the terms take.
    """

    def __init__(self) -> None:
        self.term_bytes = 0
        self._now = PostingsSnapshot(
            [], [], *(np.zeros(0, kind) for kind in (bool, np.uint32, np.int32, bool, np.uint64))
        )
        self._sorting = asyncio.Lock()

    @property
    def size_bytes(self) -> int:
        return self.term_bytes + sum(array.nbytes for array in self._now[2:])

    def put(self, row: int, terms: bytes, text_row: int, token: int | None) -> None:
        """Sets a row's terms. Only a row with a `token` counts in the statistics."""
        if row >= len(self._now.lengths):
            if not terms and text_row >= len(self._now.lengths):
                return
            self._grow(row + 1 + row // 4)
        now = self._now
        fresh = self._now.fresh[row // BLOCK_ROWS]
        self.term_bytes += _size(terms) - _size(fresh.get(row % BLOCK_ROWS))
        fresh[row % BLOCK_ROWS] = terms
        now.stale[row] = True
        now.lengths[row] = length_of(terms)
        now.text_rows[row] = text_row
        now.counted[row] = bool(terms) and token is not None
        now.tokens[row] = token or 0

    def _grow(self, size: int) -> None:
        blocks, fresh, *arrays = self._now
        while len(blocks) * BLOCK_ROWS < size:
            blocks.append(_EMPTY)
            fresh.append({})
        known = len(arrays[0])
        self._now = PostingsSnapshot(blocks, fresh, *(grown(each, size) for each in arrays))
        self._now.text_rows[known:] = np.arange(known, size)

    def snapshot(self) -> PostingsSnapshot:
        now = self._now
        return now._replace(blocks=[*now.blocks], fresh=[each.copy() for each in now.fresh], stale=now.stale.copy())

    async def sort(self) -> None:
        """Makes searches cheap. They are correct either way."""
        async with self._sorting:
            for number, fresh in enumerate(self._now.fresh):
                if len(fresh) > FRESH_MAX:
                    await self._sort_block(number, fresh)

    async def _sort_block(self, number: int, fresh: dict[int, bytes]) -> None:
        old = self._now.blocks[number]
        taken = fresh.copy()
        merge = partial(_merged, old, taken)
        new = await in_thread(merge) if old.nbytes + sum(map(len, taken.values())) > INLINE_BYTES else merge()
        self._now.blocks[number] = new
        self.term_bytes += new.nbytes - old.nbytes
        unchanged = [row for row, terms in taken.items() if fresh[row] is terms]
        self.term_bytes -= sum(_size(fresh.pop(row)) for row in unchanged)
        self._now.stale[np.array(unchanged, int) + number * BLOCK_ROWS] = False


def _size(terms: bytes | None) -> int:
    return 0 if terms is None else len(terms) + FRESH_ROW_BYTES


def _rows_of(entries: Array) -> Array:
    rows: Array = (entries.view(np.int64) >> 8) & (BLOCK_ROWS - 1)
    return rows


def _merged(block: Array, fresh: dict[int, bytes]) -> Array:
    rows = np.fromiter(fresh, np.uint64, len(fresh))
    is_kept = np.ones(BLOCK_ROWS, bool)
    is_kept[rows] = False
    counts = np.fromiter(map(len, fresh.values()), int, len(fresh)) // 8
    # A plain put may have set the row's bits.
    added = np.frombuffer(b"".join(fresh.values()), "<u8") & (~LOW_BITS | FREQUENCY) | (rows << np.uint64(8)).repeat(
        counts
    )
    return np.sort(np.concatenate([block[is_kept[_rows_of(block)]], np.sort(added)]), kind="stable")
