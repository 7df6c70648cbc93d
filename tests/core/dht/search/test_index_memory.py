"""What a node does when its indexes reach `search.memory_max_mb`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import numpy as np
import pytest
from cluster import Cluster

from agi.core.dht import DHTClient
from agi.core.dht.client.api.search import Collection, NewItem
from agi.core.dht.errors import ConfigError
from agi.core.dht.protocol.wire.search_messages import ReplicaNearest
from agi.core.dht.search import manager

VECTOR = np.ones(10_000)
"""26 of them fit in the limit."""


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster(1, settings={"dht.search.memory_max_mb": 1}) as cluster:
        yield cluster


async def filled(client: DHTClient, prefix: str, count: int) -> Collection:
    items = await client.collection(prefix, dims=len(VECTOR))
    await items.put_many({str(n): NewItem(VECTOR, fields={"n": n}) for n in range(count)})
    return items


@pytest.mark.parametrize("deleted", [0, 12])
async def test_deleted_items_make_room_for_another_collection(cluster: Cluster, deleted: int) -> None:
    client = await cluster.client()
    first = await filled(client, "a:", 22)
    await first.search(VECTOR)
    await first.delete_many([str(n) for n in range(deleted)])
    second = await filled(client, "b:", 10)
    if deleted:
        assert len(await second.search(VECTOR)) == 10
    else:
        with pytest.raises(ConfigError):
            await second.search(VECTOR)
    assert len(await first.search(VECTOR, 30)) == 22 - deleted


@pytest.mark.parametrize("nodes", [1, 4])
@pytest.mark.parametrize("registers", [False, True])
async def test_a_collection_that_replaces_a_refused_one_is_searchable_at_once(nodes: int, registers: bool) -> None:
    async with Cluster(nodes, settings={"dht.search.memory_max_mb": 1}) as cluster:
        client = await cluster.client()
        old = await filled(client, "a:", 80)
        if registers:
            await asyncio.gather(*(old.update_fields(str(n), {"n": 0}) for n in range(80)))
        with pytest.raises(ConfigError):
            await old.search(VECTOR)
        await client.drop_collection("a:")
        assert len(await (await filled(client, "a:", 3)).search(VECTOR)) == 3


async def test_an_idle_index_makes_room(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    client = await cluster.client()
    first = await filled(client, "a:", 22)
    second = await filled(client, "b:", 10)
    assert len(await second.search(VECTOR)) == 10
    monkeypatch.setattr(manager, "INDEX_IDLE_S", 0.2)
    await asyncio.sleep(0.25)
    assert len(await first.search(VECTOR)) == 10


async def test_expired_items_under_consensus_take_no_memory(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(manager, "EXPIRED_ITEM_GRACE_MS", 0)
    client = await cluster.client()
    indexes = cluster.node(0).indexes
    items = await filled(client, "a:", 20)
    await items.search(VECTOR)
    before_ms = cluster.node(0).clock.wall_ms()
    await asyncio.gather(*(client.touch(f"a:{n}", 0.01) for n in range(20)))
    await asyncio.sleep(0.05)
    for n in range(10):
        await items.put(f"live {n}", VECTOR)
    assert len(await items.search(VECTOR, 30)) == 10
    assert [each.items for each in indexes.state()] == [10]

    await items.delete_many([f"live {n}" for n in range(7)])
    behind = ReplicaNearest(1, 1, "", b"a:", len(VECTOR), "cosine", b"a:", b"a;", b"", 30, b"", before_ms)
    assert len((await indexes.propose(behind)).keys) == 23, "they have not expired for a coordinator with a slow clock"


async def test_filters_stay_within_the_limit(cluster: Cluster) -> None:
    items = await (await cluster.client()).collection("a:", dims=1)
    await items.put_many({str(n): NewItem([1], fields={"ids": [*range(n, n + 200)]}) for n in range(100)})
    assert len(await items.search([1], where={"ids": 5})) == 6
    assert cluster.node(0).indexes.size_bytes <= 1 << 20


async def test_metadata_counts_once_per_item(cluster: Cluster) -> None:
    items = await (await cluster.client()).collection("a:", dims=1)
    await items.put("a", np.ones((500, 1)), fields={"text": "x" * 8000})
    assert len(await items.search([1])) == 1
