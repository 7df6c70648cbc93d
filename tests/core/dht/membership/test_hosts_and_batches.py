"""Clusters with two nodes per host: formation, joining together, and changes to whole hosts."""

from __future__ import annotations

import asyncio
import itertools
import random
from typing import Any

import pytest
from cluster import Cluster
from membership.changes_support import HASTY, KEYS, blocked, filled, placed
from membership.hosts_and_batches_support import (
    kill,
    readable,
    state_of,
    two_per_host,  # noqa: F401  # a fixture
)
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import ChangeRefused, InvalidRequest
from agi.core.dht.membership.changes import MemberCommand
from agi.core.dht.membership.joins import Joiner, plan_join
from agi.core.dht.node.lifecycle.leave import leave_on_request
from agi.core.dht.observability.cluster_state import remedies, summarize, verdict_of
from agi.core.dht.protocol.cluster.bootstrap import Bootstrap, StoreVote
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.transport.handshake import new_hello
from agi.core.dht.types import Consistency

pytestmark = pytest.mark.usefixtures("hurried", "two_per_host")
EVICTS = {**HASTY, "dht.migration.eviction_timeout_ms": 1000}


async def test_several_hosts_are_removed_in_one_transition() -> None:
    async with Cluster(10, factor=5, formed=False, settings=HASTY) as cluster:
        await cluster.connected()
        client = await filled(cluster)
        await kill(cluster, 0, 1, 2, 3)
        with pytest.raises(InvalidRequest, match="there is no host 'h9'"):
            await client.remove(["h0", "h9"], host=True)
        with pytest.raises(ChangeRefused, match="3 hosts for 5 replicas"):
            await client.remove(["h0", "h1"], host=True)
        after = await client.remove(["h0", "n3", "n1"], host=True, force=True)
        assert after["epoch"] == 3
        assert [member["node_id"] for member in after["members"]] == cluster.names[4:]
        assert await readable(client)


async def test_a_new_cluster_survives_the_loss_of_a_host() -> None:
    async with Cluster(6, formed=False) as cluster:
        await cluster.connected()
        client = await filled(cluster)
        state = await state_of(client)
        assert state.verdict.text == "One node or one whole host can fail without loss."
        assert state.document()["host_failures_tolerated"] == 1
        assert (await client.spread())["epoch"] == 1
        await cluster.down(2)
        await cluster.down(3)
        assert await readable(client)
        assert "hosts that may fail now: 0" in (await state_of(client)).lines()


async def test_a_plan_for_a_cluster_on_one_host_assumes_that_host() -> None:
    async with Cluster(2, factor=2) as cluster:
        plan = await (await cluster.client()).plan("join")
        assert plan["shares"]["(new node)"]["after"] < 0.9  # On another host, it would get every key.


def first_vote(restored: Topology | None = None) -> list[str]:
    """Returns the racks in the first topology of four nodes."""
    members = [Member(f"n{i}", f"d{i}", f"n{i}:1") for i in range(4)]
    core = Bootstrap(
        members[0], [m.address for m in members[1:]], (), lambda all_: Topology.first("dht", 3, 8, "xxh3", all_), None,
        expected=4, restored=restored,
    )  # fmt: skip
    for member in members[1:]:
        hello = new_hello("node", member.node_id, disk_id=member.disk_id, address=member.address)
        hello.settled = True
        hello.members_seen = [(m.node_id, m.disk_id) for m in members]
        hello.per_host = 1
        hello.restored = core.restored
        core.answered(member.address, hello)
    vote = core.step()
    assert isinstance(vote, StoreVote), vote
    return [member.rack for member in vote.topology.members]


def test_the_first_topology_has_host_labels() -> None:
    assert first_vote() == ["@h0", "@h0", "@h1", "@h1"]


@pytest.mark.parametrize("racks", [[""] * 4, ["@a", "@b", "@c", "@a"]])
def test_a_restored_cluster_has_the_labels_of_its_backup(racks: list[str]) -> None:
    members = [Member(f"n{i}", f"old{i}", f"old:{i + 1}", rack=rack) for i, rack in enumerate(racks)]
    assert first_vote(Topology.first("dht", 3, 8, "xxh3", members)) == racks


