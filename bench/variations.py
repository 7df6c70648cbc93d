"""Measures the CPU time of gets and puts across ordinary variations, to find the ones that leave the fast path.

    python -m bench variations [--rounds 5] [--seconds 0.1] [--only TTL,TLS] [--docs ROOT]

A cell is the CPU time of the client and all nodes per call. Each variation alternates with the plain case (three nodes
on RocksDB, TCP, 100-byte values), because the speed of a machine drifts. Each sample takes a fixed time, so a run takes
about two minutes even on a slow disk. Linux only.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

import uvloop
from bench import pages
from bench.machine import provenance
from bench.transport import OVER_TCP
from bench.usage import cpu_s

from agi.core.dht import DHTClient, SyncDHTClient, Transaction
from agi.core.dht.local import LocalCluster
from agi.core.dht.local_mode.lock_files import listener

VALUE = bytes(range(100))
KEYS = 256
CALLERS = {"blocking": 0, "1 asyncio caller": 1, "32 asyncio callers": 32}
COLUMNS = list(itertools.product(("get", "put"), CALLERS))
_fresh = itertools.count()


@dataclass(frozen=True)
class Case:
    """A store and the keys to use. Without `keys`, every call uses a key that does not exist."""

    blocking: SyncDHTClient
    client: DHTClient
    pids: list[int]
    keys: list[str]
    ttl_s: float | None = None

    async def cost_us(self, operation: str, callers: str, seconds: float) -> float:
        tasks = CALLERS[callers]
        keys = itertools.cycle(self.keys) if self.keys else (f"bench:new:{number}" for number in _fresh)
        client: Any = self.client if tasks else self.blocking
        call = client.get if operation == "get" else partial(client.put, value=VALUE, ttl_seconds=self.ttl_s)

        def turns() -> Iterator[str]:
            until = time.monotonic() + seconds
            yield next(keys)
            while time.monotonic() < until:
                yield next(keys)

        async def caller() -> list[object]:
            return [await call(key) for key in turns()]

        began = cpu_s(os.getpid(), *self.pids)
        if tasks:
            results = [*itertools.chain(*await asyncio.gather(*(caller() for _ in range(tasks))))]
        else:
            results = await asyncio.to_thread(lambda: [call(key) for key in turns()])
        used_s = cpu_s(os.getpid(), *self.pids) - began
        if operation == "get" and set(results) != {VALUE if self.keys else None}:
            raise AssertionError("a get returned a wrong value")
        return used_s / len(results) * 1e6


def _keys(name: str) -> list[str]:
    return [f"bench:{name}:{number}" for number in range(KEYS)]


async def _command(*words: object) -> None:
    command = [sys.executable, "-m", "agi.core.dht.cli", *map(str, words)]
    await asyncio.to_thread(subprocess.run, command, check=True, capture_output=True, timeout=60)


@asynccontextmanager
async def _connected(place: str, pids: Callable[[], list[int]], **settings: Any) -> AsyncIterator[Case]:
    async with await DHTClient.open(place, timeout=30, **settings) as client:
        with await asyncio.to_thread(SyncDHTClient.open, place, timeout=30, **settings) as blocking:
            await client.put_many(dict.fromkeys(_keys("plain"), VALUE))
            yield Case(blocking, client, pids(), _keys("plain"))


@asynccontextmanager
async def cluster(
    nodes: int = 3, *, down: bool = False, role: str = "", encrypted: bool = False
) -> AsyncIterator[Case]:
    """Starts a cluster. With a `role` it uses TLS, and the role "agent" is restricted to the benchmark's keys."""
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        settings = dict(OVER_TCP)
        certs = directory / "certs"
        if encrypted:
            await _command("key-file", directory / "key")
            settings["storage.key_file"] = str(directory / "key")
        if role:
            settings["security.certs"] = str(certs)
        admin = certs / "admin.pem" if role else None
        running = await stack.enter_async_context(LocalCluster(nodes, directory, settings=settings, identity=admin))
        place = ",".join(running.addresses)
        options = dict[str, Any](unix=False)
        if role == "agent":
            permissions = "--read", "bench:", "--write", "bench:"
            await _command("access", "set", role, *permissions, "--connect", place, "--identity", admin)
        if role:
            await _command("certs", "user", "ann", "--role", role, "--certs", certs)
            options["identity"] = certs / "ann.pem"
        if down:
            await running.kill(0)
        pids = [node.process.pid for node in running.nodes if node is not None and node.alive]
        yield await stack.enter_async_context(_connected(place, lambda: pids, **options))


