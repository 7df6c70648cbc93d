"""Consensus operations when only some replicas are full (S2, S3)."""

from __future__ import annotations

import contextlib

import pytest
from cluster import Cluster, KeptStore

from agi.core.dht import Transaction
from agi.core.dht.errors import StorageFull
from agi.core.dht.protocol.wire.messages import Get, ReplicaReadReply
from agi.core.dht.ring import token_bytes
from agi.core.dht.types import Consistency

KEYS = [f"key {number}" for number in range(12)]
"""Enough for each node to coordinate some."""


def fill(cluster: Cluster, *nodes: int, with_reserve: bool = False) -> None:
    for store in (cluster.stores[node] for node in nodes):
        assert isinstance(store, KeptStore)
        store._bytes_max = store._used // 2 if with_reserve else store._used


async def test_a_full_minority_refuses_nothing_and_stays_within_its_reserve() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("filler", bytes(100_000))
        fill(cluster, 0)
        for key in KEYS:
            await client.put(key, bytes(5000), if_absent=True)
        assert 0 < sum(cluster.held(key)[0] is not None for key in KEYS) < 3


async def test_a_full_majority_refuses_at_every_coordinator_until_there_is_room() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put("filler", bytes(1_000_000))
        fill(cluster, 1, 2)
        for key in KEYS:  # A coordinator that has room learns of the others from their replies to a round.
            with contextlib.suppress(StorageFull):
                await client.incr(f"probe {key}")
        before = [cluster.held(key) for key in KEYS]
        for key in KEYS:
            with pytest.raises(StorageFull):
                await client.put(key, bytes(5000), if_absent=True)
        assert [cluster.held(key) for key in KEYS] == before
        await client.delete("filler", consistency="all")
        for key in KEYS:
            await client.put(key, bytes(5000), if_absent=True)


@pytest.mark.parametrize("nodes", [1, 3])
async def test_a_transaction_that_frees_space_needs_no_reserve(nodes: int) -> None:
    async def archive(tx: Transaction) -> None:
        tx.delete("order")
        tx.put("archived", b"1")
        tx.put("summary", b"shipped")

    async with Cluster(nodes, store=lambda _: KeptStore(token_bytes("xxh3"))) as cluster:
        client = await cluster.client()
        await client.put_many({"filler": bytes(100_000), "order": bytes(2000)}, consistency="all")
        fill(cluster, *range(nodes), with_reserve=True)
        await client.transact(archive)
        assert await client.get_many(["order", "summary"]) == {"order": None, "summary": b"shipped"}


@pytest.mark.parametrize("nodes", [1, 3])
async def test_a_full_store_still_takes_locks_and_updates(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        await client.put_many({"filler": bytes(100_000), "count": b"9", "state": b"open"}, consistency="all")
        fill(cluster, *range(nodes))
        async with client.lock("cleanup"):
            assert await client.incr("count") == 10
            await client.put("state", b"closed")
        with pytest.raises(StorageFull):
            await client.incr("new count")


@pytest.mark.parametrize("delay_s", [0.0, 0.03, 0.3])
@pytest.mark.parametrize("full", [0, 1])
async def test_a_full_replica_fails_no_hedged_read(full: int, delay_s: float) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        wire = await cluster.wire(0)
        await client.put("filler", bytes(100_000), consistency="all")
        fill(cluster, full, with_reserve=True)
        await client.put_many(dict.fromkeys(KEYS, bytes(100)))
        cluster.rule(lambda src, dst, message: (delay_s,) if isinstance(message, ReplicaReadReply) else None)
        for key in KEYS:
            reply = await wire.ask(Get(0, Consistency.QUORUM, 2000, [key.encode()]))
            assert reply.errors is None
            assert reply.records[0]
