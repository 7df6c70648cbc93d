"""One cell of the matrix: a kind of call, a fault and a cluster size.

The failing node is the first replica of the keys, so these are the worst keys and not average ones. Old clients have
made some calls, and are calling at the moment of the failure. Each new client connects and makes one call, and both
count as its pause. Half of the new clients start around the failure, and the others over the next seconds.
"""

from __future__ import annotations

import asyncio
import itertools
import zlib
from collections import Counter
from dataclasses import dataclass, field
from functools import cache, partial

from agi.core.dht.client import DHTClient
from agi.core.dht.client.timing import READ_LATE_MAX_S, SILENT_S
from agi.core.dht.errors import BatchError, DHTError
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.testing import SimCluster, quiet_logs, run_simulation
from agi.core.dht.testing.simulation import Simulation
from lab.failover.calls import CONTENDED, COUNTERS, ITEMS, QUEUES, Caller, padded
from lab.healthy import healthy_cluster, in_new_process

VICTIM = "n1"
AFTER_S = 7.0
GIVE_UP_S = 40.0
FAULTS = ("killed", "hung", "vanished", "restarted", "client-cut", "peer-cut")
PAUSE_S = 1.3
CONTENDED_PAUSE_S = 3.0
SILENT_FAULTS = ("hung", "vanished")
SEMAPHORE_WAITERS = 18
"""The old clients, and the new ones that start around the failure."""
SLOW_SYNC_S = 0.35
SLOW_SYNCS = 8
"""An update reads and writes in two phases each, and a phase may wait for the sync in progress before its own."""
_CLIENTS = {"incr-hot": 32, "update-hot": 32, "chunked": 2}


@dataclass
class Cell:
    row: str
    fault: str
    nodes: int
    calls: int = 0
    pause_s: float = 0.0
    errors: Counter[str] = field(default_factory=Counter)

    @property
    def allowed_s(self) -> float:
        """The longest pause. docs/consistency.md derives those that exceed one failover."""
        if self.row == "transaction-shared" and self.nodes > 3:
            return 2 * PAUSE_S
        if self.row == "semaphore" and self.fault in SILENT_FAULTS:
            return PAUSE_S + SEMAPHORE_WAITERS * (READ_LATE_MAX_S + SILENT_S + TICK_S)
        allowed_s = CONTENDED_PAUSE_S if self.row in CONTENDED else PAUSE_S
        return allowed_s + SLOW_SYNCS * SLOW_SYNC_S * self.row.endswith("slow")

    @property
    def meets_goal(self) -> bool:
        return not self.errors and self.pause_s <= self.allowed_s


async def fail(cluster: SimCluster, fault: str, victim: str = VICTIM) -> None:
    host = cluster.sim.hosts[victim]
    nodes = set(cluster.scenario.nodes)
    if fault == "killed":
        host.kill(power_loss=False)
    elif fault == "vanished":
        host.kill(power_loss=True)
        cluster.network.partition([victim])
    elif fault == "hung":
        host.pause()
    elif fault == "restarted":
        await host.spawn(cluster.running[victim].stop(10))
        host.kill(power_loss=False)
        await asyncio.sleep(1)
        cluster.boot(victim)
    else:
        others = {"peer-cut": nodes - {victim}, "client-cut": cluster.sim.hosts.keys() - nodes}[fault]
        cluster.network.block(pair for other in sorted(others) for pair in ((victim, other), (other, victim)))