@pytest.mark.parametrize("labels", [{}, {"dht.node.rack": "old", "dht.node.zone": "old"}])
async def test_restored_nodes_ignore_their_configured_racks_and_zones(labels: dict[str, str]) -> None:
    async with Cluster(4, formed=False, settings=labels) as cluster:
        await cluster.connected()
        await (await filled(cluster)).close()
        before = cluster.node(0).known_topology
        for i in range(4):
            await cluster.down(i)
            await cluster.stores[i].open()
            await Ledger(cluster.stores[i]).restore(random.Random(i))
        cluster._per_node = {i: {"dht.node.rack": f"machine{i}", "dht.node.zone": "new"} for i in range(4)}
        with capture_logs() as logs:
            for i in range(4):
                await cluster.up(i, wait=False)
            await until(lambda: all(node.topology for node in cluster.living()))
        await cluster.connected()
        after = cluster.node(0).known_topology
        assert [(m.rack, m.zone) for m in after.members] == [(m.rack, m.zone) for m in before.members]
        assert [line["setting"] for line in logs if line["event"] == "label_ignored"] == ["node.rack", "node.zone"] * 4
        assert after.origin != before.origin
        assert await readable(await cluster.client())


async def test_nodes_that_arrive_together_join_in_one_transition_despite_a_bad_one() -> None:
    async with Cluster(3, settings={"dht.node.per_host": 2}) as cluster:
        client = await filled(cluster)
        for _ in range(2):
            await cluster.add(wait=False)
        await asyncio.sleep(1.0)  # n4 waits for the other node of its host.
        await cluster.add(wait=False)
        await cluster.add(wait=False, address="n0:7000")
        await until(lambda: all(node.epoch == 3 for node in cluster.living()[:6]))
        assert cluster.node(0).known_topology.note == "done: n3, n4, n5 join"
        await cluster.down(6)
        assert placed(cluster)
        assert await readable(client)


async def test_an_existing_cluster_reports_the_risk_and_is_spread_on_command() -> None:
    async with Cluster(6) as cluster:
        client = await filled(cluster)
        state = await state_of(client)
        assert state.verdict == ("One node can fail without loss, but a host failure cannot be tolerated.", "warn")
        assert any(line.endswith("agi-dht spread") for line in state.lines())
        assert any(line.endswith("agi-dht spread") for line in state.advice())
        topology = await client.topology()
        stats = await client.stats()
        assert verdict_of(summarize(topology["members"], stats)) == state.verdict
        assert [each["command"] for each in remedies(topology, stats)] == ["agi-dht spread --connect n0:7000"]

        spreading = asyncio.create_task(client.spread(timeout=8))
        await until(lambda: all(cluster.node(i).removal_notice for i in (1, 3, 5)))
        for i in (1, 3, 5):  # A node process does this by itself.
            notice = cluster.node(i).removal_notice
            assert notice is not None
            assert notice.asks_again
            assert not notice.ordered
            await cluster.down(i)
        assert not spreading.done()
        cluster._starts = itertools.count(100)  # The next seeds would repeat the disk ids of the first topology.
        for i in (1, 3, 5):
            await cluster.renewed(i)
        assert [member["rack"] for member in (await spreading)["members"]] == [f"@h{i // 2}" for i in range(6)]
        await cluster.settled()
        await cluster.connected()
        assert placed(cluster)
        assert (await state_of(client)).hosts_tolerated == 1


async def test_spreading_needs_enough_hosts() -> None:
    async with Cluster(4) as cluster:
        client = await cluster.client()
        assert "3 replicas on separate hosts need one more host" in (await state_of(client)).advice()
        with pytest.raises(ChangeRefused, match="needs as many hosts; got 2"):
            await client.spread()


