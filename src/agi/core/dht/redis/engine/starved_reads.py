"""Makes writers pause briefly for a read whose keys they keep changing (redis/engine/snapshots.py).

Unlike locks, this stores nothing, and delays no write for longer than PAUSE_S. Correctness does not depend on it, so
the nodes and the other ports are told through the pub/sub relay, which may lose a message.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Collection

from agi.core.dht.client import DHTClient
from agi.core.dht.client.extension import core_of
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.access import ENDS_CHANNEL, PAUSE_NOTICE, PUBLISH
from agi.core.dht.runtime.write_pauses import WritePauses

PAUSE_S = 0.4
"""Short enough for a write that then retries for STEP_S to reply within redis-py's default timeout."""
NOTICE_BYTES_MAX = 1 << 20
"""A read whose keys take more pauses only its own port, because every node would receive them."""


class StarvedReads:
    """The reads for which this port's writes are pausing."""

    def __init__(self, own: Callable[[], Awaitable[DHTClient]], node_id: str) -> None:
        self._own = own
        self._node_id = node_id
        self._pauses = WritePauses(PAUSE_S)

    def __bool__(self) -> bool:
        return bool(self._pauses.active)

    @contextlib.asynccontextmanager
    async def pause_writes(self, names: Collection[str]) -> AsyncIterator[None]:
        """Makes the writers of these keys wait until the block ends, or for PAUSE_S at most."""
        pause_id = PAUSE_NOTICE + secrets.token_hex(8).encode()
        notice = ENDS_CHANNEL.join([pause_id, *map(str.encode, names)])
        self.take_notice(notice)
        try:
            await self._broadcast(notice)
            yield
        finally:
            self.take_notice(pause_id)
            await self._broadcast(pause_id)

    def take_notice(self, notice: bytes) -> None:
        """Begins or ends a pause of this port's writes."""
        self._pauses.update(*notice.split(ENDS_CHANNEL))

    async def let_finish(self, names: Collection[str]) -> None:
        """Waits for the reads that are noted now and have any of these keys."""
        if not self:
            return
        if ends := self._pauses.ends_of([name.encode() for name in names]):
            await asyncio.wait(ends)

    async def _broadcast(self, notice: bytes) -> None:
        if len(notice) <= NOTICE_BYTES_MAX:
            with contextlib.suppress(DHTError):
                await core_of(await self._own()).live().query(self._node_id, PUBLISH, notice, PAUSE_S)
