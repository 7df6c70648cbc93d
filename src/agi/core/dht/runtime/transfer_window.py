"""Flow control for large values: limits the bytes of chunks that a process has in flight, because links and
coordinators refuse to queue more than a few groups of them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from agi.core.dht.errors import OutcomeUnknown, TimedOut, Unavailable

WINDOW_BYTES = 32 << 20
"""The most bytes that may be in flight. A larger transfer is admitted when no other is in flight."""


class TransferWindow:
    """Admits transfers in the order of their arrival. They wait as long as those before them make progress.

    Args:
        bytes_max: a limit that applies if it is below WINDOW_BYTES.
    """

    def __init__(self, now: Callable[[], float], bytes_max: int = WINDOW_BYTES) -> None:
        self._now = now
        self._bytes_max = min(WINDOW_BYTES, bytes_max)
        self._in_flight = 0
        self._stalled_s = 0.0
        """How long the last transfer took if it failed, and otherwise 0."""
        self._first = asyncio.Lock()
        self._freed = asyncio.Event()

    @contextlib.asynccontextmanager
    async def reserve_bytes(self, size: int, timeout_s: float) -> AsyncIterator[None]:
        """Waits until `size` more bytes fit in the window, and reserves them for the block.

        Raises TimedOut if the wait took over `timeout_s` and the last transfer stalled, failing only after half of
        `timeout_s` or more. Otherwise each waiting transfer would run into its own timeout, one after another.
        """
        until = self._now() + timeout_s
        async with self._first:
            while self._in_flight and self._in_flight + size > self._bytes_max:
                self._freed.clear()
                await self._freed.wait()
        began = self._now()
        if began >= until and self._stalled_s >= timeout_s / 2:
            raise TimedOut("timed out behind other transfers, which failed")
        self._in_flight += size
        try:
            yield
            self._stalled_s = 0.0
        except (Unavailable, OutcomeUnknown):
            self._stalled_s = self._now() - began
            raise
        finally:
            self._in_flight -= size
            self._freed.set()
