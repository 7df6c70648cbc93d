"""Makes a port's writes pause briefly for a wide read whose keys they keep changing (redis/engine/snapshots.py).

Unlike locks, this stores nothing, and delays no write for longer than PAUSE_S. Correctness does not depend on it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection

PAUSE_S = 0.4
"""Short enough for a write that then retries for STEP_S to reply within redis-py's default timeout."""


class StarvedReads:
    """The reads for which writes are pausing."""

    def __init__(self) -> None:
        self._names: dict[asyncio.Future[None], set[str]] = {}

    def __bool__(self) -> bool:
        return bool(self._names)

    def add(self, names: Collection[str]) -> asyncio.Future[None]:
        """Makes new writes of these keys wait until the caller cancels the returned future, or for PAUSE_S."""
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        self._names[ended] = set(names)
        timer = loop.call_later(PAUSE_S, ended.cancel)
        ended.add_done_callback(self._names.pop)
        ended.add_done_callback(lambda _: timer.cancel())
        return ended

    async def let_finish(self, names: Collection[str]) -> None:
        """Waits for the reads that are noted now and have any of these keys."""
        if reads := [ended for ended, others in self._names.items() if not others.isdisjoint(names)]:
            await asyncio.wait(reads)
