"""The faiss helper process: stores vectors with 8-bit scalar quantization and returns candidates for searches
(search/faiss_index.py).

It is a separate process because an error in faiss may crash it. Its standard input is a socket to the node, and it
exits when that socket closes.

    LEARN  sample vectors, on which the quantizer is trained
    KEEP   rows and their vectors, which replace earlier ones
    NAME   a query vector and a bitmap of eligible rows. The reply is the candidate rows, and an upper bound on the
           score of all other rows.
"""

from __future__ import annotations

import math
import os
import socket
import struct
import sys
from typing import Any, BinaryIO

import numpy as np

from agi.core.dht.protocol.formats.vectors import EUCLID
from agi.core.dht.search.dense import UNDERFLOW, Array, compared

REQUEST = struct.Struct("<BIQ")
"""The header of a node's request to its faiss helper process: the request kind, the number of vectors sent or
hits wanted, and the number of rows to search."""
ANSWER = struct.Struct("<Id")
"""The header of a search reply: the number of candidate rows that follow, and an upper bound on the score of all other
rows."""
READY = b"\1"
LEARN, KEEP, NAME = range(3)
FEW = 64
"""Vectors are encoded this many at a time, because the process would not release the memory of larger batches."""
WIDER = 0.1
"""The quantizer's range extends beyond the sample's by this fraction at each end."""
SPARE = 50
CANDIDATES = 8
"""A reply has at most CANDIDATES * (limit + SPARE) rows, apart from those outside the quantizer's range."""
SAMPLE_COST = 24
"""Scoring a sampled row costs as much as handling this many rows that pass the threshold."""
ROUNDING = 2.0**-22
"""The relative rounding error assumed per 32-bit float operation when bounding the score of the vectors that a search
did not return."""


