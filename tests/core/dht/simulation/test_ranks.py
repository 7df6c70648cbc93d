"""Many new clients start together on a healthy cluster whose nodes have limited CPUs (lab/ranks)."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from functools import partial

import pytest

from agi.core.dht.client.cluster.view import LINK_AFTER_CALLS
from agi.core.dht.client.timing import PUT_LATE_S, SILENT_S
from agi.core.dht.coordinator import consensus
from agi.core.dht.protocol.registers.consensus import MOVE_AFTER_S
from agi.core.dht.protocol.registers.sole_writer import SoleWriter
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.protocol.wire.messages import Update
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.transport.busy import BusyNodes
from lab.healthy import healthy_cluster
from lab.ranks.simulated import Burst, default_client, new_process, run_burst, simulate

CROWDED = Burst(96, steps=["count"], slowdown=32, timeout_s=60)


def on_cluster(nodes, program):
    async def main(sim):
        return await program(await healthy_cluster(sim, nodes))

    with quiet_logs():
        return run_simulation(main, seed=1).value


def start_rank(cluster, rank):
    host = new_process(cluster, "rank")
    return host.spawn(rank(cluster, host))


@pytest.mark.smoke
def test_every_step_succeeds_with_the_default_settings():
    report = simulate(Burst(24, slowdown=2))
    assert not report.errors
    assert not report.wrong


@pytest.mark.smoke
def test_a_backlog_of_handshakes_repeats_no_work():
    report = simulate(CROWDED)
    assert not report.errors
    assert not report.wrong
    assert report.handshakes <= 4 * CROWDED.ranks, "three nodes and the key's coordinator"
    assert report.messages["Update"] == CROWDED.ranks


def test_without_notices_a_busy_node_is_taken_for_dead(monkeypatch):
    monkeypatch.setattr(BusyNodes, "delays", lambda self: {})
    assert simulate(CROWDED).messages["Update"] > CROWDED.ranks


@pytest.mark.heavy
@pytest.mark.parametrize("nodes", [1, 3, 8])
@pytest.mark.parametrize("in_lockstep", [False, True])
def test_overloaded_nodes_only_delay_the_ranks(nodes, in_lockstep):
    steps = ["count", "update", "lock", "list", "wait"]
    report = simulate(Burst(128, nodes, steps, slowdown=16, timeout_s=60, in_lockstep=in_lockstep))
    assert not report.errors
    assert not report.wrong
    assert report.handshakes <= 128 * nodes


@pytest.mark.heavy
def test_the_cost_of_a_barrier_per_rank_hardly_grows():
    few, many = (simulate(Burst(ranks, 16, ["barrier"])) for ranks in (128, 1024))
    assert not (few.errors)
    assert not (many.errors)
    assert not (many.wrong)
    assert many.handshakes <= 1.25 * 8 * few.handshakes
    assert many.messages.total() <= 1.5 * 8 * few.messages.total()


@pytest.mark.parametrize("step", ["count", "update"])
def test_a_stalled_coordinator_settles_the_operations_that_have_left_it(step):
    async def program(cluster):
        host = cluster.sim.hosts[cluster.newest().ring().replicas(step.encode())[0]]
        deliver = cluster.network.policy
        loop = asyncio.get_running_loop()
        requests = []

        def stall_halfway(source, target, message):
            if isinstance(message, Update):
                requests.append(message.ops[0].retry)
                if len(requests) == 48:
                    stalled.set_result(None)
            return deliver(source, target, message)

        cluster.network.policy = stall_halfway
        stalled = loop.create_future()
        burst = asyncio.ensure_future(run_burst(cluster, Burst(96, 8, [step], slowdown=4, timeout_s=30)))
        await stalled
        host.pause()
        await asyncio.sleep(2.5)
        host.resume()
        return await burst, sum(requests)

    report, retries = on_cluster(8, program)
    assert not report.errors
    assert not report.wrong
    assert retries


def on_slow_disks(step, timeout_s):
    """The key's queue then takes seconds, although the nodes answer everything else at once."""

    def program(cluster):
        for disk in cluster.disks.values():
            disk.sync_delay_s = lambda: 0.25 if step == "count" else 0.02
        return run_burst(cluster, Burst(192, 3, [step], timeout_s=timeout_s, in_lockstep=True))

    return on_cluster(3, program)


