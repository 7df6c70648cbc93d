"""Measures separate clients, as in a batch job, beside etcd and Redis Cluster.

Each client has its own connections and makes one call at a time, so no client can batch. The clients are spread over
several processes. The stores take turns in each round, every read is verified, and any error ends the run.

    python -m bench clients [--clients 32,256] [--peers ours-group,etcd] [--reads 0.5]
"""

from __future__ import annotations

import argparse
import asyncio
import multiprocessing
import random
import tempfile
import time
from collections import defaultdict
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path
from statistics import median
from threading import Barrier
from typing import NamedTuple

from bench import pages
from bench.machine import provenance
from bench.peers.base import Calls, Connect, PeerFailed, Running, missing
from bench.peers.processes import cost
from bench.peers.systems import PEERS

from agi.core.dht import system

PROCESSES = 4
KEYS = [f"key:{number}" for number in range(10_000)]
VALUE = bytes(100)
WARM_S = 0.5
WAIT_S = 120.0
TITLES = {
    "ours-group": "this store",
    "etcd": "etcd, aetcd",
    "etcd-rust": "etcd, etcd-client-py",
    "redis-cluster-glide-always": "Redis Cluster with fsync, valkey-glide",
    "redis-cluster-always": "Redis Cluster with fsync, redis-py",
}
"""The default peers, with their titles in the documentation."""


class Load(NamedTuple):
    clients: int
    reads: float
    seconds: float


class Rate(NamedTuple):
    ops_per_s: float
    server_cpu_us: float


async def _call(calls: Calls, reads: float, until: float, rng: random.Random) -> int:
    assert calls.put is not None
    count = 0
    while time.monotonic() < until:
        key = rng.choice(KEYS)
        if rng.random() >= reads:
            await calls.put(key, VALUE)
        elif await calls.get(key) != VALUE:
            raise PeerFailed(f"{key} must have the value that was stored")
        count += 1
    return count


def _process(connect: Connect, load: Load, number: int, barrier: Barrier) -> int:
    async def run() -> int:
        rng = random.Random(number)
        async with AsyncExitStack() as stack:
            clients = [await stack.enter_async_context(connect()) for _ in range(number, load.clients, PROCESSES)]
            for seconds in (WARM_S, load.seconds):
                until = time.monotonic() + seconds
                counts = await asyncio.gather(*(_call(calls, load.reads, until, rng) for calls in clients))
                await asyncio.to_thread(barrier.wait, WAIT_S)
                await asyncio.to_thread(barrier.wait, WAIT_S)  # The servers' CPU time is read in between.
        return sum(counts)

    try:
        return system.run(run())
    except BaseException:
        barrier.abort()
        raise


def measure(running: Running, load: Load) -> Rate:
    if running.connect is None:
        raise PeerFailed("this peer cannot connect further clients")
    context = multiprocessing.get_context("spawn")
    with context.Manager() as manager, ProcessPoolExecutor(PROCESSES, context) as pool:
        barrier = manager.Barrier(PROCESSES + 1)
        counts = [pool.submit(_process, running.connect, load, number, barrier) for number in range(PROCESSES)]
        try:
            barrier.wait(WAIT_S)
            before = cost(running.pids)
            began = time.monotonic()
            barrier.wait(WAIT_S)
            barrier.wait(WAIT_S)
            took_s = time.monotonic() - began
            cpu_s = cost(running.pids).cpu_s - before.cpu_s
            barrier.wait(WAIT_S)
        finally:
            calls = sum(count.result(WAIT_S) for count in counts)  # It raises a client's error.
    return Rate(calls / took_s, 1e6 * cpu_s / calls)


async def compare(names: list[str], loads: list[Load], rounds: int) -> dict[tuple[str, int], list[Rate]]:
    """Returns the rate of each round, by peer and number of clients."""
    peers = {peer.facts.name: peer for peer in PEERS}
    rates = defaultdict(list)
    for name in names * rounds:
        if why := missing(peers[name].facts):
            raise PeerFailed(why)
        with tempfile.TemporaryDirectory() as directory:
            async with peers[name].running(Path(directory)) as running:
                assert running.calls.put_many is not None
                for first in range(0, len(KEYS), 1000):
                    await running.calls.put_many(dict.fromkeys(KEYS[first : first + 1000], VALUE))
                for load in loads:
                    rates[name, load.clients].append(await asyncio.to_thread(measure, running, load))
    return rates


def _cells(rounds: list[Rate]) -> list[str]:
    ops_per_s, server_cpu_us = zip(*rounds, strict=True)
    return [pages.with_range(ops_per_s), pages.two_digits(median(server_cpu_us))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--clients", default="32,256")
    parser.add_argument("--peers", default=",".join(TITLES))
    parser.add_argument("--reads", type=float, default=0.5, help="the share of the calls that are reads")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=3.0)
    pages.add_option(parser)
    options = parser.parse_args()
    names = options.peers.split(",")
    counts = [int(count) for count in options.clients.split(",")]
    loads = [Load(count, options.reads, options.seconds) for count in counts]
    rates = asyncio.run(compare(names, loads, options.rounds))

    titles = {peer.facts.name: peer.facts.title for peer in PEERS} | TITLES
    rows = [[str(count), titles[name], *_cells(rates[name, count])] for count in counts for name in names]
    table = pages.table(["clients", "store and client", "operations per second", "server CPU us per call"], rows)
    print(provenance(), table, sep="\n")
    if options.docs:
        pages.write(options.docs, "clients", table)


if __name__ == "__main__":
    main()
