"""Vector storage that offloads candidate selection to a faiss helper process once a collection is large.

The helper uses 8-bit scalar quantization (search/faiss_worker.py), which roughly halves the search time. It returns
candidates and an upper bound on the score of all other vectors, and the node re-ranks the candidates exactly. Results
are therefore identical with and without the helper. The node keeps the full vectors, and falls back to them if the
helper fails.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import time
import weakref
from collections.abc import Sequence
from functools import cache
from importlib.util import find_spec
from math import inf
from threading import Lock

import numpy as np
import structlog

from agi.core.dht import system
from agi.core.dht.protocol.formats.vectors import COSINE, Definition
from agi.core.dht.runtime import working_directory
from agi.core.dht.search.dense import Array, DenseVectors, unit
from agi.core.dht.search.faiss_worker import ANSWER, KEEP, LEARN, NAME, READY, REQUEST, candidates_max

_log = structlog.get_logger("agi.core.dht.search.faiss_index")

INSTALL = "pip install 'agi-hpc[search-large]'"
MODULE = "agi.core.dht.search.faiss_worker"
ONE_THREAD = {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
HUGE_PAGES = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1"}
"""Lets glibc use transparent huge pages, which make the helper's searches a third cheaper."""
LARGE = 20_000_000
"""The collection size, in vectors times dimensions, from which searches use a faiss helper process. It equals 52,000
vectors with 384 dimensions."""
SAMPLE = 4_000_000
"""Approximate number of vector components used to train the quantizer."""
SELECTIVE = 16
"""If a filter leaves fewer than one in this many vectors, comparing them directly is cheaper than asking the helper."""
BRING_BYTES = 8 << 20
"""Maximum bytes of new vectors that a search first sends to the faiss helper process. If more are pending, that search
runs without the helper."""
TURN_S = 0.1
"""How long a search waits while another search is using the faiss helper process, before it runs without it."""
ANSWER_S = 1.0
"""The time in seconds that the faiss helper process may take for one search."""
START_S = 60.0
RETRY_S = 60.0
"""Backoff before a failed helper is restarted."""
OUTSIDE = 16
"""The faiss helper process is restarted, which retrains its quantizer, if more than one in this many vectors is outside
the value range on which it was trained."""


@cache
def has_faiss() -> bool:
    """Whether faiss is installed. If not, logs once how to install it."""
    if "faiss" in system.UNSUPPORTED:  # Searches give the same results without it.
        return False
    found = find_spec("faiss") is not None
    if not found:
        _log.warning("faiss_missing", reason=f"searches of large collections would take less CPU time: {INSTALL}")
    return found


