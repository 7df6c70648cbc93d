"""Which node coordinates a key's consensus operations (X28)."""

import asyncio
from collections import Counter
from functools import partial

import pytest
from cluster import Cluster

from agi.core.dht.client.cluster.routing import PINNED_S, ConsensusRouter
from agi.core.dht.coordinator.consensus import CONTESTED_S
from agi.core.dht.protocol.recent_keys import GENERATION_KEYS_MAX, RecentKeys
from agi.core.dht.protocol.wire.messages import Get, RegisterAccept, RegisterPrepare, Update
from agi.core.dht.ring import Ring
from agi.core.dht.types import LOCK_PREFIX, Node

MEMBERS = ["a", "b", "c", "d", "e"]
KEYS = [b"%d" % number for number in range(50)]


def router_of(factor):
    ring = Ring([Node(name, "127.0.0.1", 7000) for name in MEMBERS], factor=factor)
    router = ConsensusRouter()
    router.adopt(reversed(MEMBERS), ring if factor < len(MEMBERS) else None)
    return router


@pytest.mark.parametrize("factor", [3, 5])
def test_all_clients_choose_the_same_coordinator_for_a_register(factor):
    chosen = router_of(factor).assign(KEYS, MEMBERS, 0)
    assert chosen.keys() == set(MEMBERS)
    for name, places in chosen.items():
        for place in places:
            assert router_of(factor).assign([KEYS[place]], [name, *MEMBERS[:2]], 0) == {name: [0]}


@pytest.mark.parametrize(("connected", "coordinator"), [("cab", "a"), ("cb", "b")])
def test_pinned_keys_share_a_coordinator_if_every_node_has_them(connected, coordinator):
    router = router_of(5)
    router.pin(KEYS, 0)
    assert router.assign(KEYS, [*connected], 0) == {coordinator: [*range(50)]}


def test_keys_on_a_ring_are_never_pinned():
    router = router_of(3)
    router.pin(KEYS, 0)
    assert router.assign(KEYS, MEMBERS, 0) == router_of(3).assign(KEYS, MEMBERS, 0)


def test_recent_keys_are_bounded():
    recent, keys = RecentKeys(10), [b"%d" % number for number in range(3 * GENERATION_KEYS_MAX)]
    for key in keys:
        recent.add([key], 0)
    assert recent.among(keys, 0) == [*range(GENERATION_KEYS_MAX, len(keys))]


class Traffic:
    """Records the coordinators of clients' requests, and the number of prepare phases."""

    def __init__(self, cluster):
        self.coordinators, self.prepares = [], 0
        cluster.rule(self._note)

    def _note(self, src, dst, message):
        if isinstance(message, Update):
            self.coordinators += [(op.key, dst) for op in message.ops]
        elif isinstance(message, Get):
            self.coordinators += [(key, dst) for key in message.keys]
        self.prepares += isinstance(message, RegisterPrepare)

    def take(self, prefix=b""):
        taken, self.coordinators, self.prepares = self.coordinators, [], 0
        return Counter(node for key, node in taken if key.startswith(prefix))


def key_at(cluster, node, prefix="k"):
    keys = (f"{prefix}{number}" for number in range(100))
    return next(key for key in keys if cluster.topology.deciders(key.encode())[0] == node)


async def add_one(key, tx):
    tx.put(key, b"%d" % (int(await tx.get(key) or b"0") + 1))
    tx.put(f"{key}:other", b"")


async def test_single_key_writes_and_locks_are_spread_over_the_nodes():
    async with Cluster(3) as cluster:
        client, traffic = await cluster.client(), Traffic(cluster)
        for call in (client.incr, partial(client.put, value=b"", if_absent=True), partial(client.try_lock, ttl=60)):
            await asyncio.gather(*(call(f"{call}:{number}") for number in range(120)))
            counts = traffic.take()
            assert len(counts) == 3 and max(counts.values()) < counts.total() / 2


async def test_a_key_follows_its_transactions_for_a_while():
    async with Cluster(3) as cluster:
        client, traffic, key = await cluster.client(), Traffic(cluster), key_at(cluster, "n1")
        await client.transact(partial(add_one, key))
        assert await client.incr(key) == 2
        assert traffic.take().keys() == {"n0"}
        await asyncio.sleep(2 * PINNED_S)
        for _ in range(3):  # The first one takes the ballot back, which is no reason to return.
            await client.incr(key)
        assert traffic.take() == {"n1": 3}


async def test_a_single_takeover_does_not_pin_a_key():
    async with Cluster(3) as cluster:
        client, other, key = await cluster.client(), await cluster.client(host="other"), key_at(cluster, "n1")
        await client.incr(key)
        await asyncio.sleep(2 * CONTESTED_S)
        await other.transact(partial(add_one, key))
        traffic = Traffic(cluster)
        assert [await client.incr(key), await client.incr(key)] == [3, 4]
        assert traffic.take(key.encode()) == {"n1": 2}


async def test_two_coordinators_stop_competing_for_a_key():
    async with Cluster(3) as cluster:
        client, other, key = await cluster.client(), await cluster.client(host="other"), key_at(cluster, "n1")
        traffic = Traffic(cluster)
        for number in range(10):
            if number == 3:
                assert traffic.take()["n1"]
            await other.transact(partial(add_one, key))
            assert await client.incr(key) == 2 * number + 2
        assert traffic.prepares == 0 and traffic.take().keys() == {"n0"}


async def test_a_reader_leaves_the_ballot_with_the_coordinator_of_transactions():
    async with Cluster(3) as cluster:
        reader, writer, key = await cluster.client(), await cluster.client(host="other"), key_at(cluster, "n1")
        await writer.transact(partial(add_one, key))
        cluster.rule(lambda src, dst, message: (0.05,) if dst == "n2" and type(message) is RegisterAccept else None)
        await writer.transact(partial(add_one, key))
        traffic = Traffic(cluster)
        assert [await reader.get(key) for _ in range(3)] == [b"2"] * 3  # One of them asks the replica that lags.
        assert traffic.take().keys() == {"n0"}


async def test_a_lock_stays_at_its_coordinator_when_it_fences_a_transaction():
    async with Cluster(3) as cluster:
        client, traffic = await cluster.client(), Traffic(cluster)
        name = key_at(cluster, "n2", LOCK_PREFIX.decode()).removeprefix(LOCK_PREFIX.decode())
        async with client.lock(name) as lock:
            await client.transact(partial(add_one, "k"), fence=lock)
        assert traffic.take(LOCK_PREFIX).keys() == {"n2"}
