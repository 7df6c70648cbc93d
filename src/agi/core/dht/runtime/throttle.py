"""Rate limiting for log lines."""

from __future__ import annotations


class Throttle:
    """Allows a few log lines per second, so that a fault that affects every request cannot flood the log.

    >>> throttle = Throttle(per_second=2)
    >>> [throttle.allows(0.0), throttle.allows(0.1), throttle.allows(0.2), throttle.allows(1.5)]
    [True, True, False, True]
    """

    def __init__(self, per_second: int = 10) -> None:
        self._per_second = per_second
        self._second = -1
        self._left = 0
        self.suppressed = 0
        """The number of log lines suppressed since the last allowed one. The caller logs this count and resets it."""

    def allows(self, now: float) -> bool:
        second = int(now)
        if second != self._second:
            self._second = second
            self._left = self._per_second
        if self._left:
            self._left -= 1
            return True
        self.suppressed += 1
        return False
