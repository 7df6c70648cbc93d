r"""A cache of key ranges without live records, which lets scans skip over tombstones.

A queue keeps deleting its first key, and each tombstone stays for minutes, so every scan would otherwise read all of
them again. The cache is kept in memory, and a clean stop saves it (repair/saved_trees.py).

A gap asserts that every record with low <= key < high is dead: deleted or expired, whether or not under consensus. A
write that may make a key live splits the gap around it (`touch`).

>>> gaps = Gaps()
>>> gaps.add(Gap(b"job:", b"job:7", 700))
>>> gaps.touch({b"job:5": b""})
>>> gaps.at(b"job:2").high, gaps.at(b"job:5"), gaps.before(b"job:7").low
(b'job:5', None, b'job:5\x00')
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from agi.core.dht.protocol.formats.record import FLAGS, REGISTERED_BYTE, SHRUNK, TOMBSTONE

KEYS_LEAST = 32
"""A key range with fewer deleted or expired records than this is not worth caching for scans to skip, unless it
connects two cached ranges."""
KEYS_MAX = 1024
"""Adjacent ranges of dead keys are merged up to this many records. The limit bounds how much the next scan must reread
after a write into one range."""
GAPS_MAX = 10_000


class Gap(NamedTuple):
    """A key range (low <= key < high) in which every record is deleted or expired, so that scans can skip it.

    Attributes:
        keys: the approximate number of those records.
        registers: the sum of the checksums of its deleted keys that are under consensus, or 0 if it has none. Scans
            compare it between replicas (R9).
        expires_ms: the time by which all of its expiring records had expired. Needed because a clock may be set back.
        registers_expire_ms: the same for its keys under consensus that are expired rather than deleted, or 0.
    """

    low: bytes
    high: bytes
    keys: int
    registers: int = 0
    expires_ms: int = 0
    registers_expire_ms: int = 0


class Gaps:
    """One replica's cache of key ranges that contain only deleted or expired records, which scans can skip.

    Attributes:
        awake: whether any range is cached or a scan is running. Only then must writes be reported to `touch`.
    """

    def __init__(self) -> None:
        self._lows: list[bytes] = []
        self._gaps: list[Gap] = []
        self._walks: list[dict[bytes, bytes]] = []
        self.awake = False

    def __len__(self) -> int:
        return len(self._gaps)

    def __iter__(self) -> Iterator[Gap]:
        return iter(self._gaps)

    def reset(self, gaps: Iterable[Gap] = ()) -> None:
        """Replaces the cached ranges with `gaps`, which must be sorted. Scans that are already running will add nothing
        to the cache when they end, because their findings may be stale."""
        self._gaps = list(gaps)
        self._walks = []
        self._lows = [gap.low for gap in self._gaps]
        self.awake = bool(self._gaps)

    def at(self, key: bytes) -> Gap | None:
        """Returns the cached range of dead keys that contains this key, or None."""
        index = bisect_right(self._lows, key) - 1
        return self._gaps[index] if index >= 0 and key < self._gaps[index].high else None

    def before(self, end: bytes) -> Gap | None:
        """Returns the cached range of dead keys that contains the keys just before `end`, or None. Used by reverse
        scans."""
        index = bisect_left(self._lows, end) - 1
        return self._gaps[index] if index >= 0 and end <= self._gaps[index].high else None

    def begin(self) -> dict[bytes, bytes]:
        """Registers a scan of the store. Returns a dict that collects concurrent writes until `end` is called."""
        written: dict[bytes, bytes] = {}
        self._walks.append(written)
        self.awake = True
        return written

    def end(self, written: dict[bytes, bytes], found: list[Gap]) -> None:
        """Finishes a scan: caches the ranges of dead keys that it `found`, then splits them around the keys `written`
        meanwhile, which the scan may have missed."""
        if not any(walk is written for walk in self._walks):
            return  # The cache was reset during the scan.
        self._walks = [walk for walk in self._walks if walk is not written]
        for gap in found:
            self.add(gap)
        self._split(written)
        self.awake = bool(self._gaps or self._walks)

    def add(self, gap: Gap) -> None:
        """Caches a range of dead keys, replacing any that it overlaps."""
        if gap.low >= gap.high:
            return

        gaps = self._gaps
        lows = self._lows
        # Overlapping ranges are dropped whole, because the counts and checksums of their remainders are unknown.
        first = bisect_right(lows, gap.low)
        last = bisect_left(lows, gap.high)
        if first and gaps[first - 1].high > gap.low:
            first -= 1
        self._remove(first, last)

        # The range absorbs its neighbours on both sides if they are adjacent and small.
        if first:
            merged = joined(gaps[first - 1], gap)
            if len(merged) == 1:
                gap = merged[0]
                first -= 1
                self._remove(first, first + 1)
        if first < len(gaps):
            merged = joined(gap, gaps[first])
            if len(merged) == 1:
                gap = merged[0]
                self._remove(first, first + 1)

        has_neighbours = 0 < first < len(gaps)
        is_bridge = has_neighbours and gaps[first - 1].high == gap.low and lows[first] == gap.high
        if gap.keys < KEYS_LEAST and not is_bridge:
            return

        if len(gaps) >= GAPS_MAX:  # Scans rebuild the ranges that still matter, so no eviction order is kept.
            gaps.clear()
            lows.clear()
            first = 0
        gaps.insert(first, gap)
        lows.insert(first, gap.low)

    def _remove(self, start: int, end: int) -> None:
        del self._gaps[start:end]
        del self._lows[start:end]

    def touch(self, records: Mapping[bytes, bytes]) -> None:
        """Splits the cached ranges of dead keys around keys that were just written and may be live again. An empty
        record means that the key may have changed in any way."""
        for walk in self._walks:
            walk.update(records)
        self._split(records)

    def _split(self, records: Mapping[bytes, bytes]) -> None:
        lows = self._lows
        gaps = self._gaps
        if not lows or not records:
            return
        if min(records) >= gaps[-1].high or max(records) < lows[0]:
            return  # The whole batch lies outside the cached ranges.
        for key, record in records.items():
            index = bisect_right(lows, key) - 1
            if index < 0 or key >= gaps[index].high or is_permanently_dead(record):
                continue
            gap = gaps.pop(index)
            del lows[index]
            if not gap.registers:  # With registers, the checksum sums of the two halves would be unknown.
                half = gap.keys // 2
                self.add(gap._replace(low=key + b"\0", keys=half))
                self.add(gap._replace(high=key, keys=half))


def is_permanently_dead(record: bytes) -> bool:
    """Whether a record can never be readable again, even if the clock is set back: it is a tombstone, or an expired
    record whose value was discarded. Always False for a key under consensus."""
    return bool(record) and record[0] < REGISTERED_BYTE and bool(record[FLAGS] & (TOMBSTONE | SHRUNK))


def joined(left: Gap, right: Gap) -> list[Gap]:
    """Returns two ranges of dead keys merged into one if they are adjacent and small enough, and otherwise both."""
    keys = left.keys + right.keys
    if left.high != right.low or keys > KEYS_MAX:
        return [left, right]
    registers = left.registers + right.registers
    expires_ms = max(left.expires_ms, right.expires_ms)
    registers_expire_ms = max(left.registers_expire_ms, right.registers_expire_ms)
    return [Gap(left.low, right.high, keys, registers, expires_ms, registers_expire_ms)]
