"""Finds other nodes' namespaces (key prefixes) on a Redis server."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import cast
from urllib.parse import quote

from agi.core.dht.storage.redis.urls import without_client_options

TIMEOUT_S = 5.0
SCAN_KEYS = 10_000
NAMED = "named:"
"""The prefix of the hash fields that hold node metadata."""


async def other_namespaces(
    url: str, beginning: str, own: str, ending: str
) -> list[tuple[str, Callable[[Sequence[str]], Sequence[bytes | None]], bool]]:
    """Lists the namespaces whose names end with `ending`, unless this node's own namespace already exists.

    Each result is (name, a function that reads its metadata, whether its node is connected). Returns nothing if the
    server is unreachable; opening the store reports that error.
    """
    try:
        from redis.asyncio import Redis
        from redis.exceptions import RedisError

        client = Redis.from_url(without_client_options(url), socket_timeout=TIMEOUT_S, socket_connect_timeout=TIMEOUT_S)
    except (ImportError, ValueError):  # Opening the store reports these too.
        return []
    found = []
    try:
        if await client.exists(f"{beginning}{own}:meta"):
            return []
        connected = [str(each["name"]) for each in await client.client_list()]
        async for key in client.scan_iter(f"{beginning}*{ending}:meta", SCAN_KEYS):
            name = key.decode()[len(beginning) : -len(":meta")]
            values = cast(dict[bytes, bytes], await client.hgetall(key))
            used = any(each.startswith(f"{quote(beginning + name, safe='')}:") for each in connected)
            found.append((name, _reader(values), used))
    except (RedisError, OSError):
        return []
    finally:
        await client.aclose()
    return sorted(found, key=lambda each: each[0])


def _reader(values: dict[bytes, bytes]) -> Callable[[Sequence[str]], Sequence[bytes | None]]:
    return lambda names: [values.get(f"{NAMED}{name}".encode()) for name in names]
