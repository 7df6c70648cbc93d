"""A client connects to the nodes that its calls use, and to a few others for failover."""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from functools import partial

import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht import DHTClient, Overloaded
from agi.core.dht.client.cluster import connections
from agi.core.dht.client.cluster.view import KEPT, LINK_AFTER_CALLS, by_key
from agi.core.dht.protocol.wire.messages import Get, Put
from agi.core.dht.ring import Ring
from agi.core.dht.transport.handshake import NullLinkHandler
from agi.core.dht.transport.sockets import own_hosts
from agi.core.dht.types import BULK_VALUE_BYTES, Consistency, Node
from agi.core.dht.watch import feeds

NODES = 8


def linked(client: DHTClient) -> set[str]:
    return {node.node_id for node in client._core.live().cluster.up}


def replicas(client: DHTClient, key: str) -> set[str]:
    return {node.node_id for node in client.ring.get_nodes(key)}


def far_key(client: DHTClient) -> str:
    """Returns a key of whose replicas this client knows none."""
    return next(key for key in map("k{}".format, range(1000)) if not replicas(client, key) & linked(client))


async def test_a_client_links_to_the_replicas_of_its_keys_and_to_a_few_more() -> None:
    async with Cluster(NODES) as cluster:
        client = await cluster.client(fresh=True)
        first = linked(client)
        assert len(first) == KEPT
        key = far_key(client)
        await client.put(key, b"1")
        await asyncio.sleep(3)
        assert linked(client) == first, "one call does not pay for a handshake"
        for _ in range(LINK_AFTER_CALLS - 1):
            await client.get(key)
        await until(lambda: linked(client) == first | replicas(client, key))
        for _ in range(20):
            await client.put(key, b"2")
            assert await client.get(key) == b"2"
        assert linked(client) == first | replicas(client, key)


async def test_short_commands_need_one_node() -> None:
    async with Cluster(NODES) as cluster:
        client = await cluster.client(fresh=True, connection_pool_size=1)
        assert await client.get("a") is None
        assert len(linked(client)) == 1
        await until(lambda: len(linked(client)) >= KEPT)


async def test_client_prefers_nodes_on_its_own_machine(monkeypatch: pytest.MonkeyPatch) -> None:
    assert "127.0.0.1" in own_hosts("127.0.0.1:7000")
    assert "localhost" in own_hosts("n1:7000")
    monkeypatch.setattr(connections, "own_hosts", lambda address: ("n5", "n6", "n7"))
    async with Cluster(NODES) as cluster:
        assert linked(await cluster.client(fresh=True)) == {"n5", "n6", "n7"}


async def test_client_connects_to_other_nodes_when_its_nodes_die() -> None:
    async with Cluster(NODES) as cluster:
        client = await cluster.client(fresh=True)
        first = linked(client)
        key = next(key for key in map("k{}".format, range(1000)) if len(replicas(client, key) & first) == 1)
        await client.put(key, b"1")
        for name in first - replicas(client, key):
            await cluster.down(int(name[1:]))
        assert await client.get(key) == b"1"
        await until(lambda: len(linked(client)) >= KEPT)


async def test_unresponsive_nodes_cause_connections_to_others() -> None:
    async with Cluster(NODES) as cluster:
        client = await cluster.client(fresh=True, timeout=5)
        first = linked(client)
        cluster.rule(lambda src, dst, message: LOST if {src, dst} & first and "client" in (src, dst) else None)
        assert await client.get("a") is None
        assert linked(client) - first


async def test_idle_links_are_closed_and_reopened_on_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(NODES) as cluster:
        client = await cluster.client()
        assert len(linked(client)) == NODES, "querying all nodes needs links to all"
        monkeypatch.setattr(connections, "UNUSED_S", 0.3)
        await until(lambda: len(linked(client)) == KEPT)
        key = far_key(client)
        for _ in range(LINK_AFTER_CALLS):
            await client.put(key, b"1")
        await until(lambda: replicas(client, key) <= linked(client))
        assert set(await client.status()) == set(cluster.names)
        assert not [state for state in (await client.status()).values() if "error" in state]


async def test_a_watch_of_a_prefix_links_to_all_nodes() -> None:
    async with Cluster(NODES) as cluster:
        client = await cluster.client(fresh=True)
        async with client.watch(prefix="plan:") as watch:
            assert (await anext(watch)).complete
            await until(lambda: len(linked(client)) == NODES)


def test_all_clients_choose_the_same_coordinator_for_a_register() -> None:
    members = ["a", "b", "c", "d", "e"]
    ring = Ring([Node(name, "127.0.0.1", 7000) for name in members], factor=3)
    keys = [b"%d" % number for number in range(50)]
    chosen = by_key(keys, members, ring, members)
    assert chosen.keys() == set(members)
    for name, places in chosen.items():
        for place in places:
            assert by_key([keys[place]], [name, *members[:2]], ring, members) == {name: [0]}


