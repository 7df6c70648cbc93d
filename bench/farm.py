"""A task farm on real processes, beside Dask's scheduler: python -m bench farm

Four worker processes run coroutines that only sleep, so the farm itself is the limit. A job takes as long as allows
4,096 a second. The time runs from the first submission to the last completion, and the workers are warmed up before.
In batches, a job has eight items, and takes eight times as long. Three nodes sync each step of a job to disk, whereas
Dask keeps nothing on disk.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from importlib import metadata
from typing import TypeAlias

from bench import pages
from bench.machine import provenance
from bench.transport import OVER_TCP

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

PROCESSES = 4
POSSIBLE_PER_S = 4096
BODY = bytes(100)
BATCH = 8
POLL_S = 0.05
RUN_S_MAX = 300.0

KINDS = {"without results": (False, 1), "with results": (True, 1), "with results, in batches of eight": (True, BATCH)}
"""Whether each kind of run fetches results, and how many items its jobs have."""

Farm: TypeAlias = Callable[[list[bytes], bool], Awaitable[None]]
"""Runs a job for each body, with or without fetching their results."""


async def job(item_s: float, body: bytes) -> bytes:
    await asyncio.sleep(item_s * len(body) / len(BODY))
    return body


async def work(address: str, in_flight: int) -> None:
    async with DHTClient.open(address) as client:
        print("started", flush=True)
        await client.queue("farm").work(partial(job, in_flight / POSSIBLE_PER_S), concurrency=in_flight // PROCESSES)


@contextlib.asynccontextmanager
async def our_farm(in_flight: int) -> AsyncIterator[Farm]:
    async def run(bodies: list[bytes], with_results: bool) -> None:
        if with_results:
            results = [result async for result in queue.map(bodies, buffersize=max(1024, 2 * in_flight))]
            assert results == bodies
            return
        target = (await queue.status()).done + len(bodies)
        await queue.add_many(bodies)
        while (await queue.status()).done < target:  # noqa: ASYNC110  # Other processes do the work.
            await asyncio.sleep(POLL_S)

    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(3, settings=OVER_TCP))
        client = await stack.enter_async_context(DHTClient.open(cluster.addresses))
        queue = client.queue("farm")
        command = [sys.executable, "-m", "bench.farm", "--work", cluster.addresses[0], "--in-flight", str(in_flight)]
        for _ in range(PROCESSES):
            worker = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
            stack.push_async_callback(worker.wait)
            stack.callback(worker.kill)
            await worker.stdout.readline()
        yield run


@contextlib.asynccontextmanager
async def dask_farm(in_flight: int) -> AsyncIterator[Farm]:
    import distributed

    async def run(bodies: list[bytes], with_results: bool) -> None:
        futures = client.map(job, [in_flight / POSSIBLE_PER_S] * len(bodies), bodies, pure=False)
        if with_results:
            assert await client.gather(futures) == bodies
        else:
            await distributed.wait(futures)

    options = {"n_workers": PROCESSES, "threads_per_worker": in_flight // PROCESSES, "silence_logs": "ERROR"}
    async with (
        distributed.LocalCluster(
            host="127.0.0.1", dashboard_address="127.0.0.1:0", asynchronous=True, **options
        ) as dask,
        distributed.Client(dask, asynchronous=True) as client,
    ):
        yield run


async def compare(sizes: list[int], jobs: int, rounds: int) -> str:
    farms = {"job queue": our_farm, f"Dask {metadata.version('distributed')}": dask_farm}
    rates: defaultdict[str, defaultdict[int, list[float]]] = defaultdict(lambda: defaultdict(list))
    for in_flight in sizes * rounds:
        for name, start in farms.items():
            async with asyncio.timeout(RUN_S_MAX), start(in_flight) as run:
                await run([BODY] * in_flight, False)
                for kind, (with_results, items) in KINDS.items():
                    began = time.monotonic()
                    await run([BODY * items] * jobs, with_results)
                    rates[f"{name}, {kind}"][in_flight].append(jobs * items / (time.monotonic() - began))

    head = ["items per second: median (range)", *(f"{size:,} in flight" for size in sizes)]
    return pages.table(head, [[row, *map(pages.with_range, cells.values())] for row, cells in rates.items()])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--in-flight", default="32,1024", help=f"multiples of {PROCESSES}")
    parser.add_argument("--jobs", type=int, default=5000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--work", help=argparse.SUPPRESS)
    pages.add_option(parser)
    given = parser.parse_args()
    sizes = [int(size) for size in given.in_flight.split(",")]
    if any(size <= 0 or size % PROCESSES for size in sizes):
        parser.error(f"--in-flight must have positive multiples of {PROCESSES}; got {given.in_flight}")
    if given.work:
        asyncio.run(work(given.work, sizes[0]))
        return

    print(provenance(), flush=True)
    table = asyncio.run(compare(sizes, given.jobs, given.rounds))
    print(table)
    if given.docs:
        pages.write(given.docs, "farm", table)


if __name__ == "__main__":
    main()
