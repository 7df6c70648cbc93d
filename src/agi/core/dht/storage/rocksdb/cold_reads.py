"""Notices when a RocksDB store's reads wait for the disk, and then prefetches in threads (storage/prefetch.py).

A thread costs more than a read from the page cache, so the store counts as cold only while its reads wait longer than
that on average. A thread cannot tell waiting for the disk from waiting for the GIL, so a cold store still makes a few
reads per second on the event loop, to notice when it is warm again.

Where no thread can run, as under gevent or after the main thread has returned, nothing is prefetched, and callers read
for themselves.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import partial
from math import inf
from time import perf_counter, thread_time
from typing import TypeVar

from agi.core.dht.errors import StorageError
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, REGISTER
from agi.core.dht.runtime.native_threads import are_threads_greenlets
from agi.core.dht.storage.prefetch import WINDOW_MIN, Prefetcher
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.interfaces import EngineSource
from agi.core.dht.storage.rocksdb.places import KEY
from agi.core.dht.storage.rocksdb.value_files import MARK, ValueFiles, length_of
from agi.core.dht.types import BATCH_BYTES_MAX

THREADS = 48
"""The number of reads in flight. Cloud volumes and parallel file systems reach their throughput only with many."""
STEP_KEYS = 8
"""The most keys that a thread reads in one call."""
THREAD_COST_S = 0.00005
"""What it costs to hand a read to a thread."""
COUNTED_WAIT_S_MAX = 0.001
"""A longer wait counts as this long, because it may be that of a process that was preempted."""
COLD_AT_S = 0.004
"""The store is cold once its reads have waited this much longer than threads would have cost."""
COLD_FOR_S = 10.0
"""It is warm again once that excess is gone, or after this long without a read that has waited."""
SAMPLE_S = 0.25
INLINE_WAITS_MAX = 4
INLINE_KEYS_MAX = 1000
"""After INLINE_WAITS_MAX waits within a batch that was not prefetched, this many further keys are read in parallel."""
CACHE_BYTES_PER_READ = 8 * 4096
"""A read takes a block, and one caller's window may fill an eighth of the block cache."""
JOIN_TIMEOUT_S = 10.0

_T = TypeVar("_T")


