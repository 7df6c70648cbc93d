"""Large simulated clusters: how costs grow, abbreviated handshakes, and the loss of a rack."""

from __future__ import annotations

import asyncio
import inspect
from collections import Counter
from dataclasses import replace
from functools import partial
from itertools import combinations

import pytest

from agi.core.dht import Unavailable
from agi.core.dht import client as public
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.membership import epochs
from agi.core.dht.membership.changes import MemberCommand
from agi.core.dht.protocol.cluster.bootstrap import Bootstrap
from agi.core.dht.protocol.wire.messages import Hello
from agi.core.dht.protocol.wire.node_messages import TopologyUpdate
from agi.core.dht.ring import deltas
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.scenario import Profile, address_of
from agi.core.dht.transport import greeter
from agi.core.dht.types import VALUE_BYTES_MAX
from lab.healthy import client_on, healthy_cluster, healthy_scenario
from lab.scale import growth
from lab.scale.rack_loss import run_rack_loss
from lab.swarm.incidents import IncidentPlan
from lab.swarm.run import Calm, run_swarm
from lab.workloads.formation import run_formation

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(1200)]


def test_every_cost_grows_as_declared() -> None:
    costs = growth.measure()
    wrong = [name for name, order in growth.DECLARED.items() if not -0.5 < growth.exponent(costs, name) - order < 0.4]
    wrong += [name for name in growth.CONSTANT_CALLS if any(each[name].scans for each in costs.values())]
    assert not wrong, f"{wrong}\n{growth.table(costs)}"


def test_every_public_method_has_a_row_or_a_reason() -> None:
    # These have no client.
    values = {"Arrays", "Codec", "Definition", "DHTConfig", "DHTEntry", "Json", "MessagePack", "Schedule"}
    exported = {name: getattr(public, name) for name in {*public.__all__} - values}
    methods = {
        f"{name.removeprefix('Sync')}.{method}".removeprefix("DHTClient.")
        for name, kind in exported.items()
        if inspect.isclass(kind)
        for method, function in inspect.getmembers(kind, callable)
        if not method.startswith("_") and (getattr(function, "__module__", None) or "").startswith("agi.")
    }
    measured = {method for row in growth.DECLARED for method in row.partition(",")[0].split()}
    excused = {method for names in growth.WITHOUT_ROW.values() for method in names.split()}
    assert methods - measured == excused


def test_calls_about_named_things_work_with_two_of_sixteen_nodes_down() -> None:
    async def abort_upload(objects: growth.Objects) -> None:
        writer = objects.client.open_writer("aborted")
        await writer.write(bytes(21 << 20))
        await writer.abort()

    calls = growth.CONSTANT_CALLS | {
        "put in chunks": lambda objects: objects.client.put("chunked", bytes(VALUE_BYTES_MAX + 1)),
        "abort of an upload": abort_upload,
        "new prefix": lambda objects: OwnKeys(lambda: objects.client, "files:").put_many({"f": b""}),
        **{name: call for name, call in growth.LINEAR_CALLS.items() if name.startswith("cache")},
    }

    async def main(sim):
        cluster = await healthy_cluster(sim, 16)
        meter = growth.Meter(cluster, 16)
        host = cluster.client_host("caller")
        ring = cluster.newest().ring()
        shared = Counter(pair for n in range(50_000) for pair in combinations(sorted(ring.preference(b"%d" % n, 3)), 2))

        async def call() -> None:
            async with await client_on(cluster, host) as client:
                await growth.create_items(client)
                for name in min(shared, key=shared.get):  # They share so few keys that the calls use none of them.
                    sim.hosts[name].kill(power_loss=True)
                await asyncio.sleep(growth.DETECT_S)
                await growth.make_calls(client, calls, meter)
                with pytest.raises(Unavailable):
                    await client.scan()

        host.boot(call)
        await host.wait_end()
        return meter.costs

    with quiet_logs():
        assert run_simulation(main, seed=1).value.keys() == calls.keys()


def test_clusters_form_under_faults_with_abbreviated_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(greeter, "INLINE_BYTES", 0)
    for seed in range(1, 13):
        report = run_formation(seed)
        assert not report.findings, str(report)


