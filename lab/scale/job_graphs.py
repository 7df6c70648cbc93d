"""Prints the simulated time and messages of campaigns and pipelines on three nodes, where jobs take no time.

python -m lab job-graphs
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import sys
from collections.abc import AsyncIterator

from agi.core.dht.client import Queue
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.testing.simulation import Simulation, quiet_logs, run_simulation
from lab.healthy import client_on, healthy_cluster

JOBS = 10_000
STEPS = 300


class Measurements:
    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._ran_at: list[float] = []

    async def _run(self, body: bytes) -> None:
        self._ran_at.append(self._sim.now)

    @contextlib.asynccontextmanager
    async def _timed(self, name: str, count: int = 1) -> AsyncIterator[None]:
        began = self._sim.now
        yield
        _print(name, (self._sim.now - began) / count)

    @contextlib.asynccontextmanager
    async def _working(self, queue: Queue, concurrency: int = 1) -> AsyncIterator[None]:
        task = asyncio.create_task(queue.work(self._run, concurrency=concurrency))
        try:
            yield
        finally:
            await cancel_all([task])

    async def campaign(self, plain: Queue, keyed: Queue, worker: Queue) -> None:
        keys = [str(number) for number in range(JOBS)]
        async with self._timed(f"submit {JOBS:,} jobs without keys"):
            await plain.submit_many([b""] * JOBS)
        async with self._timed("with keys"):
            parts = await keyed.submit_many([b""] * JOBS, keys=keys)
        async with self._timed("the same call again"):
            await keyed.submit_many([b""] * JOBS, keys=keys)
        async with self._timed(f"submit a job with {JOBS:,} dependencies"):
            join = await keyed.submit(b"", after=parts)
        async with self._working(worker, 256):
            await join.result()
        _print("from the last of them to its start", self._ran_at[-1] - self._ran_at[-2])

    async def chain(self, queue: Queue, worker: Queue) -> None:
        async with self._working(worker), self._timed("a job whose result the client awaits", STEPS):
            for _ in range(STEPS):
                await (await queue.submit(b"")).result()
        last = await queue.submit(b"")
        for _ in range(STEPS - 1):
            last = await queue.submit(b"", after=[last])
        async with self._working(worker), self._timed("a step of a chain", STEPS):
            await last.result()


def _print(name: str, seconds: float) -> None:
    sys.stdout.write(f"{1000 * seconds:9.1f} ms  {name}\n")
    sys.stdout.flush()


async def measure(sim: Simulation) -> None:
    cluster = await healthy_cluster(sim, 3)
    host = cluster.client_host("client")

    async def program() -> None:
        producer = await client_on(cluster, host)
        worker = cluster.client(host, sim.stream("worker"))
        await worker.connect(list(cluster.scenario.addresses))
        measurements = Measurements(sim)
        await measurements.chain(producer.queue("chain"), worker.queue("chain"))
        await measurements.campaign(producer.queue("plain"), producer.queue("keyed"), worker.queue("keyed"))

    host.boot(asyncio.Event().wait)
    await host.spawn(program())


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    with quiet_logs():
        run_simulation(measure, seed=1, limit_s=600, steps_max=100_000_000)
