"""The deadline of an operation whose duration depends on the amount of data."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator, Hashable, Mapping
from typing import Any, TypeAlias

Positions: TypeAlias = Mapping[Any, float]
"""How far each part of an operation has got through the work that was there at its start."""


class ProgressDeadline:
    """Expires after the `timeout` that a user gave or, without one, after `stall_s` without progress.

    Only a position beyond all earlier ones of its part is progress. Work that is repeated, or that new writes add,
    therefore cannot prolong the wait forever (P5).
    """

    def __init__(self, stall_s: float, timeout: float | None = None) -> None:
        self.is_fixed = timeout is not None
        self._limit_s = stall_s if timeout is None else timeout
        self._now = asyncio.get_running_loop().time
        self._end = self._now() + self._limit_s
        self._furthest: dict[Hashable, float] = {}
        self._timer: asyncio.Timeout | None = None

    def __str__(self) -> str:
        return f"{self._limit_s:g} s" if self.is_fixed else f"{self._limit_s:g} s without progress"

    @property
    def left_s(self) -> float:
        return self._end - self._now()

    def observe(self, positions: Positions) -> None:
        """Extends the deadline if any part has advanced."""
        advanced = {part: at for part, at in positions.items() if at > self._furthest.get(part, -math.inf)}
        if self.is_fixed or not advanced:
            return
        self._furthest |= advanced
        self.restart()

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
