"""The results of lab/scale/run.py, which its table and its plots show."""

from __future__ import annotations

from dataclasses import dataclass

from agi.core.dht.protocol.swim.detector import Pace
from lab.scale.members import Detection, Stalls
from lab.scale.ring import RingResults, Shape


@dataclass(slots=True)
class Scale:
    """The results for one cluster size.

    Attributes:
        stalls: one entry for each stall duration tested at this size, first with Lifeguard and then without.
        took_s: total CPU time of the measurements.
    """

    members: int
    detection: Detection
    stalls: list[Stalls]
    ring: RingResults
    took_s: float

    def stalled(self, still_s: tuple[float, float], lifeguard: bool) -> Stalls | None:
        """Returns the results for this stall duration, or None if it was not tested."""
        return next((each for each in self.stalls if (each.still_s, each.lifeguard) == (still_s, lifeguard)), None)


@dataclass(slots=True)
class ScaleResult:
    """One run: its settings, and the results for each size in ascending order."""

    preset: str
    seed: int
    python: str
    pace: Pace
    shape: Shape
    sizes: list[Scale]
