"""A node's clocks. They are injected everywhere, so that a simulation can control them."""

from __future__ import annotations

import time
from math import inf
from typing import Protocol

from agi.core.dht import system


class Clock(Protocol):
    def wall_ms(self) -> int:
        """Returns milliseconds since the Unix epoch. This clock may jump or drift."""

    def monotonic(self) -> float:
        """Returns monotonic seconds, for deadlines and latencies."""

    def boottime(self) -> float:
        """Like `monotonic`, but includes time during which the machine is suspended. Leases need this, because they
        keep expiring on other nodes."""


class SystemClock:
    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000

    # These run several times per request, so avoid the cost of a Python frame.
    monotonic = staticmethod(system.real_time.monotonic)
    boottime = staticmethod(system.boottime)
    origin = staticmethod(system.boottime_origin)


def origin_of(clock: Clock) -> str:
    """Returns an id of the instant from which the clock's `boottime` counts, or "" if it has none. Processes with the
    same id may compare their readings."""
    return getattr(clock, "origin", str)()


CHECKED_S = 0.01
"""How long BoundedClock caches its comparison of the system clock with the peers' clocks. Comparing on every call is
too slow for the write path."""


SET_S = 10.0
"""When the system clock jumps ahead of the peers' clocks, TTLs allow for this long that the jump may be right: all
machines may have been suspended, or had their clocks set forward. The peers report their clocks again within this time,
which exceeds two intervals between their periodic messages."""


SLOWER = 0.01
"""The clock slew rate. After the system clocks were set back, the time that a node uses runs slower by this fraction
until they catch up."""
AHEAD_MS_MAX = 86_400_000
"""If the time that a node uses is further ahead of the system clocks than this, it is stepped back immediately, because
slewing would take months."""


class BoundedClock:
    """A clock whose wall time is clamped to the bounds of the peers' clocks. One wrong system clock therefore cannot
    create future versions or expire live records.

    Peer clocks are stored as offsets from `boottime`, so they stay valid while this machine sleeps. A machine that is
    suspended externally only sees its wall clock jump, as do other suspended machines. Until the peers have reported
    their clocks, TTLs count from the later clock.

    If all system clocks are set back, the nodes' shared time slews instead: it runs slower until the clocks catch up.
    Otherwise an existing TTL of a few seconds would be extended by the size of the step. If only this node's clock was
    wrong, it steps back no further than the peers' time.

    Attributes:
        own: this machine's system clock, which is reported to peers.
        offset_ms: how far the system clock is ahead of (positive) or behind (negative) the range that the peers' clocks
            allow.
    """

    def __init__(self, own: Clock) -> None:
        self.own = own
        self.monotonic = own.monotonic
        self.boottime = own.boottime
        self._low_ms = -inf
        self._high_ms = inf
        self._latest_ms = -inf
        self._kept_low_ms = -inf
        self._kept_high_ms = inf
        self.offset_ms = 0.0
        self._checked_at = own.boottime()
        self._checked_until = self._right_at = -inf
        self._ahead_ms = self._held_back_ms = 0.0
        """`_ahead_ms` is the wall time that this clock returns, as an offset from `boottime`. `_held_back_ms` is how
        far the system clock is ahead of that wall time."""

    def lead_ms(self, wall_ms: int) -> float:
        """Converts a wall clock reading taken just now to an offset from this machine's time since boot. The offset
        stays valid as time passes, so peers' clocks are stored in this form."""
        return wall_ms - self.boottime() * 1000

    def resume(self, wall_ms: int) -> None:
        """Continues from the wall time that the node persisted before it restarted, in case the system clock has been
        set back since."""
        self._ahead_ms = max(self._ahead_ms, self.lead_ms(wall_ms))
        self.check_again()

    def keep(self, low_ms: float, high_ms: float) -> None:
        """Sets the range within which this clock stays while it slews after the system clocks were set back. The range
        derives from the slewed times that the peers use. Both limits are offsets from `boottime` (see `lead_ms`)."""
        self._kept_low_ms = low_ms
        self._kept_high_ms = high_ms

    def hold(self, low_ms: float, high_ms: float, latest_ms: float) -> None:
        """Sets the bounds, derived from the peers' clocks, to which the wall time is clamped. `latest_ms` is the latest
        peer clock while too few peers have reported to decide which clock is right, and otherwise -inf. All values are
        offsets from `boottime` (`lead_ms`)."""
        self._low_ms = low_ms
        self._high_ms = high_ms
        self._latest_ms = latest_ms
        self.check_again()

    def check_again(self) -> None:
        """Invalidates the cached reading of the system clock."""
        self._checked_until = -inf

    def wall_ms(self) -> int:
        now = self.boottime()
        if now >= self._checked_until:
            self._checked_until = now + CHECKED_S
            passed_ms = (now - self._checked_at) * 1000
            self._checked_at = now
            own_ms = self.own.wall_ms() + 0.5 - now * 1000
            right_ms = min(max(own_ms, self._low_ms), self._high_ms)
            self.offset_ms = own_ms - right_ms
            if self._ahead_ms > right_ms or self._kept_low_ms > right_ms:
                kept_ms = min(max(self._ahead_ms - SLOWER * passed_ms, self._kept_low_ms), self._kept_high_ms)
                right_ms = kept_ms if 0 < kept_ms - right_ms <= AHEAD_MS_MAX else right_ms
            self._ahead_ms = right_ms
            self._held_back_ms = own_ms - self._ahead_ms
            if self._held_back_ms <= 0:
                self._right_at = self.monotonic()
        return int(now * 1000 + self._ahead_ms)

    def uncertainty_ms(self) -> int:
        """Returns how far the true time may be ahead of `wall_ms`. TTLs are extended by this uncertainty, so while the
        right clock is unknown, records may expire late but never early."""
        if self._latest_ms == -inf and self.lead_ms(self.own.wall_ms()) < self._ahead_ms + 2:
            return 0  # The common case.
        self.check_again()
        self.wall_ms()
        later_ms = self._latest_ms - self._ahead_ms
        if self._latest_ms > -inf or self.monotonic() < self._right_at + SET_S:
            later_ms = max(later_ms, self._held_back_ms)
        return int(max(0.0, later_ms))
