"""One soak run: it starts the nodes and the callers, probes writes, and checks the logs at the end."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import time
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterator, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import cast

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.local_mode.lock_files import LOG, holder_of
from lab.awaited import Awaited, Threads
from lab.soak import redis_port
from lab.swarm import features, mix
from lab.swarm.caller import TRANSIENT, Caller, Kind
from lab.swarm.keys import get, put
from lab.swarm.model import World

TIMEOUT_S = 10.0
WATCHDOG_S = 150.0
PHASE_S = 3.0
STALL_S = 30.0
"""Writes count as stalled once the probe has failed for this long."""
SHOWN_MAX = 5
"""The number of findings that are printed for each check. All are counted."""

_interface: ContextVar[str] = ContextVar("interface", default="judge")


class Soak:
    """
    Args:
        directory: an empty directory for the nodes' data and logs.
        nodes: the number of nodes, or 0 for local mode, which has no Redis port.

    Attributes:
        findings: the number of findings of each check.
        succeeded: for each client interface, the number of successful calls of each kind.
        warnings: the number of warnings in the nodes' logs, by event.
    """

    def __init__(self, directory: Path, nodes: int, seconds: float, keys: int, seed: int) -> None:
        self.folder = directory
        self.nodes = nodes
        self.seconds = seconds
        self.rng = random.Random(seed)
        self.findings: Counter[str] = Counter()
        self.succeeded: defaultdict[str, Counter[str]] = defaultdict(Counter)
        self.warnings: Counter[str] = Counter()
        began = time.monotonic()
        # The span also sets the page size of iterations, so a tiny one would make them outlast the watchdog.
        self._spans = (keys // 100 + 3, keys // 100 + 3, keys // 20 + 3, keys // 3 + 3)
        self.world = world = World(lambda: time.monotonic() - began, self.find, keys, self._spans[0])
        world.timeout = TIMEOUT_S
        world.watchdog_s = WATCHDOG_S
        world.sizes = (0,) * 30 + (40, 300, 300, 9000)
        world.large_sizes = (10, 1_500_000, 3_500_000)
        self._phase = 0
        self._until = 0.0

    def find(self, check: str, text: str) -> None:
        self.findings[check] += 1
        if self.findings[check] <= SHOWN_MAX:
            print(f"FAILED {check} ({_interface.get()}): {text}", flush=True)  # noqa: T201  # This is the report.

    def __str__(self) -> str:
        lines = [f"{name}: {calls.total():,} calls of {len(calls)} kinds" for name, calls in self.succeeded.items()]
        errors = Counter({name[6:]: count for name, count in self.world.counts.items() if name.startswith("error ")})
        for title, counts in (("errors", errors), ("node warnings", self.warnings), ("findings", self.findings)):
            lines.append(f"{title}: {', '.join(f'{count} {name}' for name, count in counts.most_common()) or 'none'}")
        return "\n".join(lines)

    async def run(self) -> None:
        before = asyncio.all_tasks()
        with self._client_log():
            async with self._cluster() if self.nodes else self._local_mode() as (place, ports):
                await self._run_clients(place, ports)
        if left := asyncio.all_tasks() - before:
            self.find("leak", f"tasks still run after close(): {left}")

    # --- nodes

    @contextlib.asynccontextmanager
    async def _cluster(self) -> AsyncIterator[tuple[str, list[int]]]:
        cluster = LocalCluster(self.nodes, self.folder, settings={"redis.port": "0"})
        indexes = range(self.nodes)
        try:
            async with cluster:
                nodes = [cluster.node(i) for i in indexes]
                yield ",".join(cluster.addresses), [node.announced["redis_port"] for node in nodes]
                for i, node in enumerate(nodes):
                    if not node.alive:
                        self.find("exit", f"n{i} exited with code {node.process.returncode}")
        finally:
            for i in indexes:
                self.check_log(cluster.log(i))

    @contextlib.asynccontextmanager
    async def _local_mode(self) -> AsyncIterator[tuple[str, list[int]]]:
        place = str(self.folder / "state")
        client = await DHTClient.open(place)
        pid = holder_of(place)["pid"]
        try:
            async with client:
                yield place, []
                if not _is_running(pid):  # Clients replace a crashed node without any error.
                    self.find("exit", f"the node's process {pid} exited")
                    pid = holder_of(place).get("pid", pid)
        finally:
            deadline = self.world.now() + STALL_S
            while _is_running(pid) and self.world.now() < deadline:  # noqa: ASYNC110  # The node is not our child.
                await asyncio.sleep(0.1)
            if _is_running(pid):
                self.find("leak", f"the node's process {pid} still runs {STALL_S:g} s after its last client")
            self.check_log(Path(place, LOG))

    def check_log(self, log: Path) -> None:
        """Counts warnings, which load can cause. Errors and unstructured output, such as tracebacks, are findings."""
        for line in log.read_text(errors="replace").splitlines():
            try:
                entry = json.loads(line)
                level = entry["level"]
                event = entry["event"]
            except (ValueError, TypeError, KeyError):
                level = event = ""
            if level == "warning":
                self.warnings[event] += 1
            elif level not in ("debug", "info"):
                self.find("log", f"{log.name}: {line}")

    @contextlib.contextmanager
    def _client_log(self) -> Iterator[None]:
        """Reports the errors that the clients and asyncio log in this process."""
        handler = _ErrorHandler(self)
        logging.root.addHandler(handler)
        try:
            yield
        finally:
            logging.root.removeHandler(handler)

    # --- callers

    async def _run_clients(self, place: str, ports: list[int]) -> None:
        threads = Threads()

        async def open_async() -> DHTClient:
            return await DHTClient.open(place, timeout=TIMEOUT_S, once=[features.ONCE])

        async def open_blocking() -> DHTClient:
            client = await threads.run(lambda: SyncDHTClient.open(place, timeout=TIMEOUT_S, once=[features.ONCE]))
            return cast("DHTClient", Awaited(client, threads))

        async with await open_async() as own, contextlib.AsyncExitStack() as stack:
            judge = Caller(self.world, own, random.Random(self.rng.random()), open_async)
            stack.callback(threads.pool.shutdown, wait=False, cancel_futures=True)

            async def callers(count: int, *, blocking: bool = False) -> list[Caller]:
                """Returns callers that share a new client."""
                opener = open_blocking if blocking else open_async
                client = await stack.enter_async_context(await opener())
                return [Caller(self.world, client, random.Random(self.rng.random()), opener) for _ in range(count)]

            (single,) = await callers(1, blocking=True)
            # The blocking client takes its fast path only while a single thread uses it.
            plan: list[tuple[str, Caller, Sequence[Kind]]] = [("blocking", single, (*mix.QUICK, *[sequential] * 5))]
            for name in ("asyncio", "blocking"):
                shared = await callers(3, blocking=name == "blocking")
                plan += zip([name] * 3, shared, (mix.QUICK, mix.QUICK, mix.WAITING), strict=True)
            for port in ports:
                client = redis_port.connect(port, 3 * TIMEOUT_S)
                stack.push_async_callback(client.aclose)
                caller = Caller(self.world, judge.client, random.Random(self.rng.random()), open_async)
                plan.append(("redis", caller, redis_port.kinds_for(client)))

            await judge.call(_fill)
            self._until = self.world.now() + self.seconds
            async with asyncio.TaskGroup() as group:
                group.create_task(self._probe(judge))
                group.create_task(self._change_phases(judge))
                for each in plan:
                    group.create_task(self._make_calls(*each))
            if not self._stalled:
                await self._check_abandoned(threads.abandoned)
                await stack.aclose()  # An open client keeps the jobs of its cancelled calls.
                await mix.check_at_rest(judge, attempts=3)

    @property
    def _stalled(self) -> bool:
        return bool(self.findings["liveness"] or self.findings["hang"])

    @property
    def _running(self) -> bool:
        return self.world.now() < self._until and not self._stalled

    async def _make_calls(self, interface: str, caller: Caller, kinds: Sequence[Kind]) -> None:
        """Makes each kind of call once, however short the run, and then a random subset of them in each phase."""
        _interface.set(interface)
        rng = caller.rng
        succeeded = self.succeeded[interface]
        for kind in rng.sample(kinds, len(kinds)):
            if not self._stalled and await caller.call(kind):
                succeeded[kind.__name__] += 1
        while self._running:
            phase = self._phase
            subset = rng.sample(kinds, min(len(kinds), rng.choice((2, 4, 12))))
            while self._running and phase == self._phase:
                # A thread cannot be cancelled, so it could take a lock or a job that the caller never gives back.
                cancel_after = rng.expovariate(50) if interface != "blocking" and rng.random() < 0.03 else None
                kind = rng.choice(subset)
                if await caller.call(kind, cancel_after):
                    succeeded[kind.__name__] += 1
                await asyncio.sleep(rng.random() * 0.005)

    async def _change_phases(self, judge: Caller) -> None:
        while self._running:
            await asyncio.sleep(min(PHASE_S, self._until - self.world.now()))
            self._phase += 1
            self.world.span = self.rng.choice(self._spans)
            if self.rng.random() < 0.3:
                await judge.call(_fill)

    async def _probe(self, judge: Caller) -> None:
        succeeded_at = self.world.now()
        while self._running:
            if await judge.call(features.put_fresh):
                succeeded_at = self.world.now()
            elif self.world.now() - succeeded_at > STALL_S:
                self.find("liveness", f"no fresh key could be written to all replicas for {STALL_S:g} s")
            await asyncio.sleep(0.5)

    async def _check_abandoned(self, calls: list[asyncio.Future[object]]) -> None:
        """Waits for the threads whose callers stopped waiting, such as queue workers that were never idle."""
        if calls:
            await asyncio.wait(calls, timeout=WATCHDOG_S)
        for call in calls:
            if not call.done():
                self.find("hang", f"a blocking call still runs {WATCHDOG_S:g} s after the last caller")
                continue
            error = call.exception()
            if error and not isinstance(error, TRANSIENT):
                self.find("crash", f"a blocking call raised {error!r}")


async def _fill(caller: Caller) -> None:
    """Writes all shared keys, because the deletes of the mix would keep the store nearly empty."""
    items = {key: caller.value() for key in caller.world.keys}
    with caller.writing(items, "fill"):
        await caller.client.put_many(items, timeout=caller.timeout)


def _is_running(pid: int) -> bool:
    try:
        return bool(Path(f"/proc/{pid}/cmdline").read_bytes())  # A zombie has no command line.
    except (FileNotFoundError, ProcessLookupError):
        return False


class _ErrorHandler(logging.Handler):
    def __init__(self, soak: Soak) -> None:
        super().__init__(logging.ERROR)
        self._soak = soak

    def emit(self, record: logging.LogRecord) -> None:
        self._soak.find("log", f"client: {self.format(record)}")


async def sequential(caller: Caller) -> None:
    """A run of single reads and writes, after which a client with one busy thread switches to its fast path."""
    for _ in range(100):
        await caller.rng.choice((get, put))(caller)
