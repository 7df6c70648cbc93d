"""Multi-key updates: a transaction, with a fallback for older nodes during a rolling upgrade."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.errors import OlderNode
from agi.core.dht.runtime.retry import retry_until_known

T = TypeVar("T")


class _SequentialWrites(Transaction):
    """A non-atomic fallback for nodes before 0.7.0 that writes keys one at a time. Puts precede deletes, so readers
    always find either the old or the new keys."""

    def __init__(self, client: DHTClient) -> None:
        self._client = client
        self._written = {}
        self._over = False

    async def get(self, key: str) -> bytes | None:
        return await self._client.get(key)

    async def write(self, timeout: float) -> None:
        for key, new in sorted(self._written.items(), key=lambda each: each[1].value is None):
            if new.value is None:
                await self._client.delete(key.decode(), timeout=timeout)
            else:
                await self._client.put(key.decode(), new.value, ttl_seconds=new.ttl_ms / 1000, timeout=timeout)


async def transact_with_retries(client: DHTClient, change: Callable[[Transaction], Awaitable[T]]) -> T:
    """Runs an idempotent transaction, retrying until it is known to have committed."""

    async def attempt(timeout: float) -> T:
        try:
            return await client.transact(change, timeout=timeout)
        except OlderNode:
            steps = _SequentialWrites(client)
            result = await change(steps)
            await steps.write(timeout)
            return result

    return await retry_until_known(attempt)
