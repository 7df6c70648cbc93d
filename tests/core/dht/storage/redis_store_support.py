"""Opens a Redis store, and its server directly."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from contract.storage_harness import (
    token_of,
)
from redis.asyncio import Redis

from agi.core.dht.storage.redis.store import RedisStore


@asynccontextmanager
async def opened(url: str, prefix: str = "node", **options: Any) -> AsyncIterator[RedisStore]:
    store = RedisStore(url, prefix, token_of, **options)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


@asynccontextmanager
async def raw(url: str) -> AsyncIterator[Redis]:
    client = Redis.from_url(url)
    try:
        yield client
    finally:
        await client.aclose()
