"""Latency quantiles: exact for a sorted list, and estimated for a stream without storing samples.

With each sample, the estimate in `Quantile` rises by q times a small step or falls by 1 - q times that step. It
converges to the value that a fraction q of the samples are below (stochastic approximation, Robbins and Monro, 1951).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TypeVar

T = TypeVar("T")

STEP = 0.05
"""The fraction by which one sample can move a running quantile estimate. A larger value adapts faster but is
noisier."""
FAR_S = 0.01
"""A node whose shortest round trip is this much longer than another's is at another site."""


def nearest(candidates: Sequence[T], round_trip_s: Callable[[T], float]) -> list[T]:
    """Returns the candidates at the nearest site, in their order.

    >>> nearest([0.040, 0.002, 0.001], float)
    [0.002, 0.001]
    """
    limit_s = min(map(round_trip_s, candidates), default=0.0) + FAR_S
    return [each for each in candidates if round_trip_s(each) <= limit_s]


def quantile(ordered: Sequence[float], share: float) -> float:
    """Returns the quantile `share` (0 to 1) of ascending values, or 0 if there are none.

    >>> quantile([1.0, 2.0, 3.0, 4.0], 0.5), quantile([1.0, 2.0, 3.0, 4.0], 1), quantile([], 0.5)
    (3.0, 4.0, 0.0)
    """
    if not ordered:
        return 0.0
    index = min(len(ordered) - 1, int(len(ordered) * share))
    return ordered[index]


def quantile_ms(ordered_s: Sequence[float], share: float) -> float:
    """Returns the quantile of these seconds in milliseconds, rounded to microseconds."""
    return round(quantile(ordered_s, share) * 1000, 3)


class Quantile:
    __slots__ = ("_down", "_floor", "_up", "value")

    def __init__(self, q: float, start_s: float, floor_s: float) -> None:
        self.value = start_s
        self._up = 1 + STEP * q
        self._down = 1 - STEP * (1 - q)
        self._floor = floor_s

    def add(self, sample_s: float) -> None:
        if sample_s > self.value:
            self.value *= self._up
        elif self.value > self._floor:
            self.value *= self._down
