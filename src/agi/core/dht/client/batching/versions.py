"""Assigns versions to plain writes, so that a write is the same at every node that it is sent to.

A version is the highest time that a majority of the given nodes have reached, by their last replies. Every earlier
write was seen by a quorum, so it is usually lower, and otherwise the replicas say so (V2). Neither a single wrong clock
nor the client's own has any effect.
"""

from __future__ import annotations

from collections.abc import Sequence

from agi.core.dht.client.batching.state_machine import Stamp
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.runtime.clock import Clock

ROUND_TRIP_MS_MAX = 400
"""A value may also outlive its TTL by a round trip. A longer one than this was a stall, and not the distance."""
APART_MS = 2500
"""The maximum skew between replicas, and between their versions and wall clocks, at which the client computes a value's
expiry time itself."""
TTL_ERROR_MS = 50
"""The client computes an expiry time only if it knows the replicas' wall clocks to within this time."""
TTL_ERROR_SHARE = 0.01
"""The error that is allowed instead for a long TTL, as a share of it."""


class Versions:
    """The versions of one writer, for use by one thread at a time.

    Attributes:
        last: the highest version that it has assigned, or has been told to exceed.
        sibling: the client's other writer. Its writes may still be in flight after their calls have ended, and must
            lose to later ones.
    """

    def __init__(self, writer: int, clock: Clock) -> None:
        self._writer = writer
        self._clock = clock
        self.last = 0
        self.sibling = self

    def stay_above(self, version: int) -> None:
        self.last = max(self.last, version)

    def jump_above(self, version: int) -> None:
        """Like `stay_above`, for a version that other writers try to exceed too. All would pick the next one."""
        self.stay_above(version + self._writer % 1024)

    def stamp(self, nodes: Sequence[Remote], count: int, ttl_ms: int, now: float) -> Stamp | None:
        """Returns None if the nodes' clocks are unknown, or not known well enough for a TTL. A coordinator then assigns
        the versions."""
        clocks = sorted([node.version_at(now) for node in nodes])
        if not clocks[0]:
            return None
        # The lower median is the highest time that a majority has reached.
        first = max(clocks[(len(clocks) - 1) // 2], self.last + 1, self.sibling.last + 1)
        expires_ms = 0
        if ttl_ms:
            start_ms = self._ttl_start_ms(nodes, ttl_ms, lowest=clocks[0], highest=max(first, clocks[-1]))
            if start_ms is None:
                return None
            expires_ms = start_ms + ttl_ms
        self.last = first + count - 1
        return Stamp(list(range(first, first + count)), self._writer, expires_ms)

    def _ttl_start_ms(self, nodes: Sequence[Remote], ttl_ms: int, *, lowest: int, highest: int) -> int | None:
        """Returns the latest time that any of the nodes may have now, so that a value may outlive its TTL but never
        expires early. Returns None if that time is too uncertain. `lowest` and `highest` bound the versions in use."""
        boottime = self._clock.boottime()
        walls = [node.wall.bounds(boottime) for node in nodes]
        wall_at_least_ms = int(1000 * max([low for low, _ in walls]))
        wall_at_most_ms = int(1000 * max([high for _, high in walls]))
        reached_ms = max(physical_ms(highest), wall_at_least_ms)
        latest_ms = max(reached_ms, wall_at_most_ms)
        excess_ms = latest_ms - reached_ms - max(TTL_ERROR_MS, TTL_ERROR_SHARE * ttl_ms)
        if excess_ms > 0:
            round_trip_ms = min(ROUND_TRIP_MS_MAX, *[1000 * node.wall.round_trip_s for node in nodes])
            if excess_ms > round_trip_ms:
                return None
        skew_ms = latest_ms - min(physical_ms(lowest), wall_at_most_ms)
        if skew_ms > APART_MS:
            return None
        return latest_ms
