"""The harness that runs every seed, and the base class for feature workloads."""

from __future__ import annotations

import asyncio
import logging
import random
import sys
import traceback
from collections import Counter
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, ClassVar, NoReturn

import structlog

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.invariants import InvariantViolation, observe_violations
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.cluster import CONVERGE_S, SimCluster
from agi.core.dht.testing.faults import FaultDriver, FaultKind
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.loop import SimulationError
from agi.core.dht.testing.scenario import Profile, Scenario, Turn
from agi.core.dht.testing.simulation import Simulation, free_clients, quiet_logs, run_simulation
from lab.report import Report
from lab.workloads.plain_keys import connected

STEPS_MAX = 2_000_000
"""Maximum number of callbacks per seed: 50 times what the busiest seed needs, so an infinite loop is caught quickly."""
FORM_S = 20.0


class InjectedMemoryError(MemoryError):
    """Raised by a workload on purpose, so a node may log it."""


def guarded(
    report: Report,
    main: Callable[[Simulation], Coroutine[Any, Any, None]],
    limit_s: float,
    trace_path: Path | None,
) -> Report:
    """Runs `main`, which fills in the report. An exception or a violated invariant in the code under test becomes a
    finding too."""

    def find(violation: InvariantViolation) -> None:
        report.findings.append(Finding("invariant", str(violation)))

    def find_logged(logger: object, level: str, event: Mapping[str, Any]) -> NoReturn:
        loop = asyncio._get_running_loop()  # It has stopped when the remaining tasks are discarded.
        is_unexpected = not isinstance(sys.exception(), DHTError | InjectedMemoryError)
        if event.get("exc_info") is True and loop and loop.is_running() and is_unexpected:
            report.findings.append(Finding("program", f"{event['event']}: {traceback.format_exc()}"))
        raise structlog.DropEvent

    with quiet_logs(), observe_violations(find):
        structlog.configure([find_logged], structlog.make_filtering_bound_logger(logging.ERROR))
        try:
            run = run_simulation(main, seed=report.seed, limit_s=limit_s, steps_max=STEPS_MAX, trace_path=trace_path)
        except SimulationError as error:
            report.findings.append(Finding("program", "".join(traceback.format_exception(error))))
        else:
            report.hash = run.hash
            report.time_s = run.time_s
            report.steps = run.steps
            return report
    free_clients()  # The exception kept them alive until now.
    return report


def planned_faults(cluster: SimCluster, scenario: Scenario) -> FaultDriver:
    """Returns the driver that injects the scenario's faults into the cluster."""
    return FaultDriver(
        cluster.sim,
        cluster.network,
        cluster.disks,
        cluster.boot,
        scenario.plan,
        cluster.lose,
        lambda: cluster.votes.coordinator,
    )


def node_faults_only(scenario: Scenario) -> Scenario:
    """Drops the faults that are aimed at the lock holders of the main workload."""
    faults = tuple(fault for fault in scenario.plan.faults if set(fault.hosts) <= set(scenario.nodes))
    return replace(scenario, plan=replace(scenario.plan, faults=faults))


def plan_boots(cluster: SimCluster, scenario: Scenario) -> None:
    for name, at_s in scenario.start_s.items():
        cluster.sim.loop.call_later(at_s, partial(cluster.boot, name))


def plan_joins(cluster: SimCluster, scenario: Scenario) -> None:
    late = cluster.sim.stream("joiners")
    last_s = scenario.plan.safety_s if scenario.churn is None else scenario.churn.away_s[1]
    for name in scenario.joiners:
        cluster.sim.loop.call_later(late.uniform(0.0, last_s), partial(cluster.come_back, name))


def settle(cluster: SimCluster) -> None:
    """Brings all nodes back after the faults."""
    cluster.settling = True
    for name in sorted(cluster.absent):
        cluster.come_back(name)


def count_faults(report: Report, cluster: SimCluster, driver: FaultDriver) -> None:
    """Adds the faults of a simulation to its report."""
    network = cluster.network
    trace = cluster.sim.trace
    disks = [*cluster.disks.values(), *cluster.wiped]
    report.counts.update(
        {
            "crashes": trace.counts["kill"],
            "crashes that lost data": sum(disk.crashes_that_lost_data for disk in disks),
            "exits": cluster.exits + cluster.starts_failed,
            "drops": network.lost + network.blocked,
            "partitions": network.partitions,
            "duplicates": network.duplicated,
            "reordered": network.reordered,
            "pauses": trace.counts["pause"],
            "clock jumps": driver.counts[FaultKind.CLOCK_JUMP],
        }
    )


