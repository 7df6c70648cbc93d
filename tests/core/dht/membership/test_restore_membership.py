"""A restore survives changes of the membership, and a restored directory never mixes with other nodes (I4, B7)."""

from __future__ import annotations

import contextlib
from unittest import mock

import pytest
from cluster import Cluster
from membership.changes_support import HASTY
from waiting import until

from agi.core.dht.client.api.admin.restore import ClusterRestore
from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import from_ms
from agi.core.dht.protocol.registers.consensus import READ_NAME, READ_VALUE
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import TOKENS

pytestmark = pytest.mark.usefixtures("hurried")
NAME = "20260101T000000Z-0123abcd"
RECORDS = {key: pack(key, key, from_ms(1000), 7) for key in (b"key:%d" % number for number in range(60))}
HALF = dict(list(RECORDS.items())[:30])


async def restore(cluster, records, *, finish):
    client = await cluster.client(*[i for i, node in enumerate(cluster.nodes) if node is not None])
    target = ClusterRestore(core_of(client), NAME)
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.push_async_callback(target.close)
        assert await target.begin()
        await target.send(records)
        await (target.finish(b"") if finish else target._drain())
    return client


async def change(cluster, how, client):
    if how != "join":
        await cluster.down(2)
        await until(lambda: all(node.changes._is_down("n2") for node in cluster.living()))
    if how == "remove":
        await client.remove("n2")
    elif how == "replace itself":
        cluster._per_node = {2: {"dht.cluster.replaces": "n2"}}
        await cluster.renewed(2)
    else:
        cluster._per_node = {4: {"dht.cluster.replaces": "n2"}} if how == "replace" else {}
        await cluster.add(wait=False)
    await cluster.settled()
    await cluster.connected()


async def test_a_restoring_node_updates_its_merkle_trees_with_each_batch():
    async with Cluster(3) as cluster:
        indexes = [node.antientropy.merkle for node in cluster.living()]
        await until(lambda: not any(index.unknown for index in indexes))
        await restore(cluster, RECORDS, finish=False)
        assert all(cluster.held("key:0"))
        assert not any(index.pending for index in indexes)


@pytest.mark.parametrize("how", ["join", "replace", "replace itself", "remove"])
async def test_no_node_serves_half_of_a_restore_after_a_membership_change(how):
    async with Cluster(4, settings=HASTY) as cluster:
        await change(cluster, how, await restore(cluster, HALF, finish=False))
        last = cluster.nodes.index(cluster.living()[2 if how == "replace itself" else -1])
        for _ in range(2):
            assert all(NAME in node.waiting_for and not node.serving for node in cluster.living())
            await cluster.down(last)
            await cluster.up(last)
        client = await restore(cluster, RECORDS, finish=True)
        found = await client.get_many([key.decode() for key in RECORDS], consistency="ALL")
        assert found == {key.decode(): key for key in RECORDS}


async def test_an_unfinished_round_does_not_block_a_replacement_during_a_restore():
    """The garbage collector starts such a round for a restored register that has expired."""
    async with Cluster(4, settings=HASTY) as cluster:
        client = await restore(cluster, HALF, finish=False)
        for node in cluster.living():
            key = next(key for key in HALF if {node.node_id, "n2"} <= {*node.ring.replicas(key)})
            await node.coordinator.proposer.operate(Op(READ_NAME, key, READ_VALUE), 1)
        await until(lambda: all(node.replica.promises for node in cluster.living()))
        await change(cluster, "replace itself", client)
        client = await restore(cluster, RECORDS, finish=True)
        found = await client.get_many([key.decode() for key in RECORDS], consistency="LINEARIZABLE")
        assert found == {key.decode(): key for key in RECORDS}
        await until(lambda: not any(node.replica.promises for node in cluster.living()))


async def test_a_joiner_that_does_not_know_of_the_restore_cannot_read_or_write():
    """A node of 0.8.0 ignores that field of the Hello."""
    async with Cluster(3, settings=HASTY) as cluster:
        await restore(cluster, HALF, finish=False)
        with mock.patch("agi.core.dht.membership.bootstrap.Bootstrapper._store_restore_state"):
            await cluster.add()
        await until(lambda: cluster.node(3).serving)
        client = await cluster.client(3, coordinated=True, retry_count=0, timeout=0.3)
        for call in (client.get("key:59"), client.incr("counter")):
            with pytest.raises(DHTError):
                await call


@pytest.mark.parametrize("running", [False, True])
async def test_restored_directory_stays_isolated_from_other_nodes_behind_a_peer_name(running):
    """With one expected node, only the peers' replies show that it is not alone."""
    async with Cluster(1, factor=1, formed=running, settings={"dht.cluster.expected_nodes": 2 - running}) as cluster:
        store = cluster._store(1)
        await store.open()
        await Ledger(store).restore_state.store((NAME, True))
        cluster._store = lambda _: store
        cluster._per_node = {1: {"dht.cluster.expected_nodes": 1}}
        node = await cluster.add(wait=False)
        await until(lambda: "restore" in node.waiting_for)
        assert node.topology is None
        assert await node.ledger.vote.load() is None
        assert running or cluster.node(0).topology is None


async def test_a_new_replica_drops_plain_and_consensus_records_that_its_source_has_collected():
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        node = cluster.node(0)
        await client.put("plain", b"1")
        await client.incr("counter")
        mine = await node.migration._local_records([(0, TOKENS - 1)], None)
        for closed, left in ((from_ms(1000), 2), (from_ms(node.clock.wall_ms() + 1000), 0)):
            watermarks = mock.Mock(**{"at.return_value.closed": closed})
            await node.migration._drop_reclaimed(mine, [], watermarks)
            assert (await node.store.count()).records == left
