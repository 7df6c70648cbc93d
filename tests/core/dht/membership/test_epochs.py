"""Topology epochs: voters decide them, nodes store them before using them, and every member learns them."""

from __future__ import annotations

import asyncio

import msgspec
import pytest
from cluster import LOST, WAIT_S, Cluster
from waiting import until

from agi.core.dht.errors import (
    ClusterError,
    FolderMismatch,
    OutcomeUnknown,
    Overloaded,
    StaleEpoch,
    Unavailable,
    from_wire,
)
from agi.core.dht.membership import agreement, epochs
from agi.core.dht.membership.changes import MemberCommand
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.wire.messages import FRESH, Message, ReplicaRead, ReplicaWrite, ReplicaWriteReply
from agi.core.dht.protocol.wire.node_messages import (
    EpochAccept,
    EpochPrepare,
    EpochReply,
    TopologyDigest,
    TopologyUpdate,
)
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring.topology import Member, Topology, choose_voters, unpack
from agi.core.dht.transport.memory import MemoryTransport

TIMEOUT_S = 5.0


def noting(name: str) -> agreement.Change:
    """Returns a change that gives the next epoch this note once. It moves no data."""

    def change(base: Topology) -> Topology | None:
        return None if base.note == name else base.next(base.members, name, 0)

    return change


async def propose(node: ClusterNode, note: str, timeout_s: float = TIMEOUT_S) -> Topology:
    assert node.epochs.agreement is not None
    return await node.epochs.agreement.propose(noting(note), timeout_s)


def places(node: ClusterNode) -> set[str]:
    return {member.address for member in node.known_topology.members}


async def everywhere(cluster: Cluster, epoch: int) -> None:
    await until(lambda: all(node.epoch == epoch for node in cluster.living()))


def test_voters_number_one_three_or_five_and_change_only_when_needed() -> None:
    nodes = [Member(f"n{i}", f"d{i}", f"h:{7000 + i}", zone=f"z{i % 3}") for i in range(9)]
    assert [len(choose_voters(nodes[:count], ())) for count in range(10)] == [0, 1, 1, 3, 3, 5, 5, 5, 5, 5]
    assert {"n1", "n7", "n8"} <= set(choose_voters(nodes, ("n7", "n8", "n1")))
    zones = [member.zone for member in nodes if member.node_id in choose_voters(nodes, ())]
    assert set(zones) == {"z0", "z1", "z2"}
    leaving = [msgspec.structs.replace(nodes[0], state="leaving"), *nodes[1:3]]
    assert choose_voters(leaving, ("n0", "n1", "n2")) == ("n1",)


async def test_an_epoch_is_decided_adopted_by_all_and_outlives_a_restart() -> None:
    async with Cluster(3) as cluster:
        assert cluster.topology is not None
        topology = await propose(cluster.node(0), "one")
        assert (topology.epoch, topology.note, topology.origin) == (2, "one", cluster.topology.digest)
        await everywhere(cluster, 2)
        for i in range(3):
            await cluster.down(i)
            node = await cluster.up(i)
            assert node.epoch == 2
            assert node.known_topology.digest == topology.digest
        ledger = Ledger(cluster.stores[1])
        assert [(past.epoch, past.note) for past in await ledger.history.load()] == [(1, "formed"), (2, "one")]
        promise = await ledger.promise.load()
        assert promise is None or (promise.epoch, unpack(promise.value).note) == (2, "one")
        votes = [await Ledger(store).promise.load() for store in cluster.stores]
        assert votes.count(None) <= 1  # A majority voted.


async def test_concurrent_proposals_become_one_epoch_each() -> None:
    async with Cluster(5, factor=3) as cluster:
        done = await asyncio.gather(*(propose(cluster.node(i), f"by n{i}", 20.0) for i in range(3)))
        assert max(topology.epoch for topology in done) >= 4
        await until(lambda: len({node.known_topology.digest for node in cluster.living()}) == 1)
        epochs_of = [
            (past.epoch, past.digest) for store in cluster.stores for past in await Ledger(store).history.load()
        ]
        assert len(dict(epochs_of)) == len(set(epochs_of)), "an epoch has one value, wherever it was adopted"


async def test_a_minority_of_voters_may_be_down_and_no_more() -> None:
    async with Cluster(3) as cluster:
        await cluster.down(2)
        assert (await propose(cluster.node(0), "two of three")).epoch == 2
        await cluster.down(1)
        with pytest.raises((Unavailable, OutcomeUnknown)) as caught:
            await propose(cluster.node(0), "alone", 0.3)
        assert caught.value.needed == 2
        assert caught.value.answered <= 1
        assert cluster.node(0).epoch == 2
        await cluster.up(1)
        await cluster.up(2)
        await everywhere(cluster, 2)  # The value that one voter accepted was not chosen.


