"""Stores a collection's vectors and runs exact (brute-force) nearest-neighbour search.

Vectors are stored in blocks, so a large collection grows without copying. A higher score means closer: the score is the
cosine similarity, the dot product or the negative Euclidean distance.

A search estimates all scores in 32-bit arithmetic, whose rounding depends on the processor. It then recomputes the best
ones in 64 bits and rounds the result, so that every node gives an item the same score and ties are real (M12).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import pairwise
from math import inf
from typing import Any

import numpy as np

from agi.core.dht.protocol.formats.vectors import COSINE, EUCLID, LENGTH_MAX, Definition, Packed

Array = np.ndarray[Any, Any]

BLOCK_BYTES = 16 << 20
"""Large enough that numpy backs a block with huge pages, which makes loading and scattered reads cheaper."""
SLICES = 16
"""Work that copies vectors handles a block in this many slices, so that the copies stay in the processor's cache."""
SPARSE = 6
"""If fewer than one in this many vectors of a block pass a search's filter, only those are scored. Otherwise the whole
block is scored, because sequential reads are that much cheaper."""
ROUNDING = 2.0**-23
"""An upper bound on the relative error that each dimension adds to an estimated score."""
UNDERFLOW = 1e-18

_einsum_dots = partial(np.einsum, "...i,...i->...")
_dots: Callable[[Array, Array], Array] = getattr(np, "vecdot", _einsum_dots)
"""Row-wise dot products. numpy 1 has no `vecdot`, and `vectors @ query` would occupy all of the host's cores."""


