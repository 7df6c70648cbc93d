"""A crowd of producers and workers on one queue, so that its rounds have more commands than a history has entries."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable

from agi.core.dht import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.testing.cluster import SimCluster

SHARE = 0.1
CLIENTS = 24
JOBS_PER_CLIENT = 6
TIMEOUT_S = 20.0
WORK_S = 3.0
DRAIN_S = 120.0
QUEUE = "crowd"


class WorkerCrowd:
    """In some seeds, checks that a crowded queue loses no job and adds none twice (R4, Q2)."""

    def __init__(self, cluster: SimCluster, find: Callable[[str, str], None]) -> None:
        self._cluster = cluster
        self._find = find
        self._rng = cluster.sim.stream("crowd")
        self._host = cluster.client_host("crowd") if self._rng.random() < SHARE else None
        self._added: set[bytes] = set()
        self._ran: set[bytes] = set()

    async def run(self) -> None:
        """Adds and runs jobs while the seed's faults last."""
        if self._host is None:
            return
        await asyncio.sleep(self._rng.uniform(0.0, self._cluster.scenario.plan.safety_s / 2))
        self._host.boot(asyncio.Event().wait)
        await asyncio.gather(*(self._host.spawn(self._add_and_work(number)) for number in range(CLIENTS)))

    async def check(self) -> bool:
        """Runs the remaining jobs on the healed cluster. Returns whether the seed has a crowd."""
        if self._host is None:
            return False
        try:
            completed = await self._host.spawn(self._drain())
        except (DHTError, TimeoutError) as error:
            self._find("crowd", f"the queue was not drained: {error!r}")
            return True

        if lost := self._added - self._ran:
            self._find("crowd", f"these jobs were added, and never ran: {sorted(lost)}")
        if completed != len(self._ran):  # A job may run twice, but each copy in the queue is completed once.
            self._find("crowd", f"{len(self._ran)} different jobs ran, and {completed} were completed")
        return True

    def _client(self, name: object) -> DHTClient:
        assert self._host is not None
        settings = self._cluster.client_settings(self._host, self._cluster.sim.stream(f"crowd/{name}"))
        return DHTClient(timeout=TIMEOUT_S, **settings)

    async def _add_and_work(self, number: int) -> None:
        async def add(body: bytes) -> None:
            with contextlib.suppress(DHTError):
                await queue.add(body)
                self._added.add(body)

        with contextlib.suppress(DHTError, TimeoutError):
            async with self._client(number) as client:
                await client.connect(list(self._cluster.scenario.addresses), timeout=TIMEOUT_S)
                queue = client.queue(QUEUE, lease=5, tries=100)
                await asyncio.gather(*(add(b"%d/%d" % (number, job)) for job in range(JOBS_PER_CLIENT)))
                await asyncio.wait_for(queue.work(self._run_job, concurrency=2), WORK_S)

    async def _run_job(self, body: bytes) -> None:
        self._ran.add(body)
        await asyncio.sleep(self._rng.choice((0.0, 0.2)))

    async def _drain(self) -> int:
        async with asyncio.timeout(DRAIN_S), self._client("last") as client:
            await client.connect(list(self._cluster.scenario.addresses), timeout=TIMEOUT_S)
            queue = client.queue(QUEUE, lease=5, tries=100)
            await queue.work(self._run_job, concurrency=8, idle=0)
            return (await queue.status()).done
