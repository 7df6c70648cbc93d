"""Sessions and plans of agents in simulated clusters, under faults from a seed."""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

import pytest

from agi.core.dht.client import DHTClient
from agi.core.dht.cognitive import PlanCache, PlanGraph, Sessions
from agi.core.dht.errors import DHTError
from agi.core.dht.testing import FaultDriver, Profile, Scenario, SimCluster, Simulation, quiet_logs, run_simulation

HOSTS = 3
WRITERS = 4
PROFILES = (Profile.CONSENSUS, Profile.POWER, Profile.NETWORK, Profile.CHAOS)


class Faulty:
    """A cluster with faults from the seed of the simulation, and hosts for clients."""

    def __init__(self, sim: Simulation) -> None:
        scenario = Scenario.draw(sim.seed, PROFILES[sim.seed % len(PROFILES)])
        self.sim = sim
        self.cluster = cluster = SimCluster(sim, scenario)
        self.addresses = [f"{name}:7000" for name in scenario.nodes if name not in scenario.joiners]
        self.hosts = {name: cluster.client_host(name) for name in (*(f"h{number}" for number in range(HOSTS)), "last")}
        # The other faults hit hosts of the scenario's own clients.
        faults = [fault for fault in scenario.plan.faults if {*fault.hosts} <= {*scenario.nodes}]
        plan = replace(scenario.plan, faults=tuple(faults))
        self._driver = FaultDriver(sim, cluster.network, cluster.disks, cluster.boot, plan, cluster.lose)

    async def run(self, work: Callable[[DHTClient, str], Awaitable[None]], stop: asyncio.Event) -> None:
        """Lets each host but the last work until all faults are over. The last one works afterwards."""
        assert await self.cluster.wait_converged() is None
        *first, last = self.hosts
        for name in first:
            self.hosts[name].boot(partial(self._main, work, name))
        await self._driver.run()
        self.cluster.settling = True
        assert await self.cluster.wait_converged() is None
        stop.set()
        for name in first:
            await self.hosts[name].wait_end()
        self.hosts[last].boot(partial(self._main, work, last))
        await self.hosts[last].wait_end()

    async def _main(self, work: Callable[[DHTClient, str], Awaitable[None]], name: str) -> None:
        async with self.cluster.client(self.hosts[name], self.sim.stream(name)) as client:
            await client.connect(self.addresses, timeout=60)
            await work(client, name)


async def converse(sim: Simulation) -> int:
    """Lets writers append while faults happen, and checks what is left. Returns the number of turns."""
    stop = asyncio.Event()
    acknowledged: set[str] = set()
    found: list[str] = []

    async def write(sessions: Sessions, name: str) -> None:
        number = 0
        while not stop.is_set():
            batch = [{"turn_id": f"{name}-{number}-{part}"} for part in range(1 + number % 3)]
            with contextlib.suppress(DHTError):  # The same turns are appended again.
                await sessions.append("s", batch, timeout=2)
                acknowledged.update(turn["turn_id"] for turn in batch)
                number += 1
            await asyncio.sleep(0.02)

    async def work(client: DHTClient, name: str) -> None:
        sessions = Sessions(client)
        if name == "last":
            found.extend(turn.turn_id for turn in await sessions.turns("s"))
            return
        created = False
        while not created:
            with contextlib.suppress(DHTError):
                created = bool(await sessions.create("s", exist_ok=True))
        await asyncio.gather(*(write(sessions, f"{name}.{number}") for number in range(WRITERS)))

    await Faulty(sim).run(work, stop)
    assert len(found) == len(set(found)), "no turn is duplicated"
    assert acknowledged <= set(found), "no turn is lost"
    places = {turn: place for place, turn in enumerate(found)}
    for name in {turn.split("-")[0] for turn in found}:
        own = [tuple(map(int, turn.split("-")[1:])) for turn in found if turn.startswith(f"{name}-")]
        assert own == sorted(own), "turns of a writer are in order"
        for number in {number for number, _ in own}:
            first = places[f"{name}-{number}-0"]
            whole = [f"{name}-{number}-{part}" for part in range(1 + number % 3)]
            assert found[first : first + len(whole)] == whole, "an append is atomic"
    return len(found)


async def plan(sim: Simulation) -> int:
    """Lets planners ask for the same plans while faults happen. Returns the number of plans."""
    stop = asyncio.Event()
    begun: Counter[str] = Counter()
    answers: dict[str, set[str]] = {}

    async def ask(plans: PlanCache[PlanGraph], name: str, request: str) -> None:
        async def make() -> PlanGraph:
            begun[request] += 1
            await asyncio.sleep(1 + len(request) % 3)
            return PlanGraph(goal_text=f"{name} planned {request}")

        while True:
            with contextlib.suppress(DHTError):
                plan = await plans.get_or_make(request, make)
                answers.setdefault(request, set()).add(plan.goal_text)
                return

    async def work(client: DHTClient, name: str) -> None:
        plans = PlanCache(client)
        number = 0
        while not stop.is_set() or number < len(answers):
            await asyncio.gather(*(ask(plans, name, f"request {number}") for _ in range(WRITERS)))
            number += 1

    await Faulty(sim).run(work, stop)
    assert set(begun.values()) == {1}, "each plan is made once"
    assert all(len(texts) == 1 for texts in answers.values()), "all callers have the same plan"
    return len(answers)


@pytest.mark.parametrize("seed", range(4))
def test_a_session_survives_faults(seed: int) -> None:
    with quiet_logs():
        assert run_simulation(converse, seed=seed).value > 20


@pytest.mark.parametrize("seed", (1, 3, 5, 8))
def test_plans_are_made_once_under_faults(seed: int) -> None:
    with quiet_logs():
        assert run_simulation(plan, seed=seed).value > 1


def test_a_plan_is_made_once_if_storing_it_outlasts_the_faults() -> None:
    """Several requests to live nodes are lost, and the client waits seconds for each before it fails over."""
    with quiet_logs():
        assert run_simulation(plan, seed=4).value >= 1
