"""`repr` summarizes an object's state in one line, for debugging."""

from __future__ import annotations

from cluster import Cluster

from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.client.sync.locks import SyncLock
from agi.core.dht.ring import HashRing


async def test_repr_of_clients_and_locks() -> None:
    client = DHTClient()
    assert repr(client) == "<DHTClient: not connected>"
    async with Cluster(2, factor=1) as cluster:
        await cluster.connected()
        client = await cluster.client()
        assert repr(client) == "<DHTClient: connected to 2 of 2 nodes of dht>"
        lock = client.lock("l")
        assert repr(lock) == "<Lock 'l': was not acquired>"
        async with lock:
            assert repr(lock) == f"<Lock 'l': held with token {lock.token}>"
        assert repr(lock) == "<Lock 'l': was released>"
    await client.close()
    assert repr(client) == "<DHTClient: closed, was connected to dht>"


def test_repr_of_blocking_clients_and_locks() -> None:
    assert repr(SyncDHTClient()) == "<SyncDHTClient: not connected>"
    assert repr(SyncLock(DHTClient().lock("l", ttl=1), lambda call: call)) == "<SyncLock 'l': was not acquired>"


def test_repr_of_a_ring() -> None:
    assert repr(HashRing()) == "<HashRing: 3 replicas on no node>"
