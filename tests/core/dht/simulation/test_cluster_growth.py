"""A cluster grows from one node to three while programs use it."""

from __future__ import annotations

import asyncio
import dataclasses
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace

import pytest

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.testing import Scenario, SimCluster, Simulation, quiet_logs, run_simulation

NODES = ("n1", "n2", "n3")


def grown(seed: int) -> Scenario:
    """Returns a scenario in which the last two nodes start later, with the first one as their peer."""
    drawn = Scenario.draw(seed)
    return replace(
        drawn,
        nodes=NODES,
        joiners=NODES[1:],
        factor=3,
        peers={"n1": (), "n2": ("n1:7000",), "n3": ("n1:7000",)},
        settings={**drawn.settings, "replication.factor": 3},
        skews_ms=dict.fromkeys(NODES, 0),
        rates=dict.fromkeys(NODES, 1.0),
        start_s=dict.fromkeys(NODES, 0.0),
        epochs_every_s=0.0,
        changes_every_s=0.0,
    )


@pytest.mark.parametrize("seed", range(1, 4))
def test_no_call_fails_while_a_single_node_becomes_three(seed: int) -> None:
    done: Counter[str] = Counter()

    async def main(sim: Simulation) -> None:
        cluster = SimCluster(sim, grown(seed))
        cluster.boot("n1")
        host = cluster.client_host("app")
        grows = True

        async def use(client: DHTClient, name: str, call: Callable[[], Awaitable[object]]) -> None:
            while grows:
                try:
                    await call()
                except DHTError as error:
                    error.add_note(f"{name} at {sim.now:.3f} s")
                    raise
                done[name] += 1
                await asyncio.sleep(0.004)

        async def app() -> None:
            client = cluster.client(host, sim.stream("app"))
            # Clients in other languages do not retry.
            client._session_settings = dataclasses.replace(client._session_settings, retry_count=0)
            async with client:
                await client.connect(["n1:7000"])
                calls: dict[str, Callable[[], Awaitable[object]]] = {
                    "put": lambda: client.put("a", b"1"),
                    "get": lambda: client.get("a"),
                    "delete": lambda: client.delete("b"),
                    "incr": lambda: client.incr("c"),
                    "update": lambda: client.update("d", lambda value: b"1"),
                    "scan": lambda: client.scan("a"),
                }
                async with asyncio.TaskGroup() as group:
                    for name, call in calls.items():
                        group.create_task(use(client, name, call))

        host.boot(app)
        await asyncio.sleep(1.0)
        for name in NODES[1:]:
            cluster.come_back(name)
        assert await cluster.wait_converged(60.0) is None
        assert all(None not in cluster.held(key).values() for key in "ac"), "there are three copies"
        grows = False
        await host.wait_end()

    with quiet_logs():
        run_simulation(main, seed=seed)
    assert min(done.values()) > 100, done
    assert len(done) == 6, done
