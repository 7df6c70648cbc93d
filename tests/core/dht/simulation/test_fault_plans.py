"""Fault plans, their driver, and the exact replay of a seed."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import subprocess
import sys
import uuid
from pathlib import Path

import pytest
from simulated import Echo, batch_of, reopen, simulate

from agi.core.dht.errors import ConnectFailed, StorageError, StorageFull
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.wire.messages import Goodbye, Query, ReplicaWrite
from agi.core.dht.protocol.wire.node_messages import EpochPrepare, TopologyUpdate
from agi.core.dht.ring.topology import Member, Topology
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.testing import (
    DiskFaults,
    Fault,
    FaultDriver,
    FaultKind,
    FaultMix,
    FaultPlan,
    LinkFaults,
    SimDisk,
    SimNetwork,
    SimTransport,
    Simulation,
    Trace,
    run_simulation,
)

# --- fault plans


def test_plan_is_determined_by_its_seed_and_stays_within_bounds() -> None:
    hosts = ["n1", "n2", "n3", "n4", "n5"]
    mix = FaultMix(down_max=2)
    plans = [FaultPlan.draw(random.Random(seed), hosts, safety_s=60.0, mix=mix) for seed in range(20)]
    assert plans[3] == FaultPlan.draw(random.Random(3), hosts, safety_s=60.0, mix=mix)
    assert len({str(plan) for plan in plans}) == 20
    assert {fault.kind for plan in plans for fault in plan.faults} == set(mix.every_s)
    for plan in plans:
        assert list(plan.faults) == sorted(plan.faults, key=lambda fault: fault.at_s)
        down: list[tuple[float, int]] = []
        for fault in plan.faults:
            assert 0 <= fault.at_s < fault.at_s + fault.for_s <= 60.0 + 1e-9
            if fault.kind in (FaultKind.CRASH, FaultKind.PAUSE):
                down += [(fault.at_s, 1), (fault.at_s + fault.for_s, -1)]
        depth = most = 0
        for _, change in sorted(down, key=lambda entry: (entry[0], entry[1])):
            depth += change
            most = max(most, depth)
        assert most <= 2


async def _cluster(sim: Simulation) -> tuple[FaultDriver, SimNetwork, dict[str, SimDisk]]:
    """Three hosts that write to their disks and query each other forever, under a plan of faults."""
    network = SimNetwork(sim.loop, sim.stream("network"))
    names = ["n1", "n2", "n3"]
    disks = {name: SimDisk(name, sim.stream(f"disk/{name}"), sim.trace) for name in names}
    for name in names:
        host = sim.host(name, rate=1.0 + sim.stream(name).uniform(-0.01, 0.01))
        host.on_end.append(disks[name].end_hook)
        network.attach(host)

    def boot(name: str) -> None:
        async def main() -> None:
            transport = SimTransport(network, name)
            store = await reopen(disks[name])
            await transport.listen(f"{name}:7000", Echo())
            number = 0
            while True:
                await asyncio.sleep(0.05)
                number += 1
                try:
                    batch = batch_of(b"%s-%d" % (name.encode(), number % 50))
                    batch.inserts = [key for key in batch.inserts if store.headers([key]) == [None]]
                    store.write(batch)
                    if number % 3 == 0:
                        await store.apply(RecordBatch())
                except StorageFull:
                    continue
                except StorageError:
                    return
                for other in names:
                    if other != name:
                        try:
                            link = await transport.connect(f"{other}:7000", Echo(), 0.2)
                            link.send(Query(number, "status", 100, uuid.uuid4().bytes))
                        except ConnectFailed:
                            continue

        sim.hosts[name].boot(main)

    for name in names:
        boot(name)
    plan = FaultPlan.draw(sim.stream("plan"), names, safety_s=30.0)
    driver = FaultDriver(sim, network, disks, boot, plan)
    await driver.run()
    assert all(host.alive and not host.paused for host in sim.hosts.values())
    assert all(host.clock.skew_ms == 0 for host in sim.hosts.values())
    assert network.faults == LinkFaults()
    assert all(disk.faults == DiskFaults() for disk in disks.values())
    delivered = network.delivered
    await asyncio.sleep(10)
    assert network.delivered > delivered + 1000
    return driver, network, disks


@pytest.mark.heavy
def test_the_driver_injects_faults_and_heals_them() -> None:
    counts: dict[str, int] = {}

    async def body(sim: Simulation) -> None:
        driver, network, disks = await _cluster(sim)
        for kind, count in driver.counts.items():
            counts[kind] = counts.get(kind, 0) + count
        for name, value in (
            ("lost", network.lost),
            ("duplicated", network.duplicated),
            ("reordered", network.reordered),
            ("blocked", network.blocked),
            ("lost data", sum(disk.crashes_that_lost_data for disk in disks.values())),
        ):
            counts[name] = counts.get(name, 0) + value

    for seed in range(4):
        simulate(body, seed=seed)
    assert set(counts) >= set(FaultMix().every_s)
    assert all(counts.values()), counts


def test_healing_ends_faults_that_are_still_active() -> None:
    async def body(sim: Simulation) -> None:
        network = SimNetwork(sim.loop, sim.stream("network"))
        names = ["n1", "n2", "n3"]
        booted: list[str] = []

        def boot(name: str) -> None:
            booted.append(name)
            sim.hosts[name].boot(lambda: asyncio.sleep(1000))

        for name in names:
            network.attach(sim.host(name, skew_ms=5))
            boot(name)
        faults = (
            Fault(1.0, 9.0, FaultKind.PAUSE, ("n1",)),
            Fault(1.5, 9.0, FaultKind.CRASH, ("n2",), 1),
            Fault(2.0, 9.0, FaultKind.CLOCK_JUMP, ("n3",), 777),
            Fault(2.5, 9.0, FaultKind.PARTITION, ("n3",)),
        )
        driver = FaultDriver(sim, network, {}, boot, FaultPlan(5.0, tuple(names), faults, LinkFaults(loss_chance=0.5)))
        task = asyncio.create_task(driver.run())
        await asyncio.sleep(4.5)
        assert sim.hosts["n1"].paused
        assert not sim.hosts["n2"].alive
        assert sim.hosts["n3"].clock.skew_ms == 782
        assert not network.can_connect("n1", "n3")
        assert network.can_connect("n1", "n2")
        assert network.faults.loss_chance == 0.5
        await task
        assert sim.now == 5.0
        assert all(host.alive and not host.paused and host.clock.skew_ms == 5 for host in sim.hosts.values())
        assert network.can_connect("n1", "n3")
        assert network.faults == LinkFaults()
        assert booted == [*names, "n2"]
        assert driver.counts == {fault.kind: 1 for fault in faults}

    simulate(body)


def test_isolation_fault_targets_the_current_coordinator() -> None:
    async def body(sim: Simulation) -> None:
        network = SimNetwork(sim.loop, sim.stream("network"))
        for name in ("n1", "n2", "n3", "c1"):
            network.attach(sim.host(name))
        coordinator = ""
        faults = (
            Fault(1.0, 1.0, FaultKind.ISOLATE, ("n1",)),
            Fault(3.0, 1.0, FaultKind.ISOLATE, ("n1",), 1),
            Fault(5.0, 9.0, FaultKind.ISOLATE, ("n1",)),
        )
        plan = FaultPlan(6.0, ("n1", "n2", "n3"), faults)
        driver = FaultDriver(sim, network, {}, lambda name: None, plan, coordinator=lambda: coordinator)
        task = asyncio.create_task(driver.run())

        def reached(name: str) -> list[str]:
            return [other for other in sim.hosts if other != name and network.can_connect(name, other)]

        await asyncio.sleep(1.5)
        assert reached("n1") == ["c1"], "no coordinator is known; clients reach it"
        assert reached("n2") == ["n3", "c1"]
        coordinator = "n2"
        await asyncio.sleep(1.0)
        assert reached("n1") == ["n2", "n3", "c1"]
        await asyncio.sleep(1.0)
        assert reached("n2") == []
        assert reached("n1") == ["n3", "c1"]
        coordinator = "n3"
        await asyncio.sleep(1.0)
        assert reached("n2") == ["n1", "n3", "c1"], (
            "the host that was cut off is reconnected, not the present coordinator"
        )
        await asyncio.sleep(1.0)
        assert reached("n3") == ["c1"]
        await task
        assert reached("n3") == ["n1", "n2", "c1"]

    simulate(body)


def test_swizzle_clogs_and_releases_hosts_one_at_a_time() -> None:
    mix = FaultMix(every_s={FaultKind.SWIZZLE: 2.0}, for_s=(1.0, 2.0))
    plan = FaultPlan.draw(random.Random(3), ["n1", "n2", "n3", "n4"], safety_s=20.0, mix=mix)
    assert {len(fault.hosts) for fault in plan.faults} == {1}
    assert [fault.at_s for fault in plan.faults] == sorted(fault.at_s for fault in plan.faults)
    assert len({round(fault.at_s + fault.for_s, 6) for fault in plan.faults}) == len(plan.faults) > 4

    async def body(sim: Simulation) -> None:
        network = SimNetwork(sim.loop, sim.stream("network"))
        for name in ("n1", "n2", "n3"):
            network.attach(sim.host(name))
        plan = FaultPlan(6.0, ("n1", "n2", "n3"), (Fault(1.0, 2.0, FaultKind.SWIZZLE, ("n2",)),))
        task = asyncio.create_task(FaultDriver(sim, network, {}, lambda name: None, plan).run())
        await asyncio.sleep(1.5)
        delays = {(a, b): network.policy(a, b, Goodbye())[0] for a, b in (("n1", "n2"), ("n2", "n3"), ("n1", "n3"))}
        assert delays["n1", "n2"] > 1.4
        assert delays["n2", "n3"] > 1.4
        assert delays["n1", "n3"] < 0.2
        await task

    simulate(body)


def test_client_hosts_are_paused_skewed_and_healed_too() -> None:
    async def body(sim: Simulation) -> None:
        network = SimNetwork(sim.loop, sim.stream("network"))
        for name in ("n1", "n2", "c1"):
            network.attach(sim.host(name))
        sim.hosts["c1"].boot(lambda: asyncio.sleep(1000))
        faults = (Fault(1.0, 9.0, FaultKind.PAUSE, ("c1",)), Fault(1.0, 9.0, FaultKind.CLOCK_JUMP, ("c1",), -500))
        booted: list[str] = []
        driver = FaultDriver(sim, network, {}, booted.append, FaultPlan(5.0, ("n1", "n2"), faults))
        task = asyncio.create_task(driver.run())
        await asyncio.sleep(3)
        assert sim.hosts["c1"].paused
        assert sim.hosts["c1"].clock.skew_ms == -500
        await task
        assert not sim.hosts["c1"].paused
        assert sim.hosts["c1"].clock.skew_ms == 0
        assert set(booted) == {"n1", "n2"}, "clients are started by others"

    simulate(body)


def test_a_client_suffers_partitions_delays_and_message_loss() -> None:
    async def body(sim: Simulation) -> None:
        network = SimNetwork(sim.loop, sim.stream("network"))
        for name in ("n1", "n2", "n3", "c1"):
            network.attach(sim.host(name))
        faults = (
            Fault(1.0, 1.0, FaultKind.CUT, ("c1", "n1", "n2")),
            Fault(1.0, 1.0, FaultKind.FAR, ("n3", "c1"), 300),
            Fault(3.0, 1.0, FaultKind.LOSSY, ("c1",), 70),
            Fault(5.0, 9.0, FaultKind.LOSSY, ("c1",), 100),
            Fault(5.0, 9.0, FaultKind.FAR, ("n3", "c1"), 300),
        )
        driver = FaultDriver(sim, network, {}, lambda name: None, FaultPlan(6.0, ("n1", "n2", "n3"), faults))
        task = asyncio.create_task(driver.run())

        def arrived(src: str, dst: str) -> int:
            return sum(len(network.policy(src, dst, Goodbye())) for _ in range(100))

        await asyncio.sleep(1.5)
        assert [arrived(*pair) for pair in (("c1", "n1"), ("n2", "c1"), ("c1", "n3"), ("n1", "n2"))] == [0, 0, 100, 100]
        assert 0.3 < network.policy("n3", "c1", Goodbye())[0] < 0.5
        assert network.policy("c1", "n3", Goodbye())[0] < 0.2
        await asyncio.sleep(1.0)
        assert arrived("c1", "n1") == 100
        assert network.policy("n3", "c1", Goodbye())[0] < 0.2
        await asyncio.sleep(1.0)
        assert 10 < arrived("c1", "n1") < 50
        assert arrived("n1", "c1") == 100
        await asyncio.sleep(2.0)
        assert arrived("c1", "n1") == 0
        await task
        assert arrived("c1", "n1") == 100
        assert network.policy("n3", "c1", Goodbye())[0] < 0.2

    simulate(body)


def test_faults_drop_records_or_the_next_epoch_for_some_hosts() -> None:
    first = Topology.first("dht", 3, 8, "xxh3", [Member("a", "d", "a:7000")])
    news = [TopologyUpdate(first.packed), TopologyUpdate(first.next(first.members, "second", 0).packed)]
    write = ReplicaWrite(1, 1, "", 0, [b"k"], [pack(b"k", b"v", 7, 1)], False)

    async def body(sim: Simulation) -> None:
        network = SimNetwork(sim.loop, sim.stream("network"))
        for name in "abc":
            network.attach(sim.host(name))
            sim.hosts[name].boot(lambda: asyncio.sleep(1000))
        faults = (
            Fault(1.0, 1.0, FaultKind.DEAF, ("b",), 100),
            Fault(2.5, 1.0, FaultKind.UNTOLD, ("b", "c")),
            Fault(6.0, 0.0, FaultKind.WIPE, ("a",)),
            Fault(7.0, 0.0, FaultKind.WIPE, ("b",)),
        )
        wiped: list[str] = []

        def wipe(name: str) -> bool:
            wiped.append(name)
            return name == "b"

        plan = FaultPlan(8.0, ("a", "b", "c"), faults)
        driver = FaultDriver(sim, network, {}, lambda name: None, plan, wipe)
        task = asyncio.create_task(driver.run())

        def heard(message: object) -> str:
            return "".join(name for name in "abc" if network.policy("a", name, message))  # type: ignore[arg-type]

        assert heard(news[0]) == heard(write) == "abc"
        await asyncio.sleep(1.5)
        assert (heard(write), heard(news[0])) == ("ac", "abc")
        await asyncio.sleep(1.5)
        assert (heard(write), heard(news[0])) == ("abc", "abc")  # All know this epoch by now.
        await asyncio.sleep(2.0)
        assert (heard(news[1]), heard(news[0]), heard(write)) == ("a", "a", "abc")
        assert heard(EpochPrepare(1, 3, (1, 1), news[1].topology)) == "a"
        await asyncio.sleep(1.1)
        assert heard(news[1]) == "abc"
        await task
        assert wiped == ["a", "b"]
        assert driver.counts[FaultKind.WIPE] == 1

    simulate(body)


# --- determinism


def _cluster_hash(seed: int, path: Path | None = None) -> str:
    async def body(sim: Simulation) -> None:
        await _cluster(sim)

    return run_simulation(body, seed=seed, limit_s=1000, trace_path=path).hash


@pytest.mark.heavy
def test_a_seed_replays_in_any_process_and_seeds_differ(tmp_path: Path) -> None:
    paths = [tmp_path / "here", tmp_path / "there"]
    here = _cluster_hash(5, paths[0])
    assert here != _cluster_hash(6)
    folder = str(Path(__file__).parent)
    code = (
        f"import sys; sys.path.insert(0, {folder!r}); import {__name__} as t; "
        "print(t._cluster_hash(5, t.Path(sys.argv[1])))"
    )
    child = subprocess.run(
        [sys.executable, "-c", code, str(paths[1])],
        env={**os.environ, "PYTHONHASHSEED": "77"},
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
    )
    assert child.stdout.split() == [here]
    assert paths[0].read_text() == paths[1].read_text()
    assert len(paths[0].read_text().splitlines()) > 1000


def test_system_entropy_is_seeded_and_restored() -> None:
    async def body(sim: Simulation) -> tuple[object, ...]:
        return uuid.uuid4(), secrets.token_hex(8), os.urandom(4), random.getrandbits(32)

    assert simulate(body, seed=3).value == simulate(body, seed=3).value != simulate(body, seed=4).value
    assert uuid.uuid4() != uuid.uuid4()
    assert secrets.token_hex(8) != secrets.token_hex(8)


def test_random_streams_are_independent() -> None:
    async def body(sim: Simulation) -> None:
        first = sim.stream("a")
        second = sim.stream("b")
        first.random()
        assert second.random() == sim.stream("b").random() != sim.stream("a").random()

    simulate(body)


def test_trace_digests_the_schedule_and_writes_all_events(tmp_path: Path) -> None:
    def hash_of(*jumps: tuple[float, int]) -> str:
        trace = Trace()
        for jump in jumps:
            trace.advance(*jump)
        return trace.hash()

    base = hash_of((1.0, 10))
    assert base == hash_of((1.0, 10))
    assert len({base, hash_of((2.0, 10)), hash_of((1.0, 11)), hash_of((1.0, 10), (2.0, 11))}) == 4
    trace = Trace(tmp_path / "trace.txt")
    trace.advance(1.0, 10)
    trace.record("send", "a")
    trace.record("send", "b")
    trace.record("drop")
    assert trace.written
    assert trace.hash() == base
    with pytest.raises(ValueError, match="address"):
        trace.record("send", repr(object()))
    trace.close()
    assert trace.counts == {"send": 3, "drop": 1}
    assert (tmp_path / "trace.txt").read_text().splitlines() == [
        "1.000000000 jump 10",
        "1.000000000 send a",
        "1.000000000 send b",
        "1.000000000 drop ",
    ]
