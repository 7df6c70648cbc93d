"""Measures how often one contended lock changes hands, beside etcd's lock service.

    python -m bench locks [--waiters 2,16,128,1024] [--rounds 3] [--seconds 3]

Each store has three nodes with default settings that sync their writes. The waiters share up to 16 clients in this
process, and release the lock as soon as they have it. etcd's waiters call its leader, and each keeps one lease
throughout. The measurement begins once all have started. The rounds alternate, and the table has their medians.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path
from statistics import median
from typing import NamedTuple

import grpc
import uvloop
from bench.machine import provenance
from bench.peers.base import program
from bench.peers.processes import HOST
from bench.peers.systems.etcd import leader
from bench.transport import OVER_TCP
from bench.usage import cpu_s

from agi.core.dht.client import DHTClient
from agi.core.dht.local import LocalCluster
from agi.core.dht.runtime.tasks import cancel_all

CLIENTS = 16
STARTS_PER_S = 1000
WARM_S = 1.0
FIRST_LEASE = 0x80
"""Lease ids from here up to 16,383 take two bytes as a varint."""

Turn = Callable[[int], Awaitable[None]]
"""Acquires and releases the lock, for the waiter with this number."""


class Store(NamedTuple):
    turn: Turn
    pids: Sequence[int]


class Result(NamedTuple):
    per_s: float
    busiest_node_ms: float


@contextlib.asynccontextmanager
async def ours(directory: Path, waiters: int) -> AsyncIterator[Store]:
    async with contextlib.AsyncExitStack() as stack:
        cluster = await stack.enter_async_context(LocalCluster(3, directory, storage="rocksdb", settings=OVER_TCP))
        clients = [await stack.enter_async_context(DHTClient(unix=False)) for _ in range(min(waiters, CLIENTS))]
        for client in clients:
            await client.connect(cluster.addresses)

        async def turn(waiter: int) -> None:
            async with clients[waiter % CLIENTS].lock("crowd"):
                pass

        yield Store(turn, [cluster.node(number).process.pid for number in range(3)])


@contextlib.asynccontextmanager
async def etcd(directory: Path, waiters: int) -> AsyncIterator[Store]:
    """aetcd does not use the lock service, so this encodes its three requests itself."""

    def lease_field(waiter: int) -> bytes:
        lease = FIRST_LEASE + waiter
        return bytes([0x10, lease & 0x7F | 0x80, lease >> 7])

    async with contextlib.AsyncExitStack() as stack:
        servers, port = await stack.enter_async_context(leader(directory))
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.enable_http_proxy", 0)]
        channels = [grpc.aio.insecure_channel(f"{HOST}:{port}", options) for _ in range(min(waiters, CLIENTS))]
        for channel in channels:
            await stack.enter_async_context(channel)
        for waiter in range(waiters):
            await channels[0].unary_unary("/etcdserverpb.Lease/LeaseGrant")(b"\x08\x7f" + lease_field(waiter))  # 127 s
        locks = [channel.unary_unary("/v3lockpb.Lock/Lock") for channel in channels]
        unlocks = [channel.unary_unary("/v3lockpb.Lock/Unlock") for channel in channels]

        async def turn(waiter: int) -> None:
            key = b"crowd/%x" % (FIRST_LEASE + waiter)
            reply = await locks[waiter % CLIENTS](b"\x0a\x05crowd" + lease_field(waiter))
            assert reply.endswith(key), reply
            await unlocks[waiter % CLIENTS](bytes([0x0A, len(key)]) + key)

        yield Store(turn, servers.pids)


async def measure(store: Store, waiters: int, seconds: float) -> Result:
    turns = 0

    async def take_turns(waiter: int) -> None:
        nonlocal turns
        await asyncio.sleep(waiter / STARTS_PER_S)
        while True:
            await store.turn(waiter)
            turns += 1

    tasks = [asyncio.create_task(take_turns(waiter)) for waiter in range(waiters)]
    try:
        await asyncio.sleep(waiters / STARTS_PER_S + WARM_S)
        turns = 0
        cpu_before = [cpu_s(pid) for pid in store.pids]
        began = time.perf_counter()
        failed, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        for task in failed:
            task.result()
        busiest_s = max(cpu_s(pid) - before for pid, before in zip(store.pids, cpu_before, strict=True))
        return Result(turns / (time.perf_counter() - began), 1000 * busiest_s / turns)
    finally:
        await cancel_all(tasks)


async def cells_of(waiters: int, rounds: int, seconds: float) -> list[str]:
    results: dict[object, list[Result]] = {ours: [], etcd: []}
    for _ in range(rounds):
        for start in (ours, etcd):
            with tempfile.TemporaryDirectory() as directory:
                async with start(Path(directory), waiters) as store:
                    results[start].append(await measure(store, waiters, seconds))

    cells = [f"{waiters:,}"]
    for found in results.values():
        rates = [each.per_s for each in found]
        cells.append(f"{median(rates):.0f} ({min(rates):.0f} to {max(rates):.0f})")
        cells.append(f"{median(each.busiest_node_ms for each in found):.1f}")
    return cells


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--waiters", default="2,16,128,1024")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3)
    given = parser.parse_args()
    if program("etcd") is None:
        raise SystemExit("this benchmark needs etcd: run `make system-packages FOR=peers`")

    print("| waiters | handovers a second | CPU time of the busiest node, ms | etcd: handovers | CPU time, ms |")
    print("| --- | --- | --- | --- | --- |")
    for waiters in map(int, given.waiters.split(",")):
        cells = uvloop.run(cells_of(waiters, given.rounds, given.seconds))
        print(f"| {' | '.join(cells)} |", flush=True)
    print(provenance())


if __name__ == "__main__":
    main()