class _Run:
    def __init__(self, cluster: SimCluster, row: str, fault: str) -> None:
        self._cluster = cluster
        self._sim = cluster.sim
        self._row = row
        self._rng = cluster.sim.stream("load")
        self._ring = cluster.running[VICTIM].ring
        self._key_of = cache(self._find_key)
        self._cell = Cell(row, fault, len(cluster.scenario.nodes))
        self._at = 0.0

    def _find_key(self, name: str, prefix: str) -> str:
        def is_victims(key: bytes) -> bool:
            assert self._ring is not None
            return (
                self._ring.replicas(key)[0] == VICTIM
                if len(self._cluster.scenario.nodes) > 3
                else zlib.crc32(key) % 3 == 0
            )

        keys = (f"{name}.{number}" for number in itertools.count())
        return next(key for key in keys if is_victims((prefix + key).encode()))

    async def run(self) -> Cell:
        start = partial(in_new_process, self._cluster)
        sim = self._sim
        cell = self._cell
        if self._row.endswith("slow"):  # As docs/client.md advises.
            start = partial(start, timeout=10)
        await asyncio.sleep(3)
        await start("prepare", self._prepare)
        self._at = sim.now + 2.5 + self._rng.random()
        half = 2 if self._row == "chunked" else 12
        background = start("background", self._serve)
        times = [self._at - self._rng.uniform(0.003, 0.012) for _ in range(half)]
        times += [self._at + 0.05 + AFTER_S * number / half for number in range(half)]
        tasks = [start(f"old{n}", partial(self._old, f"old{n}")) for n in range(_CLIENTS.get(self._row, 6))]
        tasks += [
            start(f"new{n}", partial(self._new, f"new{n}", at), delay_s=at - sim.now) for n, at in enumerate(times)
        ]
        await asyncio.sleep(self._at - sim.now)
        if self._row.endswith("slow"):
            self._cluster.disks["n2"].faults.sync_s = (SLOW_SYNC_S, SLOW_SYNC_S)
        await fail(self._cluster, cell.fault)
        await asyncio.gather(*tasks)
        background.cancel()
        if self._row in COUNTERS and not cell.errors:
            total = await start("total", lambda client: client.get(self._key_of("all", ""), timeout=30))
            assert total == b"%d" % cell.calls, f"{cell.calls} increments must add up; got {total!r}"
        assert not self._cluster.findings, self._cluster.findings
        return cell

    async def _measure(self, caller: Caller, began: float) -> None:
        try:
            await asyncio.wait_for(caller.call(self._sim.now), GIVE_UP_S)
        except (DHTError, TimeoutError) as error:
            self._cell.errors[repr(next(iter(error.failed.values())) if isinstance(error, BatchError) else error)] += 1
        self._cell.calls += 1
        if self._sim.now >= self._at:
            self._cell.pause_s = max(self._cell.pause_s, self._sim.now - began)

    async def _old(self, name: str, client: DHTClient) -> None:
        sim = self._sim
        at = self._at
        caller = Caller(self._row, name, client, self._key_of)
        is_large = self._row in ("chunked", "put-1MB")
        for _ in range(2 if self._row == "chunked" else 6):
            await self._measure(caller, sim.now)
            await asyncio.sleep(0.06)
        await asyncio.sleep(at - self._rng.uniform(0.002, 0.01 if is_large else 0.05) - sim.now)
        while sim.now < at + AFTER_S:
            await self._measure(caller, sim.now)
            if sim.now > at + 0.02:
                await asyncio.sleep(self._rng.uniform(0, 4 if is_large else 0.2 if sim.now < at + 1.5 else 1.5))

    async def _new(self, name: str, began: float, client: DHTClient) -> None:
        await self._measure(Caller(self._row, name, client, self._key_of), began)

    async def _prepare(self, client: DHTClient) -> None:
        values = {self._key_of("all", ""): b"0"} | {f"item:{number}": b"x" for number in range(ITEMS)}
        await client.put_many({key: padded(self._row, value) for key, value in values.items()})
        if self._row == "search":
            notes = await client.collection("notes:", dims=2)
            for number in range(ITEMS):
                await notes.put(str(number), [1, number], b"x")

    async def _serve(self, client: DHTClient) -> None:
        async def echo(body: bytes) -> bytes:
            return body

        async with asyncio.TaskGroup() as group:
            for number in range(QUEUES if self._row == "job" else 0):
                group.create_task(client.queue(f"jobs{number}").work(echo, concurrency=4))
            while self._row == "watch":
                group.create_task(client.put(self._key_of("all", ""), b"%f" % self._sim.now))
                await asyncio.sleep(0.1)


def measure(row: str, fault: str, nodes: int, seed: int) -> Cell:
    async def main(sim: Simulation) -> Cell:
        return await _Run(await healthy_cluster(sim, nodes, {"ring.virtual_nodes": 8}), row, fault).run()

    with quiet_logs():
        return run_simulation(main, seed=seed).value