class FaissVectors(DenseVectors):
    """A `DenseVectors` that uses the faiss helper for large collections, with identical results."""

    def __init__(self, definition: Definition) -> None:
        super().__init__(definition)
        self._changed: list[Array] = []
        """For each block of vectors, a mask of the rows that have not been sent to the faiss helper process since they
        changed."""
        self._turn = Lock()
        self._finder: CandidateFinder | None = None
        self._retry_at = 0.0
        self._searched = False

    @property
    def has_process(self) -> bool:
        """Whether the helper process is running and ready to return candidates."""
        finder = self._finder
        return finder is not None and finder.sample is None

    def put(self, rows: Sequence[int], vectors: Array) -> None:
        super().put(rows, vectors)
        while len(self._changed) < len(self._blocks):
            self._changed.append(np.zeros(self._block_rows, bool))
        # After the vectors, so that a thread that clears a flag sees the new vector.
        if self._finder is not None:
            for row in rows:
                self._changed[row // self._block_rows][row % self._block_rows] = True

    def search(
        self, query: Array, limit: int, rows: int, fitting: Array | None, ceiling: float = inf
    ) -> tuple[Array, Array]:
        found = None
        many = rows if fitting is None else int(np.count_nonzero(fitting))
        worthwhile = rows * self._dims >= LARGE and many * SELECTIVE > rows and candidates_max(limit) < many
        if worthwhile and ceiling == inf and has_faiss():
            if self._searched:  # A script that searches only once would not profit from the helper.
                found = self._found(query, limit, rows, fitting)
            self._searched = True
        return super().search(query, limit, rows, fitting, ceiling) if found is None else found

    def _found(self, query: Array, limit: int, rows: int, fitting: Array | None) -> tuple[Array, Array] | None:
        """Returns the nearest rows and their scores, using the faiss helper process. Returns None if the helper is
        unavailable or its candidates cannot guarantee an exact result."""
        if not self._turn.acquire(timeout=TURN_S):
            return None
        try:
            if self._finder is None and not self._start():
                return None
            assert self._finder is not None
            if not self._finder.is_ready() or not self._sync_vectors(self._finder):
                return None
            if self._metric == COSINE:
                query = unit(query[None])[0]
            named, bound = self._finder.name(query, limit, rows, fitting)
            if len(named) > candidates_max(limit) + rows // OUTSIDE:
                raise OSError("too many vectors are outside the quantizer's trained range")
            best, scores = self._rank(query, named, limit)
            if len(best) >= limit and float(scores[-1]) > bound:
                return best, scores
        except OSError as error:  # Also a TimeoutError.
            self._finder = None
            self._retry_at = time.monotonic() + RETRY_S
            _log.warning("faiss_failed", reason=repr(error), again_in_s=RETRY_S)
        finally:
            self._turn.release()
        return None

    def _start(self) -> bool:
        if time.monotonic() < self._retry_at:
            return False
        self._finder = CandidateFinder(self._dims, self._metric)
        step = max(1, self._rows * self._dims // SAMPLE)
        whole = self._rows // self._block_rows
        self._finder.sample = np.concatenate([block[::step] for block in self._blocks[:whole]])
        for changed in self._changed:
            changed[:] = True
        return True

    def _sync_vectors(self, finder: CandidateFinder) -> bool:
        """Sends changed vectors to the helper, up to BRING_BYTES. Returns whether it now has all of them."""
        left = BRING_BYTES // (4 * self._dims)
        # Last block first, so the helper grows only once.
        for number, changed in reversed([*enumerate(self._changed)]):
            places = np.flatnonzero(changed)
            if len(places):
                if left <= 0:
                    return False
                some = places[-left:]
                changed[some] = False  # Before reading the vectors, so that a later change flags them again.
                finder.keep(some + number * self._block_rows, self._blocks[number][some])
                if (left := left - len(places)) < 0:
                    return False
        return True


class CandidateFinder:
    """The faiss helper process of one collection. It exits when this object is collected or the node exits.

    All methods raise OSError if the process has died or does not reply in time.

    Attributes:
        sample: the training vectors; None once the process is ready.
    """

    def __init__(self, dims: int, metric: str) -> None:
        self._dims = dims
        self._socket, theirs = socket.socketpair()
        with theirs:
            try:
                self._process = subprocess.Popen(
                    [*working_directory.module_command(MODULE), str(dims), metric],
                    stdin=theirs.fileno(),
                    stdout=subprocess.DEVNULL,
                    process_group=0,  # Ctrl+C is for the node.
                    env={**HUGE_PAGES, **os.environ, **ONE_THREAD},
                    cwd=working_directory.child_cwd(),
                )
            except OSError:
                self._socket.close()
                raise
        weakref.finalize(self, _end, self._process, self._socket)
        self._began = time.monotonic()
        self._until = 0.0
        self.sample: Array | None = None

    def is_ready(self) -> bool:
        """Returns whether the faiss helper process has finished starting, without waiting for it. Also sets the
        deadline for the current search's requests to it."""
        self._until = time.monotonic() + ANSWER_S
        if self.sample is not None:
            poll = system.new_poll()  # `select.select` refuses descriptors above 1,023.
            poll.register(self._socket.fileno(), system.READABLE)
            if not poll.poll(0):
                if time.monotonic() > self._began + START_S:
                    raise TimeoutError("the faiss helper did not start in time")
                return False
            self._read(len(READY))
            self._send(LEARN, len(self.sample), 0, self.sample)
            self.sample = None
        return True

    def keep(self, rows: Array, vectors: Array) -> None:
        """Sends the vectors of these rows to the process."""
        self._send(KEEP, len(rows), 0, rows.astype(np.int64), vectors)

    def name(self, query: Array, limit: int, rows: int, fitting: Array | None) -> tuple[Array, float]:
        """Asks the faiss helper process which of the first `rows` vectors may be nearest to `query`. Returns their
        sorted row numbers, and the highest score that any other row could have."""
        mask = np.ones(rows, bool) if fitting is None else fitting
        self._send(NAME, limit, rows, query, np.packbits(mask, bitorder="little"))
        count, bound = ANSWER.unpack(self._read(ANSWER.size))
        return np.frombuffer(self._read(8 * count), np.int64), bound

    def _send(self, kind: int, count: int, rows: int, *arrays: Array) -> None:
        for part in (np.frombuffer(REQUEST.pack(kind, count, rows), np.uint8), *arrays):
            self._apply_deadline()
            self._socket.sendall(np.ascontiguousarray(part).data)

    def _read(self, size: int) -> bytes:
        found = bytearray()
        while len(found) < size:
            self._apply_deadline()
            part = self._socket.recv(size - len(found))
            if not part:
                raise ConnectionResetError("the faiss helper exited")
            found += part
        return bytes(found)

    def _apply_deadline(self) -> None:
        """Sets the socket's timeout to the search's remaining time."""
        left = self._until - time.monotonic()
        if left <= 0:
            raise TimeoutError("the faiss helper timed out")
        self._socket.settimeout(left)


def _end(process: subprocess.Popen[bytes], connection: socket.socket) -> None:
    connection.close()
    process.kill()
    with contextlib.suppress(subprocess.TimeoutExpired):
        process.wait(ANSWER_S)