def test_locks_are_spread_and_only_those_of_a_failed_node_move() -> None:
    members = [*"abc"]
    keys = [b"lock:%d" % number for number in range(90)]
    chosen = by_key(keys, members, None, members)
    after_failure = by_key(keys, ["a", "c"], None, members)
    assert all(len(chosen[name]) > 20 for name in members)
    assert after_failure == {"a": chosen["a"], "c": sorted(chosen["b"] + chosen["c"])}


async def test_clients_send_a_lock_to_the_coordinator_that_nodes_forward_it_to() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        sent = set()
        cluster.rule(lambda src, dst, message: sent.update((op.key, dst) for op in getattr(message, "ops", ())))
        for name in "abcdefgh":
            async with client.lock(name) as lock:
                await client.transact(partial(write_two_keys, name), fence=lock)
        locks = {(key, node) for key, node in sent if key.startswith(b"lock:")}
        assert locks == {(key, cluster.topology.deciders(key)[0]) for key, _ in locks}
        assert {node for _, node in locks} == set(cluster.names)
        assert {node for _, node in sent - locks} == {"n0"}


async def write_two_keys(name, tx) -> None:
    tx.put(f"{name}:1", b"")
    tx.put(f"{name}:2", b"")


@pytest.mark.parametrize(("connected", "coordinator"), [("cab", "a"), ("cb", "b")])
def test_all_other_keys_share_a_coordinator_if_every_node_has_them(connected: str, coordinator: str) -> None:
    keys = [b"%d" % number for number in range(50)]
    assert by_key(keys, [*connected], None, [*"abc"]) == {coordinator: [*range(50)]}


@pytest.mark.parametrize("second_link", ["joins the pool", "is discarded"])
async def test_no_large_reply_is_lost_on_a_new_link(second_link: str) -> None:
    """Messages arrive in bursts, so a reply can come in the same read as the handshake."""
    value = bytes(BULK_VALUE_BYTES)
    step_s = 1 / 64
    async with Cluster(1) as cluster:
        await (await cluster.client()).put("k", value)
        client = await cluster.client(fresh=True, connection_pool_size=2 if second_link == "joins the pool" else 1)
        session = client._core.live()
        now = asyncio.get_running_loop().time
        cluster.rule(lambda src, dst, message: [step_s - now() % step_s])
        if second_link == "is discarded":
            await session.dialer.link_to_seed(cluster.addresses[0], 1)
            asyncio.get_running_loop().call_later(5 * step_s, session.dialer.drop_seeds)

        async def scan_after(steps: int) -> None:
            await asyncio.sleep(steps * step_s)
            assert await client.scan() == [("k", value)]

        await asyncio.gather(*map(scan_after, range(20)))
        links = session.cluster.up[0].links
        assert len(links) == (2 if second_link == "joins the pool" else 1)
        assert links[-1].has_carried_bulk


async def test_the_limit_on_watches_grows_with_the_number_of_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(feeds, "FEEDS_MAX", 2)
    monkeypatch.setattr(feeds, "USUAL_CLIENTS", 1)
    async with Cluster(1) as cluster, AsyncExitStack() as watches:
        clients = [await cluster.client(fresh=True) for _ in range(5)]
        for number, client in enumerate(2 * clients):
            await anext(await watches.enter_async_context(client.watch(f"k{number}")))
        with pytest.raises(Overloaded, match="10 watches are already open"):
            await anext(await watches.enter_async_context(clients[0].watch("another")))


async def test_no_large_reply_is_lost_on_the_link_of_a_probe() -> None:
    value = bytes(BULK_VALUE_BYTES)
    async with Cluster(2) as cluster:
        client = await cluster.client()
        await client.put("k", value)
        probe, _ = await cluster.node(0).peers.greeter.greet(cluster.addresses[1], NullLinkHandler())
        reply = await (await cluster.wire(0)).ask(Get(0, Consistency.ALL, 1000, [b"k"]))
        assert reply.records[0].endswith(value)
        assert not probe.has_carried_bulk
        probe.close()


@pytest.mark.parametrize("is_linked", [True, False])
async def test_puts_are_direct_again_after_a_node_has_left(is_linked: bool) -> None:
    async with Cluster(4) as cluster:
        client = await cluster.client()
        cluster.rule(lambda src, dst, _: (0.3,) if dst == "n3" and src != "client" else None)  # It hears last.
        await client.leave("n3")
        client = client if is_linked else await cluster.client(0)
        await asyncio.sleep(5)
        sent: list[type] = []
        cluster.rule(lambda src, dst, message: sent.append(type(message)))
        await client.put("k", b"v")
        assert Put not in sent