async def test_a_node_that_missed_an_epoch_learns_it_from_digests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(epochs, "EXCHANGE_S", 0.02)
    async with Cluster(3) as cluster:
        lost: list[Message] = []

        def lose_one(src: str, dst: str, message: Message) -> object:
            if dst == "n2" and (isinstance(message, EpochPrepare | EpochAccept) or not lost):
                if isinstance(message, TopologyUpdate):
                    lost.append(message)
                return LOST if isinstance(message, EpochPrepare | EpochAccept | TopologyUpdate) else None
            return None

        cluster.rule(lose_one)  # type: ignore[arg-type]
        await propose(cluster.node(0), "unheard")
        await everywhere(cluster, 2)
        assert lost


async def test_a_voter_finishes_what_a_dead_proposer_began() -> None:
    async with Cluster(3) as cluster:
        accepts: list[Message] = []

        def lose_replies(src: str, dst: str, message: Message) -> object:
            if isinstance(message, EpochAccept) and src == "n0":
                accepts.append(message)
            if dst == "n0" and isinstance(message, EpochReply) and accepts:
                return LOST
            return LOST if src == "n0" and isinstance(message, TopologyUpdate | TopologyDigest) else None

        cluster.rule(lose_replies)  # type: ignore[arg-type]
        task = asyncio.ensure_future(propose(cluster.node(0), "orphan"))
        await until(lambda: accepts)
        await cluster.down(0)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await asyncio.wait_for(everywhere(cluster, 2), 7.5)
        assert {node.known_topology.note for node in cluster.living()} == {"orphan"}


async def test_a_node_that_moves_is_found_at_its_new_address() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(0)
        await client.put("k", b"1")
        await cluster.down(1)
        cluster.addresses[1] = "n1:7100"
        await cluster.up(1)
        await everywhere(cluster, 2)
        topology = cluster.node(0).known_topology
        assert topology.by_id["n1"].address == "n1:7100"
        assert "moved from n1:7000 to n1:7100" in topology.note
        assert topology.placement == cluster.topology.placement  # type: ignore[union-attr]
        assert await client.put("k", b"2", consistency="ALL") > 0  # Requests of the first epoch are still understood.


async def test_address_change_decided_after_the_node_moved_back_is_undone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "FINISH_S", 0.05)
    async with Cluster(3) as cluster:
        await cluster.down(1)
        accepts: list[Message] = []

        def untold(src: str, dst: str, message: Message) -> object:
            if src == "n1" and isinstance(message, EpochAccept):
                accepts.append(message)
            return LOST if accepts and isinstance(message, EpochReply | EpochPrepare) else None

        heal = cluster.rule(untold)  # type: ignore[arg-type]
        cluster.addresses[1] = "n1:7100"
        await cluster.up(1, wait=False)
        await until(lambda: len(accepts) == 2)
        await cluster.down(1)
        cluster.addresses[1] = "n1:7000"
        await cluster.up(1)
        assert {node.epoch for node in cluster.living()} == {1}
        heal()
        await everywhere(cluster, 3)
        notes = [past.note for past in await cluster.node(0).ledger.history.load()]
        assert notes == ["formed", "n1 moved from n1:7000 to n1:7100", "n1 moved from n1:7100 to n1:7000"]


