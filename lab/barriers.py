"""Simulated jobs that meet at barriers, with a model of their guarantees. Run it for the cost by the number of ranks:

python -m lab barriers 128 8192
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections import Counter, defaultdict
from functools import partial
from typing import Any, NamedTuple
from unittest import mock

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.errors import TimedOut
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transport.codec import FrameReader
from lab.healthy import healthy_cluster, in_new_process

STEPS = 5
LATENESS_S = 6.0
"""The longest that a rank may wait after the last has arrived, including the failure of a node."""


class Job:
    """One run of a job. Its ranks arrive at random times, time out and retry, and forget their state between steps."""

    def __init__(self, cluster: SimCluster, name: str, size: int) -> None:
        self._sim = cluster.sim
        self._name = name
        self._size = size
        self._rng = cluster.sim.stream(name)
        self._arrived: defaultdict[int, list[float]] = defaultdict(list)
        self._gathers = [self._rng.random() < 0.8 for _ in range(STEPS)]
        self.ranks = [in_new_process(cluster, f"{name}-{n}", partial(self._rank, n)) for n in range(size)]

    def kill(self) -> None:
        for number, rank in enumerate(self.ranks):
            if rank.done():
                rank.result()
            self._sim.hosts[f"{self._name}-{number}"].kill()

    async def _rank(self, rank: int, client: DHTClient) -> None:
        for step in range(STEPS):
            await asyncio.sleep(self._rng.choice([0, 0, 0.01, 1]) * self._rng.random())
            arrived = self._arrived[step]
            arrived.append(self._sim.now)
            await self._meet(client, rank, step)
            assert len(arrived) == self._size, f"rank {rank} passed step {step} with {len(arrived)} of {self._size}"
            assert self._sim.now < max(arrived) + LATENESS_S, f"rank {rank} passed step {step} late"
            if self._rng.random() < 0.3:  # As if it opened a new client.
                await client._barriers.popitem()[1].close()
        if rank == 0:
            await client.put(self._name, b"plan", 60, timeout=30)
        assert await client.wait_for(self._name, timeout=LATENESS_S) == b"plan"

    async def _meet(self, client: DHTClient, rank: int, step: int) -> None:
        values = [f"{self._name} {step} {each}".encode() for each in range(self._size)]
        for timeout in (*[0.2] * (self._rng.random() < 0.3), 30):
            try:
                if not self._gathers[step]:
                    return await client.barrier("step", rank=rank, size=self._size, timeout=timeout)
                found = await client.all_gather("step", values[rank], rank=rank, size=self._size, timeout=timeout)
            except TimedOut:
                await asyncio.sleep(self._rng.random())
            else:
                assert found == values, f"rank {rank} gathered {found} in step {step} of {self._name}"
                return None
        raise AssertionError(f"rank {rank} never passed step {step}")


async def requeued_jobs(sim: Simulation) -> None:
    """Kills two runs at random moments, and lets a third finish although a node fails."""
    rng = sim.stream("jobs")
    cluster = await healthy_cluster(sim, rng.choice([3, 5]))
    for name in ("first", "second"):
        job = Job(cluster, name, rng.choice([5, 8]))
        await asyncio.sleep(3 * rng.random())
        job.kill()
    job = Job(cluster, "third", 8)
    await asyncio.sleep(3 * rng.random())
    victim = sim.hosts[rng.choice(cluster.scenario.nodes)]
    victim.kill() if rng.random() < 0.5 else victim.pause()
    await asyncio.gather(*job.ranks)

    async def check_keys(client: DHTClient) -> None:
        entries = [each async for each in client.iterate_entries("")]
        assert 0 < len(entries) <= 2 * 8, entries
        assert all(each.expires_ms for each in entries), entries

    await in_new_process(cluster, "checker", check_keys)


class Cost(NamedTuple):
    """The messages that all processes receive per rank, and the share of the ranks that the busiest node serves."""

    first_messages: float
    repeated_messages: float
    linked_share: float


async def cost(sim: Simulation, size: int, nodes: int = 16) -> Cost:
    cluster = await healthy_cluster(sim, nodes)
    together = asyncio.Barrier(size + 1)
    links = Counter[str]()
    received = [0]
    feed = FrameReader.feed

    def counting(reader: FrameReader, data: Any) -> Any:
        messages = feed(reader, data)
        received[-1] += len(messages)
        return messages

    async def rank(number: int, client: DHTClient) -> None:
        for _ in range(2):
            await together.wait()
            await client.barrier("step", rank=number, size=size)
        links.update(node.node_id for node in core_of(client).live().cluster.up)
        await together.wait()

    ranks = [in_new_process(cluster, f"rank{n}", partial(rank, n), delay_s=n / size) for n in range(size)]
    with mock.patch.object(FrameReader, "feed", counting):
        for _ in range(3):
            await together.wait()
            received.append(0)
    await asyncio.gather(*ranks)
    return Cost(received[1] / size, received[2] / size, max(links.values()) / size)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("ranks", nargs="+", type=int)
    with quiet_logs():
        for count in parser.parse_args().ranks:
            sys.stdout.write(f"{count} ranks: {run_simulation(partial(cost, size=count), seed=1).value}\n")
