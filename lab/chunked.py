"""Stores and deletes chunked values by the paths of `put` and `agi-dht delete --large`, without 8 MiB of data.

Each function takes either client, and returns a coroutine for a `DHTClient`.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.large_values import LargeValues
from agi.core.dht.client.sync.bridge import runner_of, unwrap
from lab.awaited import Awaited


def put_chunked(
    client: DHTClient | SyncDHTClient,
    key: str,
    value: bytes,
    *,
    ttl_seconds: float | None = None,
    timeout: float | None = None,
) -> Any:
    """Stores a value as `put` stores one over 8 MiB: under consensus, and in chunks if it exceeds one chunk."""

    async def put(inner: DHTClient) -> None:
        await LargeValues(inner).put_with(key, value, core_of(inner).write_options(ttl_seconds, None, timeout))

    return _call(client, put)


def delete_chunked(client: DHTClient | SyncDHTClient, key: str, *, timeout: float | None = None) -> Any:
    """Deletes a value together with its chunks, and returns whether it existed."""
    return _call(client, lambda inner: LargeValues(inner).delete(key, timeout=timeout))


def _call(client: DHTClient | SyncDHTClient, function: Callable[[DHTClient], Coroutine[Any, Any, Any]]) -> Any:
    if isinstance(client, SyncDHTClient):
        return runner_of(client)(function(unwrap(client)))
    if isinstance(client, Awaited):
        return client.apply(_call, function)
    return function(client)