@pytest.mark.parametrize("how", ["leave", "remove", "lose", "evict"])
async def test_whole_host_is_removed_in_one_transition(how: str) -> None:
    async with Cluster(8, formed=False, settings=EVICTS if how == "evict" else HASTY) as cluster:
        await cluster.connected()
        client = await filled(cluster)
        if how == "leave":
            with pytest.raises(ChangeRefused, match="not known to be dead"):
                await client.remove("n0", host=True)
            with pytest.raises(InvalidRequest, match="there is no host 'h9'"):
                await client.leave("h9", host=True)
            await client.leave("n1", host=True)
            await cluster.down(0)
            await cluster.down(1)
        else:
            await kill(cluster, 0, 1)
        if how in ("remove", "lose"):
            await client.remove("h0", host=True, lose_data=how == "lose")
        await until(lambda: all(node.epoch == 3 for node in cluster.living()))
        assert list(cluster.node(2).known_topology.by_id) == cluster.names[2:]
        assert await readable(client)
        assert all(cluster.held(key)[i] for key in KEYS for i in cluster.holders(key))
        with pytest.raises(ChangeRefused, match="without host h1 there are 2 hosts for 3 replicas"):
            await client.leave("h1", host=True)


@pytest.mark.parametrize(
    ("down", "reason"),
    [((4, 5), "without host h2 fewer hosts than replicas would remain"), ((3, 4), "n3, n4 are down at the same time")],
)
async def test_eviction_spares_needed_hosts_and_partial_failures_of_two_hosts(
    down: tuple[int, ...], reason: str
) -> None:
    async with Cluster(6, formed=False, settings=EVICTS) as cluster:
        await cluster.connected()
        with capture_logs() as logs:
            await kill(cluster, *down)
            await until(lambda: any(log["event"] == "eviction_suspended" and log["reason"] == reason for log in logs))
        assert cluster.node(0).epoch == 1


@pytest.mark.parametrize("same_ids", [True, False])
async def test_a_dead_host_is_replaced_in_one_transition(same_ids: bool) -> None:
    first = 4 if same_ids else 6
    per_node: dict[int, Any] = {0: {}}
    async with Cluster(6, formed=False, settings=HASTY, per_node=per_node) as cluster:
        await cluster.connected()
        client = await filled(cluster)
        await kill(cluster, 4, 5)
        assert len((await client.plan("replace", "h2", host=True))["moves"]) == 2
        for i in (0, 1):
            per_node[first + i] = {"dht.cluster.replaces": f"n{4 + i}", "dht.node.per_host": 2}
            await (cluster.renewed(4 + i) if same_ids else cluster.add(wait=False))
            await asyncio.sleep(0.5)
        await cluster.settled()
        topology = cluster.node(0).known_topology
        assert topology.epoch == 3
        assert list(topology.by_id)[4:] == [f"n{first}", f"n{first + 1}"]
        assert all(cluster.held(key)[i] for key in KEYS for i in cluster.holders(key))
        assert await readable(client)


@pytest.mark.parametrize("coordinated", [True, False])
async def test_requests_at_consistency_all_succeed_while_a_node_joins(coordinated: bool) -> None:
    async with Cluster(3, settings={"dht.network.retry_count": 0}) as cluster:
        client = await filled(cluster, coordinated=coordinated)
        cluster.rule(lambda src, dst, message: (0.002,))
        joining = asyncio.create_task(cluster.add())
        for key in itertools.cycle(KEYS):
            await client.put(key, b"new", consistency=Consistency.ALL)
            assert await client.get(key, consistency=Consistency.ALL) == b"new"
            if joining.done():
                break
        assert (await joining).epoch == 3


async def test_an_evicted_host_rejoins_although_its_nodes_meet_each_other_first() -> None:
    async with Cluster(8, formed=False, settings=EVICTS) as cluster:
        await cluster.connected()
        await kill(cluster, 0, 1)
        await until(lambda: all(node.epoch == 3 for node in cluster.living()))
        cluster.rule(lambda src, dst, message: None if {src, dst} == {"n0", "n1"} else (0.1,))
        back = [await cluster.up(i, wait=False) for i in (0, 1)]
        await until(lambda: all(node.removal_notice for node in back))
        assert all(node.peers.met and node.removal_notice and node.removal_notice.asks_again for node in back)