@pytest.mark.parametrize("lists_itself", [True, False])
def test_a_forming_node_fetches_each_list_of_members_once(lists_itself: bool, monkeypatch) -> None:
    """`launch` and the README give each node a list of the others, so no two lists are equal."""
    monkeypatch.setattr(greeter, "INLINE_BYTES", 0)
    scenario = healthy_scenario(1, 10)
    peers = {
        me: tuple(address_of(name) for name in scenario.nodes if lists_itself or name != me) for me in scenario.nodes
    }
    greet = greeter.greet
    take = Bootstrap.answered
    whole = Counter()
    restored = []

    async def counting_greet(transport, address, own, handler):
        link, theirs = await greet(transport, address, own, handler)
        whole[own.name] += bool(theirs.peers)
        return link, theirs

    def checking_take(bootstrap, address, hello):
        if not hello.topology:
            restored.append(sorted(hello.peers) == sorted(peers[hello.name]))
        return take(bootstrap, address, hello)

    async def main(sim):
        return await SimCluster(sim, replace(scenario, peers=peers)).wait_converged()

    monkeypatch.setattr(greeter, "greet", counting_greet)
    monkeypatch.setattr(Bootstrap, "answered", checking_take)
    with quiet_logs():
        assert run_simulation(main, seed=1).value is None
    assert restored
    assert all(restored)
    assert max(whole.values()) <= len(("peers", "members_seen", "vote")), whole


def whole_topologies(size: int) -> dict[str, int]:
    """Returns the most that any one node sends and receives, by event. The five voters' messages do not count."""
    scenario = healthy_scenario(1, size + 1)
    whole = Counter()
    most = {}
    joiner = scenario.nodes[-1]
    founders = scenario.peers["n1"][:-1]

    async def main(sim):
        cluster = SimCluster(sim, replace(scenario, joiners=(joiner,), peers=dict.fromkeys(scenario.nodes, founders)))
        assert await cluster.wait_converged() is None
        deliver = cluster.network.policy
        first = cluster.running["n1"]

        def count(source, target, message):
            if isinstance(message, Hello | TopologyUpdate) and message.topology:
                whole.update((source, target))
            return deliver(source, target, message)

        async def settle(event):
            await asyncio.sleep(1)
            assert await cluster.wait_converged() is None
            assert not cluster.findings
            most[event] = max(whole.values(), default=0)
            whole.clear()

        cluster.network.policy = count
        cluster.come_back(joiner)
        await settle("join")

        sim.hosts["n8"].kill(power_loss=False)
        last = first.topology.epoch + 2
        change = first.epochs.agreement.propose(lambda t: t.next(t.members, "", 1) if t.epoch < last else None, 5)
        await sim.hosts["n1"].spawn(change)
        cluster.boot("n8")
        await settle("restart after two epochs")

        leaver = cluster.running["n9"]
        leaver.fail = partial(
            asyncio.get_running_loop().call_later, 0.2, leaver.fail
        )  # A real node takes time to stop.
        cluster.gone.add("n9")
        await sim.hosts["n1"].spawn(first.changes.order(MemberCommand(what="leave", node="n9")))
        await settle("leave")
        assert "n9" not in first.topology.by_id

    with quiet_logs():
        run_simulation(main, seed=1)
    return most


def test_no_node_exchanges_the_member_list_with_every_other() -> None:
    most = whole_topologies(32)
    assert max(most.values()) <= 16, most


def test_nodes_that_cannot_use_a_delta_get_the_whole_topology(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(deltas.TopologyDeltas, "decode", lambda self, encoded: b"")
    monkeypatch.setattr(epochs, "base_of", lambda encoded: "a topology that no node has")
    assert whole_topologies(32)["join"] > 2 * 32


@pytest.mark.parametrize("seed", [2, 3])
def test_members_change_under_faults_with_deltas(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(greeter, "INLINE_BYTES", 0)
    monkeypatch.setattr(deltas, "WHOLE_BYTES_MAX", 0)
    decode = deltas.TopologyDeltas.decode
    restored = []
    monkeypatch.setattr(deltas.TopologyDeltas, "decode", lambda *args: restored.append(decode(*args)) or restored[-1])
    report = run_swarm(seed, Profile.CHAOS, incidents=IncidentPlan(rack_loss=True))
    assert not report.findings, str(report)
    assert any(restored), str(report)


def test_a_cluster_loses_a_rack_and_heals() -> None:
    assert run_rack_loss(8, 4, 1, lambda line: None) == []


@pytest.mark.parametrize("profile", [Calm.STEADY, Profile.CHAOS])
def test_the_swarm_removes_a_lost_rack(profile: Calm | Profile) -> None:
    report = run_swarm(1, profile, incidents=IncidentPlan(rack_loss=True))
    assert not report.findings, str(report)
    assert report.counts["racks removed"] == 1, str(report)
