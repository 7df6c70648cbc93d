"""Lifeguard's local health score, with which a node detects that it is the slow one (Dadgar et al. 2017, LHA-Probe).

To a node that is short of CPU or network, every other member appears to fail. Signs of this raise its score: unanswered
probes, helpers that do not reply, suspicions that it had to refute, and process stalls. Each answered probe lowers the
score. Timeouts and the probe interval are multiplied by 1 + score.

>>> awareness = Awareness(score_max=8)
>>> awareness.add(2); awareness.scale(0.5)
1.5
"""

from __future__ import annotations


class Awareness:
    def __init__(self, score_max: int) -> None:
        self._score_max = score_max
        self.score = 0
        """How strongly this node suspects that it is itself slow, from 0 (healthy) to `score_max`."""

    def add(self, change: int) -> None:
        self.score = min(self._score_max, max(0, self.score + change))

    def scale(self, seconds: float) -> float:
        return seconds * (1 + self.score)
