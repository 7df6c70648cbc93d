"""Measures the latency and CPU cost of delivering a change to many watchers.

It runs three in-memory nodes, and clients in a few processes. Each client watches one prefix, like an independent
agent. The CPU times are valid on a busy machine too, but the latencies only on an idle one.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

import uvloop
from bench.machine import provenance
from bench.usage import cpu_s

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

PREFIX = "plan:"
PAUSE_S = 0.1


async def watch(clients: int, puts: int, addresses: list[str]) -> None:
    """Runs watchers, and prints each event as [put number, seconds]. All processes share a clock."""
    told: list[tuple[int, float]] = []

    async def one() -> None:
        async with DHTClient() as client:
            async with turns:
                await client.connect(addresses, timeout=60)
            async with client.watch(prefix=PREFIX) as watch:
                while not (await watch.next()).complete:
                    pass
                ready.release()
                number = 0
                while number < puts - 1:
                    event = await watch.next(60)
                    number, sent = map(float, (event.value or b"").split()[:2])
                    told.append((int(number), time.monotonic() - sent))

    ready = asyncio.Semaphore(0)
    turns = asyncio.Semaphore(1)
    async with asyncio.TaskGroup() as group:
        for _ in range(clients):
            group.create_task(one())
        for _ in range(clients):
            await ready.acquire()
        await asyncio.sleep(2)
        begun = time.process_time()
        await asyncio.sleep(puts * PAUSE_S)
        idle_s = time.process_time() - begun
        begun = time.process_time()
        print("ready", flush=True)
    print(json.dumps({"told": told, "cpu_s": time.process_time() - begun - idle_s}), flush=True)


async def main(watchers: int, processes: int, puts: int) -> None:
    with TemporaryDirectory(prefix="agi-dht-bench-") as directory:
        async with LocalCluster(3, Path(directory), storage="memory") as cluster, DHTClient() as client:
            await client.connect(cluster.addresses)
            each = watchers // processes
            programs = [
                await asyncio.create_subprocess_exec(
                    sys.executable, "-m", "bench.watching", "--watch", str(each), str(puts), *cluster.addresses,
                    stdout=asyncio.subprocess.PIPE, limit=1 << 26,
                )
                for _ in range(processes)
            ]  # fmt: skip
            for program in programs:
                assert program.stdout is not None
                assert await program.stdout.readline() == b"ready\n"
            nodes = [cluster.node(i).process.pid for i in range(3)]
            before = [cpu_s(pid) for pid in nodes]
            began = time.monotonic()
            for number in range(puts):
                sent = time.monotonic()
                await client.put(f"{PREFIX}{number % 7}", b"%d %.9f " % (number, sent) + b"x" * 100)
                await asyncio.sleep(PAUSE_S)
            spent = [cpu_s(pid) - since for pid, since in zip(nodes, before, strict=True)]
            reports = [json.loads((await program.communicate())[0]) for program in programs]
    last = [0.0] * puts
    for report in reports:
        for number, delay in report["told"]:
            last[number] = max(last[number], delay)
    events = puts * each * processes
    last.sort()
    half, late = (last[int(puts * part)] * 1e3 for part in (0.5, 0.99))
    print(f"{each * processes} watchers, {puts} puts in {time.monotonic() - began:.0f} s")
    print(f"The last watcher had a change after {half:.1f} ms (median), {late:.1f} ms (p99)")
    at_nodes = sum(spent)
    at_clients = sum(report["cpu_s"] for report in reports)
    node_us = at_nodes / events * 1e6
    client_us = at_clients / events * 1e6
    print(f"CPU time of an event: {node_us:.0f} us at the nodes, {client_us:.0f} us at its client")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--watch"]:
        uvloop.run(watch(int(sys.argv[2]), int(sys.argv[3]), sys.argv[4:]))
    else:
        parser = argparse.ArgumentParser(description=__doc__)
        parser.add_argument("--watchers", type=int, default=100)
        parser.add_argument("--processes", type=int, default=4)
        parser.add_argument("--puts", type=int, default=200)
        given = parser.parse_args()
        print(provenance(), flush=True)
        uvloop.run(main(given.watchers, given.processes, given.puts))
