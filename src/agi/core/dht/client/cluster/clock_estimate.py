"""Estimates another machine's clock from readings that may have waited for any time to be sent or read."""

from __future__ import annotations

import math

DRIFT = 1e-4
"""The relative drift between two working clocks. A clock that drifts faster is corrected by its next reading."""
RESOLUTION_S = 0.001


class ClockEstimate:
    """An interval that contains a node's clock, in seconds, as in Cristian's algorithm. Any thread may read it.

    Attributes:
        round_trip_s: the shortest round trip so far. No reading could make the interval narrower.
    """

    def __init__(self) -> None:
        self._known = (0.0, 0.0, 0.0)
        self.round_trip_s = math.inf

    def observe(self, reading: float, took_s: float, now: float) -> None:
        """Adds a reading that was taken within the last `took_s` seconds. It narrows the interval, so a slow reply does
        no harm. It replaces the interval if they contradict each other, because then a clock has been set."""
        low = reading
        high = reading + took_s + RESOLUTION_S
        known_low, known_high = self.bounds(now)
        if known_low <= high and low <= known_high:
            low = max(low, known_low)
            high = min(high, known_high)
        self._known = (low, high, now)  # One assignment, because other threads read it.
        self.round_trip_s = min(self.round_trip_s, took_s)

    def bounds(self, now: float) -> tuple[float, float]:
        """Returns the earliest and the latest that the clock may show, or zeros if it is unknown."""
        low, high, at = self._known
        if not low:
            return 0.0, 0.0
        elapsed_s = now - at
        return low + elapsed_s * (1 - DRIFT), high + elapsed_s * (1 + DRIFT)
