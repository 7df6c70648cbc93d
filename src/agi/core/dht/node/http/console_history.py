"""The cluster-wide load over the last hour, for the console's charts.

Each node keeps its own history in memory (node/stats.py), and loses it when it restarts or leaves. A time slot for
which some member's report is missing is therefore marked as incomplete.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agi.core.dht.node.stats import SLOT_S, SLOTS
from agi.core.dht.observability.latencies import latencies

WHOLE_SLOT_S = 0.9 * SLOT_S
"""A shorter report is from a node that started during the slot."""
_SUMS = ("reads", "writes", "failed")
_HISTOGRAMS = ("read_latencies", "write_latencies")


class LoadHistory:
    """Adds up the nodes' load in fixed time slots."""

    def __init__(self) -> None:
        self._slots: dict[int, dict[str, Any]] = {}
        self._last: dict[str, int] = {}
        self._members: Sequence[str] = ()
        self._members_since_s = 0.0

    def last(self, name: str) -> int:
        """Returns the last complete time slot for which this node's load has been received."""
        return self._last.get(name, 0)

    def set_members(self, names: Sequence[str], since_ms: int) -> None:
        """Sets the nodes whose reports complete a slot after `since_ms`. The members before that time are unknown."""
        self._members = names
        self._members_since_s = since_ms / 1000
        self._last = {name: slot for name, slot in self._last.items() if name in names}

    def add(self, name: str, work: Sequence[Mapping[str, Any]]) -> None:
        for row in work:
            slot = row["slot"]
            if slot <= self.last(name):
                continue
            if slot not in self._slots:
                has_known_members = slot * SLOT_S >= self._members_since_s
                missing = set(self._members) if has_known_members else None
                self._slots[slot] = {**dict.fromkeys(_SUMS, 0), "missing": missing}
            sums = self._slots[slot]
            for each in _SUMS:
                sums[each] += row[each]
            for each in _HISTOGRAMS:
                sums[each] = [a + b for a, b in zip(sums.get(each, [0] * len(row[each])), row[each], strict=True)]
            if sums["missing"] and row["seconds"] >= WHOLE_SLOT_S:
                sums["missing"].discard(name)
            self._last[name] = slot
        for old in sorted(self._slots)[: -SLOTS + 1]:
            del self._slots[old]

    def series(self, names: Sequence[str]) -> dict[str, Any]:
        """Returns the data of the console's charts: request rates and latencies over time, with None where no node has
        any. The latest points are left out until all of these nodes have reported them."""
        until = min((self._last[name] for name in names if name in self._last), default=max(self._slots, default=0))
        first = min((slot for slot in self._slots if slot > until - SLOTS), default=until + 1)
        slots = range(first, until + 1)
        rows = [self._slots.get(slot) for slot in slots]
        found: dict[str, Any] = {"slot_s": SLOT_S, "at_s": [slot * SLOT_S for slot in slots]}
        found["incomplete"] = [row is None or row["missing"] != set() for row in rows]
        for each in _SUMS:
            found[f"{each}_s"] = [None if row is None else round(row[each] / SLOT_S, 1) for row in rows]
        quantiles = [latencies([] if row is None else [row]) for row in rows]
        for name in ("read_p50_ms", "read_p99_ms", "write_p50_ms", "write_p99_ms"):
            found[name] = [each[name] for each in quantiles]
        return found
