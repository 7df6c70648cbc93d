"""Simulates a random graph of jobs in two queues under a seed's faults, with the crashes of lab/workloads/queues.py.

Two producers run the same script again after each crash, and an operator cancels jobs. The checks:

- No job starts before its dependencies are done, and each one can read their results.
- Every job ends with the outcome that its dependencies imply.
- Afterwards no gate or hold remains.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, cast

from agi.core.dht.client import DHTClient, JobHandle, Queue
from agi.core.dht.client.queue_api.calls import manager_of
from agi.core.dht.errors import JobLost, NotFound
from agi.core.dht.jobs.records import job_id_for_key, record_of
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario, Turn
from agi.core.dht.testing.simulation import Simulation
from lab.report import Report
from lab.workloads.queues import CLOCKS_S, LEASE_S, CrashingStore, QueueRun

JOBS = 40
QUEUES = "jobs", "more"
TRIES = 1000
"""High enough that crashes dead-letter no job."""
LARGE_BYTES = 70_000


class Planned(NamedTuple):
    name: str
    queue: str
    after: list[Planned]
    fails: bool
    result: bytes

    @property
    def id(self) -> str:
        return job_id_for_key(self.name)


def _random_graph(rng: random.Random) -> Iterator[Planned]:
    jobs: list[Planned] = []
    for number in range(JOBS):
        after = rng.sample(jobs[-15:], min(len(jobs), rng.choice((0, 1, 1, 2, 4))))
        result = rng.randbytes(4) * (LARGE_BYTES // 4 if rng.random() < 0.1 else 1)
        jobs.append(Planned(f"job{number}", rng.choice(QUEUES), after, rng.random() < 0.03, result))
        yield jobs[-1]


class GraphsRun(QueueRun):
    about = "graphs"

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, scenario, report)
        self.plan = {job.name: job for job in _random_graph(sim.stream("graph"))}
        self.returned: set[str] = set()
        self.cancelled: set[str] = set()
        """The jobs that the operator has tried to cancel."""
        self._queues: dict[Queue, dict[str, Queue]] = {}

    def _find(self, kind: str, text: str) -> None:
        self.report.findings.append(Finding(kind, text))

    def _queue_of(self, client: DHTClient, host: Host, rng: random.Random) -> Queue:
        queues = {name: client.queue(name, lease=LEASE_S, tries=TRIES) for name in QUEUES}
        if host is not self.judge:
            for steps in (each for queue in queues.values() for each in (queue._adding, queue._working)):
                steps.store = cast(QueueStore, CrashingStore(steps.store, host, rng, self))
            resolver: Any = manager_of(client).resolver
            resolver._store = CrashingStore(resolver._store, host, rng, self)
        self._queues[queues["jobs"]] = queues
        return queues["jobs"]

    async def _produce(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        await self._submit_all(self._queues[queue], rng)
        while not self.stop:  # noqa: ASYNC110  # The harness sets it.
            await asyncio.sleep(1)

    async def _submit_all(self, queues: dict[str, Queue], rng: random.Random) -> dict[str, JobHandle]:
        handles: dict[str, JobHandle] = {}
        for job in self.plan.values():
            after = [handles[each.name] for each in job.after]
            handles[job.name] = await queues[job.queue].submit(job.name.encode(), key=job.name, after=after)
            if job.name not in self.added:
                self.added.add(job.name)
                await asyncio.sleep(rng.choice((0.0, 0.0, 0.3)))
        return handles

    async def _operate(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        while not self.stop:
            await asyncio.sleep(rng.uniform(0.5, 3.0))
            if self.added and len(self.cancelled) < 2:
                job = self.plan[rng.choice(sorted(self.added))]
                self.cancelled.add(job.name)
                self.counts["cancellations"] += await self._queues[queue][job.queue].handle(job.id).cancel()

    async def _work_and_stop(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        def stop() -> None:
            for each in self._queues[queue].values():
                each.stop()

        timer = asyncio.get_running_loop().call_later(rng.uniform(2.0, 15.0), stop)
        try:
            await self._work(client, queue, rng)
        finally:
            timer.cancel()

    async def _work(self, client: DHTClient, queue: Queue, rng: random.Random, idle: float | None = None) -> None:
        async def function(own: Queue, body: bytes) -> bytes | None:
            job = own.current_job()
            planned = self.plan[body.decode()]
            if early := [each.name for each in planned.after if each.name not in self.returned]:
                self._find("early", f"{planned.name} started before {early}")
            with contextlib.suppress(JobLost):  # Another attempt has ended the job.
                await self._read_inputs(planned, await job.dependencies())
            await asyncio.sleep(rng.random() * 5 * self.work_s)
            if rng.random() < 0.1:
                await job.postpone(0.1)
            elif planned.fails:
                await job.fail("on purpose", retry=False)
            else:
                self.returned.add(planned.name)
                if rng.random() < 0.8:
                    return planned.result
                await client.transact(lambda tx: job.done(planned.result, tx=tx))
            return None

        queues = self._queues[queue].values()
        await all_of(each.work(partial(function, each), concurrency=2, idle=idle, grace=0.01) for each in queues)

    async def _read_inputs(self, job: Planned, handles: list[JobHandle]) -> None:
        if [each.id for each in handles] != [each.id for each in job.after]:
            self._find("inputs", f"{job.name} has other dependencies than it was submitted with")
            return
        for handle, planned in zip(handles, job.after, strict=True):
            try:
                if (await handle.status()).state != "done":
                    self._find("early", f"{job.name} started before {planned.name} was done")
                elif await handle.result() != planned.result:
                    self._find("inputs", f"{job.name} got a wrong result of {planned.name}")
            except NotFound:
                self._find("inputs", f"{job.name} has lost the result of {planned.name}")
            self.counts["inputs read"] += 1

    async def last(self) -> None:
        """Runs the script once more and the remaining jobs, and compares the outcomes with the graph."""
        client = await self.connected(self.judge)
        assert client is not None  # This client is never told to stop.
        rng = self.sim.stream("judge's work")
        queue = self._queue_of(client, self.judge, rng)
        handles = await self._submit_all(self._queues[queue], rng)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOCKS_S):
                await self._work(client, queue, rng, idle=LEASE_S)
        states = {name: (await handle.status()).state for name, handle in handles.items()}
        self.counts.update(states.values())
        for job in self.plan.values():
            own = "failed" if job.fails else "done"
            implied = next((states[each.name] for each in job.after if states[each.name] != "done"), own)
            if states[job.name] not in (implied, "cancelled" if job.name in self.cancelled else implied):
                self._find("outcomes", f"{job.name} is {states[job.name]}, but its dependencies imply {implied}")
        dead = [job for job in self.plan.values() if job.fails and states[job.name] == "failed"]
        still_held = {each.id for job in dead for each in job.after}
        async for entry in client.iterate("queue:"):
            if ":job-pending:" in entry.key and not any(job.id in entry.key for job in dead):
                self._find("remains", f"the gate {entry.key} is left")
            record = record_of(entry.value) if ":~state:" in entry.key else None
            if record is not None and record.is_held and record.job_id not in still_held:
                self._find("remains", f"{record.key} is still held")
        await client.close()

    def count(self) -> None:
        self.counts["acknowledged"] = len(self.added)


def run_graphs(
    seed: int, profile: Profile | None = None, turn: Turn | None = None, trace_path: Path | None = None
) -> Report:
    return GraphsRun.of_seed(seed, profile, turn, trace_path)
