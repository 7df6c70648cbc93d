"""Flow control for reads of a queue's chunks, whose sizes are not known in advance."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from typing import TypeVar

T = TypeVar("T")

FIRST = 2
WIDEST = 32
SLOW_S = 1.0
"""A read that takes longer shows that the link is saturated."""


class ReadWindow:
    """Limits how many reads are in flight. The limit adapts by additive increase and multiplicative decrease. Without
    it, large reads on a slow link would all time out behind each other's replies."""

    def __init__(self) -> None:
        self._width = FIRST
        self._running = 0
        self._waiting: deque[asyncio.Future[None]] = deque()

    async def run(self, read: Callable[[], Awaitable[T]]) -> T:
        """Calls `read` once the number of reads in flight is below the limit."""
        loop = asyncio.get_running_loop()
        turn = loop.create_future()
        self._waiting.append(turn)
        self._admit()
        try:
            await turn
            began = loop.time()
            try:
                return await read()
            finally:
                if loop.time() - began > SLOW_S:
                    self._width = max(1, self._width // 2)
                elif self._waiting:  # Only a full window shows that a wider one may work.
                    self._width = min(WIDEST, self._width + 1)
        finally:
            if not turn.cancel() and not turn.cancelled():
                self._running -= 1
                self._admit()

    def _admit(self) -> None:
        while self._waiting and self._running < self._width:
            turn = self._waiting.popleft()
            if not turn.done():
                self._running += 1
                turn.set_result(None)