class QuantizedIndex:
    """A faiss index that stores vectors with 8-bit scalar quantization. A vector outside the value range on which the
    quantizer was trained cannot be scored reliably, so every search returns it as a candidate.

    A search reads all vectors in order and applies its filter afterwards, because skipping rows costs more than
    comparing them. It is a range search, for which faiss has fast code only in IVF indexes, so this one has one list.
    """

    def __init__(self, dims: int, metric: str) -> None:
        import faiss

        self._faiss: Any = faiss
        self._dims = dims
        self._metric = metric
        nearness = faiss.METRIC_L2 if metric == EUCLID else faiss.METRIC_INNER_PRODUCT
        centre = faiss.IndexFlat(dims, nearness)
        centre.add(np.zeros((1, dims), np.float32))
        self._index = faiss.IndexIVFScalarQuantizer(centre, dims, 1, faiss.ScalarQuantizer.QT_8bit, nearness, False)
        self._index.sq.rangestat_arg = WIDER
        self._codes = np.zeros((0, dims), np.uint8)
        self._steps = self._lowest = np.zeros(dims, np.float32)
        self._outside = np.zeros(0, bool)
        self._error = 0.0
        """The largest quantization error so far, of the vectors within the trained range."""
        self._longest = 0.0

    def learn(self, sample: Array) -> None:
        self._index.train(sample)
        lowest, spans = self._faiss.vector_to_array(self._index.sq.trained).reshape(2, -1)
        self._steps = spans / 255
        self._lowest = lowest + self._steps / 2

    def keep(self, rows: Array, vectors: Array) -> None:
        self._reserve(int(rows.max()) + 1)
        tolerated = float(np.linalg.norm(self._steps.astype(float))) / 2 * 1.001
        for at in range(0, len(rows), FEW):
            some = rows[at : at + FEW]
            few = vectors[at : at + FEW]
            self._codes[some] = codes = self._index.sq.compute_codes(few)
            exact = few.astype(float)
            errors = np.linalg.norm(exact - self._index.sq.decode(codes), axis=1)
            inside = errors <= tolerated
            self._outside[some] = ~inside
            self._error = float(errors.max(where=inside, initial=self._error))
            self._longest = max(self._longest, float(np.linalg.norm(exact, axis=1).max()))

    def _reserve(self, rows: int) -> None:
        index = len(self._codes)
        lists = self._index.invlists
        view = self._faiss.rev_swig_ptr
        if rows > index:
            lists.resize(0, rows)
            view(lists.get_ids(0), rows)[index:] = np.arange(index, rows)
            self._codes = view(lists.get_codes(0), rows * self._dims).reshape(rows, -1)
            self._outside = np.concatenate([self._outside, np.zeros(rows - index, bool)])
            self._index.ntotal = rows

    def name(self, query: Array, limit: int, rows: int, fitting: Array) -> tuple[Array, float]:
        """Returns the sorted row numbers of the vectors that may be among the `limit` nearest to `query`, and the
        highest score that any other row could have. `fitting` is a bitmap of the rows to search."""
        eligible = np.unpackbits(fitting, count=len(self._codes), bitorder="little").view(bool)
        eligible[rows:] = False
        outside = np.flatnonzero(eligible & self._outside)
        eligible[outside] = False
        slack = self._slack(query)
        margin = 2.01 * slack  # The last hit may be overrated and a better one underrated.
        least = _nth_best(self._sampled(query, limit, eligible), limit) - margin
        found, scores = self._above(query, least)
        kept = np.flatnonzero(eligible[found])
        found = found[kept]
        scores = scores[kept]
        least = max(least, _nth_best(scores, limit) - margin, _nth_best(scores, candidates_max(limit)))
        return np.sort(np.concatenate([found[scores > least], outside])), least + slack

    def _sampled(self, query: Array, limit: int, eligible: Array) -> Array:
        """Returns the scores of some eligible rows. The best of all eligible rows score at least as high as theirs."""
        rows = np.flatnonzero(eligible)
        size = math.isqrt(limit * len(eligible) // SAMPLE_COST) + limit
        vectors = self._codes.take(rows[:: max(1, len(rows) // size)], axis=0).astype(np.float32)
        vectors *= self._steps  # numpy decodes faster than faiss.
        vectors += self._lowest
        return compared(self._metric, vectors, query)

    def _above(self, query: Array, least: float) -> tuple[Array, Array]:
        """Returns all rows whose quantized score exceeds `least`, and those scores."""
        euclid = self._metric == EUCLID
        every = self._faiss.IDSelectorBitmap(np.full(len(self._codes) // 8 + 1, 255, np.uint8))
        settings = self._faiss.SearchParametersIVF(sel=every)  # It is faster than no selector.
        _, scores, found = self._index.range_search(query[None], least**2 if euclid else least, params=settings)
        return found, -np.sqrt(scores, dtype=float) if euclid else scores.astype(float)

    def _slack(self, query: Array) -> float:
        """Returns by how much a quantized score can differ from the exact one."""
        length = float(np.linalg.norm(query.astype(float)))
        longest = self._longest + self._error
        rounding = ROUNDING * (self._dims + 4)
        if self._metric == EUCLID:
            return self._error + rounding * (length + longest) + UNDERFLOW
        return self._error * length + rounding * length * longest + UNDERFLOW


def candidates_max(limit: int) -> int:
    return CANDIDATES * (limit + SPARE)


def _nth_best(scores: Array, n: int) -> float:
    return float(np.partition(scores, -n)[-n]) if n <= len(scores) else -math.inf


def serve(stream: BinaryIO, answer: socket.socket, index: QuantizedIndex, dims: int) -> None:
    """Runs the helper process's request loop until the node closes the socket."""

    def numbers(kind: type, *shape: int) -> Array:
        size = math.prod(shape) * np.dtype(kind).itemsize
        data = stream.read(size)
        if len(data) < size:
            raise EOFError
        return np.frombuffer(data, kind).reshape(shape)

    while True:
        head = stream.read(REQUEST.size)
        if len(head) != REQUEST.size:
            return
        kind, count, rows = REQUEST.unpack(head)
        if kind == LEARN:
            index.learn(numbers(np.float32, count, dims))
        elif kind == KEEP:
            index.keep(numbers(np.int64, count), numbers(np.float32, count, dims))
        else:
            named, bound = index.name(numbers(np.float32, dims), count, rows, numbers(np.uint8, (rows + 7) // 8))
            answer.sendall(ANSWER.pack(len(named), bound) + named.astype(np.int64).tobytes())


def main() -> None:
    dims = int(sys.argv[1])
    metric = sys.argv[2]
    with socket.socket(fileno=os.dup(0)) as node, node.makefile("rb") as stream:
        index = QuantizedIndex(dims, metric)
        try:
            node.sendall(READY)
            serve(stream, node, index, dims)
        except (EOFError, ConnectionError):
            return  # The node has exited.


if __name__ == "__main__":
    main()
