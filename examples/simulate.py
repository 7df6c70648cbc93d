"""Test your own program against a simulated cluster whose nodes lose power, in virtual time.

Run `python examples/simulate.py`. The whole cluster runs in this process, and the same seed replays the same run.
"""

from dataclasses import replace

from agi.core.dht import DHTClient
from agi.core.dht.testing import Scenario, SimCluster, Simulation, quiet_logs, run_simulation

SEED = 7


async def program(client: DHTClient) -> None:
    """Your program. All ten steps must survive the node failure."""
    for step in range(10):
        await client.update("steps", lambda value, step=step: (value or b"") + b"%d " % step)


async def main(sim: Simulation) -> None:
    # A drawn scenario stresses the store with request timeouts as short as 100 ms, which is too short for a failover.
    scenario = Scenario.draw(sim.seed)
    cluster = SimCluster(sim, replace(scenario, settings={**scenario.settings, "network.timeout_ms": 2000}))
    assert await cluster.wait_converged() is None
    host = cluster.client_host("app")
    found: list[bytes | None] = []

    async def run() -> None:
        async with cluster.client(host, sim.stream("app")) as client:
            await client.connect(["n1:7000"])
            await program(client)
            found.append(await client.get("steps"))

    host.boot(run)
    sim.hosts["n2"].kill(power_loss=True)
    await host.wait_end()
    assert found == [b"0 1 2 3 4 5 6 7 8 9 "], found
    assert not cluster.findings, cluster.findings
    print("no step was lost")


if __name__ == "__main__":
    with quiet_logs():
        run_simulation(main, seed=SEED)
