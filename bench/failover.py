"""Failed calls and the longest pause when one of three nodes is killed, hangs or restarts, beside etcd.

The victim is the worst one: etcd's leader, and the node that coordinates our consensus rounds. Both stores have default
settings, and sync their writes. etcd's callers use the two other nodes from the start, and retry after 0.25 s.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import itertools
import signal
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Any

from bench import pages
from bench.machine import provenance
from bench.peers.processes import HOST
from bench.peers.systems.etcd import leader
from bench.transport import OVER_TCP

from agi.core.dht import DHTClient, DHTError
from agi.core.dht.client.api.base import core_of
from agi.core.dht.local import LocalCluster

Call = Callable[[int], Awaitable[object]]
Setup = tuple[list[Call], Callable[[], Awaitable[object]]]
"""A reader and two writers for each client, and what makes the node fail."""

FAULTS = {"is killed": signal.SIGKILL, "hangs": signal.SIGSTOP, "restarts": signal.SIGTERM}
CLIENTS = 2
THINK_S = 0.005
BEFORE_S = 1.0
ETCD_ATTEMPT_S = 0.25
ETCD_CALL_S = 10.0


@contextlib.asynccontextmanager
async def ours(fault: int) -> AsyncIterator[Setup]:
    cluster = LocalCluster(3, storage="rocksdb", settings=OVER_TCP)
    async with contextlib.AsyncExitStack() as stack:
        await stack.enter_async_context(cluster)
        clients = [await stack.enter_async_context(DHTClient.open(cluster.addresses)) for _ in range(CLIENTS)]
        decider = core_of(clients[0]).live().cluster.decider(b"counter:0")
        assert decider is not None
        victim = int(decider.node_id.removeprefix("n"))

        async def fail() -> None:
            if fault == signal.SIGTERM:
                await cluster.stop_node(victim)
                await cluster.start_node(victim)
            elif fault == signal.SIGSTOP:
                cluster.pause(victim)
                stack.push_async_callback(cluster.kill, victim)
            else:
                await cluster.kill(victim)

        yield [call for each in enumerate(clients) for call in _our_calls(*each)], fail


def _our_calls(number: int, client: DHTClient) -> list[Call]:
    return [
        lambda _: client.get(f"key:{number}"),
        lambda step: client.put(f"key:{number}", b"%d" % step),
        lambda _: client.incr(f"counter:{number}"),
    ]


@contextlib.asynccontextmanager
async def etcd(fault: int) -> AsyncIterator[Setup]:
    import aetcd

    async with contextlib.AsyncExitStack() as stack:
        servers, port = await stack.enter_async_context(
            leader(Path(stack.enter_context(tempfile.TemporaryDirectory())))
        )
        async with aetcd.Client(HOST, port) as first:
            ports = {int(each.client_urls[0].rpartition(":")[2]) async for each in first.members()} - {port}
        clients = [await stack.enter_async_context(aetcd.Client(HOST, each, timeout=ETCD_ATTEMPT_S)) for each in ports]
        victim = servers.name_of(f"http://{HOST}:{port}")

        async def fail() -> None:
            await servers.restart(victim) if fault == signal.SIGTERM else servers.send_signal(victim, fault)
            if fault == signal.SIGSTOP:
                stack.callback(servers.send_signal, victim, signal.SIGKILL)

        async def retrying(call: Call, step: int) -> object:
            async with asyncio.timeout(ETCD_CALL_S):
                while True:
                    with contextlib.suppress(aetcd.exceptions.ClientError):
                        return await call(step)
                    await asyncio.sleep(THINK_S)

        yield [partial(retrying, call) for each in enumerate(clients) for call in _etcd_calls(*each)], fail


def _etcd_calls(number: int, client: Any) -> list[Call]:
    """Each key has one writer, and the increment is conditional on its version, so all can be retried."""
    key = b"key:%d" % number
    counter = b"counter:%d" % number
    tx = client.transactions
    return [
        lambda _: client.get(key),
        lambda step: client.put(key, b"%d" % step),
        lambda step: client.transaction([tx.version(counter) == step], [tx.put(counter, b"%d" % (step + 1))], []),
    ]


async def measure(
    system: contextlib.AbstractAsyncContextManager[Setup], seconds: float
) -> tuple[int, int, float, float]:
    """Returns the number of calls, how many have failed, and the longest time without success of a read and a write."""
    made = 0
    failed = 0
    pauses = [0.0, 0.0]

    async def keep_calling(call: Call, is_write: bool, until: float) -> None:
        nonlocal made, failed
        succeeded_at = time.monotonic()
        steps = itertools.count()
        while time.monotonic() < until:
            made = made + 1
            before = succeeded_at
            try:
                await call(next(steps))
                succeeded_at = time.monotonic()
            except (DHTError, TimeoutError):
                failed += 1
            pauses[is_write] = max(pauses[is_write], time.monotonic() - before)
            await asyncio.sleep(THINK_S)

    async with system as (calls, fail), asyncio.TaskGroup() as group:
        for number, call in enumerate(calls):
            group.create_task(keep_calling(call, number % 3 > 0, time.monotonic() + BEFORE_S + seconds))
        await asyncio.sleep(BEFORE_S)
        await fail()
    return made, failed, pauses[0], pauses[1]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=4.0, help="how long to go on after the fault")
    pages.add_option(parser)
    options = parser.parse_args()

    version = subprocess.check_output(["etcd", "--version"], text=True, timeout=30).split()[2]
    titles = {ours: "this store", etcd: f"etcd {version}"}
    rows = []
    for name, fault in FAULTS.items():
        rounds = defaultdict(list)
        for system in [ours, etcd] * options.rounds:
            rounds[system].append(asyncio.run(measure(system(fault), options.seconds)))
        for system, results in rounds.items():
            made, failed, reads, writes = zip(*results, strict=True)
            failures = f"{sum(failed)} of {sum(made):,}"
            rows.append([name, titles[system], failures, pages.with_range(reads), pages.with_range(writes)])

    head = ("one node of three", "store", "failed calls", "longest read, s", "longest write, s")
    table = pages.table(head, rows)
    print(table)
    print(provenance())
    if options.docs:
        pages.write(options.docs, "failover", table)


if __name__ == "__main__":
    main()
