"""Makes a port's wide commands wait for its earlier wide MSETs and committed transactions on the same keys.

A command is wide if it has more keys than an ordinary transaction. At the nodes, it would poll each of those keys until
its intent is resolved, which costs many times as much as the write itself. Correctness does not depend on this waiting.
A read of a small part of a write does not wait, because the nodes resolve its keys long before the port reaches them.

The wait for other connections' writes has a short limit. A connection's own writes have all been answered, and refusing
its next command for their sake would fail a program that has no concurrency at all.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from itertools import takewhile
from typing import TypeAlias

from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.redis.resp.replies import error_of

OWN_WAIT_S = 60.0
"""After this long, a connection's own writes count like any others."""
POLLED_KEYS_MAX = 1024
POLLED_SHARE_MAX = 0.25
"""A read does not wait for a write if it has at most this many of the write's keys, and at most this share."""
_TIMED_OUT = error_of("LOADING timed out waiting for an earlier write of these keys; nothing was written")

Writes: TypeAlias = list[asyncio.Future[None]]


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

    def earlier(self, names: Collection[str], own: asyncio.Future[None] | None = None) -> Writes:
        """Returns the writes that have any of these keys, and were noted before `own`, the caller's write."""
        if len(names) <= KEYS_MAX:
            return []
        noted = takewhile(lambda ended: ended is not own, self._names)
        return [ended for ended in noted if not self._names[ended].isdisjoint(names)]

    def ahead_of_read(self, names: Collection[str]) -> Writes:
        """Returns the writes of which a read of these keys has too large a part to poll it."""
        return [ended for ended in self.earlier(names) if not _is_small_part(names, self._names[ended])]

    def own(self, writes: Writes, session_id: int) -> Writes:
        """Returns those of the writes that are this connection's own."""
        return [ended for ended in writes if session_id in self._sessions[ended]]

    async def wait_for_own(self, writes: Writes, session_id: int) -> None:
        """Waits for those of the writes that are this connection's own. It raises no error."""
        if own := self.own(writes, session_id):
            await asyncio.wait(own, timeout=OWN_WAIT_S)

    async def wait_for_all(self, writes: Writes, seconds: float) -> None:
        """Waits for the writes. Raises RedisError if they take longer than `seconds`."""
        if writes:
            _, unfinished = await asyncio.wait(writes, timeout=seconds)
            if unfinished:
                raise _TIMED_OUT


def _is_small_part(names: Collection[str], written: set[str]) -> bool:
    return len(written.intersection(names)) <= min(POLLED_KEYS_MAX, POLLED_SHARE_MAX * len(written))
