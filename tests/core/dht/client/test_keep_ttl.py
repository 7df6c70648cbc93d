"""`keep_ttl` preserves a key's expiry time, including on older nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht import DHTClient, Entry, InvalidRequest

WRITES: list[Callable[[DHTClient, int], Any]] = [
    lambda client, version: client.put("k", b"2", keep_ttl=True),
    lambda client, version: client.put("k", b"2", if_version=version, keep_ttl=True),
    lambda client, version: client.compare_and_set("k", b"1", b"2", keep_ttl=True),
    lambda client, version: client.update("k", lambda value: b"2", keep_ttl=True),
]


async def entry(client: DHTClient, key: str = "k") -> Entry:
    found = await client.get_entry(key)
    assert found is not None
    return found


@pytest.mark.parametrize("write", WRITES)
async def test_the_new_value_expires_when_the_old_one_would_have(write: Callable[[DHTClient, int], Any]) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        version = await client.put("k", b"1", ttl_seconds=100)
        before = await entry(client)
        await write(client, version)
        after = await entry(client)
        assert (after.value, after.expires_ms) == (b"2", before.expires_ms)
        assert after.version > before.version
        await client.touch("k", None)
        await client.compare_and_set("k", b"2", b"1")
        await write(client, (await entry(client)).version)
        assert (await entry(client)).expires_ms is None


async def test_combined_updates_leave_the_same_ttl_as_sequential_ones() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()

        async def together(*steps: tuple[bytes | None, float | None]) -> Entry:
            await client.put("k", b"1", ttl_seconds=100)
            await asyncio.gather(
                *(
                    client.update("k", lambda _, value=value: value, ttl_seconds=ttl, keep_ttl=ttl is None)
                    for value, ttl in steps
                )
            )
            return await entry(client)

        first = await together((b"2", None), (b"3", None))
        assert first.expires_ms is not None
        assert first.expires_ms - first.updated_ms < 101_000
        longer = await together((b"2", 5000), (b"3", None))
        assert longer.expires_ms is not None
        assert longer.expires_ms - longer.updated_ms > 1_000_000
        assert (await together((None, None), (b"3", None))).expires_ms is None


async def test_keep_ttl_cannot_be_combined_with_ttl_seconds() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for call in (
            client.put("k", b"v", ttl_seconds=1, keep_ttl=True),
            client.put("k", b"v", keep_ttl=1),  # type: ignore[arg-type]  # that is the test
            client.compare_and_set("k", b"v", None, keep_ttl=True),
            client.update("k", lambda value: value, ttl_seconds=1, keep_ttl=True),
        ):
            with pytest.raises(InvalidRequest):
                await call
        assert await client.get("k") is None
