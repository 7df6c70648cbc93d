"""Counts the records that simulated nodes read for an iteration of a steady load, which must not grow with time."""

from __future__ import annotations

import asyncio
from statistics import median

from agi.core.dht import DHTClient
from agi.core.dht.testing import Simulation, quiet_logs, run_simulation
from lab.aging.loads import CALLERS, LOADS, Load
from lab.aging.simulated import World

WINDOWS = 7
ITERATIONS = 2
"""Of each caller, in each window."""
REST_S = 3.0
"""The pause before each wave of iterations, in which keys with a short TTL expire."""
RATIO_MAX = 1.5
RISE_LEAST = 10


async def _records_by_window(sim: Simulation, load: Load, nodes: int, iterations: int) -> list[float]:
    world = World(sim, nodes)
    rng = sim.stream("names")
    costs = []

    async def caller(client: DHTClient) -> None:
        await asyncio.sleep(REST_S + rng.random() / 100)
        await load.iteration(client, rng.randbytes(8).hex())

    async def program(client: DHTClient) -> None:
        async with load.served(client):
            for _ in range(WINDOWS):
                before = world.records_read
                for _ in range(iterations):
                    await asyncio.gather(*(caller(client) for _ in range(CALLERS)))
                costs.append((world.records_read - before) / CALLERS / iterations)

    await world.live(program)
    return costs


def records_by_window(name: str, nodes: int = 3, iterations: int = ITERATIONS, seed: int = 1) -> list[float]:
    """Runs a load, and returns how many records all nodes have read per iteration in each window."""
    with quiet_logs():
        main = lambda sim: _records_by_window(sim, LOADS[name], nodes, iterations)  # noqa: E731  # it only binds
        return run_simulation(main, seed=seed, steps_max=10**10).value


def gets_dearer(costs: list[float]) -> bool:
    """Whether the last two windows cost much more than the median of the first three, in which caches fill."""
    first = median(costs[:3])
    return min(costs[-2:]) > max(RATIO_MAX * first, first + RISE_LEAST)
