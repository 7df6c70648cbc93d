"""Whatever knows its keys in advance prefetches them, so that it reads nothing from the disk on the event loop."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from unittest import mock

import pytest
from cluster import Cluster, KeptStore
from waiting import until

from agi.core.dht import Consistency
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import from_ms
from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.prefetch import Prefetcher

KEYS = [f"key:{number}" for number in range(20)]
RAW_KEYS = [key.encode() for key in KEYS]


class Cache(Prefetcher):
    is_cold = True

    def __init__(self):
        super().__init__()
        self.evicted = set()

    def reads_for(self, keys, *, values):
        return len(self.evicted.intersection(keys))

    def start(self, keys, *, values):
        if self.evicted.isdisjoint(keys):
            return None
        return asyncio.ensure_future(self._load(keys))

    async def _load(self, keys):
        await asyncio.sleep(0.01)
        self.evicted.difference_update(keys)
        self.completed += 1


class ColdStore(KeptStore):
    """Notes the evicted keys that are looked up without a prefetch."""

    def __init__(self, _):
        super().__init__(token_bytes("xxh3"))
        self.prefetcher = Cache()
        self.blocking_reads = set()

    def read(self, keys):
        self.blocking_reads |= self.prefetcher.evicted.intersection(keys)
        return super().read(keys)

    headers = read


def evict(cluster):
    for store in cluster.stores:
        store.prefetcher.evicted.update(RAW_KEYS)


async def replay_hints(cluster, target):
    node = cluster.node(0)
    version = from_ms(node.clock.wall_ms() + 1)
    evict(cluster)
    node.handoff.missed(target, RAW_KEYS, [pack(key, b"new", version, 1) for key in RAW_KEYS])
    await until(lambda: not node.handoff.hints)


async def own_hints(cluster, client):
    await replay_hints(cluster, "n0")


async def hints_for_a_peer(cluster, client):
    await replay_hints(cluster, "n1")


async def relayed_watch(cluster, client):
    relay = cluster.node(0).relayed_watches
    evict(cluster)
    with mock.patch.object(relay.watch_manager, "take_read") as take_read:
        assert relay.read(Get(1, Consistency.QUORUM, 5000, RAW_KEYS))
        await until(lambda: take_read.called)


async def grpc_get(cluster, client):
    node = cluster.node(0)
    gateway = Gateway(node)
    evict(cluster)
    with mock.patch.object(gateway, "trace_of", return_value=""):
        await gateway.request(
            node.coordinator.get, Get(1, Consistency.QUORUM, 5000, RAW_KEYS), SimpleNamespace(budget_s=5)
        )


async def repair(cluster, client):
    for key in KEYS:
        cluster.plant(1, key, b"new", at_ms=cluster.node(1).clock.wall_ms() + 1)
    await cluster.node(1).antientropy.merkle.fold()
    await asyncio.sleep(10)
    evict(cluster)
    await client.repair()


async def garbage_collection(cluster, client):
    await client.delete_many(KEYS, consistency="ALL")
    await asyncio.sleep(1)
    await cluster.node(0).reclaimer.leader.round(0)
    evict(cluster)
    await cluster.node(0).reclaimer.scan.clear()
    await until(lambda: cluster.node(0).reclaimer.counts.reclaimed == len(KEYS))


@pytest.mark.parametrize("work", [own_hints, hints_for_a_peer, relayed_watch, grpc_get, repair, garbage_collection])
async def test_known_keys_are_prefetched_before_they_are_read(work):
    async with Cluster(store=ColdStore) as cluster:
        client = await cluster.client()
        await client.put_many(dict.fromkeys(KEYS, b"old"), consistency="ALL")
        await client.wait_healthy()
        for node in cluster.living():
            await node.antientropy.merkle.fold()

        await work(cluster, client)

        assert [store.blocking_reads for store in cluster.stores] == [set()] * cluster.count
        assert any(store.prefetcher.completed for store in cluster.stores)
