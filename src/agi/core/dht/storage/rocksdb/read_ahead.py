"""Read-ahead for long scans in key order, so that their cost per key does not grow with the store.

Records are stored in token order. Once the tables outgrow the block cache, a scan in key order therefore reads a whole
block for each record. When a scan keeps going and much of the store lies ahead of it, a background task reads the store
once, sequentially, and distributes the records of the scan's range to buckets of adjacent keys in a temporary file (an
external distribution sort). The scan then loads one bucket after another.

The copy is only a cache. The key index still decides which keys exist, and a key that has been written since the copy
began is read from the store. After any failure the scan continues without the copy.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import tempfile
import time
from bisect import bisect_left, bisect_right
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain, islice
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec
import structlog

from agi.core.dht import system
from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.formats.record import verify
from agi.core.dht.storage.base import Page, RecordBatch
from agi.core.dht.storage.rocksdb.compaction import versions_of
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.key_cursor import ABOVE_KEYS
from agi.core.dht.storage.rocksdb.options import MIB, NO_FILL_CACHE
from agi.core.dht.storage.rocksdb.places import KEY
from agi.core.dht.storage.rocksdb.scan import walk_briefly
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.value_files import MARK

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.read_ahead")

LONG_KEYS = 4096
LONG_SHARE = 256
"""A scan is long once it has read this many records, and at least the store's records divided by LONG_SHARE."""
RANGE_SHARE = 4
"""A copy pays off if the rest of the scan has at least the store's records divided by this."""
PACE = 64
"""How many records may be copied for each record that a long scan reads, so that an abandoned scan wastes little."""
STEP_KEYS = 1024
"""Records that are copied per event loop iteration (1 ms)."""
RECORD_BYTES_MAX = 1024
"""Larger records are not copied, because they fill much of their block anyway."""
BUCKET_KEYS = 4096
BUCKETS_MAX = 1024
BUCKET_BYTES_MAX = 16 * MIB
SAMPLE_KEYS = 16
"""The bounds of the buckets come from a random sample with this many keys per bucket."""
BUFFER_BYTES = 2 * MIB
"""The total size of the records that wait to be appended to their buckets."""
CHANGED_SLOTS_MAX = 16 * MIB
FREE_BYTES = 256 * MIB
"""A copy exists only while the disk has this much free space, plus twice the size of the store's records."""
SCANS_MAX = 8
IDLE_S = 30.0
"""A scan counts as abandoned after this long without a page."""
CHECK_S = 1.0

_CHUNK = msgspec.msgpack.Decoder(tuple[tuple[int, int], dict[bytes, bytes]])
"""Part of a bucket: the offset and length of its previous part, and records by key."""


@dataclass(slots=True, eq=False)
class _Scan:
    """A series of pages that move towards the same bound. It has low <= key < high left to read."""

    low: bytes
    high: bytes | None
    reverse: bool
    ends_at: float = 0.0
    records: int = 0
    considered: bool = False
    buckets: tuple[int, ...] = ()

    @property
    def active(self) -> bool:
        return time.monotonic() < self.ends_at

    def leads_to(self, low: bytes, high: bytes | None, reverse: bool) -> bool:
        """Whether a page of this range may be a later page of the scan. Other replicas serve those in between."""
        if reverse != self.reverse or not self.active:
            return False
        if reverse:
            has_advanced = high is not None and (self.high is None or high < self.high)
            return low == self.low and has_advanced
        return high == self.high and low > self.low


