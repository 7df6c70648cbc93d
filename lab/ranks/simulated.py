"""Runs the ranks on a healthy simulated cluster whose nodes have one core each."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from agi.core.dht.client import DHTClient
from agi.core.dht.protocol.wire.messages import Message, Query
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.cpu import CpuCosts
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.simulation import Simulation
from lab.healthy import client_on, healthy_cluster
from lab.ranks.program import STEPS, Rank, prepare, run_step, wrong_totals

STEP_S_MAX = 90.0
"""A rank gives up a step after this long, because it may be waiting for a rank that has failed."""


@dataclass(frozen=True)
class Burst:
    """A job's ranks and their cluster.

    Attributes:
        slowdown: how many times slower than real ones the nodes are.
        timeout_s: the clients' timeout for connecting and for each call, or None for the defaults.
        in_lockstep: whether all ranks begin each step in the same instant, and not only the first.
    """

    ranks: int
    nodes: int = 8
    steps: Sequence[str] = tuple(STEPS)
    slowdown: float = 1.0
    timeout_s: float | None = None
    in_lockstep: bool = False


@dataclass
class BurstReport:
    """What the ranks saw, and the connection attempts and the messages from or to them."""

    errors: Counter[tuple[str, str]] = field(default_factory=Counter)
    wrong: list[str] = field(default_factory=list)
    handshakes: int = 0
    messages: Counter[str] = field(default_factory=Counter)
    seconds: float = 0.0


def default_client(cluster: SimCluster, host: Host, timeout_s: float | None = None) -> DHTClient:
    """Returns a client with the default pool of links, which other simulated clients reduce."""
    settings = cluster.client_settings(host, cluster.sim.stream(host.name))
    del settings["connection_pool_size"]
    return DHTClient(timeout=timeout_s, **settings)


def new_process(cluster: SimCluster, name: str) -> Host:
    host = cluster.client_host(name)
    host.boot(asyncio.Event().wait)
    return host


def _count_messages(cluster: SimCluster, counts: Counter[str]) -> None:
    deliver = cluster.network.policy

    def policy(source: str, target: str, message: Message) -> Sequence[float]:
        if source.startswith("rank") or target.startswith("rank"):
            counts[message.what if isinstance(message, Query) else type(message).__name__] += 1
        return deliver(source, target, message)

    cluster.network.policy = policy


async def run_burst(cluster: SimCluster, burst: Burst) -> BurstReport:
    report = BurstReport()
    lockstep = asyncio.Barrier(burst.ranks)
    addresses = list(cluster.scenario.addresses)

    async def rank(host: Host, number: int) -> None:
        async with default_client(cluster, host, burst.timeout_s) as client:
            timeout = {} if burst.timeout_s is None else {"timeout": burst.timeout_s}
            is_connected = await run_step("connect", client.connect(addresses, **timeout), report.errors)  # type: ignore[arg-type]  # only `timeout`
            for name in burst.steps:
                if burst.in_lockstep:
                    await lockstep.wait()
                if is_connected:
                    step = STEPS[name](Rank(client, number, burst.ranks))
                    await run_step(name, asyncio.wait_for(step, STEP_S_MAX), report.errors)

    launcher = new_process(cluster, "launcher")
    checker = await launcher.spawn(client_on(cluster, launcher))
    await launcher.spawn(prepare(checker, burst.steps))
    for name in cluster.scenario.nodes:
        cluster.sim.hosts[name].limit_cpu(CpuCosts(slowdown=burst.slowdown))
    _count_messages(cluster, report.messages)
    began = cluster.sim.now
    hosts = [new_process(cluster, f"rank{number}") for number in range(burst.ranks)]
    await asyncio.gather(*(host.spawn(rank(host, number)) for number, host in enumerate(hosts)))
    report.seconds = cluster.sim.now - began
    report.handshakes = sum(cluster.network.dialed[host.name] for host in hosts)
    report.wrong = await launcher.spawn(wrong_totals(checker, burst.steps, burst.ranks, report.errors))
    report.wrong += map(str, cluster.findings)
    await launcher.spawn(checker.close())
    return report


def simulate(burst: Burst, seed: int = 1) -> BurstReport:
    async def main(sim: Simulation) -> BurstReport:
        return await run_burst(await healthy_cluster(sim, burst.nodes), burst)

    with quiet_logs():
        return run_simulation(main, seed=seed).value
