"""An operator who runs the commands that `status` and the console print ends up with a healthy cluster."""

import asyncio
import itertools
import re
import shlex

import pytest
from cluster import Cluster
from membership.changes_support import HASTY, KEYS, blocked, filled
from membership.hosts_and_batches_support import (
    kill,  # a fixture
    readable,  # a fixture
    state_of,  # a fixture
    two_per_host,  # noqa: F401  # a fixture
)
from waiting import until

from agi.core.dht.client.api.admin.membership import host_named
from agi.core.dht.observability.cluster_state import ClusterState, remedies
from agi.core.dht.system import quote

pytestmark = pytest.mark.usefixtures("hurried")
SETTINGS = {**HASTY, "dht.migration.join_timeout_ms": 600_000, "dht.repair.interval_ms": 1000}
STATES = [
    (count, factor, dead, change)
    for (count, factor), dead, change in itertools.product(
        [(2, 3), (3, 1), (3, 2), (3, 3), (4, 3), (5, 3), (5, 5)], (1, 2, 3), ("", "join", "leave")
    )
    if dead + (change == "leave") < count
]


class Operator:
    def __init__(self, cluster, client, per_node):
        self.cluster = cluster
        self.client = client
        self.per_node = per_node
        self.accepted_loss = False
        cluster._starts = itertools.count(100)  # A low seed would repeat the disk id of a founder.

    async def advice(self):
        """Returns the commands that the console shows first, after checking that `status` prints the same."""
        found = remedies(await self.client.topology(), await self.client.stats())
        if not found:
            return []
        line = re.sub(r" --connect \S+", "", found[0]["command"])
        state = await state_of(self.client)
        if "permanently lost" in found[0]["why"]:
            for lines in (state.advice(), state.lines()):
                assert [each.rpartition(": ")[2] for each in lines if "agi-dht" in each] == [line]
            self.accepted_loss |= "give up" in found[0]["why"]
        return [shlex.split(command)[1:] for command in line.split(" && ")]

    async def run(self, words):
        client = self.client
        flags = {word[2:].replace("-", "_"): True for word in words if word.startswith("--")}
        match [word for word in words if not word.startswith("--")]:
            case ["cancel"]:
                await client.cancel_change()
            case ["remove", *names]:
                await client.remove(names, **flags)
            case ["topology", "recover", lost]:
                await client.recover(lost.split(","), confirm="dht")
            case ["replace", name]:
                topology = await client.topology()
                await client.plan("replace", name, **flags)
                names = [member["node_id"] for member in topology["members"]]
                dead = [each for each in names if host_named(each, topology) == name] if flags else [name]
                for each in dead:
                    self.per_node[self.cluster.count] = {"dht.cluster.replaces": each, "dht.node.per_host": len(dead)}
                    await self.cluster.add(wait=False)
            case ["serve", _]:
                await self.cluster.add(wait=False)
            case ["repair"]:
                await client.repair()
            case _:
                raise AssertionError(words)
        for number, node in enumerate(self.cluster.nodes):
            if node is not None and words[0] in ("cancel", "topology") and is_no_member(node, await client.topology()):
                await self.cluster.down(number)  # Its process would exit, or start again as a new node.

    async def follow_advice(self):
        for _ in range(6):
            commands = await self.advice()
            if not commands:
                await self.client.wait_healthy(60)
                state = await state_of(self.client)
                assert state.is_fully_replicated
                assert self.accepted_loss or await readable(self.client)
                return
            for words in commands:
                await self.run(words)
            await self.cluster.settled()
            await asyncio.sleep(3)
        raise AssertionError(f"the advice does not end: {commands}")


def is_no_member(node, topology):
    return node.node_id not in {member["node_id"] for member in topology["members"]}


@pytest.mark.parametrize(("count", "factor", "dead", "change"), STATES)
async def test_the_advice_for_dead_nodes_works(count, factor, dead, change):
    per_node = {-1: {}}
    async with Cluster(count, factor=factor, settings=SETTINGS, per_node=per_node) as cluster:
        client = await filled(cluster)
        unblock = cluster.rule(blocked)
        if change == "join":
            await cluster.add(wait=False)
        elif change == "leave":
            leaving = asyncio.create_task(client.leave("n0", force=True))
            leaving.add_done_callback(lambda task: task.cancelled() or task.exception())
        await until(lambda: not change or all(node.epoch == 2 for node in cluster.living()))
        await kill(cluster, *range(count - dead, count))
        unblock()
        if change == "leave":
            leaving.cancel()
        operator = Operator(cluster, await cluster.client(0, fresh=True), per_node)
        await operator.follow_advice()
        if 2 * dead < min(count, factor) and not change:
            assert not operator.accepted_loss


@pytest.mark.usefixtures("two_per_host")
@pytest.mark.parametrize("dead", [(5,), (4, 5)])
async def test_the_advice_for_a_host_works(dead):
    per_node = {-1: {}}
    async with Cluster(6, formed=False, settings=SETTINGS, per_node=per_node) as cluster:
        await cluster.connected()
        client = await filled(cluster)
        await kill(cluster, *dead)
        operator = Operator(cluster, client, per_node)
        await operator.follow_advice()
        assert not operator.accepted_loss


@pytest.mark.usefixtures("two_per_host")
async def test_the_advice_loses_no_data_while_a_node_replaces_itself():
    per_node = {-1: {}}
    async with Cluster(6, formed=False, settings=SETTINGS, per_node=per_node) as cluster:
        await cluster.connected()
        client = await filled(cluster)
        await kill(cluster, 4)
        cluster.rule(blocked)
        per_node[4] = {"dht.cluster.replaces": "n4"}
        await cluster.renewed(4)
        await until(lambda: all(node.epoch == 2 for node in cluster.living()))
        await kill(cluster, 5)
        advice = await Operator(cluster, client, per_node).advice()
        assert advice == [["cancel"], ["replace", "--host", "h2"]]


async def test_a_member_without_its_data_counts_as_dead():
    async with Cluster(3, settings=SETTINGS) as cluster:
        client = await filled(cluster)
        await kill(cluster, 1, 2)
        topology = await client.topology()
        states = await client.status()
        empty = {**states["n0"], "epoch": 0, "ready": False, "serves": False, "peers": {}}
        state = ClusterState(topology, {**states, "n1": empty}, {}, "n0:7000")
        assert next(state.advice()).endswith(f"agi-dht topology recover --lost {quote('n1,n2')} --connect n0:7000")


async def test_a_dead_node_gets_one_line_and_a_joining_node_another():
    async with Cluster(3, settings=SETTINGS) as cluster:
        client = await filled(cluster)
        await kill(cluster, 1)
        await client.put_many(dict.fromkeys(KEYS, b"missed"))
        joiner = await cluster.add(wait=False)
        await until(lambda: "waiting for n1" in joiner.waiting_for)
        assert joiner.waiting_for.endswith("start it, or run `agi-dht cancel` and then `agi-dht replace n1`")
        await asyncio.sleep(5)
        state = await state_of(await cluster.client(fresh=True))
        assert next(state.advice()) == (
            "n1 is down, which blocks the membership change: restart it. If it is permanently lost: "
            "agi-dht cancel && agi-dht replace n1"
        )
        for lines in (list(state.advice()), list(state.lines())):
            assert [sum(name in line for line in lines) for name in ("n1", "n3")] == [1, 1], lines
