"""Reads the keys of a column family in bounded steps, however many of its keys have been purged.

A purged key leaves a deletion marker until a compaction removes it, and an iterator skips a run of markers in one call
that holds the GIL. RocksDB can give up after a number of markers, but does not say how far it got. The cursor then
bisects the range, until the run in each part is short enough.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Generator, Iterator
from time import monotonic

from agi.core.dht.storage.rocksdb.engine import KEYS, Engine
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.library import ReadOptions
from agi.core.dht.types import KEY_BYTES_MAX

ABOVE_KEYS = b"\xff" * 2048
STEP_S = 0.005
"""A step starts no further read after this time."""
SKIPPED_MAX = 32_768
"""The longest run of markers that one read skips (10 to 20 ms)."""
SKIPPED_BACK_MAX = 1024
"""After this many markers, a reverse scan checks whether it has left its range. It cannot bound its iterator, because
rocksdict's `set_iterate_lower_bound` sets the upper bound instead."""
PROBED_MAX = 16
"""Skipping this many markers shows cheaply that a part of a range has some."""
_UNLIMITED = 0


class _Stop(enum.Enum):
    """Why a read has stopped."""

    PAUSED = enum.auto()
    END = enum.auto()
    MARKERS = enum.auto()


class KeyCursor:
    """A position in the keys with start <= key < end. It keeps no iterator open between steps.

    Attributes:
        start, end: the range that is left. Once `start` has moved, it ends in a zero byte.
        is_done: whether the range has no further keys.
    """

    def __init__(
        self,
        engine: Callable[[], Engine],
        start: bytes,
        end: bytes | None,
        *,
        reverse: bool = False,
        family: str = KEYS,
    ) -> None:
        self._family = family
        self.start = start
        self.end = ABOVE_KEYS if end is None else end
        self.is_done = False
        self._engine = engine
        self._reverse = reverse
        self._crossing: Iterator[None] = iter(())
        """Moves the cursor across a long run of markers, and yields between its reads."""
        self._skipped_max = SKIPPED_BACK_MAX if reverse else SKIPPED_MAX

    def step(self, limit: int) -> list[bytes]:
        """Returns up to `limit` further keys, and none while it crosses purged ones. Raises StorageError kinds."""
        until = monotonic() + STEP_S
        for _ in self._crossing:
            if monotonic() > until:
                return []
        if self.is_done:
            return []

        keys, stop = self._read(self.start, self.end, self._skipped_max, limit, reverse=self._reverse)
        if keys and self._reverse:
            self.end = keys[-1]
        elif keys:
            self.start = keys[-1] + b"\0"

        self.is_done = stop is _Stop.END
        if stop is _Stop.MARKERS:
            self._crossing = self._cross_back() if self._reverse else self._cross()
        return keys

    def _cross(self) -> Iterator[None]:
        """Advances `start` until the next key is within reach of one read."""
        ends = [self.end]
        stop = _Stop.MARKERS
        while stop is not _Stop.PAUSED:
            if stop is _Stop.MARKERS:
                middle = yield from self._bisect(self.start, ends[-1])
                if middle is None:
                    self._skipped_max = _UNLIMITED
                    return
                ends.append(middle)
            elif len(ends) > 1:
                self.start = ends.pop()
                yield
            else:
                self.is_done = True
                return
            _, stop = self._read(self.start, ends[-1], SKIPPED_MAX)

    def _bisect(self, low: bytes, high: bytes) -> Generator[None, None, bytes | None]:
        """Returns a bound that divides the run of markers after `low`, or None if the range is too narrow for one."""
        middle = _between(low, high)
        narrowed = middle
        while narrowed is not None:  # The keys may share a long prefix, which leaves most halves empty.
            yield
            middle = narrowed
            if not self._begins_with_markers(low, middle):
                low = middle
            elif not self._begins_with_markers(middle, high):
                high = middle
            else:
                break
            narrowed = _between(low, high)
        return middle

    def _cross_back(self) -> Iterator[None]:
        """Lowers `end` until the next key is within reach of one read. Only forward reads can be bounded, so it
        searches for the last key with those."""
        found = yield from self._first_key_from(self.start)
        if found is None:
            self.is_done = True
            return
        if self._skipped_max < SKIPPED_MAX:
            self._skipped_max = SKIPPED_MAX
            return

        while self._begins_with_markers(self.start, self.end, reverse=True):
            middle = _between(found, self.end)
            if middle is None:
                self._skipped_max = _UNLIMITED
                return
            later = yield from self._first_key_from(middle)
            if later is None:
                self.end = middle
            else:
                found = later

    def _first_key_from(self, start: bytes) -> Generator[None, None, bytes | None]:
        cursor = KeyCursor(self._engine, start, self.end, family=self._family)
        while not cursor.is_done:
            yield
            for key in cursor.step(1):
                return key
        return None

    def _begins_with_markers(self, start: bytes, end: bytes, *, reverse: bool = False) -> bool:
        _, stop = self._read(start, end, PROBED_MAX, reverse=reverse)
        return stop is _Stop.MARKERS

    def _read(
        self, start: bytes, end: bytes, skipped_max: int, limit: int = 1, *, reverse: bool = False
    ) -> tuple[list[bytes], _Stop]:
        engine = self._engine()
        options = ReadOptions()
        options.set_iterate_upper_bound(end)
        options.set_max_skippable_internal_keys(skipped_max)

        until = monotonic() + STEP_S
        keys: list[bytes] = []
        try:
            iterator = engine.family(self._family).iter(options)
            try:
                if reverse:
                    iterator.seek_to_last()
                else:
                    iterator.seek(start)

                while iterator.valid():
                    key = iterator.key()
                    if key < start:
                        break
                    keys.append(key)
                    if len(keys) >= limit or monotonic() > until:
                        return keys, _Stop.PAUSED
                    if reverse:
                        iterator.prev()
                    else:
                        iterator.next()
                iterator.status()
            finally:
                del iterator  # A traceback would keep it alive, and with it the directory lock.
        except Exception as error:
            if not has_skipped_too_many(error):
                raise as_storage_error(error, "a scan failed") from error
            if skipped_max == SKIPPED_MAX and self._family == KEYS:
                engine.skipped_markers += skipped_max
            return keys, _Stop.MARKERS
        return keys, _Stop.END


def has_skipped_too_many(error: Exception) -> bool:
    """Whether an iterator has given up at a run of markers."""
    return str(error).startswith("Result incomplete")


def _between(low: bytes, high: bytes) -> bytes | None:
    r"""Returns a bound about halfway between two others, or None if no key is long enough to tell them apart.

    >>> _between(b"job:1", b"job:5"), _between(b"a", b"b"), _between(b"a", b"a\0\0")
    (b'job:3\x00', b'a\x80\x00', None)
    """
    size = KEY_BYTES_MAX + 1
    first, last = (int.from_bytes(bound[:size].ljust(size, b"\0")) for bound in (low, high))
    if last - first < 2:
        return None
    return ((first + last) // 2).to_bytes(size).rstrip(b"\0") + b"\0"
