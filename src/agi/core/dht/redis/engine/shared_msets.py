"""Lets copies of a long MSET share one commit, so that it succeeds although its client times out and resends it.

A copy joins only until the first one is about to send COMMIT. The commit point is then within both calls, where equal
writes may take effect together. A later copy must write again, because another client may have changed a key.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from typing import TypeAlias

Write: TypeAlias = Callable[[Callable[[], None]], Awaitable[object]]
"""Runs an MSET, and calls its argument before it sends COMMIT."""


class SharedMsets:
    """The MSETs that copies may still join."""

    def __init__(self) -> None:
        self._has_committed: dict[Hashable, asyncio.Future[bool]] = {}

    async def run(self, request: Hashable, write: Write) -> None:
        """Returns once this request or a copy of it has committed. Raises the errors of `write`."""
        first = self._has_committed.get(request)
        if first is not None and await asyncio.shield(first):
            return
        own = self._has_committed[request] = asyncio.get_running_loop().create_future()

        def close() -> None:
            if self._has_committed.get(request) is own:
                del self._has_committed[request]

        has_committed = False
        try:
            await write(close)
            has_committed = True
        finally:
            close()
            own.set_result(has_committed)
