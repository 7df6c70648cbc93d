"""The main simulation workload, made dense in full disks, deletes, garbage collection and late repairs (G5 to G7).

python -m lab full-replicas FIRST COUNT
"""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
from collections import Counter
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any
from unittest.mock import patch

from agi.core.dht.errors import DHTError, StorageFull
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.wire.messages import REPAIR, ReplicaWrite
from agi.core.dht.repair.reclaim import leader
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.disk import DiskFaults
from agi.core.dht.testing.faults import FaultKind, FaultMix, FaultPlan
from agi.core.dht.testing.network import LinkFaults
from agi.core.dht.testing.scenario import Profile, Scenario, Turn
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.testing.workload import Operation
from lab import seed
from lab.report import Report
from lab.workloads import conditional

MIX = FaultMix(
    every_s={FaultKind.CRASH: 3.0, FaultKind.DEAF: 1.0, FaultKind.CLOG: 6.0},
    for_s=(0.05, 0.5),
    power_loss_chance=0.7,
    links=LinkFaults(duplicate_chance=0.05, reorder_chance=0.1, reorder_s=0.02),
    disk=DiskFaults(slow_sync_chance=0.02, slow_sync_s=(0.02, 0.1)),
)
"""Short faults, because a round needs all replicas."""
_draw = Scenario.draw


def run_seed(number: int) -> Report:
    """Runs one seed. The report also counts the registers that were retired by a replica that had not closed."""
    counts: Counter[str] = Counter()

    def cluster_of(sim: Simulation, scenario: Scenario) -> SimCluster:
        cluster = SimCluster(sim, scenario)
        full = sim.stream("full").sample(scenario.nodes, 1 + number % 3 // 2)

        def started(node: ClusterNode) -> None:
            rng = sim.stream(f"full/{node.node_id}")
            node.own(_repair_late(cluster, node, rng), "late repairs")
            if node.node_id in full:
                node.own(_fill(cluster, node, rng, counts), "full disk")

        cluster.on_start.append(started)
        return cluster

    with (
        patch.object(seed, "SimCluster", cluster_of),
        patch.object(Scenario, "draw", _dense),
        patch.multiple(leader, STEP_TIMEOUT_S=0.3, CLOSE_POLL_S=0.02),
        patch.dict(conditional._WEIGHTS, {conditional._Do.DELETE: 8.0, conditional._Do.CREATE: 4.0}),
    ):
        report = seed.run_seed(number, profile=Profile.POWER if number % 4 else Profile.CHURN)
    report.counts.update(counts)
    return report


def _dense(number: int, profile: Profile | None, turn: Turn | None) -> Scenario:
    scenario = _draw(number, profile, turn)
    rng = random.Random(f"{number}/dense")
    weights = {**scenario.workload.weights, Operation.PUT: 3.0, Operation.DELETE: 3.0}
    workload = replace(
        scenario.workload,
        keys=12,
        weights=weights,
        registers=16,
        counters=0,
        sets=0,
        fresh_s=0.0,
        think_s=0.1,
        locking=None,
    )
    settings = {**scenario.settings, "reclaim.interval_ms": 200, "reclaim.lag_ms": rng.choice((0, 50))}
    skews_ms = {name: rng.randint(-20, 20) for name in scenario.nodes}  # A slow leader would collect little.
    return replace(
        scenario,
        workload=workload,
        settings=settings,
        skews_ms=skews_ms,
        rates=dict.fromkeys(scenario.nodes, 1.0),
        plan=FaultPlan.draw(rng, scenario.nodes, safety_s=12.0, mix=MIX),
        faults_from_start=False,
        epochs_every_s=0.0,
        changes_every_s=2.0 if scenario.churn else rng.choice((0.0, 0.0, 4.0)),
    )


async def _fill(cluster: SimCluster, node: ClusterNode, rng: random.Random, counts: Counter[str]) -> None:
    """Keeps a node's disk full for most of the time, until the faults end."""
    while not cluster.settling:
        is_full = rng.random() < 0.75
        node.store.shortage = StorageFull(f"the disk of {node.node_id} is nearly full") if is_full else None
        retired = node.reclaimer.counts.retired
        await asyncio.sleep(rng.uniform(0.1, 0.9))
        if any(closed < reclaimed for _, _, (_, closed, reclaimed) in node.replica.watermarks.spans):
            counts["retired without closing"] += node.reclaimer.counts.retired - retired
    node.store.shortage = None


async def _repair_late(cluster: SimCluster, node: ClusterNode, rng: random.Random) -> None:
    """Sends a node's durable records to other replicas as repairs, each up to seconds after it was read."""
    workload = cluster.scenario.workload
    keys = [name.encode() for name in (*workload.names, *workload.register_names)]

    def send(name: str, message: ReplicaWrite) -> None:
        async def call() -> Any:
            with suppress(DHTError, TimeoutError):
                async with asyncio.timeout(1):
                    await node.calls.call(name, message)

        node.own(call(), "late repair")

    while not cluster.settling:
        await asyncio.sleep(0.02)
        key = rng.choice(keys)
        replicas = () if node.ring is None else node.ring.replicas(key)
        record = cluster.disks[node.node_id].durable(key) if node.node_id in replicas else None
        if record:
            message = ReplicaWrite(0, node.epoch, "late", REPAIR, [key], [record])
            for name in replicas:
                if name != node.node_id:
                    asyncio.get_running_loop().call_later(rng.uniform(0, 2), partial(send, name, message))


def main(first: int, count: int) -> int:
    failed = 0
    counts = Counter[str]()
    for number in range(first, first + count):
        report = run_seed(number)
        counts.update({name: report.counts[name] for name in ("retired", "retired without closing", "crashes")})
        if report.findings:
            failed += 1
            sys.stdout.write(f"seed {number}: {report.findings[0]}\n")
    sys.stdout.write(f"{failed} of {count} seeds failed; {dict(counts)}\n")
    return bool(failed)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("count", type=int, help="the number of seeds")
    sys.exit(main(**vars(parser.parse_args())))
