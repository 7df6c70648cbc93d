"""Estimates the remaining time of long work."""

from __future__ import annotations

BASIS_SHARE = 0.25
BASIS_S = 60.0
"""An estimate needs this share of the work or this much time. Before that, start-up delays dominate the rate."""


def estimate_left_s(elapsed_s: float, done: int, left: int) -> float | None:
    """Extrapolates the seconds left from the rate so far. Returns None until there is a basis for that.

    >>> estimate_left_s(12, 1, 99), estimate_left_s(12, 50, 50), estimate_left_s(60, 1, 99)
    (None, 12.0, 5940.0)
    """
    has_basis = done >= BASIS_SHARE * (done + left) or elapsed_s >= BASIS_S
    return round(elapsed_s * left / done, 1) if done and has_basis else None
