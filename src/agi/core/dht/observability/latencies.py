"""Computes latency quantiles from the histograms that nodes report (observability/metrics.py)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from agi.core.dht.observability.metrics import LATENCY_BUCKETS_S


def quantile(counts: Sequence[float], share: float) -> float | None:
    """Returns a latency quantile in seconds, or None for an empty histogram.

    It interpolates linearly within a bucket, and is capped at the last bucket's bound.

    >>> counts = [0] * 17
    >>> counts[4] = 100
    >>> quantile(counts, 0.5)
    0.00175
    """
    wanted = share * sum(counts)
    if not wanted:
        return None
    below = 0.0
    for place, count in enumerate(counts):
        if below + count >= wanted and count:
            if place == len(LATENCY_BUCKETS_S):
                break
            low = LATENCY_BUCKETS_S[place - 1] if place else 0.0
            return low + (LATENCY_BUCKETS_S[place] - low) * (wanted - below) / count
        below += count
    return LATENCY_BUCKETS_S[-1]


def summed(rows: Sequence[Sequence[float]]) -> list[float]:
    """Adds up histograms."""
    return [sum(column) for column in zip(*rows, strict=True)]


def latencies(work: Sequence[Mapping[str, Any]]) -> dict[str, float | None]:
    """Returns the p50 and p99 read and write latencies in ms."""
    found: dict[str, float | None] = {}
    for name in ("read", "write"):
        counts = summed([each[f"{name}_latencies"] for each in work])
        for percent in (50, 99):
            found[f"{name}_p{percent}_ms"] = in_ms(quantile(counts, percent / 100))
    return found


def in_ms(seconds: float | None) -> float | None:
    return None if seconds is None else round(seconds * 1000, 3)
