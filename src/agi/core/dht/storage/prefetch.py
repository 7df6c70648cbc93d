"""The interface through which a store reads from its disk in the background.

A store's reads are synchronous, which is fastest while its files are in the page cache. Once they are not, a caller
first has the store prefetch its keys, and then reads them as usual from the warmed caches. A prefetch returns no data,
so it affects only speed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence

WINDOW_MIN = 64
"""Enough reads to keep a disk busy."""
WAIT_S_MAX = 1.0
"""How long `fetch` waits for a prefetch. Its caller then reads the keys itself."""


class Prefetcher:
    """The prefetcher of a store that never waits for a disk. Other stores override `is_cold`, `reads_for`
    and `start`.

    Attributes:
        window: how many reads one caller may prefetch ahead, before they risk eviction from the caches.
        on_cold: called when reads begin to wait for the disk.
        completed: increases whenever a prefetch has read something.
        blocked_s: for how long reads have made the event loop wait for the disk.
    """

    def __init__(self) -> None:
        self.window = WINDOW_MIN
        self.on_cold: Callable[[], None] = lambda: None
        self.completed = 0
        self.blocked_s = 0.0

    @property
    def is_cold(self) -> bool:
        """Whether reads have lately waited for the disk, so that prefetching pays off."""
        return False

    def reads_for(self, keys: Sequence[bytes], *, values: bool) -> int:
        """Returns how many of these keys a prefetch would read."""
        return len(keys) if self.is_cold else 0

    def start(self, keys: Sequence[bytes], *, values: bool) -> asyncio.Future[None] | None:
        """Starts prefetching these keys, or returns None if there is no need. The future never fails, and cancelling
        it skips the reads that have not begun. Without `values`, headers suffice."""
        return None

    async def fetch(self, keys: Sequence[bytes], *, values: bool = False, within_s: float = WAIT_S_MAX) -> None:
        """Prefetches these keys. It does not yield to the event loop unless that is needed."""
        fetching = self.start(keys, values=values)
        if fetching is None:
            return
        try:
            await asyncio.wait([fetching], timeout=min(within_s, WAIT_S_MAX))
        finally:
            fetching.cancel()
