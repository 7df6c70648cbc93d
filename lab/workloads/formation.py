"""Simulates a cluster bootstrap under faults, which may include disk loss.

Nodes start in random order, some very late. Links are cut, processes crash, and a node occasionally restarts with an
empty disk. Two different initial topologies must never be stored (T11). If no disk was lost, the cluster must form soon
after the faults are healed. After a disk loss, nodes may legitimately wait for an operator.

In some seeds the nodes know only one DNS name for the whole cluster, which resolves incorrectly until the faults are
healed. They usually also know the cluster size; without it they may wait forever.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

from agi.core.dht.testing.cluster import CONVERGE_S, SimCluster
from agi.core.dht.testing.faults import FaultDriver, FaultKind, FaultMix, FaultPlan
from agi.core.dht.testing.network import LinkFaults
from agi.core.dht.testing.scenario import SLOW_DISK, Scenario, address_of
from agi.core.dht.testing.simulation import Simulation
from lab.harness import count_faults, guarded
from lab.report import Report

LIMIT_S = 200.0
WATCH_S = 10.0
"""How long to observe nodes that may wait forever, after the faults are healed."""
SERVICE = "service:7000"
SERVICE_SHARE = 0.3
UNCOUNTED_SHARE = 0.3
"""Fraction of seeds that use one DNS name, and fraction of those in which the cluster size is not configured."""
_MIX = FaultMix(
    every_s={FaultKind.PARTITION: 1.0, FaultKind.ONE_WAY: 4.0, FaultKind.CLOG: 3.0, FaultKind.CRASH: 1.0},
    for_s=(0.1, 4.0),
    links=LinkFaults(loss_chance=0.1, duplicate_chance=0.05, reorder_chance=0.2),
    disk=replace(SLOW_DISK, full_chance=0.01, sync_error_chance=0.002),
)


@dataclass(frozen=True, slots=True)
class _Plan:
    scenario: Scenario
    wipe_chance: float
    """The chance that a node's disk is lost when the node is booted again."""
    service: bool
    """Whether the peer lists contain just one DNS name that resolves to all nodes."""

    @property
    def may_wait(self) -> bool:
        """Whether it is legitimate for the cluster not to form."""
        return self.service and not self.scenario.settings["cluster.expected_nodes"]


def _draw(seed: int) -> _Plan:
    rng = random.Random(f"{seed}/formation")
    base = Scenario.draw(seed)
    nodes = base.nodes
    safety_s = rng.uniform(3.0, 10.0)
    late_s = rng.choice((0.5, safety_s))
    plan = FaultPlan.draw(rng, nodes, safety_s=safety_s, mix=replace(_MIX, down_max=rng.choice((0, 1))))
    scenario = replace(base, start_s={name: rng.uniform(0.0, late_s) for name in nodes}, plan=plan)
    wipe_chance = rng.choice((0.0, 0.5))
    naming = random.Random(f"{seed}/names")
    service = naming.random() < SERVICE_SHARE
    if service:
        expected = 0 if naming.random() < UNCOUNTED_SHARE else len(nodes) - len(base.joiners)
        settings = {**scenario.settings, "cluster.expected_nodes": expected}
        scenario = replace(scenario, peers=dict.fromkeys(nodes, (SERVICE,)), settings=settings)
    return _Plan(scenario, wipe_chance, service)


def run_formation(seed: int, *, trace_path: Path | None = None) -> Report:
    """Runs one seed of the bootstrap simulation. See `run_seed` for the arguments."""
    plan = _draw(seed)
    title = f"seed {seed}: formation of {len(plan.scenario.nodes)} nodes"
    title += " of one name" if plan.service else ""
    title += ", disks may be lost" if plan.wipe_chance else ""
    report = Report(seed, title, str(plan.scenario.plan))
    return guarded(report, lambda sim: _run(sim, plan, report), LIMIT_S, trace_path)


async def _run(sim: Simulation, plan: _Plan, report: Report) -> None:
    scenario = plan.scenario
    cluster = SimCluster(sim, scenario)
    rng = sim.stream("wipes")

    def boot(name: str) -> None:
        host = sim.hosts[name]
        if not host.alive and host.incarnation and rng.uniform(0.0, 1.0) < plan.wipe_chance:
            cluster.wipe(name)
        cluster.boot(name)

    naming = sim.stream("names")
    healed = False

    def look_up() -> list[str]:
        """Resolves the name to a random subset of the nodes, in any order, or to all of them once the faults are
        healed."""
        names = scenario.nodes
        return [
            address_of(name) for name in naming.sample(names, len(names) if healed else naming.randint(0, len(names)))
        ]

    cluster.network.names[SERVICE] = look_up
    driver = FaultDriver(sim, cluster.network, cluster.disks, boot, scenario.plan)
    for name, at_s in scenario.start_s.items():
        sim.loop.call_later(at_s, partial(boot, name))
    await driver.run()
    healed = True
    if cluster.wiped or plan.may_wait:
        await asyncio.sleep(WATCH_S)
    else:
        stuck = await cluster.wait_converged(CONVERGE_S)
        if stuck is not None:
            report.findings.append(stuck)
    report.findings += cluster.check_topologies() + cluster.findings
    count_faults(report, cluster, driver)
    report.counts["formed"] = len(cluster.topologies())
    report.counts["wiped"] = len(cluster.wiped)
