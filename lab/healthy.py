"""Simulated clusters without faults, for checks of order, latency and cost."""

from __future__ import annotations

from dataclasses import replace

from agi.core.dht.client import DHTClient
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario, address_of
from agi.core.dht.testing.simulation import Simulation

FORM_S = 20.0


async def healthy_cluster(sim: Simulation, count: int) -> SimCluster:
    """Starts `count` nodes with exact clocks and the default settings, and waits until they have formed a cluster."""
    nodes = tuple(f"n{number}" for number in range(1, count + 1))
    scenario = replace(
        Scenario.draw(sim.seed, Profile.CALM),
        nodes=nodes,
        factor=min(count, 3),
        peers=dict.fromkeys(nodes, tuple(map(address_of, nodes))),
        settings={"ring.virtual_nodes": 8, "replication.factor": min(count, 3), "network.connection_pool_size": 1},
        skews_ms=dict.fromkeys(nodes, 0),
        rates=dict.fromkeys(nodes, 1.0),
        joiners=(),
    )
    cluster = SimCluster(sim, scenario)
    for name in nodes:
        cluster.boot(name)
    stuck = await cluster.wait_converged(FORM_S)
    assert stuck is None, stuck
    return cluster


async def client_on(cluster: SimCluster, host: Host) -> DHTClient:
    """Returns a connected client. Call it from the host's process."""
    client = cluster.client(host, cluster.sim.stream(f"client/{host.name}/{host.incarnation}"))
    await client.connect(list(cluster.scenario.addresses))
    return client