@pytest.mark.parametrize(("step", "requests"), [("count", 1), ("update", 3)])
def test_clients_wait_in_the_long_queue_of_a_key(step, requests):
    report = on_slow_disks(step, 60)
    assert not report.errors
    assert not report.wrong
    assert report.seconds > 4 * MOVE_AFTER_S
    assert report.messages["Update"] <= 192 * requests


def test_without_the_sole_writer_rule_a_long_queue_repeats_work(monkeypatch):
    monkeypatch.setattr(SoleWriter, "since", lambda self, base, now: now)
    assert on_slow_disks("count", 60).messages["Update"] > 1.5 * 192


@pytest.mark.parametrize("step", ["count", "update"])
def test_calls_without_enough_time_are_refused_cleanly(step):
    report = on_slow_disks(step, None)
    assert 0 < report.errors.total() < 192
    assert not report.wrong
    assert not report.errors[step, "OutcomeUnknown"]


def test_clients_stay_with_a_coordinator_that_has_refused_them(monkeypatch):
    monkeypatch.setattr(consensus, "WAITING_MAX", 20)
    report = on_slow_disks("count", 60)
    assert not report.errors
    assert not report.wrong
    assert report.messages["Update"] > 192


@pytest.mark.parametrize("is_linked", [True, False])
@pytest.mark.parametrize("fault", ["pause", "power loss", "partition"])
def test_failover_takes_no_longer_than_documented(fault, is_linked):
    async def rank(cluster, host):
        client = default_client(cluster, host)
        await client.connect(list(cluster.scenario.addresses))
        view = client._core.live().cluster
        keys = {view.ring.replicas(key.encode())[0]: key for key in map(str, range(100))}
        name = min(name for name in keys if bool(view.nodes[name].links) == is_linked)
        await asyncio.sleep(0.8)  # The client's ticker falls asleep.
        node = cluster.sim.hosts[name]
        {"pause": node.pause, "power loss": node.kill, "partition": lambda: cluster.network.partition([name])}[fault]()
        began = cluster.sim.now
        counting = asyncio.ensure_future(client.incr(keys[name]))
        await client.get(keys[name], consistency="LINEARIZABLE")
        assert cluster.sim.now - began < SILENT_S + 2 * TICK_S
        assert await counting == 1
        assert cluster.sim.now - began < (MOVE_AFTER_S if is_linked else SILENT_S) + 2 * TICK_S
        await client.close()

    on_cluster(8, lambda cluster: start_rank(cluster, rank))


@pytest.mark.parametrize("is_linked", [True, False])
def test_a_client_that_is_cut_off_from_a_busy_coordinator_fails_over(is_linked):
    async def stay_busy(node):
        while True:
            node.busy.note_client(0.0)
            node.busy.note_progress(node.clock.monotonic() - 0.1)
            await asyncio.sleep(0.05)

    async def rank(cluster, host):
        busy = cluster.sim.hosts["n1"].spawn(stay_busy(cluster.running["n1"]))
        async with default_client(cluster, host) as client:
            cut = [("rank", "n1"), ("n1", "rank")]
            cluster.network.block([] if is_linked else cut)
            await client.connect(cluster.scenario.addresses[1])
            cluster.network.block(cut)
            for count in range(1, 40):
                assert await client.incr("n") == count
                await asyncio.sleep(0.5)
        busy.cancel()

    on_cluster(3, lambda cluster: start_rank(cluster, rank))


def test_scans_that_busy_replicas_refuse_are_retried_until_the_deadline(monkeypatch):
    async def rank(cluster, host):
        async with default_client(cluster, host, 30) as client:
            await client.connect(list(cluster.scenario.addresses))
            monkeypatch.setattr("agi.core.dht.node.handlers.replica_requests.REPLICA_SCANS_MAX", 0)
            asyncio.get_running_loop().call_later(10, monkeypatch.undo)
            assert await client.scan() == []
            assert cluster.sim.now > 10

    on_cluster(4, lambda cluster: start_rank(cluster, rank))


