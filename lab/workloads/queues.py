"""Simulates a job queue under a seed's faults. Producers and workers may crash at any step, and are paused for longer
than their leases.

Jobs are delayed, added in transactions and under contended idempotency keys, dead-lettered and retried. Workers stop
gracefully, some complete their jobs in transactions, and an operator dumps the queue.

Jobs must be conserved: each dump has every acknowledged job that is not done, and after a final worker has drained the
queue, all of them have run. No job's transaction commits twice.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any, cast

from agi.core.dht.client import DHTClient, Queue, Transaction
from agi.core.dht.errors import DHTError, OutcomeUnknown
from agi.core.dht.protocol.registers.queues import head_of
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario, Turn
from agi.core.dht.testing.simulation import Simulation
from lab.harness import ProgramsRun
from lab.report import Report
from lab.workloads.job_locations import describe_missing, dumped_jobs
from lab.workloads.queue_bursts import BurstRun
from lab.workloads.transactions import TransactionRun

LEASE_S = 2.0
TRIES = 2
"""Low enough that jobs are dead-lettered."""
JOBS_MAX = 600
CLOCKS_S = 150.0
"""How late a delayed job may run, because some nodes have skewed clocks."""
DEATHS = 0.01
"""The probability that the host crashes before or after a step."""
MOVED_BYTES_PER_S = 128 * 1024
"""The streaming rate to new members. A queue then takes a few seconds to move, like the few keys of other runs."""
BURSTS_EVERY = 5
"""Every fifth seed has no failures, and requires each job to run exactly once (lab/workloads/queue_bursts.py)."""
STEPS = ("change", "get", "get_chunk", "put", "delete", "scan", "replace", "remove")


class CrashingStore:
    """Wraps a queue's store so that its host may crash at any step."""

    def __init__(self, store: Any, host: Host, rng: random.Random, run: QueueRun) -> None:
        self._store = store
        self._host = host
        self._rng = rng
        self._run = run

    def __getattr__(self, name: str) -> Any:
        found = getattr(self._store, name)
        return partial(self._step, found) if name in STEPS else found

    async def _step(self, call: Callable[..., Awaitable[Any]], *arguments: Any, **options: Any) -> Any:
        await self._maybe_crash("deaths before a step")
        result = await call(*arguments, **options)
        await self._maybe_crash("deaths after a step")
        return result

    async def _maybe_crash(self, what: str) -> None:
        if self._rng.random() < self._run.death_chance:
            self._run.counts[what] += 1
            self._host.kill(power_loss=False)
            await asyncio.sleep(0)


