"""Estimates how far a repair or a rebuild has got. Keys are spread evenly over tokens, so tokens measure work."""

from __future__ import annotations

from collections.abc import Callable

from agi.core.dht.protocol.replication.antientropy import ExchangeReport
from agi.core.dht.results import ComparisonProgress, RebuildProgress
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.runtime.estimates import estimate_left_s

SHOWN_S = 1.0
"""An exchange that ends sooner than this is never shown."""


class RepairProgress:
    """The progress of one exchange.

    Args:
        later: the width of the token ranges that are behind too, but are shared only with other peers.

    Attributes:
        steps: the number of requests that the peer has answered.
    """

    def __init__(self, peer: str, later: int, clock: Clock) -> None:
        self.steps = 0
        self._peer = peer
        self._later = later
        self._clock = clock
        self._began = clock.monotonic()
        self._total = self._left = 0
        self._tokens_left: Callable[[], int] = int
        self._report = ExchangeReport()
        self._copied_before = 0

    def follow(self, report: ExchangeReport, tokens_left: Callable[[], int]) -> None:
        """Follows the next pass of the exchange, once it has found the ranges that differ."""
        self._copied_before += self._report.sent + self._report.received
        self._report = report
        self._tokens_left = tokens_left
        if not self._total:
            self._total = self._left = tokens_left()

    def state(self) -> ComparisonProgress | None:
        """Returns None while there is nothing to show."""
        elapsed_s = self._clock.monotonic() - self._began
        if not self._total or elapsed_s < SHOWN_S:
            return None
        self._left = min(self._left, self._tokens_left())  # Under load, a second pass starts with every range again.
        done = self._total - self._left
        left = self._left + self._later
        return {
            "peer": self._peer,
            "done": round(done / (done + left), 6),
            "keys": self._copied_before + self._report.sent + self._report.received,
            "steps": self.steps,
            "left_s": estimate_left_s(elapsed_s, done, left),
        }


class TreeRebuild:
    """The progress of building the Merkle trees that a node lacks.

    Attributes:
        keys: the number of keys read.
    """

    def __init__(self, tokens: int, clock: Clock) -> None:
        self.keys = 0
        self._total = tokens
        self._clock = clock
        self._began = clock.monotonic()

    def state(self, tokens_left: int) -> RebuildProgress:
        self._total = max(self._total, tokens_left)
        done = self._total - tokens_left
        left_s = estimate_left_s(self._clock.monotonic() - self._began, done, tokens_left)
        return {"done": round(done / self._total, 6), "keys": self.keys, "left_s": left_s}
