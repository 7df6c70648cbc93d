"""Recovery from permanently losing a majority of the voters: which commands are allowed, and what happens to lost nodes
that return."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from cluster import LOST, Cluster, KeptStore
from membership.changes_support import HASTY, KEYS, blocked, filled, placed
from membership.recovery_support import noticed
from waiting import until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import (
    ChangeRefused,
    ClusterError,
    DHTError,
    FolderMismatch,
    InvalidRequest,
    NotReady,
    OutcomeUnknown,
    Removed,
    Unavailable,
)
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.protocol.wire.node_messages import (
    ArcListReply,
    ArcSumsReply,
    EpochAccept,
    EpochReply,
    TopologyDigest,
    TopologyUpdate,
)
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import GENERATION_EPOCHS
from agi.core.dht.ring.transition import JointSet

pytestmark = pytest.mark.usefixtures("hurried")


async def maimed(cluster: Cluster, *dead: int) -> DHTClient:
    """Returns a client of a full cluster that has lost these nodes."""
    client = await filled(cluster)
    for i in dead:
        await cluster.down(i)
    await noticed(cluster, *dead)
    return client


def generations(cluster: Cluster) -> set[tuple[int, int]]:
    return {node.known_topology.order for node in cluster.living()}


async def test_cluster_recovers_from_losing_three_of_five_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        client = await maimed(cluster, 2, 3, 4)
        with pytest.raises(ChangeRefused, match="too few replicas are reachable"):
            await client.remove("n4")
        with monkeypatch.context() as impatient:
            impatient.setattr("agi.core.dht.membership.changes.PROPOSE_TIMEOUT_S", 1.0)
            with pytest.raises((Unavailable, OutcomeUnknown), match="epoch 2 could not be decided"):
                await client.remove("n4", lose_data=True)
        kept = [key for key in KEYS if any(i < 2 for i in cluster.holders(key))]
        gone = set(KEYS) - set(kept)
        plan = await client.plan("recover", lost=["n2", "n3", "n4"])
        assert (plan["generation"], plan["epoch"], plan["voters"]) == (2, 1 + GENERATION_EPOCHS, ["n0"])
        assert plan["lost"] == ["n2", "n3", "n4"]
        assert plan["survivors"] == ["n0", "n1"]
        assert plan["gone_share"] == pytest.approx(len(gone) / len(KEYS), abs=0.1)
        assert gone
        assert plan["gone_share"] < plan["doubtful_share"] < 1
        assert generations(cluster) == {(1, 1)}
        after = await client.recover(["n2", "n3", "n4"], confirm="dht")
        assert [member["node_id"] for member in after["members"]] == ["n0", "n1"]
        assert after["generation"] == 2
        await cluster.settled()
        assert generations(cluster) == {(2, 2 + GENERATION_EPOCHS)}
        assert cluster.node(0).known_topology.lost == ()
        found = await client.get_many(KEYS)
        assert {key for key, value in found.items() if value is not None} == set(kept)
        assert all(None not in cluster.held(key)[:2] for key in kept)  # Both hold all the data that is left.
        await client.put_many(dict.fromkeys(KEYS, b"new"))
        await cluster.add()
        assert placed(cluster)
        assert set((await client.get_many(KEYS)).values()) == {b"new"}


async def test_a_leave_that_a_recovery_undid_is_not_reported_as_success() -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        client = await filled(cluster)
        end = cluster.rule(lambda src, dst, message: () if isinstance(message, ArcListReply | ArcSumsReply) else None)
        leaving = asyncio.create_task(client.leave("n4"))
        await until(lambda: all(node.known_topology.in_transition for node in cluster.living()))
        for i in (0, 1, 2):
            await cluster.down(i)
        await noticed(cluster, 0, 1, 2)
        end()
        after = await client.recover(["n0", "n1", "n2"], confirm="dht")
        assert [member["node_id"] for member in after["members"]] == ["n3", "n4"]
        with pytest.raises(ChangeRefused, match=r"at epoch 1003 \(done: recovered without n0, n1, n2\)"):
            await leaving


@pytest.mark.parametrize("lost", [["n0"], ["n0", "n1"]])
async def test_recovery_while_a_disk_is_being_replaced(lost: list[str]) -> None:
    async with Cluster(3, settings=HASTY) as cluster:
        client = await maimed(cluster, 1)
        end = cluster.rule(blocked)
        cluster.stores[1] = KeptStore(token_bytes("xxh3"))
        cluster._per_node = {1: {"dht.cluster.replaces": "n1"}}
        await cluster.up(1, wait=False)
        await until(lambda: all(node.topology is not None and node.topology.in_transition for node in cluster.living()))
        await cluster.connected()
        await cluster.down(0)
        await noticed(cluster, 0)
        with pytest.raises(Unavailable, match="n1 is still joining"):
            await cluster.node(1).epochs.recovery.propose(lost, 1.0)
        plan = await client.plan("recover", lost=lost)
        assert (plan["lost"], plan["survivors"], plan["doubtful_share"]) == (["n0", "n1"], ["n2"], 1)
        end()
        after = await client.recover(lost, confirm="dht", timeout=10)
        assert after["note"] == "done: recovered without n0, n1"
        assert await client.get_many(KEYS) == {key: key.encode() for key in KEYS}
        await until(lambda: cluster.fatal)
        notice = cluster.node(1).removal_notice
        assert notice is not None
        assert notice.asks_again
        assert not notice.replaces


async def test_a_decided_recovery_can_be_requested_again() -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        client = await maimed(cluster, 2, 3, 4)
        lost = ["n2", "n3", "n4"]
        end = cluster.rule(blocked)
        for _ in range(2):
            with pytest.raises(Unavailable, match="still in progress"):
                await client.recover(lost, confirm="dht", timeout=0.01)
        end()
        for _ in range(2):
            assert (await client.recover(lost, confirm="dht"))["epoch"] == 2 + GENERATION_EPOCHS
        with pytest.raises(InvalidRequest):
            await client.recover([*lost, "n9"], confirm="dht")


async def test_recovery_without_a_lost_majority_is_refused_and_changes_nothing() -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        client = await maimed(cluster, 3, 4)
        for lost, kind, said in (
            (["n3", "n4"], ChangeRefused, r"reaches a majority of the voters \(n0, n1, n2\)"),
            ([], InvalidRequest, "at least one node must be listed"),
            (["n9"], InvalidRequest, "no node 'n9'"),
        ):
            with pytest.raises(kind, match=said):
                await client.plan("recover", lost=lost)
            with pytest.raises(kind, match=said):
                await client.recover(lost, confirm="dht")
        await cluster.down(2)
        await noticed(cluster, 2)
        for lost, kind, said in (
            (["n3", "n4"], ChangeRefused, "n2: neither listed as lost nor reachable from n[01]"),
            (["n1", "n2", "n3", "n4"], DHTError, "declare n1 lost: still running and connected to n0|n1 runs"),
            (["n0", "n1", "n2", "n3", "n4"], InvalidRequest, "declare n0 lost: it is running.*a surviving node"),
        ):
            with pytest.raises(kind, match=said):
                await client.recover(lost, confirm="dht")
        with pytest.raises(InvalidRequest, match="confirmed with the cluster's name; got 'dth'"):
            await client.recover(["n2", "n3", "n4"], confirm="dth")
        assert generations(cluster) == {(1, 1)}


async def test_a_lost_node_that_returns_is_removed() -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        client = await maimed(cluster, 2, 3, 4)
        await client.recover(["n2", "n3", "n4"], confirm="dht")
        for i in (2, 3):  # They are not a majority of the old voters, so they cannot decide anything.
            with contextlib.suppress(NotReady):
                await cluster.up(i, wait=False)
            await until(lambda: cluster.fatal)
            assert isinstance(cluster.fatal[0], Removed)
            assert "recovered without n2, n3, n4" in str(cluster.fatal[0])
            await cluster.down(i, noticed=False)
            cluster.fatal.clear()
        assert generations(cluster) == {(2, 2 + GENERATION_EPOCHS)}


async def test_concurrent_recoveries_at_two_nodes_get_one_outcome() -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        await maimed(cluster, 2, 3, 4)
        lost = ["n2", "n3", "n4"]
        end = cluster.rule(blocked)  # The recovery does not end before both know of it.
        one, other = await asyncio.gather(*(cluster.node(i).epochs.recovery.propose(lost, 5.0) for i in range(2)))
        assert one.digest == other.digest
        end()
        await cluster.settled()
        assert generations(cluster) == {(2, 2 + GENERATION_EPOCHS)}
        assert not cluster.fatal


async def test_two_separately_recovered_halves_stop_when_they_meet() -> None:
    async with Cluster(5, settings=HASTY, hasty=True) as cluster:
        await filled(cluster)
        await cluster.down(4)
        halves = ({"n0", "n1"}, {"n2", "n3"})
        end = cluster.rule(
            lambda src, dst, message: LOST if any((src in half) != (dst in half) for half in halves) else None
        )
        await until(
            lambda: all(
                node.peers.usable.keys() == half - {node.node_id} and len(node.peers.connected) == 1
                for node in cluster.living()
                for half in halves
                if node.node_id in half
            )
        )
        one = await cluster.node(0).epochs.recovery.propose(["n2", "n3", "n4"], 5.0)
        other = await cluster.node(2).epochs.recovery.propose(["n0", "n1", "n4"], 5.0)
        assert one.order == other.order
        assert one.digest != other.digest
        assert not cluster.fatal
        end()
        cluster.node(0).epochs.observe_topology(cluster.node(0).known_topology, "n1")
        with pytest.raises(ClusterError, match="have conflicting versions of epoch"):
            cluster.node(0).epochs.observe_topology(cluster.node(2).known_topology, "n2")
        assert isinstance(cluster.node(0).fatal, ClusterError)


async def test_interrupted_recovery_is_completed_by_the_next_operator() -> None:
    """The first operator's node dies between the consents and their outcome."""
    async with Cluster(5, settings=HASTY) as cluster:
        await maimed(cluster, 3, 4)
        await cluster.down(2)
        await noticed(cluster, 2)
        replies: list[EpochReply] = []

        def unheard(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
            if isinstance(message, EpochReply) and src == "n1" and message.accepted != (0, 0):
                replies.append(message)
                return ()
            return () if dst == "n1" and isinstance(message, TopologyUpdate | TopologyDigest) else None

        end = cluster.rule(unheard)
        with pytest.raises(OutcomeUnknown, match=r"did not all confirm the recovery \(generation 2\)"):
            await cluster.node(0).epochs.recovery.propose(["n2", "n3", "n4"], 0.1)
        assert replies
        assert generations(cluster) == {(1, 1)}
        end()
        before = [await node.ledger.recovery.load() for node in cluster.living()]
        assert all(promise is not None and promise.value for promise in before)
        await cluster.down(1)
        await cluster.up(1)  # Its consent survives a restart.
        topology = await cluster.node(1).epochs.recovery.propose(["n2", "n3", "n4"], 5.0)
        # This is the first operator's topology, to the millisecond.
        assert before[0] is not None
        assert topology.packed == before[0].value
        await cluster.settled()


async def test_consent_is_not_sent_if_it_could_not_be_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        await maimed(cluster, 2, 3, 4)

        async def full(promise: object) -> None:
            raise Unavailable("the disk is gone")

        with monkeypatch.context() as broken:
            broken.setattr(cluster.node(1).ledger.recovery, "store", full)
            with pytest.raises(Unavailable, match="the disk is gone"):
                await cluster.node(0).epochs.recovery.propose(["n2", "n3", "n4"], 0.1)
        assert generations(cluster) == {(1, 1)}
        await cluster.node(0).epochs.recovery.propose(["n2", "n3", "n4"], 5.0)
        await cluster.settled()


async def test_a_survivor_that_knows_a_newer_epoch_is_not_overruled() -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        await maimed(cluster, 2, 3, 4)
        base = cluster.node(0).known_topology
        await cluster.node(1).epochs.adopt(base.next(base.members, "n1 heard of it, n0 did not", 0))
        accept = EpochAccept(1, 1 + GENERATION_EPOCHS, (1, 1), base.recovered(["n2", "n3", "n4"], 0).packed, 2)
        with pytest.raises(ChangeRefused, match="n1 has since advanced to epoch 2"):
            await cluster.node(1).epochs.recovery.vote(accept)
        topology = await cluster.node(0).epochs.recovery.propose(["n2", "n3", "n4"], 5.0)
        assert topology.epoch == 2 + GENERATION_EPOCHS  # It is built on the epoch that n1 knew.


async def test_recovery_keeps_a_write_stored_on_only_one_survivor_of_five_replicas() -> None:
    """Three of five nodes had acknowledged the write, and two of them are lost. A majority of the remaining ones may
    lack it."""
    async with Cluster(5, factor=5, settings=HASTY) as cluster:
        client = await cluster.client()
        for i in (2, 3, 4):
            await cluster.down(i)
        for i in (0, 3, 4):
            cluster.plant(i, "k", b"v", at_ms=cluster.clocks[0].wall_ms())
        await cluster.up(2)
        await noticed(cluster, 3, 4)
        end = cluster.rule(
            lambda src, dst, message: () if isinstance(message, ArcListReply | ArcSumsReply) and src == "n0" else None
        )
        base = cluster.node(0).known_topology
        topology = base.without(["n3", "n4"], "n3, n4 given up for lost", 0)
        ring = topology.ring()
        assert all(isinstance(part.replicas, JointSet) and part.replicas.sources == 3 for part in ring.partitions())
        change = asyncio.create_task(client.remove("n4", lose_data=True, force=True))
        await until(lambda: cluster.node(0).known_topology.recovering)
        change2 = asyncio.create_task(client.remove("n3", lose_data=True, force=True))
        await until(lambda: len(cluster.node(0).known_topology.lost) == 2)
        await asyncio.sleep(0.5)
        assert not cluster.node(1).migration.ready  # n2 alone is not enough.
        end()
        await asyncio.gather(change, change2)
        assert all(cluster.held("k")[:3])


async def test_removal_with_too_few_replicas_requires_lose_data_despite_a_voter_quorum() -> None:
    async with Cluster(7, settings=HASTY) as cluster:
        client = await maimed(cluster, 5, 6)
        with pytest.raises(ChangeRefused, match="too few replicas are reachable"):
            await client.remove("n6")
        end = cluster.rule(lambda src, dst, message: () if isinstance(message, ArcListReply | ArcSumsReply) else None)
        first = asyncio.create_task(client.remove("n6", lose_data=True))
        await until(lambda: cluster.node(0).known_topology.recovering)
        with pytest.raises(ChangeRefused, match="a recovery cannot be undone"):
            await client.cancel_change()
        end()
        after = await client.remove("n5", lose_data=True)  # The change goes on for both.
        assert "n6, n5 given up for lost" in after["note"]
        assert (await first)["epoch"] == after["epoch"]
        assert after["generation"] == 1
        await cluster.settled()
        found = await client.get_many(KEYS)
        assert {key for key, value in found.items() if value is None} == {
            key for key in KEYS if all(cluster.held(key)[i] is None for i in range(5))
        }
        assert placed(cluster) or None in found.values()


async def test_the_sole_survivor_restarts_with_peers_that_joined_after_it() -> None:
    async with Cluster(1, settings=HASTY) as cluster:
        for _ in range(2):
            await cluster.add()
        client = await maimed(cluster, 1, 2)
        await client.recover(["n1", "n2"], confirm="dht")
        await cluster.down(0)
        cluster._per_node[0] = {"dht.cluster.bootstrap_nodes": "stranger:7000"}
        with pytest.raises(FolderMismatch, match="does not know stranger:7000"):
            await Ledger(cluster.stores[0]).check("n0", cluster.config(0), cluster.addresses[0])
        cluster._per_node[0] = {"dht.cluster.bootstrap_nodes": ",".join(cluster.addresses[1:])}
        assert list((await cluster.up(0)).known_topology.by_id) == ["n0"]


@pytest.mark.parametrize(("changed", "dead"), [(False, (2, 3, 4)), (True, (2, 3, 4)), (False, (1, 3, 4))])
async def test_an_abandoned_recovery_does_not_block_a_later_one(changed: bool, dead: tuple[int, ...]) -> None:
    async with Cluster(5, settings=HASTY) as cluster:
        client = await maimed(cluster, 2, 3, 4)
        end = cluster.rule(lambda src, dst, message: LOST if isinstance(message, EpochAccept) else None)
        with pytest.raises(OutcomeUnknown):
            await cluster.node(0).epochs.recovery.propose(["n2", "n3", "n4"], 0.1)
        end()
        for i in (2, 3, 4):
            await cluster.up(i)
        if changed:
            await cluster.add()
        for i in dead:
            await cluster.down(i)
        await noticed(cluster, *dead)
        after = await client.recover([f"n{i}" for i in dead], confirm="dht")
        assert [member["node_id"] for member in after["members"]] == [node.node_id for node in cluster.living()]
