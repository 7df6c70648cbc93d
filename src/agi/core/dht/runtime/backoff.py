"""Exponential backoff."""

from __future__ import annotations

import math
from random import Random

_EXPONENT_MAX = 64
"""Keeps the power finite. Every maximum is reached long before."""


class Backoff:
    """The pauses between retries, which grow from `first_s` up to `max_s`.

    Args:
        rng: adds jitter, so that processes do not retry in step: each pause is 0.5 to 1.5 times its nominal length.
        factor: how many times longer each pause is than the one before.
    """

    __slots__ = ("_factor", "_first_s", "_max_s", "_next_s", "_rng")

    def __init__(self, first_s: float, max_s: float, rng: Random | None = None, *, factor: float = 2.0) -> None:
        self._first_s = self._next_s = first_s
        self._max_s = max_s
        self._rng = rng
        self._factor = factor

    def after(self, retries: int) -> float:
        """Returns the pause after this many retries, for a caller that counts them itself."""
        return self._with_jitter(min(self._max_s, self._first_s * self._factor ** min(retries, _EXPONENT_MAX)))

    def next_s(self, limit_s: float = math.inf) -> float:
        """Returns the next pause, capped at `limit_s` before jitter. Later pauses grow from the capped value."""
        pause_s = min(self._next_s, self._max_s, limit_s)
        self._next_s = self._factor * pause_s
        return self._with_jitter(pause_s)

    def reset(self) -> None:
        """Starts again with the shortest pause."""
        self._next_s = self._first_s

    def _with_jitter(self, pause_s: float) -> float:
        return pause_s if self._rng is None else pause_s * (0.5 + self._rng.random())
