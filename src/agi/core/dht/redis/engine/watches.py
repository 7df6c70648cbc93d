"""The port's watches. With certificates, the port can reach only its local node, which watches on its behalf."""

from __future__ import annotations

import asyncio
import secrets
from collections import deque
from typing import Any, NamedTuple, Protocol, Self

from agi.core.dht.client import DHTClient
from agi.core.dht.client.extension import core_of
from agi.core.dht.errors import TimedOut
from agi.core.dht.protocol.access import CHANGES
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.watch.inbox import WatchEvent

ANSWER_S = 30.0
"""The timeout of one request to the node for the next watch events. The node replies sooner, even if nothing has
changed."""


class PolledEvent(NamedTuple):
    """A `WatchEvent` with only the first bytes of the value, plus the key's expiry time or 0. For a key that is gone, a
    nonzero expiry time means that it expired rather than being deleted."""

    key: str
    value: bytes | None
    version: int
    complete: bool
    expires_ms: int = 0


class WatchSource(Protocol):
    """A stream of changes to a key or prefix: the part of the client's `Watch` interface that the Redis server uses."""

    async def __aenter__(self) -> Self: ...

    async def __aexit__(self, *_: object) -> None: ...

    async def next(self, timeout: float | None = None) -> WatchEvent | PolledEvent:
        """Returns the next event. Raises TimedOut, DHTError."""


class ProxiedWatch:
    """A watch that long-polls a node. The node drops the watch when polling stops."""

    def __init__(self, client: DHTClient, node_id: str, *, key: str | None = None, prefix: str = "") -> None:
        self._client = client
        self._node_id = node_id
        what = b"*" + prefix.encode() if key is None else b"=" + key.encode()
        self._request = secrets.token_bytes(8) + what
        self._events: deque[PolledEvent] = deque()
        self._poll: asyncio.Task[Any] | None = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        if self._poll is not None:
            await cancel_all([self._poll])

    async def next(self, timeout: float | None = None) -> PolledEvent:
        """Returns the next event. Raises TimedOut after `timeout` seconds, DHTError."""
        try:
            async with asyncio.timeout(timeout):
                while not self._events:
                    await self._receive()
        except TimeoutError:
            raise TimedOut("timed out waiting for a change to the watched keys") from None
        return self._events.popleft()

    async def next_batch(self) -> list[PolledEvent]:
        """Waits for an event, and returns it with those that arrived with it. Raises DHTError."""
        events = [await self.next(), *self._events]
        self._events.clear()
        return events

    async def _receive(self) -> None:
        """Asks the node for the watch's next events and buffers them. If the caller times out, the request keeps
        running for the next call, because the node sends each event only once."""
        if self._poll is None:
            query = core_of(self._client).live().query(self._node_id, CHANGES, self._request, ANSWER_S)
            self._poll = asyncio.create_task(query, name="poll changes")
        await asyncio.wait([self._poll])
        poll = self._poll
        self._poll = None
        self._events.extend(PolledEvent(*event) for event in poll.result())


def watching(client: DHTClient, proxy: str, *, key: str) -> WatchSource:
    """Watches a key: through the node `proxy`, or directly if `proxy` is empty."""
    return ProxiedWatch(client, proxy, key=key) if proxy else client.watch(key)
