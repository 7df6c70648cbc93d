"""Checks that a write means the same on every route, while processes stall or crash one fault at a time.

Each key has one writer, so the model knows every result. A finding names the check that failed:

- value: A key has its last acknowledged value, or that of a later call whose outcome is unknown.
- expiry: A value has the TTL of its write, counted from within the call.
- replicas: When a call returns, as many disks have its write as its level requires.
- result: A delete says whether the key existed, and a write is refused if its value, condition or fence is wrong.
- ended: No write is sent after its call has timed out, been cancelled or been interrupted.
- error: A call with a long timeout succeeds, unless it needs all replicas.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Awaitable, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import BatchError, FenceRejected, InvalidValue, OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.protocol.wire.messages import Message, Put, ReplicaPut, Update
from agi.core.dht.testing.checks import Finding
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.types import Consistency, Fence
from lab.harness import guarded
from lab.healthy import healthy_cluster, in_new_process
from lab.report import Report
from lab.workloads.threads import SimulatedThread

WRITERS = 4
FAULTS = 4
LONG_S = 30.0
STALL_S = 2.0
EARLY_MS = 10
LATE_MS = 1200
"""How much shorter and longer a TTL may be. The client may round it up by a hundredth."""
KINDS = ("thread",) * 4 + ("put", "put", "put_many", "delete", "delete", "update", "fenced", "refused")


@dataclass
class _Key:
    """`values` are those that the key may have, and `token` is the highest with which a call has used it."""

    name: str
    values: set[bytes | None] = field(default_factory=lambda: {None})
    token: int = 0


class _Run:
    def __init__(self, cluster: SimCluster, report: Report) -> None:
        self.cluster = cluster
        self.report = report
        self.sim = cluster.sim
        self.numbers = itertools.count(2)
        self.given_up: set[bytes] = set()
        self.busy_from = 0.0
        """When the writers should next make calls. They rest between faults, which saves time."""
        self._deliver = cluster.network.policy
        cluster.network.policy = self._inspect

    def check(self, holds: object, check: str, text: str) -> None:
        if not holds:
            self.report.findings.append(Finding(check, f"at {self.sim.now:.3f}: {text}"))

    def now_ms(self) -> int:
        return self.sim.hosts["n1"].clock.wall_ms()

    def _inspect(self, src: str, dst: str, message: Message) -> Sequence[float]:
        values = [op.value for op in message.ops] if isinstance(message, Update) else []
        # No call here uses ONE, so such a put only copies a write that a quorum has to the other replicas.
        if isinstance(message, ReplicaPut) or (isinstance(message, Put) and message.consistency != Consistency.ONE):
            values = message.values
        self.check(self.given_up.isdisjoint(values), "ended", f"{src} sent {values} to {dst}")
        return self._deliver(src, dst, message)

    async def inject_faults(self) -> None:
        rng = self.sim.stream("faults")
        hosts = self.sim.hosts
        nodes = self.cluster.scenario.nodes
        await asyncio.sleep(0.5)
        for _ in range(FAULTS):
            await asyncio.sleep(self.busy_from + rng.uniform(0.05, 0.15) - self.sim.now)
            self.busy_from = self.sim.now + 2 * STALL_S + 3
            node = rng.choice(nodes)
            if stalled := rng.choice(([], [node], list(nodes), [f"w{number}" for number in range(WRITERS)])):
                for name in stalled:
                    hosts[name].pause()
                await asyncio.sleep(STALL_S)
                for name in stalled:
                    hosts[name].resume()
            else:
                hosts[node].kill(power_loss=False)
                await asyncio.sleep(rng.uniform(0, STALL_S))
                self.cluster.boot(node)
        await asyncio.sleep(STALL_S)
        self.busy_from = math.inf


class _Writer:
    def __init__(self, run: _Run, name: str, client: DHTClient) -> None:
        self._run = run
        self._client = client
        self._thread = SimulatedThread(client)
        self._rng = run.sim.stream(f"calls/{name}")
        self._expiries: dict[bytes | None, tuple[float, float]] = {}

    async def work(self) -> None:
        run = self._run
        rng = self._rng
        keys = list[_Key]()
        keeper = asyncio.create_task(self._thread.keep())
        while run.busy_from < math.inf:
            if not keys or rng.random() < 0.2:  # New keys come in, so that some stay plain.
                keys.append(_Key(f"k{next(run.numbers)}"))
            if not await self._write(keys[-1]):
                keys.pop()  # A request in flight may still run until the cancelled call's deadline.
            elif rng.getrandbits(1):
                await self._read(keys[-1])
            if rng.random() < 0.3:
                await asyncio.sleep(min(rng.random(), run.busy_from - run.sim.now))
        for key in keys:
            await self._read(key)
        keeper.cancel()
        run.report.counts.update({"puts by threads": self._thread.puts, "hand-overs": self._thread.hand_overs})

    async def _read(self, key: _Key) -> None:
        value = await self._thread.get(key.name)
        entry = await self._client.get_entry(key.name)
        found = {value, entry.value if entry else None}
        self._run.check(found <= key.values, "value", f"{key} has {found}")
        if entry is not None:
            earliest, latest = self._expiries[entry.value]
            self._run.check(
                earliest <= (entry.expires_ms or 0) <= latest, "expiry", f"{entry}, not {earliest}..{latest}"
            )

    def _stored(self, key: _Key) -> list[bytes | None]:
        return [state_of(disk.durable(key.name.encode())).value for disk in self._run.cluster.disks.values()]

    async def _write(self, key: _Key) -> bool:
        """Makes one call. Returns False if it was cancelled."""
        run = self._run
        rng = self._rng
        number = next(self._run.numbers)
        kind = rng.choice(KINDS)
        if kind == "refused":
            await self._write_wrongly(key, number)
            return True
        value = b"v%d" % number
        ttl = rng.choice((None, 100))
        level = None if kind in ("thread", "update") else rng.choice((None, None, None, "ALL", "LINEARIZABLE"))
        timeout = None if kind == "thread" else rng.choice((None, None, None, 0.2, 0.5))
        written = None if kind == "delete" else value
        before = set(key.values)
        was_stored = any(self._stored(key))
        key.values.add(written)
        began_ms = run.now_ms()
        try:
            async with asyncio.timeout(rng.choice((None,) * 7 + (0.0005, 0.1, 0.3))) as interrupt:
                result = await self._call(kind, key.name, number, ttl, level, timeout)
        except (TimeoutError, Unavailable, OutcomeUnknown, BatchError, VersionConflict) as error:
            run.check(interrupt.expired() or timeout or level == "ALL", "error", f"{kind} of {key}: {error!r}")
            run.given_up.add(value)
            run.report.counts["calls given up"] += 1
            key.values = before if isinstance(error, Unavailable) else key.values
            return not interrupt.expired()
        finally:
            self._expiries[value] = (
                (began_ms + 1000 * ttl - EARLY_MS, run.now_ms() + 1000 * ttl + LATE_MS) if ttl else (0, 0)
            )
        key.values = {written}
        key.token = number if kind == "fenced" else key.token
        factor = run.cluster.scenario.factor
        stored = self._stored(key)
        count = stored.count(written) - (0 if written else len(stored) - factor)
        run.check(count >= (factor if level == "ALL" else factor // 2 + 1), "replicas", f"{kind} at {level}: {stored}")
        if kind == "delete":  # A replica that is behind may report a value that is already gone.
            run.check(
                was_stored or any(before) if result else None in before, "result", f"deleting {before} gave {result}"
            )
        return True

    def _call(
        self, kind: str, key: str, number: int, ttl: int | None, level: str | None, timeout: float | None
    ) -> Awaitable[object]:
        client = self._client
        value = b"v%d" % number
        match kind:
            case "thread":
                return self._thread.put(key, value, ttl)
            case "put_many":
                return client.put_many(
                    {f"x{number}": b"", key: value}, ttl_seconds=ttl, consistency=level, timeout=timeout
                )
            case "delete":
                return client.delete(key, level, timeout=timeout)
            case "update":
                return client.update(key, lambda _: value, ttl_seconds=ttl, timeout=timeout)
        return client.put(
            key, value, ttl, level, timeout=timeout, fence=Fence("l", number) if kind == "fenced" else None
        )

    async def _write_wrongly(self, key: _Key, token: int) -> None:
        nothing: Any = None
        put = partial(self._client.put, key.name)
        check = partial(self._run.check, False, "result")
        with contextlib.suppress(InvalidValue):
            await put(nothing, fence=self._rng.choice((None, Fence("l", token))), keep_ttl=self._rng.random() < 0.5)
            check(f"{key} took None as a value")
        if not key.token or self._rng.getrandbits(1):
            with contextlib.suppress(VersionConflict):
                await put(b"wrong", if_version=1, fence=Fence("l", token))
                check(f"{key} took a write with a false condition")
            key.token = token
        with contextlib.suppress(FenceRejected):
            self._expiries[b"stale"] = (0, 0)
            await put(b"stale", fence=Fence("l", key.token - 1))
            check(f"{key} took a write with an old token")


def run_routes(seed: int, trace_path: Path | None = None) -> Report:
    nodes = (3, 1, 3, 5)[seed % 4]
    report = Report(seed, f"seed {seed}, routes, cluster of {nodes}", "")

    async def main(sim: Simulation) -> None:
        async def write(name: str, client: DHTClient) -> None:
            await _Writer(run, name, client).work()

        run = _Run(await healthy_cluster(sim, nodes), report)
        run.busy_from = sim.now + 1
        names = [f"w{number}" for number in range(WRITERS)]
        writers = [
            in_new_process(run.cluster, name, partial(write, name), timeout=LONG_S, retry_unknown=name == "w0")
            for name in names
        ]
        await asyncio.gather(run.inject_faults(), *writers)
        report.findings += run.cluster.findings

    return guarded(report, main, 300.0, trace_path)
