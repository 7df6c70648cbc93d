"""The clocks of a simulated host: a wall clock that may be wrong and jump, and a monotonic clock that may drift."""

from __future__ import annotations

from agi.core.dht.testing.trace import Trace

EPOCH_MS = 1_700_000_000_000
"""The true wall-clock time at virtual time 0, in milliseconds since 1970."""
DRIFT_MAX = 0.05
"""Maximum clock drift. Real crystals stay within 1e-4, but lease tests exaggerate."""


class SimClock:
    """The clock of a simulated host. It derives all its readings from the simulation's virtual time, with skew and
    drift.

    Args:
        trace: the simulation's trace, whose `now` attribute is the true virtual time.
        skew_ms: how far the wall clock is ahead of true time; negative if it is behind.
        rate: seconds that this host counts in one true second. Its timers use the same rate, because `loop.time()` and
            `monotonic()` are one clock on a real machine. The rate is therefore fixed for the host's life.
        offset_s: the value of `monotonic()` at virtual time 0.

    Raises ValueError for a drift above DRIFT_MAX, or a negative offset.
    """

    __slots__ = ("_slept_s", "_trace", "offset_s", "rate", "skew_ms")

    def __init__(self, trace: Trace, *, skew_ms: int = 0, rate: float = 1.0, offset_s: float = 0.0) -> None:
        if not abs(rate - 1.0) <= DRIFT_MAX or offset_s < 0:
            raise ValueError(f"rate must be within 1 +- {DRIFT_MAX} and offset_s at least 0, not {rate} and {offset_s}")
        self._trace = trace
        self.skew_ms = skew_ms
        self.rate = rate
        self.offset_s = offset_s
        self._slept_s = 0.0

    def wall_ms(self) -> int:
        return EPOCH_MS + int(self._trace.now * self.rate * 1000) + self.skew_ms

    def monotonic(self) -> float:
        return self.offset_s + self._trace.now * self.rate

    def boottime(self) -> float:
        return self.monotonic() + self._slept_s

    def origin(self) -> str:
        """Identifies the instant from which `boottime` counts, which is the same for all processes of the host."""
        return f"{self.offset_s} {self.rate}"

    def sleep(self, seconds: float) -> None:
        """Simulates a system suspend of this length: all clocks advance except `monotonic`."""
        self._slept_s += seconds
        self.skew_ms += int(seconds * 1000)

    def jump(self, by_ms: int) -> None:
        """Steps the wall clock forward or back, without affecting `monotonic`."""
        self.skew_ms += by_ms

    def true_time(self, when: float) -> float:
        """Returns the virtual time at which `monotonic()` first reaches `when`."""
        at = (when - self.offset_s) / self.rate
        # Rounding must not make a timer fire early, or it would be rescheduled forever.
        if self.offset_s + at * self.rate < when:
            at += 1e-9
        return at
