"""`repr` summarizes an object's state in one line, for debugging."""

from __future__ import annotations

from cluster import Cluster

from agi.core.dht import DHTClient, SyncDHTClient
from agi.core.dht.client.batching.batch import Batch, Futures
from agi.core.dht.client.batching.options import CallOptions
from agi.core.dht.client.batching.state_machine import BatchKind
from agi.core.dht.client.sync.locks import SyncLock
from agi.core.dht.observability.client_stats import ClientCalls
from agi.core.dht.ring import HashRing, Ring
from agi.core.dht.ring.transition import JointRing, SurvivorRing
from agi.core.dht.types import Consistency, Node


async def test_repr_of_clients_locks_and_nodes() -> None:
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
        node = cluster.node(0)
        assert repr(node) == "<Node n0: ready at epoch 1>"
    assert repr(node) == "<Node n0: stopping>"
    await client.close()
    assert repr(client) == "<DHTClient: closed, was connected to dht>"


def test_repr_of_blocking_clients_and_locks() -> None:
    assert repr(SyncDHTClient()) == "<SyncDHTClient: not connected>"
    assert repr(SyncLock(DHTClient().lock("l", ttl=1), lambda call: call)) == "<SyncLock 'l': was not acquired>"


def test_repr_of_a_batch_shows_its_possible_outcome() -> None:
    batch = Batch(
        BatchKind.PUT, CallOptions(Consistency.QUORUM), 1.0, Futures(BatchKind.PUT, 0.0, lambda *_: 0.0, ClientCalls())
    )
    batch.keys += [b"secret", b"k"]
    assert repr(batch) == "<Batch: PUT of 2 keys at QUORUM, waiting, tries 0>"
    batch.failures = batch.failures._replace(errors=1)
    batch.note_outcome_unknown()
    assert repr(batch) == "<Batch: PUT of 2 keys at QUORUM, waiting, tries 1, may have been carried out>"


def test_repr_of_rings() -> None:
    nodes = [Node(f"n{number}", "127.0.0.1", 7000) for number in range(9)]
    before = Ring(nodes[:2], factor=2)
    after = Ring(nodes, factor=2)
    assert repr(before) == "<Ring: 2 replicas on n0, n1>"
    assert repr(after) == "<Ring: 2 replicas on n0, n1, n2, n3, n4, n5, n6, n7 and 1 more>"
    assert repr(HashRing()) == "<HashRing: 3 replicas on no node>"
    assert repr(JointRing(before, after)) == f"<JointRing from {before} to {after}>"
    lost = SurvivorRing(before, after, frozenset(("n1",)))
    assert repr(JointRing(lost, after)) == f"<JointRing from {before} without n1 to {after}>"
