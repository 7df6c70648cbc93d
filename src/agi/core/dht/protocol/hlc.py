"""Hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014): 48 bits of milliseconds, 16 of counter.

A coordinator stamps every write with `tick`, and every version that a node sees goes through `observe`. A write that
begins after another was acknowledged therefore has the greater version. The clock never goes back, whatever the wall
clock does.

>>> clock = HLC()
>>> a = clock.tick(now_ms=1000); b = clock.tick(now_ms=999)
>>> a < b, physical_ms(b)
(True, 1000)
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf

import xxhash

COUNTER_BITS = 16
HLC_MAX = (1 << 64) - 1


def physical_ms(hlc: int) -> int:
    return hlc >> COUNTER_BITS


def from_ms(ms: int) -> int:
    return ms << COUNTER_BITS


def node_hash(node_id: str) -> int:
    """Returns the 32-bit hash that identifies a node in versions. It must be unique in the cluster, which is checked
    when the node first starts."""
    return int(xxhash.xxh32_intdigest(node_id.encode()))


def writer_id(node_id: str, boot: int) -> int:
    """Returns a 64-bit id of a node's process, which breaks ties between writes with equal timestamps. It includes the
    boot counter, so that no version is reused after a crash with the clock set back (V1)."""
    return (node_hash(node_id) << 32) | (boot & 0xFFFFFFFF)


def clock_bounds(others_ms: Sequence[float], skew_ms: int) -> tuple[float, float]:
    """Returns the (lowest, highest) time to which a node clamps its wall clock, given the other nodes' clocks. The
    clock may be at most half the allowed skew ahead of their median, and at most half the skew behind the majority, so
    that they accept its versions.

    >>> clock_bounds([3600, 3601], 10), clock_bounds([3600], 10), clock_bounds([], 10)
    ((3595.0, 3606.0), (-inf, 3605.0), (-inf, inf))
    """
    if not others_ms:
        return -inf, inf
    known = sorted(others_ms)
    tolerance = skew_ms / 2
    majority = (len(known) + 1) // 2 + 1  # Of all nodes, including this one.
    lowest = known[-majority] - tolerance if majority <= len(known) else -inf
    highest = known[len(known) // 2] + tolerance
    return lowest, highest


class HLC:
    """A node's hybrid logical clock. `last` is the highest version that it has issued or observed."""

    def __init__(self, last: int = 0) -> None:
        self.last = last

    def tick(self, now_ms: int, count: int = 1) -> int:
        """Reserves `count` consecutive versions above all that were seen. Returns the first."""
        first = max(now_ms << COUNTER_BITS, self.last + 1)
        self.last = first + count - 1
        return first

    def observe(self, hlc: int) -> None:
        if hlc > self.last:
            self.last = hlc

    def limit(self, now_ms: int, skew_ms: int) -> int:
        """Returns the highest version acceptable for a new write: at most `skew_ms` ahead of the wall clock or of the
        newest observed version."""
        return max(now_ms << COUNTER_BITS, self.last) + (skew_ms << COUNTER_BITS)
