"""Simulates bursts of jobs in a cluster where nothing fails, so every job must run exactly once.

Over a hundred `add` calls are in flight at once, from one client or from several. Meanwhile their connections stall for
a moment, which makes clients retransmit. One producer is far away, and closes while it relays the jobs of
its transaction.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import ClassVar

from agi.core.dht.client import DHTClient, Queue, Transaction
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.scenario import Profile, Scenario
from agi.core.dht.testing.simulation import Simulation
from lab.harness import ProgramsRun
from lab.report import Report

STALL_S = (0.3, 0.6)
"""Long enough for a client to try another node, and far shorter than any lease."""
DRAIN_S = 60.0


class BurstRun(ProgramsRun):
    about = "queues"
    profiles: ClassVar = {Profile.CALM: 1}

    def __init__(self, sim: Simulation, scenario: Scenario, report: Report) -> None:
        super().__init__(sim, replace(scenario, faults_from_start=False), report)
        self.rng = rng = sim.stream("bursts")
        self.added: set[bytes] = set()
        self.ran: Counter[bytes] = Counter()
        self.adding = 0
        self.starts_s = rng.uniform(1.0, 2.0)
        producers = rng.choice((1, 1, 4))
        for number in range(producers):
            self.programs[self.cluster.client_host(f"p{number}")] = partial(
                self._burst, rng.randint(90, 160) // producers
            )
        self.programs[self.cluster.client_host("far")] = self._commit_and_close
        self.worker = self.cluster.client_host("worker")
        self.programs[self.worker] = self._work

    async def _client(self, host: Host) -> DHTClient:
        client = await self.connected(host)
        assert client is not None, "a calm cluster accepts clients"
        return client

    async def _burst(self, calls: int, host: Host) -> None:
        rng = self.sim.stream(f"burst/{host.name}")
        async with await self._client(host) as client:
            queue = client.queue("jobs")
            await asyncio.sleep(self.starts_s)
            for burst in range(2):
                style = rng.choice(("plain", "plain", "keyed", "chunks"))
                await asyncio.gather(*(self._add(queue, f"{host.name}.{burst}.{n}", style) for n in range(calls)))

    async def _add(self, queue: Queue, name: str, style: str) -> None:
        body = name.encode().ljust(600 if style == "chunks" else 0)
        self.adding += 1
        with contextlib.suppress(DHTError):  # Such a job need not run, but must not run twice.
            await queue.add(body, key=name if style == "keyed" else "")
            self.added.add(name.encode())
        self.adding -= 1

    async def _commit_and_close(self, host: Host) -> None:
        rng = self.sim.stream("far producer")
        names = [b"far.%d" % number for number in range(24)]

        async def order(_: Transaction) -> None:
            for number, name in enumerate(names):  # The keys split the jobs into many outbox entries.
                await queue.add(name, delay=0.2, key="" if number % 4 else name.decode())

        async with await self._client(host) as client:
            queue = client.queue("jobs")
            latency_s = rng.uniform(0.02, 0.06)
            for node in self.scenario.nodes:
                self.cluster.network.far[node, host.name] = self.cluster.network.far[host.name, node] = latency_s
            with contextlib.suppress(DHTError):
                await client.transact(order)
                self.added.update(names)

    async def _work(self, host: Host) -> None:
        async def function(body: bytes) -> None:
            self.ran[body.rstrip()] += 1
            await asyncio.sleep(1.0 if self.ran.total() % 16 == 0 else 0)  # A copy may start before this one ends.

        async with await self._client(host) as client:
            queue = client.queue("jobs")
            await queue.work(function, concurrency=16)

    async def trouble(self) -> None:
        """Disturbs the producers' traffic while additions are in flight."""
        rng = self.rng
        network = self.cluster.network
        policy = network.policy
        calm_until = 0.0

        def disturb(source: str, target: str, message: Message) -> Sequence[float]:
            nonlocal calm_until
            commands = [op for op in getattr(message, "ops", ()) if op.key.endswith(b":head")]
            if commands and source[0] == "p" and self.adding > 16 and self.sim.now >= calm_until:
                calm_until = self.sim.now + rng.uniform(0.0, 1.0)
                kind = rng.choice(("stalled requests", "stalled replies"))
                self.counts[kind] += 1
                network.clog(
                    *((source, target) if kind == "stalled requests" else (target, source)), rng.uniform(*STALL_S)
                )
            return policy(source, target, message)

        network.policy = disturb

    async def end(self, host: Host) -> None:
        if host is not self.worker:
            await host.wait_end()

    async def last(self) -> None:
        async with await self._client(self.judge) as client:
            await client.queue("jobs").join(timeout=DRAIN_S)
            await asyncio.sleep(1.0)  # The last delayed jobs become due.
            status = await client.queue("jobs").join(timeout=DRAIN_S)
        findings = self.report.findings
        if twice := sorted(name for name, count in self.ran.items() if count > 1):
            findings.append(Finding("twice", f"{len(twice)} jobs ran twice without a failure, such as {twice[0]!r}"))
        if lost := self.added - self.ran.keys():
            findings.append(Finding("lost", f"{len(lost)} of {len(self.added)} jobs, such as {min(lost)!r}"))
        if status.dead:
            findings.append(Finding("dead", f"{status.dead} jobs were dead-lettered without a failure"))

    def count(self) -> None:
        self.counts["acknowledged"] = len(self.added)
