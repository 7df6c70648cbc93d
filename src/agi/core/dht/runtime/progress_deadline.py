"""The deadline of an operation whose duration depends on the amount of data."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections import Counter
from collections.abc import AsyncIterator, Hashable, Mapping
from typing import Any, TypeAlias

Positions: TypeAlias = Mapping[Any, float]
"""How far each part of an operation has got through the work that was there at its start."""
SETBACKS_MAX = 2
"""How often a part may start over, as a repair does for the keys whose writes were in flight."""


class ProgressDeadline:
    """Expires after the `timeout` that a user gave or, without one, after `stall_s` without progress.

    Apart from a few setbacks, only a position beyond all earlier ones of its part is progress. Work that is repeated,
    or that new writes add, therefore cannot prolong the wait forever (P5).
    """

    def __init__(self, stall_s: float, timeout: float | None = None) -> None:
        self.is_fixed = timeout is not None
        self._limit_s = stall_s if timeout is None else timeout
        self._now = asyncio.get_running_loop().time
        self._end = self._now() + self._limit_s
        self._furthest: dict[Hashable, float] = {}
        self._setbacks: Counter[Hashable] = Counter()
        self._timer: asyncio.Timeout | None = None

    def __str__(self) -> str:
        return f"{self._limit_s:g} s" if self.is_fixed else f"{self._limit_s:g} s without progress"

    @property
    def left_s(self) -> float:
        return self._end - self._now()

    def observe(self, positions: Positions) -> None:
        """Extends the deadline if any part has advanced."""
        if self.is_fixed:
            return
        for part, position in positions.items():
            furthest = self._furthest.get(part, -math.inf)
            if position > furthest:
                self._furthest[part] = position
                self.restart()
            elif position < furthest and self._setbacks[part] < SETBACKS_MAX:
                self._furthest[part] = position
                self._setbacks[part] += 1

    def restart(self) -> None:
        self._end = self._now() + self._limit_s
        if self._timer is not None and not self._timer.expired():
            self._timer.reschedule(self._end)

    @contextlib.asynccontextmanager
    async def enforced(self) -> AsyncIterator[None]:
        """Like `asyncio.timeout`, for this deadline."""
        try:
            async with asyncio.timeout_at(self._end) as self._timer:
                yield
        finally:
            self._timer = None
