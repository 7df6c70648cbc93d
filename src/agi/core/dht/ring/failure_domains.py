"""Spreads a preference list over zones and racks.

Each step takes the next node, clockwise, whose zone has been used least and, among those, whose rack has. Call these
two counts the step's rank. The sequence of ranks depends only on the sizes of the racks, so it is computed once, and a
lookup costs the same however many racks there are.

Equivalently, number the nodes of each rack by position, then those of each zone by (number in rack, position), and sort
all by (number in zone, number in rack, position). Moving one node to the front therefore moves no other node up.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from agi.core.dht.types import Node


class FailureDomains:
    """The zones and racks of a ring's nodes, which it identifies by their indexes."""

    def __init__(self, nodes: Sequence[Node]) -> None:
        self._zones = [node.metadata.get("zone", "") for node in nodes]
        self._racks = [(node.metadata.get("zone", ""), node.metadata.get("rack", "")) for node in nodes]
        numbers: dict[str, list[int]] = {}
        for (zone, _), size in Counter(self._racks).items():
            numbers.setdefault(zone, []).extend(range(size))
        self._ranks = sorted(rank for in_racks in numbers.values() for rank in enumerate(sorted(in_racks)))
        levels: list[Sequence[object]] = [self._zones, self._racks]
        self._widest = next((level for level in levels if len({*level}) > 1), range(len(nodes)))
        """Each node's widest failure domain of which there are several: its zone, its rack, or itself."""
        self._widest_count = len({*self._widest})

    def has_distinct_racks(self, count: int) -> bool:
        """Whether the first `count` nodes of every preference list are in different racks."""
        return not any(in_rack for _, in_rack in self._ranks[:count])

    def choose(self, owners: Sequence[int], start: int, count: int) -> list[int]:
        """Returns the first `count` nodes of the preference list that begins at the point `start`. `owners` has the
        node of each point."""
        firsts: dict[object, int] = {}
        at = start
        points = len(owners)
        distinct = min(count, self._widest_count)
        while len(firsts) < distinct:  # The list begins with one node of each of the widest domains.
            owner = owners[at % points]
            firsts.setdefault(self._widest[owner], owner)
            at += 1
        chosen = list(firsts.values())
        if distinct == count:
            return chosen

        zones = [self._zones[each] for each in chosen]
        racks = [self._racks[each] for each in chosen]
        for in_zone, in_rack in self._ranks[distinct:count]:
            at = start
            owner = owners[at % points]
            while (
                owner in chosen
                or zones.count(self._zones[owner]) != in_zone
                or racks.count(self._racks[owner]) != in_rack
            ):
                at += 1
                owner = owners[at % points]
            chosen.append(owner)
            zones.append(self._zones[owner])
            racks.append(self._racks[owner])
        return chosen
