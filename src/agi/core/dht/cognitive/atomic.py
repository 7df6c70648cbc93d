"""Multi-key updates: a transaction that is retried until its outcome is known."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.runtime.retry import retry_until_known

T = TypeVar("T")


async def transact_with_retries(client: DHTClient, change: Callable[[Transaction], Awaitable[T]]) -> T:
    """Runs an idempotent transaction, retrying until it is known to have committed."""
    return await retry_until_known(lambda timeout: client.transact(change, timeout=timeout))
