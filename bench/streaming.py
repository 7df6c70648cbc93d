"""Measures what it costs to restart, grow, shrink, heal, scan and empty a cluster, on real processes.

    python -m bench streaming [--keys 1000000] [--steps join,leave] [--baseline OLD/src] [--callers 4] [--folder DIR]

Each line has a step's wall time until the cluster is healthy, the CPU time of all nodes per key that the step concerns,
and the bytes that they read through system calls. CPU time includes the work that follows, such as compactions and
dropping handed-over data. The figures in parentheses leave that out: they end with the command, the membership change
or the start of the process.

`--baseline` first runs the restart and the changes with the nodes of another version, on the same files and with the
same client. `--callers` adds the latency of requests during each step; their CPU time then counts too.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import hashlib
import os
import random
import resource
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path
from unittest import mock

import uvloop
from bench import usage
from bench.machine import provenance

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster

STEPS = ("empty", "restart", "join", "leave", "replace", "outage", "scan", "dump", "delete")
WAIT_S = 1500.0
STEADY_S = 10.0
IDLE_CPU_S = 0.055
"""The nodes are idle once they use less CPU time than this in a second."""
SETTINGS = {"reclaim.interval_ms": "86400000"}
"""No garbage collection round may fall into a step."""


def key(number: int) -> str:
    return f"k:{number % 100:02d}:{number:09d}"


class Run:
    """One cluster, its client, and the resources that its processes have used, including those that have exited."""

    def __init__(self, cluster: LocalCluster, client: DHTClient, given: argparse.Namespace) -> None:
        self.cluster = cluster
        self.client = client
        self.given = given
        self.rewritten = 0
        """The keys below this number have their second value."""
        self._used: dict[int, tuple[float, int]] = {}

    def value(self, number: int) -> bytes:
        return hashlib.shake_128(f"{number} {number < self.rewritten}".encode()).digest(self.given.value_bytes)

    def used(self) -> tuple[float, int]:
        """Returns the CPU seconds and the bytes read so far."""
        for node in self.cluster.nodes:
            if node is not None and node.alive:
                with contextlib.suppress(OSError):
                    pid = node.process.pid
                    read = int(Path(f"/proc/{pid}/io").read_text().split()[1])
                    self._used[pid] = usage.cpu_s(pid), read
        return sum(cpu_s for cpu_s, _ in self._used.values()), sum(read for _, read in self._used.values())

    async def follow(self) -> None:
        while True:
            self.used()
            await asyncio.sleep(0.2)

    async def idle(self) -> None:
        before = float("-inf")
        while (now := self.used()[0]) - before >= IDLE_CPU_S:
            before = now
            await asyncio.sleep(1.0)

    @contextlib.asynccontextmanager
    async def step(self, name: str, keys: int) -> AsyncIterator[None]:
        await self.idle()
        (cpu_s, read) = self.used()
        began = time.perf_counter()
        latencies: list[float] = []
        errors: list[DHTError] = []
        async with asyncio.TaskGroup() as group:
            callers = [group.create_task(self._call(seed, latencies, errors)) for seed in range(self.given.callers)]
            yield
            own_wall_s = time.perf_counter() - began
            own_cpu_s = self.used()[0] - cpu_s
            await self.client.wait_healthy(WAIT_S)
            wall_s = time.perf_counter() - began
            for caller in callers:
                caller.cancel()
        await self.idle()
        cpu_s = self.used()[0] - cpu_s
        read = self.used()[1] - read
        line = f"{name:8} {wall_s:6.1f} s ({own_wall_s:5.1f}) {cpu_s:7.2f} s of CPU"
        if keys:
            line += f" {cpu_s * 1e6 / keys:6.1f} us/key ({own_cpu_s * 1e6 / keys:5.1f}) {read / 1e6:6.0f} MB read"
        if latencies:
            latencies.sort()
            shown = " / ".join(f"{latencies[int((len(latencies) - 1) * at)] * 1000:.1f}" for at in (0.5, 0.99, 1))
            line += f"  p50 / p99 / max {shown} ms, {len(errors)} of {len(latencies)} failed"
        print(line, flush=True)

    async def _call(self, seed: int, latencies: list[float], errors: list[DHTError]) -> None:
        rng = random.Random(seed)
        while True:
            number = rng.randrange(self.given.keys)
            began = time.perf_counter()
            try:
                if rng.random() < 0.5:
                    await self.client.get(key(number))
                else:
                    await self.client.put(key(number), self.value(number))
            except DHTError as error:
                errors.append(error)
            latencies.append(time.perf_counter() - began)
            await asyncio.sleep(0.01)

    async def fill(self, keys: int) -> None:
        batch = max(1, min(1000, (2 << 20) // self.given.value_bytes))
        for at in range(0, keys, batch):
            await self.client.put_many({key(number): self.value(number) for number in range(at, min(keys, at + batch))})

    async def check_replicas(self) -> None:
        """Exits unless all replicas are equal, and a sample of the keys has the right values."""
        reports = (await self.client.repair()).values()
        if any(report["differences"] or report["failed"] for report in reports):
            raise SystemExit(f"the replicas differ: {list(reports)}")
        sample = {key(number): self.value(number) for number in range(0, self.given.keys, self.given.keys // 500 | 1)}
        if await self.client.get_many(sample, consistency="ALL") != sample:
            raise SystemExit("a sample of the keys has missing or wrong values")

    async def dump(self, file: Path) -> float:
        """Runs `agi-dht dump`, and returns its CPU seconds."""
        before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        command = "-m", "agi.core.dht.cli", "dump", "--to", str(file), "--connect", self.cluster.addresses[0]
        process = await asyncio.create_subprocess_exec(sys.executable, *command, stdout=asyncio.subprocess.DEVNULL)
        if code := await process.wait():
            raise SystemExit(f"dump exited with code {code}")
        return sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before

    async def members(self, count: int, newest: int) -> None:
        """Waits until the cluster has settled with this many members, including the node with the index `newest`."""
        async with asyncio.timeout(WAIT_S):
            while True:
                with contextlib.suppress(DHTError):
                    topology = await self.client.topology()
                    names = [member["node_id"] for member in topology["members"]]
                    if not topology["in_transition"] and len(names) == count and f"n{newest}" in names:
                        return
                await asyncio.sleep(0.25)


@contextlib.asynccontextmanager
async def running(
    directory: Path, given: argparse.Namespace, per_node: dict[int, dict[str, str]]
) -> AsyncIterator[Run]:
    await asyncio.to_thread(directory.mkdir, parents=True, exist_ok=True)
    cluster = LocalCluster(3, directory, settings=SETTINGS, per_node=per_node)
    try:
        await asyncio.gather(*map(cluster.start_node, range(3)))
        await cluster.wait_ready(120)
        async with DHTClient(timeout=60.0) as client:
            await client.connect(cluster.addresses)
            await client.wait_healthy(WAIT_S)
            run = Run(cluster, client, given)
            following = asyncio.create_task(run.follow())
            try:
                yield run
            finally:
                following.cancel()
    finally:
        await cluster.stop()


async def change(run: Run, per_node: dict[int, dict[str, str]]) -> None:
    cluster = run.cluster
    client = run.client
    keys = run.given.keys
    steps = run.given.steps
    if run.given.callers:
        async with run.step("steady", 0):
            await asyncio.sleep(STEADY_S)
    if "restart" in steps:
        async with run.step("restart", keys):
            await cluster.stop_node(2)
            await cluster.start_node(2)
    if "join" in steps or "leave" in steps:
        async with run.step("join", keys * 3 // 4):
            await run.members(4, await cluster.add_node())
        async with run.step("leave", keys * 3 // 4):
            await client.leave("n3", timeout=WAIT_S)
    last = 2
    if "replace" in steps:
        await cluster.kill(2)
        await asyncio.sleep(6)  # Only a dead member can be replaced.
        per_node[len(cluster.nodes)] = {"cluster.replaces": "n2"}
        async with run.step("replace", keys):
            last = await cluster.add_node()
            await run.members(3, last)
    if "outage" in steps:
        await cluster.stop_node(last)
        run.rewritten = keys // 2
        await run.fill(run.rewritten)
        async with run.step("catch up", run.rewritten):
            await cluster.start_node(last)
    await run.check_replicas()


async def read_and_delete(run: Run) -> None:
    client = run.client
    keys = run.given.keys
    steps = run.given.steps
    run.given = argparse.Namespace(**vars(run.given) | {"callers": 0})  # They would bring deleted keys back.
    if "scan" in steps:
        async with run.step("scan", keys):
            assert sum([value == run.value(int(name[5:])) async for name, value in client.iterate("k:")]) == keys
    if "dump" in steps:
        file = run.cluster.folder / "dump.jsonl"
        async with run.step("dump", keys):
            own_s = await run.dump(file)
        print(f"{'':8} and {own_s * 1e6 / keys:.1f} us/key in the command", flush=True)
        with file.open("rb") as lines:
            assert sum(1 for _ in lines) == keys
    if "delete" in steps:
        async with run.step("delete", keys):
            assert await client.delete_prefix("k:") == keys


async def measure(given: argparse.Namespace, kept: Path, scratch: Path, *, baseline: bool) -> None:
    if "empty" in given.steps:
        async with running(scratch / "empty", given, {}) as run, run.step("empty", 0):
            await run.members(4, await run.cluster.add_node())
    filled = kept / f"filled-{given.keys}x{given.value_bytes}"
    if not filled.exists():
        async with running(filled, given, {}) as run:
            await run.fill(given.keys)
            await run.client.wait_healthy(WAIT_S)
            await run.idle()
    work = shutil.copytree(filled, scratch / "work", ignore=shutil.ignore_patterns("*.sock", "n?.log"))
    per_node: dict[int, dict[str, str]] = {}
    async with running(work, given, per_node) as run:
        await change(run, per_node)
        if not baseline:
            await read_and_delete(run)


async def main(given: argparse.Namespace) -> None:
    with tempfile.TemporaryDirectory(prefix="streaming-") as scratch:
        kept = given.folder or Path(scratch)
        if given.baseline:
            print(f"with the nodes of {given.baseline}:", flush=True)
            with mock.patch.dict(os.environ, PYTHONPATH=str(given.baseline)):
                await measure(given, kept, Path(scratch) / "old", baseline=True)
            print("with the nodes of this version:", flush=True)
        await measure(given, kept, Path(scratch) / "new", baseline=False)


def _source(text: str) -> Path:
    if not Path(text, "agi/core/dht/server.py").is_file():
        raise argparse.ArgumentTypeError(f"the baseline must be the src directory of a checkout; got {text}")
    return Path(text).absolute()


def _steps(text: str) -> list[str]:
    if unknown := set(text.split(",")) - set(STEPS):
        raise argparse.ArgumentTypeError(f"a step must be one of {', '.join(STEPS)}; got {', '.join(sorted(unknown))}")
    return text.split(",")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--steps", type=_steps, default=STEPS, help="join includes leave; empty is a join without data")
    parser.add_argument("--baseline", type=_source, help="the src directory of an older version, to compare with")
    parser.add_argument("--folder", type=Path, help="keeps the filled cluster for later runs")
    parser.add_argument(
        "--callers", type=int, default=0, help="callers during each step, up to 100 calls a second each"
    )
    given = parser.parse_args()
    print(provenance(), flush=True)
    uvloop.run(main(given))
