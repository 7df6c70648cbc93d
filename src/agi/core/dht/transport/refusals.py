"""Counts the links that a node refuses, and logs them with a rate limit.

A scraper on the wrong port connects every second, and a misconfigured client retries for days. Each reason is therefore
logged the first time, and then at most every RETRY_S seconds, with the number of suppressed lines.

>>> from agi.core.dht.runtime.clock import SystemClock
>>> refusals = Refusals(SystemClock())
>>> [refusals.left_out("no frame", now) for now in (0.0, 1.0, 2.0, 11.0)]
[0, None, None, 2]
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

import structlog

from agi.core.dht.runtime.clock import Clock

_log = structlog.get_logger("agi.core.dht.transport.refusals")

RETRY_S = 10.0
REASONS_MAX = 16
"""The maximum number of distinct reasons for refusing a connection that get their own log rate limit. Further reasons
share one."""


class Refusals:
    """Counts and logs the links that one node refuses.

    Args:
        heard: called for each logged line with the reason, the number of suppressed lines, and the refused peer.

    Attributes:
        total: the number of refused links.
        quiet: whether refusals are expected, for example during shutdown.
    """

    def __init__(self, clock: Clock, heard: Callable[[str, int, Mapping[str, str]], None] | None = None) -> None:
        self.total = 0
        self.quiet = False
        self._clock = clock
        self._heard = heard
        self._logged: dict[str, tuple[float, int]] = {}
        self._owed: dict[str, Callable[[int], None]] = {}
        """For each reason, the function that logs its last suppressed line."""

    def add(self, event: str, reason: str, **who: str) -> None:
        """Counts a refused link, and logs it unless its reason is rate-limited."""
        self.total += 1
        write = partial(self._write, event, reason, who)
        left_out = self.left_out(reason, self._clock.monotonic(), write if self._heard is not None else None)
        if left_out is not None:
            write(left_out)

    def _write(self, event: str, reason: str, who: Mapping[str, str], left_out: int) -> None:
        say = _log.info if self.quiet else _log.warning
        say(event, **who, error=reason, left_out=left_out)
        if self._heard is not None:
            self._heard(reason, left_out, who)

    def flush(self, now: float) -> None:
        """Logs the last suppressed refusal for each reason whose rate limit has passed, so that all are counted."""
        for reason in [reason for reason in self._owed if now >= self._logged[reason][0] + RETRY_S]:
            count = self._logged[reason][1]
            self._logged[reason] = now, 0
            self._owed.pop(reason)(count - 1)

    def left_out(self, reason: str, now: float, later: Callable[[int], None] | None = None) -> int | None:
        """Applies the log rate limit for connections refused for this reason. Returns None if this refusal must not be
        logged, otherwise the number of log lines suppressed since the last one.

        Args:
            later: logs this refusal, given that number. `flush` calls it if no other line reports the count first.
        """
        logged = self._logged
        if reason not in logged and len(logged) >= REASONS_MAX:
            self.flush(now)
            logged = self._logged = {each: last for each, last in logged.items() if now < last[0] + RETRY_S}
            if len(logged) >= REASONS_MAX:
                reason = ""
        at, count = logged.get(reason, (now - RETRY_S, 0))
        if now < at + RETRY_S:
            logged[reason] = at, count + 1
            if later is not None:
                self._owed[reason] = later
            return None
        self._owed.pop(reason, None)
        logged[reason] = now, 0
        return count