@pytest.mark.parametrize(("nodes", "slow_disks"), [(3, 2), (3, 3), (6, 6)])
def test_slow_disks_hide_no_outcome_of_concurrent_puts(nodes, slow_disks):
    sync_s = 0.8 * PUT_LATE_S

    async def connect(cluster, host):
        client = default_client(cluster, host)
        await client.connect(list(cluster.scenario.addresses))
        for _ in range(2 * LINK_AFTER_CALLS):
            await client.put("k", b"")
        return client

    async def program(cluster):
        hosts = [new_process(cluster, f"rank{number}") for number in range(4)]
        clients = {host: await host.spawn(connect(cluster, host)) for host in hosts}
        usual = {disk: disk.faults for disk in [*cluster.disks.values()][:slow_disks]}
        for disk, faults in usual.items():
            disk.faults = replace(faults, slow_sync_chance=1.0, slow_sync_s=(sync_s, sync_s))
        began = cluster.sim.now
        puts = []
        for host, client in clients.items():
            puts.append(host.spawn(client.put("k", host.name.encode())))
            await asyncio.sleep(0.02)
        for disk, faults in usual.items():
            disk.faults = faults
        assert len(set(await asyncio.gather(*puts))) == len(hosts)
        assert cluster.sim.now - began >= sync_s
        for host, client in clients.items():
            await host.spawn(client.close())

    on_cluster(nodes, program)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(3))
def test_occasional_slow_syncs_hide_no_outcome(seed):
    async def rank(cluster, host, slow_down):
        rng = random.Random(f"{seed}/{host.name}")
        async with default_client(cluster, host) as client:
            await client.connect(list(cluster.scenario.addresses))
            for number in range(8 * LINK_AFTER_CALLS):
                await client.put(f"k{number % 4}", b"")
            await asyncio.sleep(1)
            slow_down()
            for _ in range(150):
                await client.put(f"k{rng.randrange(4)}", b"")
                await asyncio.sleep(rng.random() / 10)

    async def program(cluster):
        def slow_down():  # A put may wait for two syncs.
            for disk in cluster.disks.values():
                disk.faults = replace(
                    disk.faults, slow_sync_chance=0.1, slow_sync_s=(0.3 * PUT_LATE_S, 0.45 * PUT_LATE_S)
                )

        hosts = [new_process(cluster, f"rank{number}") for number in range(4)]
        await asyncio.gather(*(host.spawn(rank(cluster, host, slow_down)) for host in hosts))

    on_cluster(6, program)


def test_a_restarted_job_can_watch_while_the_watches_of_the_killed_one_are_kept(monkeypatch):
    monkeypatch.setattr("agi.core.dht.watch.feeds.FEEDS_MAX", 2)
    monkeypatch.setattr("agi.core.dht.watch.feeds.USUAL_CLIENTS", 1)

    async def rank(cluster, host, watching):
        async with default_client(cluster, host) as client:
            await client.connect(list(cluster.scenario.addresses))
            async with client.watch("a") as first, client.watch("b") as second:
                await anext(first), await anext(second)
                watching.set_result(None)
                await asyncio.Event().wait()

    async def program(cluster):
        feeds = cluster.running["n1"].feeds
        for job in ("killed", "restarted"):
            hosts = [cluster.client_host(f"{job}{number}") for number in range(3)]
            for host in hosts:
                watching = asyncio.Future()
                host.boot(partial(rank, cluster, host, watching))
                await asyncio.wait_for(watching, 1)
            for host in hosts:
                host.kill(power_loss=False)
            await asyncio.sleep(2)
        assert len(feeds._feeds) == 12
        await asyncio.sleep(2 * feeds.pace.keep_s)
        assert not feeds._feeds.per_client

    on_cluster(1, program)
