"""Admission control: rejects new work so that the work in flight can finish in time.

By Little's law, queue length is throughput times delay, so a node that knows its throughput can bound the delay by
bounding the work in flight. As in CoDel (Nichols and Jacobson, "Controlling Queue Delay", 2012), only a standing queue
causes rejections, not a burst that drains. Work above the limit is still admitted, up to BURST_MAX, until the limit has
been exceeded for the target delay. From then on the limit is strict, until the work in flight has stayed below half of
it for the target delay. Without that hysteresis, a constant overload would pass as a series of bursts.

>>> admission = Admission(delay_s=0.5, least=100)
>>> admission.enter(150)
>>> [admission.admits(now) for now in (0.0, 0.4, 0.6)]
[True, True, False]
>>> admission.leave(60, 0.7)
>>> admission.pending, admission.admits(0.7)
(90, True)
>>> admission.enter(60)
>>> admission.admits(0.8), admission.leave(150, 0.9), admission.admits(1.5), admission.enter(150), admission.admits(1.5)
(False, None, True, None, True)
"""

from __future__ import annotations

from math import exp

BURST_MAX = 65_536
"""The most work in flight that admission control tolerates as a brief burst above its normal limit."""
WINDOW_S = 0.1
"""Minimum window over which throughput is measured."""


class Admission:
    """Decides whether a request queue accepts more work. It limits the work in flight to what can finish within
    `delay_s` at the measured throughput.

    Args:
        delay_s: the target queueing delay under overload.
        least: the lowest limit on the work in flight, however low the throughput is.

    Attributes:
        pending: the amount of work in flight.
    """

    def __init__(self, delay_s: float, least: int) -> None:
        self.pending = 0
        self._delay_s = delay_s
        self._least = least
        self._limit = float(least)
        self._rate = 0.0
        self._window_done = 0
        self._window_start = 0.0
        self._backlog_since: float | None = None
        self._strict = False
        self._calm_since = 0.0
        """When the work in flight last fell to half of its limit. Bursts are allowed again `delay_s` after that."""

    def admits(self, now: float) -> bool:
        """Whether more work may start. `now` is monotonic time."""
        if self.pending <= self._limit:
            if self._strict and self.pending <= self._limit / 2 and now - self._calm_since >= self._delay_s:
                self._strict = False
            self._backlog_since = None
            return True
        if not self._strict:
            if self._backlog_since is None:
                self._backlog_since = now
            if now - self._backlog_since < self._delay_s and self.pending < BURST_MAX:
                return True
            self._strict = True
        return False

    def enter(self, count: int) -> None:
        """Records that work has started."""
        self.pending += count

    def leave(self, count: int, now: float, *, done: bool = True) -> None:
        """Records that work has ended. It counts towards throughput only if `done`, which a client sets to False for
        work that was rejected or timed out."""
        before = self.pending
        self.pending = before - count
        if before > self._limit / 2 >= self.pending:
            self._calm_since = now
        if done:
            self._window_done += count
        elapsed = now - self._window_start
        if elapsed >= WINDOW_S:
            # Weight the average by time, so that the gap before a burst of completions counts in full.
            weight = 1 - exp(-elapsed / self._delay_s)
            window_rate = self._window_done / elapsed
            self._rate += weight * (window_rate - self._rate)
            self._limit = max(self._least, self._rate * self._delay_s)
            self._window_done = 0
            self._window_start = now