class QueueRun(ProgramsRun):
    about = "queues"
    profiles = TransactionRun.profiles | {Profile.EXPIRY: 3}  # In this profile a lease may expire an hour late.
    limit_s = 600.0

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        if scenario.churn is not None:
            scenario = replace(scenario, settings={**scenario.settings, "migration.bytes_per_s": MOVED_BYTES_PER_S})
        super().__init__(sim, scenario, report)
        rng = sim.stream("queues")
        self.death_chance = DEATHS
        self.most = rng.choice((2, 20, 70))
        self.work_s = rng.choice((0.005, 0.02))
        self.added: set[str] = set()
        """Jobs whose `add` was acknowledged."""
        self.done: Counter[str] = Counter()
        self.copies: dict[str, bytes] = {}
        """The body that ran first for each job. Producers that contend for a key pad theirs differently."""
        self.aborted: set[str] = set()
        self.transactional: set[str] = set()
        self.programs[self.cluster.client_host("operator")] = partial(self._program, self._operate)
        for number in range(2):
            self.programs[self.cluster.client_host(f"p{number}")] = partial(self._program, self._produce)
        for number in range(3):
            self.programs[self.cluster.client_host(f"w{number}")] = partial(self._program, self._work_and_stop)

    async def _program(self, work: Callable[[DHTClient, Queue, random.Random], Awaitable[None]], host: Host) -> None:
        rng = self.sim.stream(f"work/{host.name}/{host.incarnation}")
        while not self.stop:
            client = await self.connected(host)
            if client is None:
                return
            try:
                await work(client, self._queue_of(client, host, rng), rng)
            except DHTError as error:
                self.counts[f"broke off: {type(error).__name__}"] += 1
            await client.close()

    def _queue_of(self, client: DHTClient, host: Host, rng: random.Random) -> Queue:
        """Returns the queue, on a store whose host may crash at any step."""
        queue = client.queue("jobs", lease=LEASE_S, tries=TRIES)
        for steps in (queue._adding, queue._working):
            assert isinstance(steps, QueueSteps)
            steps.store = cast(QueueStore, CrashingStore(steps.store, host, rng, self))
        return queue

    async def _produce(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        while not self.stop:
            if len(self.added) > JOBS_MAX:
                await asyncio.sleep(1)
                continue
            names = [f"{rng.getrandbits(48)}" for _ in range(rng.choice((1, 1, 2, self.most)))]
            filled = b" " * rng.choice((0, 0, 0, 1500))
            delay = rng.choice((0.0, 0.0, 0.0, 0.7))
            if len(names) == 1 and rng.random() < 0.5:
                names = [f"key{len(self.added)}"]  # The other producer is likely to add the same one.
                await self._add_with_retries(queue, names[0], delay, b" " * rng.randrange(100))
            elif rng.random() < 0.15:
                names = await self._add_in_transaction(client, queue, names, commits=rng.random() < 0.7)
            else:
                await queue.add_many([name.encode() + filled for name in names], delay=delay)
            self.added.update(names)
            await asyncio.sleep(rng.random() * 0.2)

    async def _add_in_transaction(
        self, client: DHTClient, queue: Queue, names: list[str], *, commits: bool
    ) -> list[str]:
        """Returns the jobs that were added."""

        async def change(tx: Transaction) -> None:
            tx.put("last order", await tx.get("last order") or b"")
            await queue.add_many([name.encode() for name in names], tx=tx)
            if not commits:
                raise LookupError

        (self.transactional if commits else self.aborted).update(names)
        with contextlib.suppress(LookupError):
            await client.transact(change)
        return names if commits else []

    async def _add_with_retries(self, queue: Queue, name: str, delay: float, padding: bytes) -> None:
        """Adds a job with an idempotency key, retrying until it is acknowledged."""
        while True:
            try:
                await queue.add(name.encode() + padding, delay=delay, key=name, timeout=1.0)
                return
            except OutcomeUnknown:
                self.counts["repeated additions"] += 1

    async def _operate(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        while not self.stop:
            await asyncio.sleep(rng.uniform(0.2, 2.0))
            self.counts["dead jobs retried"] += await queue.retry_dead()
            expected = self.added - self.transactional  # A scan can miss a write whose intent is not resolved yet.
            dump = {}
            async for whole in client.iterate_whole("queue:jobs:"):
                dump[whole.entry.key] = whole.entry.value
                await asyncio.sleep(rng.choice((0.0, 0.0, 0.0, 0.01)))
            self.counts["dumps"] += 1
            if lost := expected - self.done.keys() - dumped_jobs(queue._keys, dump):
                self.report.findings.append(Finding("dump", f"it lacks {len(lost)} jobs, such as {min(lost)}"))

    async def _work_and_stop(self, client: DHTClient, queue: Queue, rng: random.Random) -> None:
        timer = asyncio.get_running_loop().call_later(rng.uniform(0.5, 8.0), queue.stop)
        try:
            await self._work(client, queue, rng)
        finally:
            timer.cancel()
        self.counts["graceful stops"] += 1

    async def _work(self, client: DHTClient, queue: Queue, rng: random.Random, idle: float | None = None) -> None:
        async def function(body: bytes) -> None:
            long = rng.random() < 0.005
            await asyncio.sleep(1.5 * LEASE_S if long else rng.random() * self.work_s)
            if rng.random() < 0.1:
                raise ValueError("this try fails")
            name = body.decode().rstrip()
            self.done[name] += 1
            if self.copies.setdefault(name, body) != body:
                self.report.findings.append(Finding("twice", f"two jobs ran under the idempotency key {name}"))
            if name in self.aborted:
                self.report.findings.append(Finding("aborted", f"job {name} of an aborted transaction ran"))
            if name.endswith("0"):
                await client.transact(complete)
                self.counts["completed in transactions"] += 1

        async def complete(tx: Transaction) -> None:
            result = f"result:{queue.current_job().id}"
            tx.put(result, b"x" + (await tx.get(result) or b""))
            await queue.current_job().done(tx=tx)

        await queue.work(function, concurrency=2, idle=idle, grace=0.01)

    async def trouble(self) -> None:
        """Restarts crashed clients and pauses running ones."""
        rng = self.sim.stream("programs' faults")
        while True:
            await asyncio.sleep(rng.uniform(0.1, 1.0))
            for host in self.programs:
                if not host.alive:
                    self.boot(host)
            host = rng.choice([*self.programs])
            if rng.random() < 0.2 and host.alive:
                self.counts["pauses"] += 1
                host.pause()  # Mostly for longer than its lease.
                await asyncio.sleep(rng.uniform(0.5, 2 * LEASE_S))
                host.resume()

    async def end(self, host: Host) -> None:
        if host.alive:
            host.kill(power_loss=False)

    async def last(self) -> None:
        """Runs the remaining jobs, then checks that none was lost and that the queue is empty."""
        client = await self.connected(self.judge)
        assert client is not None  # This client is never told to stop.
        queue = client.queue("jobs", lease=LEASE_S, tries=TRIES)
        rng = self.sim.stream("judge's work")
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(CLOCKS_S):
                await self._work(client, queue, rng, idle=LEASE_S)
                while self.added - self.done.keys():  # Some are dead-lettered, or not due yet by a node's clock.
                    await queue.retry_dead()
                    await self._work(client, queue, rng, idle=LEASE_S)
        head = head_of(await client.get("queue:jobs:head"))
        if twice := [each.key async for each in client.iterate("result:") if each.value != b"x"]:
            self.report.findings.append(Finding("twice", f"{len(twice)} jobs committed twice, such as {twice[0]}"))
        if lost := self.added - self.done.keys():
            where = await describe_missing(queue._adding, lost)
            self.report.findings.append(Finding("lost", f"{len(lost)} of {len(self.added)} jobs: {where}"))
        elif head.ready or head.taken:
            self.report.findings.append(Finding("left", f"{head.ready} waiting, {len(head.taken)} running"))
        await client.close()

    def count(self) -> None:
        self.counts["acknowledged"] = len(self.added)
        self.counts["done again"] = sum(count > 1 for count in self.done.values())


def run_queues(
    seed: int, profile: Profile | None = None, turn: Turn | None = None, trace_path: Path | None = None
) -> Report:
    run = BurstRun if profile is None and seed % BURSTS_EVERY == 0 else QueueRun
    return run.of_seed(seed, profile, turn, trace_path)
