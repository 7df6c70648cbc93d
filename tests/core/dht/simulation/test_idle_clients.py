"""A client that has been idle while garbage was collected works like a new one."""

from __future__ import annotations

import asyncio
from dataclasses import replace

import pytest
from simulated import simulate

from agi.core.dht import DHTClient
from agi.core.dht.ring.topology import coordinator_order
from agi.core.dht.testing import Profile, Scenario, SimCluster, Simulation, quiet_logs

NODES = ("n1", "n2", "n3")
SETTINGS = {"ring.virtual_nodes": 8, "replication.factor": 3, "reclaim.lag_ms": 5000, "reclaim.interval_ms": 2000}


@pytest.mark.parametrize("coordinator_freezes", [False, True])
def test_a_counter_that_was_collected_starts_again(coordinator_freezes: bool) -> None:
    scenario = replace(
        Scenario.draw(1, Profile.CALM),
        nodes=NODES,
        factor=3,
        joiners=(),
        churn=None,
        changes_every_s=0,
        epochs_every_s=0,
        peers=dict.fromkeys(NODES, tuple(f"{name}:7000" for name in NODES)),
        settings=SETTINGS,
        skews_ms=dict.fromkeys(NODES, 0),
        rates=dict.fromkeys(NODES, 1.0),
        start_s=dict.fromkeys(NODES, 0.0),
    )

    async def main(sim: Simulation) -> list[int]:
        cluster = SimCluster(sim, scenario)
        assert await cluster.wait_converged() is None
        host = cluster.client_host("app")

        async def count() -> list[int]:
            async with DHTClient(
                **{**cluster.client_settings(host, sim.stream("app")), "connection_pool_size": 2}
            ) as client:
                await client.connect(scenario.addresses)
                first = await client.incr("calls", initial_ttl=1)
                await asyncio.sleep(30)
                if coordinator_freezes:
                    sim.hosts[coordinator_order(b"calls", cluster.running["n1"].ring, NODES)[0]].pause()
                return [first, await client.incr("calls", initial_ttl=1, timeout=10)]

        host.boot(asyncio.Event().wait)
        return await host.spawn(count())

    with quiet_logs():
        assert simulate(main).value == [1, 1]
