"""Makes a port's wide commands wait for its earlier wide MSETs and committed transactions on the same keys.

A command is wide if it has more keys than an ordinary transaction. At the nodes, it would poll each of those keys until
its intent is resolved, which costs many times as much as the write itself. Correctness does not depend on this waiting.

The wait for other connections' writes has a short limit. A connection's own writes have all been answered, and refusing
its next command for their sake would fail a program that has no concurrency at all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from itertools import takewhile

from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.redis.resp.replies import error_of

OWN_WAIT_S = 60.0
"""After this long, a connection's own writes count like any others."""
_TIMED_OUT = error_of("LOADING timed out waiting for an earlier write of these keys; nothing was written")


class WideWrites:
    """The wide writes that are waiting, running or resolving their intents."""

    def __init__(self) -> None:
        self._names: dict[asyncio.Future[None], set[str]] = {}
        self._sessions: dict[asyncio.Future[None], set[int]] = {}

    def add(self, names: set[str], session_id: int) -> asyncio.Future[None]:
        """Notes a write until the caller cancels the returned future."""
        ended = asyncio.get_running_loop().create_future()
        self._names[ended] = names
        self._sessions[ended] = {session_id}
        ended.add_done_callback(self._names.pop)
        ended.add_done_callback(self._sessions.pop)
        return ended

    def share(self, names: set[str], session_id: int) -> None:
        """Counts the oldest write of exactly these keys as this connection's own, because it has shared a commit."""
        for ended, others in self._names.items():
            if others == names:
                self._sessions[ended].add(session_id)
                return

    def release_all(self) -> None:
        """Lets every waiting command go ahead. During an outage they would otherwise fail one after another."""
        for ended in self._names:
            ended.cancel()

    async def wait_for_own(
        self, names: Collection[str], session_id: int, own: asyncio.Future[None] | None = None
    ) -> None:
        """Like `wait_for_earlier`, for this connection's writes. It raises no error."""
        if earlier := [ended for ended in self._earlier(names, own) if session_id in self._sessions[ended]]:
            await asyncio.wait(earlier, timeout=OWN_WAIT_S)

    async def wait_for_earlier(
        self, names: Collection[str], seconds: float, own: asyncio.Future[None] | None = None
    ) -> None:
        """Waits for the writes that have any of these keys, and were noted before `own`, the caller's write. Raises
        RedisError if they take longer than `seconds`."""
        if earlier := self._earlier(names, own):
            _, unfinished = await asyncio.wait(earlier, timeout=seconds)
            if unfinished:
                raise _TIMED_OUT

    def _earlier(self, names: Collection[str], own: asyncio.Future[None] | None) -> list[asyncio.Future[None]]:
        if len(names) <= KEYS_MAX:
            return []
        noted = takewhile(lambda ended: ended is not own, self._names)
        return [ended for ended in noted if not self._names[ended].isdisjoint(names)]