@pytest.mark.parametrize("service", [False, True], ids=["addresses", "one-name"])
async def test_members_that_have_all_moved_find_each_other_by_their_peer_lists(
    service: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    settings = {"dht.cluster.bootstrap_nodes": "service:7000"} if service else {}
    async with Cluster(3, settings=settings) as cluster:

        async def resolve(transport: MemoryTransport, address: str) -> list[str]:
            return cluster.addresses if address == "service:7000" else [address]

        monkeypatch.setattr(MemoryTransport, "resolve", resolve)
        client = await cluster.client()
        await client.put("k", b"1", consistency="ALL")
        for i in range(3):
            await cluster.down(i)
        cluster.addresses[:] = ["n0:7100", "n1:7100", "n2:7100"]
        for i in (1, 2):
            await cluster.up(i, wait=False)
        await cluster.connected()  # A majority is enough.
        await until(lambda: {"n1:7100", "n2:7100"} <= places(cluster.node(1)))
        await cluster.up(0)
        await until(lambda: all(places(node) == set(cluster.addresses) for node in cluster.living()))
        assert await (await cluster.client()).get("k", consistency="ALL") == b"1"


@pytest.mark.real_time
async def test_members_that_swapped_addresses_find_each_other() -> None:
    async with Cluster(3, loopback=True) as cluster:
        for i in range(3):
            await cluster.down(i)
        cluster.move_to_places_of((0, 2, 1))
        for i in (1, 2):
            await cluster.up(i, wait=False)
        await cluster.connected()
        await cluster.up(0)
        await until(
            lambda: all(
                [member.address for member in node.known_topology.members] == cluster.addresses
                for node in cluster.living()
            )
        )


async def test_single_node_cluster_refuses_to_start_with_unknown_peers() -> None:
    """It would serve at once, and so would they."""
    async with Cluster(1) as cluster:
        await cluster.down(0)
        cluster.addresses.append("n9:7000")
        with pytest.raises(FolderMismatch, match="it does not know n9:7000"):
            await cluster.up(0)


async def test_requests_from_an_older_equivalent_epoch_are_accepted() -> None:
    async with Cluster(3) as cluster:
        await propose(cluster.node(0), "harmless")
        await everywhere(cluster, 2)
        wire = await cluster.wire(1)
        old = await wire.ask(ReplicaRead(0, 1, "", [b"k"]))
        assert old.error is None
        assert old.records == [None]
        new = await wire.ask(ReplicaRead(0, 3, "", [b"k"]))
        assert type(from_wire(*new.error)) is StaleEpoch


async def test_requests_that_wait_for_a_newer_epoch_are_bounded_in_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.node.handlers.replica_requests.PARKED_BYTES_MAX", 1000)
    async with Cluster(3) as cluster:
        calls = cluster.node(0).calls
        replica = cluster.node(1)
        base = cluster.node(0).known_topology
        record = cluster.plant(0, "key", b"v" * 600, at_ms=cluster.clocks[0].wall_ms())
        for epoch in (2, 3):  # Earlier answers no longer count.
            waiting = asyncio.create_task(calls.call("n1", ReplicaWrite(0, epoch, "t", FRESH, [b"key"], [record])))
            await until(lambda: replica.replica_requests._parked)
            with pytest.raises(
                Overloaded, match=f"1 requests of .* bytes are already waiting for n1 to learn topology epoch {epoch}:"
            ):
                async with asyncio.timeout(WAIT_S):
                    await calls.call("n1", ReplicaWrite(0, epoch, "t", FRESH, [b"key"], [record]))
            base = base.next(base.members, "as before", 0)
            await replica.epochs.adopt(base)
            assert isinstance(await waiting, ReplicaWriteReply)


async def test_a_client_cannot_change_the_topology() -> None:
    async with Cluster(3) as cluster:
        topology = cluster.node(0).known_topology
        forged = topology.next(topology.members[:1], "forged", 0)
        for message in (TopologyUpdate(forged.packed), EpochPrepare(1, 2, (99, 1), topology.packed)):
            wire = await cluster.wire(0)
            wire.link.send(message)
            await until(lambda wire=wire: wire.closed)
        assert cluster.node(0).epoch == 1
        assert not cluster.fatal


async def test_foreign_topology_is_refused_and_conflicting_epochs_stop_the_node() -> None:
    async with Cluster(3) as cluster:
        node = cluster.node(0)
        mine = node.known_topology
        stranger = Topology.first("dht", 3, 8, "xxh3", mine.members[:2]).next(mine.members, "stranger", 0)
        with pytest.raises(ClusterError, match="a different cluster"):
            node.epochs.observe_topology(stranger, "n1")
        with pytest.raises(ClusterError, match="a different cluster"):
            await node.epochs.adopt(stranger)
        assert node.epoch == 1
        assert not cluster.fatal
        await propose(node, "ours")
        with pytest.raises(ClusterError, match="conflicting versions of epoch 2"):
            node.epochs.observe_topology(mine.next(mine.members, "theirs", 0), "n1")
        assert cluster.fatal
        assert isinstance(cluster.fatal[0], ClusterError)


async def test_a_promise_outlives_a_restart() -> None:
    async with Cluster(3) as cluster:
        base = cluster.node(1).known_topology
        agreed = cluster.node(1).epochs.agreement
        assert agreed is not None
        assert (await agreed.vote(EpochPrepare(1, 2, (50, 7), base.packed))).granted
        await cluster.down(1)
        again = (await cluster.up(1)).epochs.agreement
        assert again is not None
        reply = await again.vote(EpochAccept(2, 2, (49, 9), base.next(base.members, "low", 0).packed))
        assert not reply.granted
        assert reply.promised == (50, 7)


async def test_reply_is_not_sent_if_it_could_not_be_stored(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        base = cluster.node(1).known_topology
        agreed = cluster.node(1).epochs.agreement
        assert agreed is not None
        value = base.next(base.members, "v", 0).packed

        async def full(promise: object) -> None:
            raise Unavailable("the disk is gone")

        with monkeypatch.context() as broken:
            broken.setattr(cluster.node(1).ledger.promise, "store", full)
            for request in (EpochPrepare(1, 2, (5, 1), base.packed), EpochAccept(2, 2, (5, 1), value)):
                with pytest.raises(Unavailable, match="the disk is gone"):
                    await agreed.vote(request)
        reply = await agreed.vote(EpochPrepare(3, 2, (6, 1), base.packed))
        assert reply.granted
        assert reply.accepted == (0, 0)
        assert reply.value == b""


async def test_a_node_that_missed_the_end_of_a_change_accepts_the_next_one() -> None:
    async with Cluster(5) as cluster:
        lagging = cluster.node(3)

        def unheard(src: str, dst: str, message: Message) -> tuple[float, ...] | None:
            news = isinstance(message, TopologyUpdate | TopologyDigest) and "n3" in (src, dst)
            return LOST if news and lagging.known_topology.in_transition else None

        cluster.rule(unheard)
        await lagging.changes.order(MemberCommand("leave", "n4"))
        await until(lambda: "n4" not in cluster.node(0).known_topology.by_id)
        assert lagging.known_topology.in_transition
        assert (await lagging.changes.order(MemberCommand("leave", "n2")))["note"] == "n2 leaves"