async def test_the_advice_for_a_dead_host_names_the_host() -> None:
    async with Cluster(6, formed=False, settings={**HASTY, "dht.migration.join_timeout_ms": 1000}) as cluster:
        await cluster.connected()
        client = await cluster.client()
        await kill(cluster, 4, 5)
        await asyncio.sleep(1.5)
        assert [line for line in (await state_of(client)).advice() if "permanently lost" in line] == [
            "host h2 is down, with n4, n5: restart it. If it is permanently lost: agi-dht replace --host h2"
        ]
        commands = [each["command"] for each in remedies(await client.topology(), await client.stats())]
        assert commands == ["agi-dht replace --host h2 --connect n0:7000"]
        with pytest.raises(ChangeRefused, match=r"n5 must take part.*agi-dht replace --host h2"):
            await client.remove("n4")


@pytest.mark.parametrize(
    ("count", "told", "note"),
    [(8, (0, 1), "done: host h0 leaves"), (8, (0,), "done: n0 leaves"), (6, (0, 1), "formed")],
)
async def test_the_nodes_of_a_supervisor_leave_together(count: int, told: tuple[int, ...], note: str) -> None:
    async with Cluster(count, formed=False) as cluster:
        await cluster.connected()
        requested = asyncio.Event()
        requested.set()

        def leave(i: int) -> Any:
            together = range(-i, 2 - i) if len(told) > 1 else range(0)
            return leave_on_request(cluster.node(i), requested, asyncio.Event(), 8, lambda: together)

        await asyncio.gather(*map(leave, told))
        await until(lambda: cluster.node(2).known_topology.note == note)
        assert cluster.node(2).epoch <= 3


async def test_nodes_still_rejoin_if_an_address_changes_while_they_are_spread() -> None:
    async with Cluster(6, settings=HASTY) as cluster:
        client = await filled(cluster)
        unblock = cluster.rule(blocked)
        await cluster.node(0).changes.order(MemberCommand("spread"))
        await cluster.down(2)
        cluster.addresses[2] = "n2:7100"
        await cluster.up(2)
        await until(lambda: all("moved" in node.known_topology.note for node in cluster.living()))
        unblock()
        await until(lambda: all(cluster.node(i).removal_notice for i in (1, 3, 5)))
        notices = [cluster.node(i).removal_notice for i in (1, 3, 5)]
        assert all(notice and notice.asks_again and not notice.ordered for notice in notices)
        assert await readable(client)


@pytest.mark.parametrize("cancelled", [False, True])
async def test_client_can_wait_for_an_in_progress_replacement_under_the_same_id(cancelled: bool) -> None:
    per_node: dict[int, Any] = {0: {}}
    async with Cluster(3, settings=HASTY, per_node=per_node) as cluster:
        client = await filled(cluster)
        await kill(cluster, 2)
        unblock = cluster.rule(blocked)
        per_node[2] = {"dht.cluster.replaces": "n2"}
        await cluster.renewed(2)
        await until(lambda: all(node.epoch == 2 for node in cluster.living()))
        waiting = asyncio.create_task(client.wait_replaced("n2", timeout=8))
        await asyncio.sleep(0.5)
        if cancelled:
            await client.cancel_change()
            with pytest.raises(ChangeRefused, match="n2 was not replaced"):
                await waiting
        else:
            unblock()
            assert (await waiting)["note"] == "done: n2 joins in its own place, with a new disk"


def test_replacement_at_the_same_address_is_advised_to_reuse_the_id() -> None:
    base = Topology.first("dht", 3, 8, "xxh3", [Member(f"n{i}", f"d{i}", f"n{i}:1") for i in range(3)])
    with pytest.raises(ChangeRefused, match=r"at the same address, n2:1: .*--node-id n2"):
        plan_join(base, [Joiner(Member("n9", "d9", "n2:1"), "n2")], lambda name: True)


async def test_nodes_with_different_peers_join_in_one_transition(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.membership.joins.QUIET_S", 1.0)
    peers = {4: {"dht.cluster.bootstrap_nodes": "n0:7000"}, 5: {"dht.cluster.bootstrap_nodes": "n3:7000"}}
    async with Cluster(4, per_node=peers) as cluster:
        for _ in peers:
            await cluster.add(wait=False)
        await cluster.settled()
        assert cluster.node(0).known_topology.note == "done: n4, n5 join"