class _SortedCopy:
    """The small records with low <= key < high, as they are stored, in buckets of adjacent keys.

    Args:
        records, size: the number and total size of all records in the store.
    """

    def __init__(self, directory: Path, low: bytes, high: bytes | None, records: int, size: int) -> None:
        self.ready = False
        self.loaded: dict[int, dict[bytes, bytes]] = {}
        self._low = low
        self._high = ABOVE_KEYS if high is None else high
        self._records = records
        self._size = size
        self._file = tempfile.TemporaryFile(dir=directory)  # noqa: SIM115  # `close` closes it
        self._length = 0
        self._starts: list[bytes] = []
        """Where each bucket after the first begins. The first and the last are outside the range, and stay empty."""
        self._tails: list[tuple[int, int]] = []
        """The offset and length of each bucket's last chunk."""
        self._changed = bytearray(min(CHANGED_SLOTS_MAX, 8 * records))
        """A single-hash Bloom filter of the keys that have been written since the copy began."""

    @property
    def closed(self) -> bool:
        return self._file.closed

    def close(self) -> None:
        self.ready = False
        self.loaded.clear()
        with contextlib.suppress(OSError):
            self._file.close()

    def changed(self, keys: Iterable[bytes]) -> None:
        changed = self._changed
        slots = len(self._changed)
        for key in keys:
            changed[hash(key) % slots] = 1

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's stored record if its bucket is loaded and the record is still current."""
        bucket = self.loaded.get(bisect_right(self._starts, key))
        if bucket is None or self._changed[hash(key) % len(self._changed)]:
            return None
        return bucket.get(key)

    def buckets_of(self, scan: _Scan) -> tuple[int, ...]:
        """Returns the bucket that a scan has reached, and the next one."""
        last = len(self._starts)
        if scan.reverse:
            current = last if scan.high is None else bisect_left(self._starts, scan.high)
            following = current - 1
        else:
            current = bisect_right(self._starts, scan.low)
            following = current + 1
        if 0 <= following <= last:
            return current, following
        return (current,)

    def build(self, engine: Callable[[], Engine]) -> Iterator[int]:
        """Makes the copy `ready`, unless its range is too small. Yields the number of records read in each step."""
        buckets = min(BUCKETS_MAX, self._records // BUCKET_KEYS + 1)
        sample: list[bytes] = []
        for entries in _steps(engine):  # Token order is random with respect to key order.
            sample += [place[KEY] for place, _ in entries]
            yield len(entries)
            if len(sample) >= SAMPLE_KEYS * buckets:
                break

        inside = sorted(key for key in sample if self._low <= key < self._high)
        if not inside or len(inside) * RANGE_SHARE < len(sample):
            return

        spacing = max(1, len(sample) // buckets)
        starts = [self._low, *inside[spacing::spacing], self._high]
        self._starts = starts
        buffers: list[dict[bytes, bytes]] = [{} for _ in range(len(starts) + 1)]
        self._tails = [(0, 0)] * len(buffers)
        chunk_keys = max(16, BUFFER_BYTES * self._records // self._size // len(buffers))

        for entries in _steps(engine):
            for place, record in entries:
                # A reference to a value file changes without a write of its key.
                if len(record) <= RECORD_BYTES_MAX and record[0] != MARK:
                    key = place[KEY]
                    buffers[bisect_right(starts, key)][key] = record
            self._append(buffers, chunk_keys)
            yield len(entries)

        self._append(buffers, 1)
        self._file.flush()
        self.ready = True

    def _append(self, buffers: list[dict[bytes, bytes]], least: int) -> None:
        """Appends the buffers that have at least this many records to their buckets."""
        buffers[0].clear()
        buffers[-1].clear()
        for at, buffer in enumerate(buffers):
            if len(buffer) >= least:
                length = self._file.write(msgspec.msgpack.encode((self._tails[at], buffer)))
                self._tails[at] = self._length, length
                self._length += length
                buffer.clear()

    async def load(self, at: int) -> None:
        """Loads a bucket. Raises OSError, msgspec.DecodeError."""
        bucket: dict[bytes, bytes] = {}
        offset, length = self._tails[at]
        pause_at = BUCKET_KEYS
        while length and self.ready:
            chunk = system.read_at(self._file.fileno(), length, offset)
            previous_chunk, records = _CHUNK.decode(chunk)
            offset, length = previous_chunk
            bucket |= records
            if len(bucket) > pause_at:
                pause_at += BUCKET_KEYS
                await asyncio.sleep(0)
        if self.ready:
            self.loaded[at] = bucket


def _steps(engine: Callable[[], Engine]) -> Iterator[list[tuple[bytes, bytes]]]:
    """Yields all entries in token order. No iterator stays open between steps (storage/rocksdb/scan.py)."""
    start = b""
    while entries := list(islice(walk_briefly(engine().db, start, NO_FILL_CACHE), STEP_KEYS)):
        yield entries
        start = entries[-1][0] + b"\0"


class ReadAhead:
    """Detects the long scans of one store, and keeps a copy for one of them at a time. Other scans may use it too.

    Args:
        cipher: decrypts encrypted records, which stay encrypted in the copy.
    """

    def __init__(self, supervisor: EngineSupervisor, cipher: RecordCipher | None) -> None:
        self._supervisor = supervisor
        self._directory = supervisor.directory
        self._cipher = cipher
        self._verify = verify if cipher is None else cipher.verify
        self._scans: list[_Scan] = []
        self._copy: _SortedCopy | None = None
        self._progress = asyncio.Event()

    def get(self, key: bytes) -> bytes | None:
        """Returns a key's record if it has been read ahead."""
        if self._copy is None:
            return None
        stored = self._copy.get(key)
        if stored is None:
            return None
        try:
            return self._verify(key, stored)
        except StorageCorrupt:
            return None  # The store may have a sound record, or one under a newer data key.

    def clear(self) -> None:
        """Stops using the current copy."""
        if self._copy is not None:
            self._copy.close()

    def changed(self, batch: RecordBatch) -> None:
        """Must be called before a batch is written."""
        if self._copy is not None:
            self._copy.changed(chain(batch.records, batch.purges))

    async def follow(self, low: bytes, high: bytes | None, reverse: bool, read: Callable[[], Awaitable[Page]]) -> Page:
        """Returns the page that `read` reads from this range, after loading its records if they have been copied."""
        earlier = [scan for scan in self._scans if scan.leads_to(low, high, reverse)]
        scan = max(earlier, key=attrgetter("records")) if earlier else _Scan(low, high, reverse)
        scan.low = low
        scan.high = high
        if scan.records >= LONG_KEYS:
            await self._load(scan)
        page = await read()
        scan.records += len(page.items)
        scan.ends_at = 0.0 if page.complete else time.monotonic() + IDLE_S
        if not earlier and not page.complete:
            others = sorted(self._active(), key=attrgetter("records"), reverse=True)
            self._scans = [*others[: SCANS_MAX - 1], scan]
        if scan.records >= LONG_KEYS:
            self._progress.set()
        return page

    def _active(self) -> list[_Scan]:
        return [scan for scan in self._scans if scan.active]

    async def _load(self, scan: _Scan) -> None:
        copy = self._copy
        if copy is None or not copy.ready:
            return
        scan.buckets = copy.buckets_of(scan)
        needed = {at for each in self._active() for at in each.buckets}
        for at in copy.loaded.keys() - needed:
            del copy.loaded[at]
        try:
            for at in scan.buckets:
                if at not in copy.loaded:
                    await copy.load(at)
        except (OSError, msgspec.DecodeError) as error:
            _log.info("read_ahead_failed", error=str(error))
            copy.close()

    async def run(self) -> None:
        """Makes copies for long scans until cancelled."""
        self._progress = asyncio.Event()  # The store may have been reopened in another event loop.
        while True:
            self._progress.clear()
            for scan in self._active():
                if not scan.considered and scan.records >= LONG_KEYS:
                    try:
                        await self._consider(scan)
                    except Exception as error:  # noqa: BLE001  # The scan itself reports the store's faults.
                        scan.considered = True
                        _log.info("read_ahead_failed", error=str(error))
            await self._progress.wait()

    async def _consider(self, scan: _Scan) -> None:
        """Makes a copy if that is worthwhile, and keeps it until the scan ends."""
        engine = self._supervisor.writable_engine()
        records, size = versions_of(engine)
        if scan.records * LONG_SHARE < records:
            return

        scan.considered = True
        fits = engine.cache_bytes < size <= min(records * RECORD_BYTES_MAX, BUCKETS_MAX * BUCKET_BYTES_MAX)
        if not fits or not self._has_room(size):
            return
        if self._cipher is not None and not self._cipher.whole:
            return  # While a store is being encrypted, a copy would spread its plaintext records.

        copy = _SortedCopy(self._directory, scan.low, scan.high, records, size)
        self._copy = copy
        try:
            steps = copy.build(self._supervisor.writable_engine)
            work = 0
            while scan.active and not copy.closed and self._has_room(size):
                self._progress.clear()
                if copy.ready or work > PACE * scan.records:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(CHECK_S):
                            await self._progress.wait()
                    continue

                step = next(steps, None)
                if step is not None:
                    work += step
                    await asyncio.sleep(0)
                elif not copy.ready:  # The scan's range is too small for a copy.
                    return
        finally:
            self._copy = None
            copy.close()
            self._progress.set()  # Another scan may be waiting for its turn.

    def _has_room(self, size: int) -> bool:
        return not self._supervisor.lacks_space and shutil.disk_usage(self._directory).free >= FREE_BYTES + 2 * size
