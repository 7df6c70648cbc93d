"""Simulated clusters without faults, for checks of order, latency and cost."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any, TypeVar

from agi.core.dht.client import DHTClient
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario, address_of
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S

T = TypeVar("T")

FORM_S = 20.0
SMALL: Mapping[str, object] = {"ring.virtual_nodes": 8, "network.connection_pool_size": 1}
"""Settings that make a cluster cheaper to simulate."""


def healthy_scenario(seed: int, count: int, settings: Mapping[str, object] = SMALL) -> Scenario:
    """Returns `count` nodes with exact clocks that start together, and no operator who changes the topology."""
    nodes = tuple(f"n{number}" for number in range(1, count + 1))
    return replace(
        Scenario.draw(seed, Profile.CALM),
        nodes=nodes,
        factor=min(count, 3),
        peers=dict.fromkeys(nodes, tuple(map(address_of, nodes))),
        settings={"replication.factor": min(count, 3), **settings},
        skews_ms=dict.fromkeys(nodes, 0),
        rates=dict.fromkeys(nodes, 1.0),
        start_s=dict.fromkeys(nodes, 0.0),
        joiners=(),
        epochs_every_s=0.0,
        changes_every_s=0.0,
    )


async def healthy_cluster(sim: Simulation, count: int, settings: Mapping[str, object] = SMALL) -> SimCluster:
    """Starts the nodes of `healthy_scenario` with the keepalive of real links, and waits until they have formed a
    cluster."""
    cluster = SimCluster(sim, healthy_scenario(sim.seed, count, settings))
    cluster.ping_interval_s = PING_INTERVAL_S
    cluster.idle_timeout_s = IDLE_TIMEOUT_S
    stuck = await cluster.wait_converged(FORM_S)
    assert stuck is None, stuck
    return cluster


async def client_on(cluster: SimCluster, host: Host) -> DHTClient:
    """Returns a connected client. Call it from the host's process."""
    client = cluster.client(host, cluster.sim.stream(f"client/{host.name}/{host.incarnation}"))
    await client.connect(list(cluster.scenario.addresses))
    return client


def in_new_process(
    cluster: SimCluster,
    name: str,
    program: Callable[[DHTClient], Awaitable[T]],
    *,
    delay_s: float = 0.0,
    **options: Any,
) -> asyncio.Future[T]:
    """Runs a program on a host of its own, with a client that has default settings and connects after the delay."""

    async def run() -> T:
        settings = cluster.client_settings(host, cluster.sim.stream(name))
        del settings["connection_pool_size"]
        await asyncio.sleep(delay_s)
        async with DHTClient(**settings | options) as client:
            await client.connect(list(cluster.scenario.addresses))
            return await program(client)

    host = cluster.client_host(name)
    host.boot(asyncio.Event().wait)
    return host.spawn(run())
