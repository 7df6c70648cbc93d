"""Reads and watches that outlast any failure of the cluster. Their callers set the deadline."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import TypeVar

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.errors import BatchError, DHTError, Overloaded, StorageFull
from agi.core.dht.runtime.retry import is_transient, overall_error, retry_until_known
from agi.core.dht.runtime.retry_policy import PAUSE_MAX_S
from agi.core.dht.types import Consistency
from agi.core.dht.watch.reader import Watch

T = TypeVar("T")


async def patiently(client: KeyValueClient, attempt: Callable[[float], Awaitable[T]]) -> T:
    """Retries an idempotent call, also at busy nodes, because one rank that gives up stops them all.

    No attempt gets less than the client's timeout. If all ranks gave up early and asked again, the nodes would send a
    large value several times.
    """
    least_s = core_of(client).seconds(None)
    overall: DHTError | None = None
    while True:
        try:
            return await retry_until_known(lambda seconds: attempt(max(seconds, least_s)), 3600)
        except DHTError as error:
            cause = next(iter(error.failed.values())) if isinstance(error, BatchError) else error
            overall = overall_error(overall, cause)
            if isinstance(cause, StorageFull) or not is_transient(cause):
                raise overall from (None if overall is cause else cause)
        await asyncio.sleep(PAUSE_MAX_S * (1 + core_of(client).rng.random()))


class KeyFollower:
    """The successive values of a key."""

    def __init__(self, client: KeyValueClient, key: str) -> None:
        self._client = client
        self._key = key
        self._watch: Watch | None = None
        self._last_value: bytes | None = None

    async def next_value(self) -> bytes:
        return await patiently(self._client, self._next_value)

    async def _next_value(self, timeout: float) -> bytes:
        try:
            value = await self._next_watched_value()
        except Overloaded:  # The client or the node has too many watches, so the retries poll.
            polled = await self._client.get(self._key, consistency=Consistency.QUORUM, timeout=timeout)
            if polled is None or polled == self._last_value:
                raise
            value = polled
        self._last_value = value
        return value

    async def _next_watched_value(self) -> bytes:
        watch = self._watch = self._watch or self._client.watch(self._key)
        try:
            while (value := (await watch.next()).value) is None:
                pass
        except DHTError:
            await self.close()
            raise
        return value

    async def close(self) -> None:
        watch = self._watch
        self._watch = None
        if watch is not None:
            await watch.close()
