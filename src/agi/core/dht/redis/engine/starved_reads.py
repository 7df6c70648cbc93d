"""Makes the writes of all ports pause briefly for a read whose keys they keep changing (redis/engine/snapshots.py).

Unlike locks, this stores nothing, and delays no write for longer than PAUSE_S. Correctness does not depend on it, so
the other ports are told through the pub/sub relay, which may lose a message.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection

from agi.core.dht.client import DHTClient
from agi.core.dht.client.extension import core_of
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.access import ENDS_CHANNEL, PUBLISH

PAUSE_S = 0.4
"""Short enough for a write that then retries for STEP_S to reply within redis-py's default timeout."""
NOTICE_PREFIX = b"resp:pause:"
"""A notice has this prefix and the id of a pause, followed by the keys. A notice without keys ends the pause."""
NOTICE_BYTES_MAX = 1 << 20
"""A read whose keys take more pauses only its own port, because every node would receive them."""


class StarvedReads:
    """The reads for which this port's writes are pausing."""

    def __init__(self, own: Callable[[], Awaitable[DHTClient]], node_id: str) -> None:
        self._own = own
        self._node_id = node_id
        self._pauses: dict[bytes, tuple[set[str], asyncio.Future[None]]] = {}

    def __bool__(self) -> bool:
        return bool(self._pauses)

    @contextlib.asynccontextmanager
    async def pause_writes(self, names: Collection[str]) -> AsyncIterator[None]:
        """Makes new writes of these keys wait at every port until the block ends, or for PAUSE_S."""
        pause_id = NOTICE_PREFIX + secrets.token_hex(8).encode()
        self._begin(pause_id, set(names))
        try:
            await self._broadcast(ENDS_CHANNEL.join([pause_id, *map(str.encode, names)]))
            yield
        finally:
            self._end(pause_id)
            await self._broadcast(pause_id)

    def take_notice(self, notice: bytes) -> None:
        """Begins or ends a pause for another port's read."""
        pause_id, *keys = notice.split(ENDS_CHANNEL)
        self._end(pause_id)
        if keys:
            self._begin(pause_id, {key.decode(errors="replace") for key in keys})

    async def let_finish(self, names: Collection[str]) -> None:
        """Waits for the reads that are noted now and have any of these keys."""
        if reads := [ended for others, ended in self._pauses.values() if not others.isdisjoint(names)]:
            await asyncio.wait(reads)

    def _begin(self, pause_id: bytes, names: set[str]) -> None:
        loop = asyncio.get_running_loop()
        ended = loop.create_future()
        self._pauses[pause_id] = names, ended
        timer = loop.call_later(PAUSE_S, self._end, pause_id)
        ended.add_done_callback(lambda _: timer.cancel())

    def _end(self, pause_id: bytes) -> None:
        if pause_id in self._pauses:
            _, ended = self._pauses.pop(pause_id)
            ended.cancel()

    async def _broadcast(self, notice: bytes) -> None:
        if len(notice) <= NOTICE_BYTES_MAX:
            with contextlib.suppress(DHTError):
                await core_of(await self._own()).live().query(self._node_id, PUBLISH, notice, PAUSE_S)
