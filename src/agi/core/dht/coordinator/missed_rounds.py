"""Tracks the writes under consensus that replicas have missed, for the replication lag.

These writes get no hints. Anti-entropy repair delivers them, so a replica counts as behind until a repair that began
after its last missed write has completed.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

from agi.core.dht.runtime.clock import Clock


@dataclass(slots=True)
class _MissedPeriod:
    """The period in which a replica missed writes. `first` and `last` are monotonic times. `overdue_request` is the id
    of the last request if the replica has only been slow to answer, and otherwise None."""

    since_ms: int
    first: float
    last: float
    overdue_request: int | None


class MissedRounds:
    """The writes under consensus that this coordinator sent, and that some replica has not acknowledged.

    Attributes:
        repaired_at: returns the monotonic time up to which repair has brought a replica up to date.
    """

    def __init__(self, clock: Clock) -> None:
        self.repaired_at: Callable[[str], float] = lambda replica: -math.inf
        self._clock = clock
        self._gaps: dict[str, _MissedPeriod] = {}

    def add(self, replica: str, overdue: int | None = None) -> None:
        """Records a missed write. `overdue` is the id of its request if the replica may still answer."""
        now = self._clock.monotonic()
        gap = self._gaps.get(replica)
        if gap is None or gap.last < self.repaired_at(replica):
            self._gaps[replica] = _MissedPeriod(self._clock.wall_ms(), now, now, overdue)
        else:
            gap.last = now
            if gap.overdue_request is not None:  # Otherwise it has missed a write that no late reply makes up for.
                gap.overdue_request = overdue

    def note_late_reply(self, replica: str, request: int) -> None:
        """Records an acknowledgement that came after its deadline. A replica handles its requests in order."""
        gap = self._gaps.get(replica)
        if gap is not None and gap.overdue_request == request:
            del self._gaps[replica]

    def since_ms(self) -> int | None:
        """Returns the time of the oldest write that a replica still lacks, or None."""
        times = []
        for replica, gap in list(self._gaps.items()):
            repaired = self.repaired_at(replica)
            if gap.last < repaired:
                del self._gaps[replica]
            else:
                times.append(gap.since_ms + round(1000 * max(0.0, repaired - gap.first)))
        return min(times, default=None)
