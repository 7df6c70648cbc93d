"""A node refuses to break a membership rule through a bug of its own, but survives a peer's malformed proposal."""

from __future__ import annotations

import asyncio
from unittest import mock

import msgspec
import pytest
from cluster import Cluster

from agi.core.dht.membership import agreement
from agi.core.dht.protocol.cluster.bootstrap import Bootstrap
from agi.core.dht.protocol.invariants import InvariantViolation, observe_violations
from agi.core.dht.protocol.wire.node_messages import EpochAccept, EpochPrepare
from agi.core.dht.ring.topology import Topology
from agi.core.dht.ring.transition import JointSet

pytestmark = pytest.mark.violates


def following(base: Topology, epochs: int = 1) -> Topology:
    return msgspec.structs.replace(base.next(base.members, "a note", 0), epoch=base.epoch + epochs)


async def test_a_proposal_cannot_skip_an_epoch() -> None:
    async with Cluster(1) as cluster:
        node = cluster.node(0)
        with pytest.raises(InvariantViolation, match=r"T1: a proposal"):
            await node.epochs.agreement.propose(lambda base: following(base, 2) if base.epoch == 1 else None, 1)
        assert node.epoch == 1


async def test_a_voter_cannot_erase_its_vote_on_a_later_epoch() -> None:
    async with Cluster(1) as cluster:
        node = cluster.node(0)
        voter = node.epochs.agreement
        first = node.known_topology
        second = following(first)
        await node.epochs.adopt(second)
        await voter.vote(EpochPrepare(0, 3, (7, 7), second.packed))
        with mock.patch.object(node, "topology", first), pytest.raises(InvariantViolation, match="T1: a voter"):
            await voter.vote(EpochPrepare(0, 2, (1, 1), first.packed))
        assert (await node.ledger.promise.load()).epoch == 3


async def test_a_stored_epoch_cannot_replace_a_later_one() -> None:
    async with Cluster(1) as cluster:
        node = cluster.node(0)
        first = node.known_topology

        async def overtake(topology: Topology) -> None:
            node.topology = following(first, 2)

        with mock.patch.object(node.epochs, "_make_room", overtake), pytest.raises(InvariantViolation, match="T2"):
            await node.epochs.adopt(following(first))
        node.topology = first
        assert await node.ledger.topology.load() == first


async def test_a_node_cannot_be_ready_with_unmerged_ranges() -> None:
    async with Cluster(1) as cluster:
        node = cluster.node(0)
        migration = node.migration
        work = {JointSet.from_sets(("other",), (node.node_id,), 1): [(0, 99)]}
        with mock.patch.object(migration, "_merge", mock.AsyncMock()), pytest.raises(InvariantViolation, match="T7"):
            await migration._fill(migration._placement, work)


async def test_a_node_cannot_vote_for_two_first_topologies() -> None:
    async with Cluster(1) as cluster:
        first = cluster.node(0).known_topology
    core = Bootstrap(first.members[0], [], [], lambda members: first, vote=first)
    core.voted(first)
    with pytest.raises(InvariantViolation, match="T11"):
        core.voted(msgspec.structs.replace(first, note="another"))


async def test_an_accepted_topology_with_the_wrong_epoch_is_not_completed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(agreement, "FINISH_S", 0.01)
    violations: list[InvariantViolation] = []
    with observe_violations(violations.append):
        async with Cluster(1) as cluster:
            node = cluster.node(0)
            malformed = following(node.known_topology, 5)
            assert (await node.epochs.agreement.vote(EpochAccept(0, 2, (1, 1), malformed.packed))).granted
            await asyncio.sleep(0.1)
            assert node.epoch == 1
            assert not violations
