"""Flow control for uploads: limits the bytes of chunks that a client has in flight, because a link refuses to queue
more than a few groups of them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable

from agi.core.dht.errors import OutcomeUnknown, TimedOut, Unavailable

WINDOW_BYTES = 32 << 20
"""One upload is always admitted, however large."""


class UploadWindow:
    """Admits uploads in the order of their arrival. They wait as long as those before them make progress."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._in_flight = 0
        self._has_failed = False
        self._first = asyncio.Lock()
        self._freed = asyncio.Event()

    @contextlib.asynccontextmanager
    async def room(self, size: int, timeout_s: float) -> AsyncIterator[None]:
        """Waits until `size` more bytes fit. Raises TimedOut if that took over `timeout_s` and the last upload has
        failed, because the timeouts would otherwise add up."""
        until = self._now() + timeout_s
        async with self._first:
            while self._in_flight and self._in_flight + size > WINDOW_BYTES:
                self._freed.clear()
                await self._freed.wait()
        if self._has_failed and self._now() >= until:
            raise TimedOut("timed out behind other uploads, which failed")
        self._in_flight += size
        try:
            yield
            self._has_failed = False
        except (Unavailable, OutcomeUnknown):
            self._has_failed = True
            raise
        finally:
            self._in_flight -= size
            self._freed.set()
