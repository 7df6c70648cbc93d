"""Caches recently used records, so that reads and version checks of warm keys do not go to RocksDB.

The cache approximates LRU with two generations of plain dicts, which share no keys. Using a record promotes it to the
young generation. When the two exceed the budget, records are evicted from the old one, and once that is empty the young
one replaces it. Most entries thus get a second chance, without the cost of a recency list. Eviction starts in the
middle of the old generation, because the records touched first are the most frequently used, and those touched last are
the most recently used.

For large records and streamed ones only the header is cached, which is enough to compare versions. Headers and scanned
records have small separate sections, so rescanning a prefix is cheap, and neither a long scan nor rebalancing evicts
the working set.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain
from typing import Protocol

from agi.core.dht.protocol.formats.record import HEADER

RECORD_BYTES_MAX = 8 * 1024
"""Larger records have only their headers cached. They are slow to read anyway, and would evict many small records."""
ENTRY_OVERHEAD_BYTES = 210
"""The memory overhead per entry: two object headers, a dict slot at the lowest load factor, and an average key."""
SHARE = 8
"""Scanned records and headers each get the budget divided by this."""


class Ahead(Protocol):
    """The current records that a long scan has read ahead (storage/rocksdb/read_ahead.py)."""

    def get(self, key: bytes, /) -> bytes | None: ...

    def clear(self) -> None: ...


class RecordCache:
    """A record cache of at most `bytes_max` bytes.

    `young` is public for the hot path: `list(map(cache.young.get, keys))`.
    """

    __slots__ = (
        "_ahead",
        "_budget",
        "_heads_max",
        "_old",
        "_old_keys",
        "_room",
        "_scanned",
        "_scanned_bytes_max",
        "_scanned_room",
        "heads",
        "young",
    )

    def __init__(self, bytes_max: int, ahead: Ahead | None = None) -> None:
        self._ahead: Ahead = dict[bytes, bytes]() if ahead is None else ahead
        self._scanned_bytes_max = bytes_max // SHARE
        self._heads_max = bytes_max // SHARE // (HEADER + ENTRY_OVERHEAD_BYTES)
        self._budget = bytes_max - 2 * (bytes_max // SHARE)
        self.clear()

    def clear(self) -> None:
        self._ahead.clear()
        self._room = self._budget
        self.young: dict[bytes, bytes] = {}
        self._old: dict[bytes, bytes] = {}
        self._old_keys: Iterator[bytes] = iter(())
        self.heads: dict[bytes, bytes] = {}
        self._forget_scanned()

    def _forget_scanned(self) -> None:
        self._scanned: dict[bytes, bytes] = {}
        self._scanned_room = self._scanned_bytes_max

    def __len__(self) -> int:
        """The number of entries. A record that was both scanned and read counts twice."""
        return len(self.young) + len(self._old) + len(self._scanned) + len(self.heads)

    def old(self, key: bytes) -> bytes | None:
        """Looks up a record outside the young generation. The caller promotes it with `put` if it uses it."""
        return self._old.get(key) or self._scanned.get(key) or self._ahead.get(key)

    def missing(self, keys: Iterable[bytes], *, values: bool) -> list[bytes]:
        """Returns the keys that have no cached record. Without `values`, a cached header suffices."""
        missing = [key for key in keys if key not in self.young and self.old(key) is None]
        return missing if values else [key for key in missing if key not in self.heads]

    def put_scanned(self, key: bytes, record: bytes) -> None:
        """Caches a small record that a scan has just read from the store."""
        size = len(record) + ENTRY_OVERHEAD_BYTES
        if len(record) > RECORD_BYTES_MAX or size > self._scanned_bytes_max:
            return
        if size > self._scanned_room:
            self._forget_scanned()
        self.heads.pop(key, None)
        self._scanned[key] = record
        self._scanned_room -= size

    def put(self, records: Mapping[bytes, bytes]) -> None:
        """Caches these records, replacing any older ones for the same keys."""
        young = self.young
        old = self._old
        heads = self.heads
        room = self._room
        large: dict[bytes, bytes] = {}

        for key, record in records.items():
            size = len(record)
            if size > RECORD_BYTES_MAX:
                large[key] = record
                continue

            if heads:
                heads.pop(key, None)
            before = young.get(key)
            if before is None and old:
                before = old.pop(key, None)
            if before is None:
                room -= size + ENTRY_OVERHEAD_BYTES
            else:
                room -= size - len(before)
            young[key] = record

        too_much = self._room - room > self._budget
        self._room = room
        if too_much:  # These records alone would evict everything else.
            self.drop(records)
        if large:
            self.put_headers(large)
        if self._room < 0:
            self._make_room()

    def _make_room(self) -> None:
        while self._room < 0:
            key = next(self._old_keys, None)
            if key is None:
                self._age()
                continue
            record = self._old.pop(key, None)
            if record is not None:
                self._room += len(record) + ENTRY_OVERHEAD_BYTES

    def _age(self) -> None:
        """Makes the young generation the old one, and orders its keys for eviction."""
        self._old = self.young
        self.young = {}
        keys = list(self._old)
        middle = len(keys) // 2
        self._old_keys = chain(keys[middle:], reversed(keys[:middle]))
        # Some scanned records are stale, and the newer ones that shadow them can now be evicted.
        self._forget_scanned()

    def put_headers(self, records: Mapping[bytes, bytes]) -> None:
        """Like `put`, but caches only the headers."""
        self.drop(records)
        if len(self.heads) + len(records) > self._heads_max:
            self.heads.clear()
        if len(records) <= self._heads_max:
            self.heads |= {key: record[:HEADER] for key, record in records.items()}

    def drop(self, keys: Collection[bytes]) -> None:
        for generation in (self.young, self._old):
            for key in generation.keys() & keys:
                self._room += len(generation.pop(key)) + ENTRY_OVERHEAD_BYTES
        for section in (self._scanned, self.heads):
            for key in section.keys() & keys:
                del section[key]