class ProgramsRun:
    """Base class for a workload that exercises one feature under a seed's faults, and checks the result at rest.

    Attributes:
        programs: what runs on each host. A program exits soon after `stop` is set.
        counts: events by name, for the report.
    """

    about: ClassVar[str]
    """The feature's name, as used in titles."""
    profiles: ClassVar[dict[Profile, int]]
    """The fault profiles and their relative frequencies."""
    limit_s: ClassVar[float] = 400.0
    converge_s: ClassVar[float] = CONVERGE_S

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        self.sim = sim
        self.scenario = scenario
        self.report = report
        self.cluster = SimCluster(sim, scenario)
        self.driver = planned_faults(self.cluster, scenario)
        self.programs: dict[Host, Callable[[Host], Coroutine[Any, Any, None]]] = {}
        self.judge = self.cluster.client_host("judge")
        self.counts: Counter[str] = Counter()
        self.stop = False
        self._sources: dict[str, random.Random] = {}

    @classmethod
    def of_seed(
        cls, seed: int, profile: Profile | None = None, turn: Turn | None = None, trace_path: Path | None = None
    ) -> Report:
        profile = profile or random.Random(f"{seed}/about").choices([*cls.profiles], [*cls.profiles.values()])[0]
        scenario = node_faults_only(cls.draw(seed, profile, turn))
        report = Report(seed, f"{cls.about}, {scenario}", str(scenario.plan))
        return guarded(report, lambda sim: cls(sim, scenario, report).run(), cls.limit_s, trace_path)

    @classmethod
    def draw(cls, seed: int, profile: Profile, turn: Turn | None) -> Scenario:
        return Scenario.draw(seed, profile, turn)

    def client_of(self, host: Host) -> DHTClient:
        return self.cluster.client(host, self.rng_of(host))

    def rng_of(self, host: Host) -> random.Random:
        """Returns the random source that all clients of one process share, so that their random ids differ."""
        source = f"client/{host.name}/{host.incarnation}"
        return self._sources.setdefault(source, self.sim.stream(source))

    async def connected(self, host: Host) -> DHTClient | None:
        """Returns a connected client as soon as the cluster responds, or None if `stop` is set first."""
        return await connected(
            partial(self.client_of, host), self.scenario.addresses, lambda: self.stop and host is not self.judge
        )

    def boot(self, host: Host) -> None:
        host.boot(partial(self.programs[host], host))

    async def run(self) -> None:
        scenario = self.scenario
        cluster = self.cluster
        findings = self.report.findings
        plan_boots(cluster, scenario)
        if not scenario.faults_from_start:
            await asyncio.sleep(max(scenario.start_s.values()))
            await cluster.wait_converged(FORM_S)
        for host in self.programs:
            self.boot(host)
        plan_joins(cluster, scenario)
        troubles = asyncio.ensure_future(self.trouble())
        await self.driver.run()
        troubles.cancel()
        settle(cluster)
        await self.check_progress()
        self.stop = True
        for host in self.programs:
            host.resume()
            await self.end(host)
        stuck = await self.recover()
        if stuck is not None:
            findings.append(stuck)
        else:
            self.judge.boot(self.last)
            await self.judge.wait_end()
        findings += cluster.check_topologies()
        findings += cluster.findings
        self.count()
        self.report.counts.update(self.counts)
        count_faults(self.report, cluster, self.driver)

    def count(self) -> None:
        """Adds to `counts` what is known only at the end."""

    async def trouble(self) -> None:
        """Kills and pauses clients until cancelled."""

    async def check_progress(self) -> None:
        """Checks that the programs get on once the faults have ended, before they are told to stop."""

    async def end(self, host: Host) -> None:
        await host.wait_end()

    async def recover(self) -> Finding | None:
        """Waits until the cluster has recovered from the faults. Returns a Finding if it does not."""
        return await self.cluster.wait_converged(self.converge_s) or await self.cluster.wait_all_alive()

    async def last(self) -> None:
        """Runs the final checks, with all nodes up and all clients stopped."""
        raise NotImplementedError