@asynccontextmanager
async def local_mode() -> AsyncIterator[Case]:
    with tempfile.TemporaryDirectory() as directory:
        async with _connected(directory, lambda: [listener(directory)]) as case:
            yield case


@asynccontextmanager
async def written(
    plain: Case, name: str, write: Callable[[str], Awaitable[object]], ttl_s: float | None = None
) -> AsyncIterator[Case]:
    await asyncio.gather(*map(write, _keys(name)))
    yield replace(plain, keys=_keys(name), ttl_s=ttl_s)


@asynccontextmanager
async def absent(plain: Case) -> AsyncIterator[Case]:
    yield replace(plain, keys=[])


@asynccontextmanager
async def watched() -> AsyncIterator[Case]:
    """Uses a cluster of its own, so that the watch costs the plain case nothing."""
    async with cluster() as case, case.client.watch(prefix="bench:") as watch:

        async def follow() -> None:
            async for _ in watch:
                pass

        following = asyncio.create_task(follow())
        yield case
        if not following.cancel():
            following.result()


def variations(plain: Case) -> dict[str, Callable[[], AbstractAsyncContextManager[Case]]]:
    put = partial(plain.client.put, value=VALUE)

    async def write_pair(key: str, tx: Transaction) -> None:
        tx.put(key, VALUE)
        tx.put(f"{key}:other", VALUE)

    return {
        "plain": partial(written, plain, "control", put),
        "TTL": partial(written, plain, "ttl", partial(put, ttl_seconds=3600), 3600),
        "absent key": partial(absent, plain),
        "after a conditional write": partial(written, plain, "conditional", partial(put, if_absent=True)),
        "after a transaction": partial(
            written, plain, "tx", lambda key: plain.client.transact(partial(write_pair, key))
        ),
        "TLS": partial(cluster, role="writer"),
        "TLS and a restricted role": partial(cluster, role="agent"),
        "encryption at rest": partial(cluster, encrypted=True),
        "an active watch": watched,
        "five nodes": partial(cluster, 5),
        "one node down": partial(cluster, down=True),
        "local mode": local_mode,
    }


async def compare(plain: Case, case: Case, rounds: int, seconds: float, *, is_absolute: bool) -> list[str]:
    cells = []
    for column in COLUMNS:
        pairs = [
            (await plain.cost_us(*column, seconds), await case.cost_us(*column, seconds)) for _ in range(rounds + 1)
        ]
        del pairs[0]  # The first round opens connections.
        if is_absolute:
            cells.append(f"{median(us for _, us in pairs):.0f} us")
        else:  # The machine's speed drifts between rows, so their times cannot be compared.
            cells.append(f"{median(us / base for base, us in pairs):.1f}")
    return cells


async def measure(rounds: int, seconds: float, only: list[str]) -> str:
    rows = []
    async with cluster() as plain:
        known = variations(plain)
        if unknown := set(only) - set(known):
            raise SystemExit(f"--only must name some of {list(known)}; got {sorted(unknown)}")
        for name in only or known:
            async with known[name]() as case:
                rows.append([name, *await compare(plain, case, rounds, seconds, is_absolute=name == "plain")])
            print(*rows[-1], sep="  ", file=sys.stderr)
    return pages.table(["CPU time per call, relative to plain", *map(", ".join, COLUMNS)], rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.split("\n", 1)[0])
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--seconds", type=float, default=0.1, help="the length of one sample")
    parser.add_argument("--only", type=lambda text: text.split(","), default=[], help="the rows to measure")
    pages.add_option(parser)
    given = parser.parse_args()
    if min(given.rounds, given.seconds) <= 0:
        parser.error(f"--rounds and --seconds must be positive; got {given.rounds} and {given.seconds}")
    text = uvloop.run(measure(given.rounds, given.seconds, given.only))
    print(text, provenance(), sep="\n")
    if given.docs:
        pages.write(given.docs, "variations", text)


if __name__ == "__main__":
    main()
