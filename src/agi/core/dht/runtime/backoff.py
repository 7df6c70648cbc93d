"""Exponential backoff."""

from __future__ import annotations

from random import Random

_DOUBLINGS_MAX = 64
"""Keeps the power finite. Every maximum is reached long before."""


class Backoff:
    """The pauses between retries, which double from `first_s` up to `max_s`.

    Args:
        rng: adds jitter, so that processes do not retry in step: each pause is 0.5 to 1.5 times its nominal length.
    """

    __slots__ = ("_first_s", "_max_s", "_retries", "_rng")

    def __init__(self, first_s: float, max_s: float, rng: Random | None = None) -> None:
        self._first_s = first_s
        self._max_s = max_s
        self._rng = rng
        self._retries = 0

    def after(self, retries: int) -> float:
        """Returns the pause that follows this many earlier ones, for a caller that counts them itself."""
        pause_s = min(self._max_s, self._first_s * 2.0 ** min(retries, _DOUBLINGS_MAX))
        return pause_s if self._rng is None else pause_s * (0.5 + self._rng.random())

    def next_s(self) -> float:
        """Returns the next pause."""
        self._retries += 1
        return self.after(self._retries - 1)

    def reset(self) -> None:
        """Starts again with the shortest pause."""
        self._retries = 0
