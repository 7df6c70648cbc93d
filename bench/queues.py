"""Measures job queue throughput, compared with a Redis list (BLMOVE).

    python -m bench queues [--workers 1,8,32] [--seconds 5] [--json FILE]
    python -m bench queues --waiting 1000,1000000

The second form reports the CPU time per job, for the nodes and the worker together, with a backlog of that many jobs.

Jobs have 100 bytes and do no work, and each worker runs one at a time. Our queue has three RocksDB nodes. Redis is a
single server that syncs each write, like the nodes. Its workers move a job to their own list and delete it there, so
that a crashed worker's jobs could be recovered. Workers share a few processes. Redis is skipped if it is not installed.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import json
import os
import select
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from bench import pages
from bench.machine import provenance
from bench.redis_server import redis_server
from bench.transport import OVER_TCP
from bench.usage import cpu_s

from agi.core.dht import DHTClient
from agi.core.dht.local import LocalCluster

JOB = b"x" * 100
WAITING = 60_000
PROCESSES = 4
START_TIMEOUT_S = 60.0
WARM_S = 1.5
MEASURED = 2000
REST_S = 10.0


# --- in the processes of workers


async def dht_workers(address: str, count: int) -> None:
    async def nothing(_: bytes) -> None: ...

    async with asyncio.TaskGroup() as group:
        for _ in range(count):
            client = await DHTClient.open(address)
            group.create_task(client.queue("bench").work(nothing))
        print("started", flush=True)


async def redis_workers(address: str, count: int) -> None:
    from redis.asyncio import Redis

    async def work(number: int) -> None:
        server = Redis(port=int(address))
        own = f"own:{os.getpid()}:{number}"
        while True:
            job = await server.blmove("jobs", own, 0, "LEFT", "RIGHT")
            await server.lrem(own, 1, job)

    print("started", flush=True)
    await asyncio.gather(*map(work, range(count)))


# --- the measurement


@contextmanager
def workers(kind: str, address: str, count: int) -> Iterator[None]:
    processes = min(count, PROCESSES)
    shares = [count // processes + (place < count % processes) for place in range(processes)]
    started = [
        subprocess.Popen(
            [sys.executable, "-m", "bench.queues", "--as", kind, address, str(share)],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        )
        for share in shares
    ]
    try:
        for process in started:  # Otherwise the measurement could begin while most workers are still connecting.
            if not select.select([process.stdout], [], [], START_TIMEOUT_S)[0] or not process.stdout.readline():
                raise RuntimeError(f"the {kind} workers must start within {START_TIMEOUT_S:g} s")
        yield
    finally:
        for process in started:
            process.kill()
            process.communicate()


async def rate(done: Callable[[], Awaitable[int]], seconds: float) -> float:
    """Returns the number of jobs completed per second, once the workers have started and warmed up. `done`
    counts up from minus the number of jobs."""
    before = await done()
    async with asyncio.timeout(START_TIMEOUT_S):
        while await done() == before:  # noqa: ASYNC110  # Other processes do the work.
            await asyncio.sleep(0.1)
    await asyncio.sleep(WARM_S)
    first = await done()
    began = time.monotonic()
    await asyncio.sleep(seconds)
    last = await done()
    if last == 0:
        raise RuntimeError(f"jobs must be waiting until the end of the measurement; none was left after {seconds:g} s")
    return round((last - first) / (time.monotonic() - began), 1)


async def of_queue(count: int, seconds: float) -> float:
    with tempfile.TemporaryDirectory() as directory:
        async with LocalCluster(3, Path(directory), settings=OVER_TCP) as nodes:
            client = await DHTClient.open(",".join(nodes.addresses))
            queue = client.queue("bench")
            await queue.add_many([JOB] * WAITING)

            async def done() -> int:
                return (await queue.status()).done - WAITING

            with workers("dht", ",".join(nodes.addresses), count):
                found = await rate(done, seconds)
            await client.close()
    return found


async def cpu_ms(waiting: int) -> float:
    """Returns the CPU time per job, from claim to acknowledgement, for one sequential worker. The nodes' idle CPU use
    is subtracted."""
    with tempfile.TemporaryDirectory() as directory:
        async with LocalCluster(3, Path(directory), settings=OVER_TCP) as nodes:
            client = await DHTClient.open(",".join(nodes.addresses))
            queue = client.queue("bench")
            await queue.add_many(itertools.repeat(JOB, waiting + 2 * MEASURED))
            await asyncio.sleep(REST_S)  # Let the stores compact the added jobs.
            pids = [os.getpid(), *(nodes.node(number).process.pid for number in range(3))]
            at_rest = cpu_s(*pids)
            await asyncio.sleep(REST_S)
            at_rest = (cpu_s(*pids) - at_rest) / REST_S
            done = 0
            half = asyncio.Event()
            end = asyncio.Event()

            async def count(_: bytes) -> None:
                nonlocal done
                done += 1
                if done % MEASURED == 0:
                    (end if half.is_set() else half).set()

            working = asyncio.create_task(queue.work(count))
            await half.wait()
            before = cpu_s(*pids)
            began = time.monotonic()
            await end.wait()
            found = cpu_s(*pids) - before - at_rest * (time.monotonic() - began)
            working.cancel()
            await client.close()
    return round(1000 * found / MEASURED, 2)


async def of_redis(count: int, seconds: float) -> float:
    from redis.asyncio import Redis

    with redis_server() as (port, _):
        server = Redis(port=port)
        for _ in range(0, 4 * WAITING, 1000):
            await server.rpush("jobs", *[JOB] * 1000)

        async def done() -> int:
            return -int(await server.llen("jobs"))

        with workers("redis", str(port), count):
            found = await rate(done, seconds)
        await server.aclose()
    return found


async def main(counts: list[int], seconds: float) -> dict[str, dict[int, float]]:
    kinds: dict[str, Callable[[int, float], Awaitable[float]]] = {"job queue": of_queue}
    if shutil.which("redis-server"):
        kinds["Redis list with `BLMOVE` and `LREM`"] = of_redis
    found: dict[str, dict[int, float]] = {}
    for name, measure in kinds.items():
        found[name] = {}
        for count in counts:
            found[name][count] = await measure(count, seconds)
            print(f"{name}, {count} workers: {found[name][count]:,.0f} jobs a second", flush=True)
    return found


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__.split("\n")[0])
    parser.add_argument("--workers", default="1,8,32", help="numbers of workers")
    parser.add_argument("--seconds", type=float, default=5.0)
    parser.add_argument("--json", type=Path)
    parser.add_argument("--waiting", help="report the CPU time per job with these backlog sizes")
    parser.add_argument("--as", dest="role", nargs=3, help=argparse.SUPPRESS)
    pages.add_option(parser)
    given: Any = parser.parse_args()
    if given.role:
        kind, address, count = given.role
        asyncio.run((dht_workers if kind == "dht" else redis_workers)(address, int(count)))
    elif given.waiting:
        print(provenance(), flush=True)
        for waiting in map(int, given.waiting.split(",")):
            print(f"{waiting:,} jobs wait: {asyncio.run(cpu_ms(waiting))} ms of CPU a job", flush=True)
    else:
        print(provenance(), flush=True)
        result = asyncio.run(main([int(count) for count in given.workers.split(",")], given.seconds))
        if given.json:
            given.json.write_text(json.dumps(result, indent=1) + "\n")
        if given.docs:
            rows = [[name, *map(pages.rounded, rates.values())] for name, rates in result.items()]
            pages.write(
                given.docs, "queues", pages.table(["jobs per second, by workers", *given.workers.split(",")], rows)
            )
