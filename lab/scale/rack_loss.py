"""Forms a large cluster of whole simulated nodes, serves a checked workload, loses a rack and heals.

    python -m lab rack-loss [--nodes 256] [--racks 16] [--seed 1]

The nodes have the default settings. The calls and their model are those of the swarm (lab/swarm/). CPU time does not
advance the virtual clock, so overload is not simulated.
"""

from __future__ import annotations

import argparse
import asyncio
import gc
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial

from agi.core.dht.client import DHTClient
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from agi.core.dht.types import MemberStatus
from lab.healthy import client_on, healthy_scenario
from lab.swarm import features, jobs, keys
from lab.swarm.caller import Caller
from lab.swarm.model import World

KINDS = (
    *(keys.put, keys.put_many, keys.delete, keys.update, keys.transact, keys.get, keys.get_many, keys.scan),
    *(features.incr, features.lock, features.transfer, features.large, jobs.hold_permit),
)
CALLERS = 4
THINK_S = 0.02
SERVE_S = 2.0
WAIT_S = 120.0
KEYS_PER_NODE = 40


class RackLoss:
    """One run. No call may fail, except between the rack's failure and the end of its removal."""

    def __init__(self, sim: Simulation, nodes: int, racks: int, say: Callable[[str], object]) -> None:
        scenario = healthy_scenario(sim.seed, nodes, {})
        labels = {name: f"r{number % racks}" for number, name in enumerate(scenario.nodes)}
        self.sim = sim
        self.say = say
        self.cluster = SimCluster(sim, replace(scenario, racks=labels))
        self.cluster.ping_interval_s = PING_INTERVAL_S
        self.cluster.idle_timeout_s = IDLE_TIMEOUT_S
        self.rack = [name for name, label in labels.items() if label == "r0"]
        self.host = self.cluster.client_host("caller")
        self.findings = self.cluster.findings
        self.world = World(lambda: sim.now, lambda check, text: self.findings.append(Finding(check, text)), 180, 10)
        self.world.timeout = 5.0
        self.stored = {f"stored/{number}": b"%d" % number for number in range(KEYS_PER_NODE * nodes)}

    async def run(self) -> list[Finding]:
        stuck = await self.cluster.wait_converged(WAIT_S)
        if stuck is not None:
            return [stuck]
        self._report(f"formed {len(self.cluster.running)} nodes")
        self.host.boot(self._use)
        await self.host.wait_end()
        return self.findings + self.cluster.check_topologies()

    async def _use(self) -> None:
        cluster = self.cluster
        async with await client_on(cluster, self.host) as client:
            await client.put_many(self.stored)
            await self._serve("all nodes up", client, asyncio.sleep(SERVE_S), strict=True)
            await self._serve(f"lost {len(self.rack)} nodes", client, self._lose_rack(), strict=False)
            await self._serve("removed them", client, client.remove(self.rack, timeout=WAIT_S), strict=False)
            if stuck := await cluster.wait_converged(WAIT_S) or await cluster.wait_equal(self.stored):
                self.findings.append(stuck)
            await self._serve("healed", client, asyncio.sleep(SERVE_S), strict=True)
            if {key: value async for key, value in client.iterate("stored/")} != self.stored:
                self.findings.append(Finding("lost", "a scan does not return what was stored at first"))

    async def _lose_rack(self) -> None:
        self.cluster.gone.update(self.rack)
        for name in self.rack:
            self.sim.hosts[name].kill(power_loss=True)
        async with asyncio.timeout(WAIT_S):
            for node in list(self.cluster.running.values()):
                while any(node.detector.status(name) is not MemberStatus.DEAD for name in self.rack):  # noqa: ASYNC110  # polled
                    await asyncio.sleep(0.1)

    async def _serve(self, phase: str, client: DHTClient, step: Awaitable[object], *, strict: bool) -> None:
        """Makes calls until a step has finished."""
        self.world.strict = strict
        outcomes = list[bool]()
        task = asyncio.ensure_future(step)

        async def call(number: int) -> None:
            rng = self.sim.stream(f"{phase}/{number}")
            caller = Caller(self.world, client, rng, partial(client_on, self.cluster, self.host))
            while not task.done():
                outcomes.append(await caller.call(rng.choice(KINDS)))
                await asyncio.sleep(THINK_S)

        await asyncio.gather(task, *map(call, range(CALLERS)))
        self._report(f"{phase}: {sum(outcomes)} of {len(outcomes)} calls succeeded")

    def _report(self, text: str) -> None:
        gc.collect()  # A simulation never collects by itself, and every closed link is a cycle.
        self.say(f"{self.sim.now:6.1f} s, {time.process_time():5.0f} s of CPU: {text}")


def run_rack_loss(nodes: int, racks: int, seed: int, say: Callable[[str], object]) -> list[Finding]:
    """Returns what went wrong. `say` gets a line after each phase."""
    with quiet_logs():
        return run_simulation(lambda sim: RackLoss(sim, nodes, racks, say).run(), seed=seed, steps_max=10**9).value


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m lab rack-loss", description=__doc__.split("\n")[0])
    for name, default in (("--nodes", 256), ("--racks", 16), ("--seed", 1)):
        parser.add_argument(name, type=int, default=default)
    given = parser.parse_args()
    say = partial(print, flush=True)
    if given.racks < 3 or given.nodes < 5:
        parser.error(f"--racks must be at least 3, and --nodes at least 5; got {given.racks} and {given.nodes}")
    findings = run_rack_loss(given.nodes, given.racks, given.seed, say)
    say("\n".join(map(str, findings)) or "no findings")
    return bool(findings)


if __name__ == "__main__":
    sys.exit(main())