class _Batch:
    """The keys of one prefetch, which several threads take from.

    Attributes:
        readers: the threads that are working on it. One that has yet to start does not count, because it may never.
    """

    def __init__(self, places: list[bytes], *, values: bool) -> None:
        size = min(STEP_KEYS, len(places) // THREADS + 1)
        self.steps = deque(places[first : first + size] for first in range(0, len(places), size))
        self.readers = 0
        self.values = values
        self.value_bytes = 0
        self.done: Future[None] = Future()
        self.done.set_running_or_notify_cancel()  # Only its readers may end it, because `stop` waits for them.


class _Threads:
    """The threads that prefetch for one store in one process, and their batches."""

    def __init__(self) -> None:
        self.pid = os.getpid()
        self._pools: dict[str, ThreadPoolExecutor] = {}
        self._in_flight: set[_Batch] = set()
        self._lock = threading.Lock()

    def start(self, pool: str, batch: _Batch, read: Callable[[list[bytes]], None]) -> bool:
        """Has a pool's threads call `read` for each step of a batch. Returns False if the pool accepts no work."""
        self._in_flight.add(batch)
        accepted = 0
        with contextlib.suppress(RuntimeError):  # The main thread has returned, or the process has too many threads.
            executor = self._executor(pool)
            for _ in range(min(THREADS, len(batch.steps))):
                executor.submit(self._work, batch, read)
                accepted += 1
        if not accepted:
            self._cancel(batch)
        return accepted > 0

    def _executor(self, pool: str) -> ThreadPoolExecutor:
        if pool not in self._pools:
            executor = ThreadPoolExecutor(THREADS, pool)
            executor.submit(int)  # Without a first thread, the work that it refuses would stay in its queue.
            self._pools[pool] = executor
        return self._pools[pool]

    def _work(self, batch: _Batch, read: Callable[[list[bytes]], None]) -> None:
        with self._lock:
            batch.readers += 1
        while batch.steps:
            with contextlib.suppress(Exception):  # The read itself reports any error.
                read(batch.steps.popleft())
        with self._lock:
            batch.readers -= 1
            self._end_if_unread(batch)

    def _cancel(self, batch: _Batch) -> None:
        batch.steps.clear()
        with self._lock:
            self._end_if_unread(batch)

    def _end_if_unread(self, batch: _Batch) -> None:
        if not batch.readers and batch in self._in_flight:
            self._in_flight.remove(batch)
            batch.done.set_result(None)

    def stop(self) -> None:
        """Raises StorageError if a read hangs."""
        batches = list(self._in_flight)
        for batch in batches:
            self._cancel(batch)
        if wait([batch.done for batch in batches], JOIN_TIMEOUT_S).not_done:
            raise StorageError(f"a read from the disk is still running after {JOIN_TIMEOUT_S:g} s")
        while self._pools:
            _, pool = self._pools.popitem()
            pool.shutdown()


class ColdReads(Prefetcher):
    """The prefetcher of one RocksDB store.

    Args:
        uncached_places: returns the places of those keys whose records, or else headers, have to be read.
        cache_bytes: the size of the block cache.
        is_encrypted: whether reading a header takes the whole record.

    Attributes:
        waits: the number of reads on the event loop that have waited.
    """

    def __init__(
        self,
        supervisor: EngineSource,
        uncached_places: Callable[[Sequence[bytes], bool], list[bytes]],
        *,
        cache_bytes: int,
        is_encrypted: bool,
    ) -> None:
        super().__init__()
        self.window = max(WINDOW_MIN, cache_bytes // CACHE_BYTES_PER_READ)
        self.waits = 0
        self._supervisor = supervisor
        self._uncached_places = uncached_places
        self._is_encrypted = is_encrypted
        self._excess_s = 0.0
        """By how much recent waits have exceeded the cost of threads."""
        self._cold_until = -inf
        self._sample_at = -inf
        self._threads = _Threads()

    # --- noticing

    @property
    def is_cold(self) -> bool:
        return perf_counter() < self._cold_until

    def timed(self, read: Callable[[bytes], _T], argument: bytes, is_sample: bool = False) -> _T:
        """Makes one read on the event loop, and notes how long it has waited."""
        began = perf_counter()
        if not self._excess_s:  # Measuring CPU time takes two system calls, so it needs a suspicion.
            found = read(argument)
            if perf_counter() - began > THREAD_COST_S:
                self._excess_s = COUNTED_WAIT_S_MAX
            return found

        cpu_before_s = thread_time()
        found = read(argument)
        cpu_s = thread_time() - cpu_before_s
        waited_s = max(0.0, perf_counter() - began - cpu_s)
        if is_sample or waited_s > THREAD_COST_S or not self.is_cold:  # A prefetched read is no sign of a warm store.
            self._note_wait(waited_s)
        # Only a sample postpones the next one. Preempted reads would otherwise keep the store cold on a busy CPU.
        if is_sample and waited_s > THREAD_COST_S:
            self._sample_at = perf_counter() + SAMPLE_S
        return found

    def _note_wait(self, waited_s: float) -> None:
        excess_s = self._excess_s + min(waited_s, COUNTED_WAIT_S_MAX) - THREAD_COST_S
        self._excess_s = min(max(0.0, excess_s), COLD_AT_S)
        if not self._excess_s:
            self._cold_until = -inf
        if waited_s <= THREAD_COST_S:
            return
        self.waits += 1
        if excess_s >= COLD_AT_S:
            self._cold_until = perf_counter() + COLD_FOR_S
            self.on_cold()
        if self.is_cold:
            self.blocked_s += waited_s

    def _sample(self, engine: Engine, files: ValueFiles, places: list[bytes]) -> None:
        """Makes some of these reads on the event loop if that is due, until one has waited or the store is warm."""
        for place in places:
            if perf_counter() < self._sample_at or not self.is_cold:
                return
            with contextlib.suppress(Exception):  # The read itself reports any error.
                stored = self.timed(engine.db.get, place, is_sample=True)
                if stored and stored[0] == MARK:
                    self.timed(partial(files.beginning, length=HEADER), stored, is_sample=True)

    # --- prefetching

    def reads_for(self, keys: Sequence[bytes], *, values: bool) -> int:
        return len(self._uncached_places(keys, values)) if self.is_cold else 0

    def start(self, keys: Sequence[bytes], *, values: bool) -> asyncio.Future[None] | None:
        batch = self._submit("prefetch", keys, values=values)
        if batch is None:
            return None
        fetching = asyncio.wrap_future(batch.done)
        fetching.add_done_callback(lambda _: batch.steps.clear())
        return fetching

    def fetch_now(self, keys: Sequence[bytes], *, values: bool) -> None:
        """Prefetches for a caller that cannot yield. It has threads of its own, so that the event loop does not wait
        for other prefetches too."""
        began = perf_counter()
        batch = self._submit("read", keys, values=values)
        if batch is not None:
            wait([batch.done], JOIN_TIMEOUT_S)
            batch.steps.clear()
            self.blocked_s += perf_counter() - began

    def _submit(self, pool: str, keys: Sequence[bytes], *, values: bool) -> _Batch | None:
        places = self._uncached_places(keys, values) if self.is_cold else []
        if not places:
            return None
        try:
            engine = self._supervisor.readable_engine()
        except StorageError:  # The read itself reports it.
            return None
        files = self._supervisor.value_files
        self._sample(engine, files, places)

        if are_threads_greenlets():  # The event loop would never switch to them.
            return None
        batch = _Batch(places, values=values or self._is_encrypted)
        has_started = self._own_threads().start(pool, batch, partial(self._read_step, batch, engine, files))
        return batch if has_started else None

    def _read_step(self, batch: _Batch, engine: Engine, files: ValueFiles, places: list[bytes]) -> None:
        _read(batch, places, engine, files)
        self.completed += 1

    def _own_threads(self) -> _Threads:
        if self._threads.pid != os.getpid():  # A forked child inherits the pools, but not their threads.
            self._threads = _Threads()
        return self._threads

    def stop(self) -> None:
        """Ends all prefetches, so that the database can close. Any thread may call this, once no further prefetch can
        start. Raises StorageError if a read hangs."""
        self._own_threads().stop()


def _read(batch: _Batch, places: list[bytes], engine: Engine, files: ValueFiles) -> None:
    """Reads what the event loop will read for these records. rocksdict releases the GIL only for a list of keys."""
    stored = engine.db.get(places)
    for place, reference in zip(places, stored, strict=True):
        if reference is None or reference[0] != MARK:
            continue
        engine.keys.get([place[KEY]])
        needs_value = batch.values or files.warm(reference, HEADER)[FLAGS] & REGISTER
        if needs_value and batch.value_bytes <= BATCH_BYTES_MAX:  # A reply has no room for more.
            batch.value_bytes += length_of(reference)
            files.warm(reference, length_of(reference))
