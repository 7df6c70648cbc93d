"""Simulates busy calls of `Queue.map` under a seed's faults, and the crashes and pauses of lab/workloads/queues.py.

A map polls for its results, submits in bulk, and has its records predicted. Some jobs fail, an operator cancels others,
and some maps are abandoned. The checks:

- A map yields the results of its own jobs in order, and all of them unless it raises.
- It raises JobFailed or JobCancelled only for the next job, and yields no result of a job that was cancelled.
- No job starts after a successful cancellation.
- After the faults a map finishes, and leaves no record of its jobs.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter, deque
from pathlib import Path
from typing import Any
from unittest import mock

from agi.core.dht.client import DHTClient, Queue
from agi.core.dht.client.queue_api import map_outcomes
from agi.core.dht.errors import JobCancelled, JobFailed, NotFound, TimedOut
from agi.core.dht.jobs.records import record_of
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.scenario import Profile, Scenario, Turn
from agi.core.dht.testing.simulation import Simulation
from lab.report import Report
from lab.workloads.queues import CLOCKS_S, LEASE_S, QueueRun

MAP_JOBS = 160
JOBS_MAX = 1600
CONCURRENCY = 16
BUSY = {"BUSY_S": 1.0, "BUSY_RESULTS": 4, "BUSY_JOBS": 8}
"""Under faults, few maps would reach the usual thresholds for polling."""
LAST_TTL_S = 4321.0
"""The `result_ttl` by which the jobs of the final map are recognized."""


class MapRun(QueueRun):
    about = "maps"

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, scenario, report)
        self.death_chance /= 10  # A crash ends a map, which must first have become busy.
        self.numbers = itertools.count()
        self.ids: dict[bytes, str] = {}
        """The id of each job that has started."""
        self.starts: Counter[str] = Counter()
        self.recent: deque[str] = deque(maxlen=8)
        self.cancelled: dict[str, int] = {}
        """The attempts that each cancelled job had when its cancellation returned."""
        self.targets: set[str] = set()
        """The jobs that the operator has tried to cancel."""
        self.yielded: set[str] = set()
        self.doomed: set[bytes] = set()

    def _find(self, kind: str, text: str) -> None:
        self.report.findings.append(Finding(kind, text))

    def _bodies(self) -> list[bytes]:
        return [b"%d" % next(self.numbers) for _ in range(MAP_JOBS)]

    async def _produce(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        while not self.stop:
            await asyncio.sleep(rng.random())
            if self.counts["mapped"] < JOBS_MAX:
                bodies = self._bodies()
                self.counts["mapped"] += len(bodies)
                if rng.random() < 0.3:
                    self.doomed.add(rng.choice(bodies))
                await self._map(queue, bodies, wanted=rng.choice((MAP_JOBS, MAP_JOBS, MAP_JOBS // 2)))

    async def _map(self, queue: Queue, bodies: list[bytes], wanted: int, **options: Any) -> int:
        """Reads the first `wanted` results, and returns how many it has got."""
        results: Any = queue.map(bodies, **options)
        async with contextlib.aclosing(results):
            for count, body in enumerate(bodies[:wanted]):
                try:
                    result = await anext(results, None)
                except (JobCancelled, JobFailed, NotFound) as error:
                    self._check_error(body, error)
                    return count
                if result != body or body in self.doomed:
                    self._find("results", f"a map yielded {result!r} for the job {body!r}")
                    return count
                self.yielded.add(self.ids[body])
                self.counts["acknowledged"] += 1
        return wanted

    def _check_error(self, body: bytes, error: Exception) -> None:
        self.counts[f"maps ended by {type(error).__name__}"] += 1
        job_id = self.ids.get(body, "")
        is_cancelled = isinstance(error, JobCancelled) and any(target in str(error) for target in self.targets)
        is_explained = is_cancelled or isinstance(error, JobFailed)  # Crashes can make any job fail.
        if not is_explained or job_id not in str(error):
            self._find("errors", f"a map raised this for the job {body!r} ({job_id}): {error!r}")

    async def _operate(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        while not self.stop:
            await asyncio.sleep(rng.uniform(0.0, 2.0))
            waiting = [job.id async for job in queue.jobs(state="waiting")]
            candidates = rng.choice((waiting, list(self.recent)))
            if not candidates:
                continue
            handle = queue.handle(rng.choice(candidates))
            self.targets.add(handle.id)
            with contextlib.suppress(NotFound):  # Its map has read it.
                if await handle.cancel():
                    self.cancelled.setdefault(handle.id, (await handle.status()).attempts)

    async def _work(self, client: DHTClient, queue: Queue, rng: random.Random, idle: float | None = None) -> None:
        async def function(body: bytes) -> bytes:
            job_id = queue.current_job().id
            if self.ids.setdefault(body, job_id) != job_id:
                self._find("twice", f"the body {body!r} was submitted as two jobs")
            self.starts[job_id] += 1
            self.recent.append(job_id)
            await asyncio.sleep(rng.random() * self.work_s)
            if body in self.doomed:
                raise ValueError("this job fails")
            return body

        await queue.work(function, concurrency=CONCURRENCY, idle=idle, grace=0.01)

    async def last(self) -> None:
        client = await self.connected(self.judge)
        assert client is not None  # This client is never told to stop.
        queue = client.queue("jobs", lease=LEASE_S)
        worker = asyncio.create_task(self._work(client, queue, self.sim.stream("judge's work")))
        count = 0
        with contextlib.suppress(TimedOut):
            count = await self._map(queue, self._bodies(), MAP_JOBS, result_ttl=LAST_TTL_S, timeout=CLOCKS_S)
        if count < MAP_JOBS:
            self._find("stalled", f"the last map yielded {count} results: {await queue.status()}")
        queue.stop()
        await worker

        records = [record_of(each.value) async for each in client.iterate(queue._keys.record(""))]
        if left := sum(record.keep_s == LAST_TTL_S for record in records):
            self._find("remains", f"the last map left {left} records")
        await client.close()

    def count(self) -> None:
        self.counts["cancellations"] = len(self.cancelled)
        for job_id, allowed in self.cancelled.items():
            if self.starts[job_id] > allowed or job_id in self.yielded:
                self._find("cancelled", f"job {job_id} started again or had a result after its cancellation")


def run_maps(
    seed: int, profile: Profile | None = None, turn: Turn | None = None, trace_path: Path | None = None
) -> Report:
    with mock.patch.multiple(map_outcomes, **BUSY):  # type: ignore[call-overload]  # They are not its options.
        return MapRun.of_seed(seed, profile, turn, trace_path)
