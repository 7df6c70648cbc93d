"""An index of watched key ranges that finds all ranges containing a key.

A range is a single key or a prefix, so two ranges are either disjoint or nested. Their bounds divide the key space into
intervals. Each interval points to the innermost range that contains it, and each range to the next enclosing one. A
single binary search therefore finds all ranges of a key.

>>> ranges = Ranges()
>>> plans, plan = ranges.add(b"plan:", b"plan;"), ranges.add(b"plan:7", b"plan:7\\0")
>>> ranges.around(b"plan:7") is plan, plan.outer is plans, ranges.around(b"plan:8") is plans, ranges.around(b"job:1")
(True, True, True, None)
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from typing import Any

from agi.core.dht.protocol.access import RESERVED, before_reserved, prefix_end
from agi.core.dht.types import KEY_BYTES_MAX


def of_key(key: bytes) -> tuple[bytes, bytes]:
    """Returns the range of a single key."""
    return key, key + b"\0"


def of_prefix(prefix: bytes) -> tuple[bytes, bytes]:
    """Returns the (start, end) bounds of the keys with this prefix, excluding the keys that the cluster reserves for
    itself."""
    return prefix, before_reserved(prefix_end(prefix))


def is_range(start: bytes, end: bytes) -> bool:
    """Whether these bounds are those of a key or a prefix that clients may use."""
    return start < end <= RESERVED and len(start) <= KEY_BYTES_MAX and end in (of_key(start)[1], of_prefix(start)[1])


class Range:
    """Keys with start <= key < end.

    Attributes:
        outer: the smallest range that encloses it.
        watchers: the caller's watchers of this range, in insertion order.
    """

    __slots__ = ("end", "outer", "start", "watchers")

    def __init__(self, start: bytes, end: bytes) -> None:
        self.start = start
        self.end = end
        self.outer: Range | None = None
        self.watchers: dict[Any, None] = {}


class Ranges:
    """A set of disjoint or nested key ranges.

    Attributes:
        bounds: the sorted start keys of the intervals. The first interval has no lower bound.
        inner: for each interval, the innermost range that contains it.
    """

    def __init__(self) -> None:
        self.bounds: list[bytes] = []
        self.inner: list[Range | None] = [None]

    def around(self, key: bytes) -> Range | None:
        """Returns the innermost range that holds a key."""
        return self.inner[bisect_right(self.bounds, key)]

    def add(self, start: bytes, end: bytes) -> Range:
        """Adds a range that is not there yet."""
        fresh = Range(start, end)
        first = self._cut(start)
        last = self._cut(end)
        # If another range begins here too, the smaller one is within the larger one.
        outer = self.inner[first]
        while outer is not None and _holds(fresh, outer):
            outer = outer.outer
        fresh.outer = outer
        for place in range(first, last):
            inner = self.inner[place]
            if inner is outer:
                self.inner[place] = fresh
                continue
            while inner is not None and inner.outer is not outer and inner is not fresh:
                inner = inner.outer
            if inner is not None and inner is not fresh:
                inner.outer = fresh
        return fresh

    def remove(self, gone: Range) -> None:
        first = bisect_right(self.bounds, gone.start)
        last = bisect_right(self.bounds, gone.end)
        for place in range(first, last):
            inner = self.inner[place]
            if inner is gone:
                self.inner[place] = gone.outer
                continue
            while inner is not None and inner.outer is not gone and inner is not gone.outer:
                inner = inner.outer
            if inner is not None and inner is not gone.outer:
                inner.outer = gone.outer
        self._join(gone.end)
        self._join(gone.start)

    def _cut(self, at: bytes) -> int:
        """Makes the key `at` a boundary in the sorted list that divides the key space among watched ranges. Returns the
        index of the interval that starts there."""
        place = bisect_left(self.bounds, at)
        if place == len(self.bounds) or self.bounds[place] != at:
            self.bounds.insert(place, at)
            self.inner.insert(place + 1, self.inner[place])
        return place + 1

    def _join(self, at: bytes) -> None:
        """Removes the interval boundary at this key if both sides now belong to the same watched range."""
        place = bisect_left(self.bounds, at)
        if self.inner[place] is self.inner[place + 1]:
            del self.bounds[place], self.inner[place + 1]


def _holds(outer: Range, inner: Range) -> bool:
    return outer.start <= inner.start and inner.end <= outer.end