class DenseVectors:
    def __init__(self, definition: Definition) -> None:
        self._metric = definition.metric
        self._dims = definition.dims
        self._block_rows = max(16, BLOCK_BYTES // (4 * definition.dims))
        self._slice_rows = max(4, self._block_rows // SLICES)
        self._blocks = [np.zeros((0, self._dims), np.float32)]
        self._rows = 0
        self._longest = 1.0

    @property
    def size_bytes(self) -> int:
        """The memory used by the vectors, in bytes. Preallocated rows that were never written are excluded, because the
        operating system has not allocated them."""
        return self._rows * self._dims * 4

    def put(self, rows: Sequence[int], vectors: Array) -> None:
        if self._metric == COSINE:
            vectors = unit(vectors)
        elif self._metric != EUCLID:
            self._longest = max(self._longest, float(_lengths(vectors).max()))
        self._reserve(max(rows) + 1)
        numbers, places = np.divmod(rows, self._block_rows)
        touched = set(numbers.tolist())
        for number in touched:
            mine = numbers == number if len(touched) > 1 else slice(None)
            self._blocks[number][places[mine]] = vectors[mine]

    def _reserve(self, rows: int) -> None:
        size = self._block_rows
        first = self._blocks[0]
        if len(first) < min(rows, size):  # The first block starts small, because most collections stay small.
            larger = np.zeros((2 * rows if rows < self._slice_rows else size, self._dims), np.float32)
            larger[: len(first)] = first
            self._blocks[0] = larger
        while len(self._blocks) * size < rows:
            self._blocks.append(np.zeros((size, self._dims), np.float32))
        self._rows = max(self._rows, rows)

    def search(
        self, query: Array, limit: int, rows: int, fitting: Array | None, ceiling: float = inf
    ) -> tuple[Array, Array]:
        """Finds the `limit` vectors nearest to `query` among the first `rows`, and any that tie with the last. Returns
        their row numbers and scores, best first. It may run in a thread, because rows in use never change.

        Args:
            fitting: a mask of the rows to search.
            ceiling: only vectors that score below this count towards the limit. Those that equal it are all returned,
                and some that are above it may be.
        """
        if self._metric == COSINE:
            query = unit(query[None])[0]
        found, scores = self._estimate(query, limit if ceiling == inf else rows, rows, fitting)
        if ceiling < inf:
            error = self._error(query, ceiling)
            below = scores <= ceiling + error
            found = found[below]
            scores = scores[below]
            limit += int(np.count_nonzero(scores >= ceiling - error))
        return self._rank(query, found[scores >= self._threshold(query, scores, limit)], limit)

    def estimate_cosines(self, query: Array, rows: int, fitting: Array) -> tuple[Array, Array, float]:
        """Returns the eligible rows in ascending order, their estimated scores, and by how much those can be wrong."""
        query = unit(query[None])[0]
        return *self._estimate(query, rows, rows, fitting), self._error(query, 1)

    def cosines(self, query: Array, rows: Array) -> Array:
        """Returns the exact scores of these rows, which must be sorted."""
        return self._exact(unit(query[None])[0], rows)

    def _estimate(self, query: Array, limit: int, rows: int, fitting: Array | None) -> tuple[Array, Array]:
        """Returns the eligible rows that may be among the best `limit`, in ascending order, and their estimates."""
        found = [np.zeros(0, int)]
        scores = [np.zeros(0, np.float32)]
        least = -inf
        for number, start in enumerate(range(0, rows, self._block_rows)):
            block = self._blocks[number][: rows - start]
            eligible = np.ones(len(block), bool) if fitting is None else fitting[start : start + len(block)]
            if np.count_nonzero(eligible) * SPARSE >= len(block):
                every = self._compare_block(block, query)
                places = np.flatnonzero(eligible if least == -inf else eligible & (every >= least))
                scores.append(every[places])
                if start + len(block) < rows:  # Later blocks keep only what can compete with these.
                    least = max(least, self._threshold(query, scores[-1], limit))
            else:
                places = np.flatnonzero(eligible)
                size = self._slice_rows
                for at in range(0, len(places), size):
                    scores.append(compared(self._metric, block.take(places[at : at + size], axis=0), query))
            found.append(places + start)
        return np.concatenate(found), np.concatenate(scores)

    def _threshold(self, query: Array, scores: Array, limit: int) -> float:
        """Returns the estimate below which a vector is certainly worse than the best `limit` of these."""
        if limit >= len(scores):
            return -inf
        last = float(np.partition(scores, -limit)[-limit])
        return last - 2 * self._error(query, last)

    def _compare_block(self, block: Array, query: Array) -> Array:
        size = self._slice_rows
        if self._metric != EUCLID or len(block) <= size:
            return compared(self._metric, block, query)
        return np.concatenate([compared(EUCLID, block[at : at + size], query) for at in range(0, len(block), size)])

    def _error(self, query: Array, score: float) -> float:
        """Returns by how much an estimate near `score` can be wrong."""
        scale = abs(score) if self._metric == EUCLID else self._longest * float(_lengths(query))
        return (self._dims + 4) * ROUNDING * scale + UNDERFLOW

    def _rank(self, query: Array, rows: Array, limit: int) -> tuple[Array, Array]:
        """Scores these rows, which must be sorted. Returns the best `limit` and any that tie with the last."""
        scores = self._exact(query, rows)
        order = np.argsort(-scores, kind="stable")
        if limit < len(order):
            order = order[: np.count_nonzero(scores >= scores[order[limit - 1]])]
        return rows[order], scores[order]

    def _exact(self, query: Array, rows: Array) -> Array:
        scores = np.empty(len(rows), np.float32)
        size = self._slice_rows
        for at in range(0, len(rows), size):
            scores[at : at + size] = _scores(self._metric, self._vectors(rows[at : at + size]), query)
        return scores

    def _vectors(self, rows: Array) -> Array:
        """Returns the vectors of these rows, which must be sorted."""
        numbers, places = np.divmod(rows, self._block_rows)
        cuts = [0, *(np.flatnonzero(numbers[1:] != numbers[:-1]) + 1).tolist(), len(rows)]
        return np.concatenate([self._blocks[numbers[a]].take(places[a:b], axis=0) for a, b in pairwise(cuts)])


def compared(metric: str, vectors: Array, query: Array) -> Array:
    """Returns each vector's similarity to `query` under `metric`; higher means closer. Cosine similarity requires unit
    vectors."""
    if metric == EUCLID:
        difference = vectors - query
        scores: Array = -np.sqrt(_dots(difference, difference))
        return scores
    return _dots(vectors, query)


def _scores(metric: str, vectors: Array, query: Array) -> Array:
    """Like `compared`, but independent of the processor."""
    # Not `vecdot`: for long 64-bit vectors OpenBLAS starts threads, whose spinning stalls concurrent searches.
    if metric == EUCLID:
        difference = vectors.astype(float) - query.astype(float)
        exact: Array = -np.sqrt(_einsum_dots(difference, difference))
    else:
        exact = _einsum_dots(vectors.astype(float), query.astype(float))
    scores = exact.astype(np.float32)
    return scores.clip(-1, 1) if metric == COSINE else scores  # Rounded unit vectors may exceed that.


def _lengths(vectors: Array) -> Array:
    lengths: Array = np.sqrt(_einsum_dots(vectors, vectors, dtype=float)).astype(np.float32)
    return lengths


def unit(vectors: Array) -> Array:
    """Returns the vectors normalized to length 1. A zero vector is unchanged, so its cosine similarity is 0."""
    lengths = _lengths(vectors)
    lengths[lengths == 0] = 1
    scaled: Array = vectors / lengths[:, None]
    return scaled


def matrix_of(vectors: bytes, dims: int) -> Array:
    """Returns concatenated vectors, one per row."""
    return np.frombuffer(vectors, np.float32).reshape(-1, dims)


def is_comparable(vectors: Array) -> bool:
    """Whether all components are finite, and small enough that no dot product can overflow (M8)."""
    with np.errstate(all="ignore"):
        return bool(_dots(vectors, vectors).max() <= 2 * LENGTH_MAX**2)


def scores_of(metric: str, query: Array, items: Sequence[Packed]) -> list[float]:
    """Returns each item's similarity to `query`. An item with several vectors gets the score of its closest one."""
    if not items:
        return []
    vectors = matrix_of(b"".join([item.vectors for item in items]), len(query))
    if metric == COSINE:
        vectors = unit(vectors)
        query = unit(query[None])[0]
    starts = np.cumsum([0, *(item.count for item in items[:-1])])
    best: list[float] = np.maximum.reduceat(_scores(metric, vectors, query), starts).tolist()
    return best
