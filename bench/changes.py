"""Measures client latency during membership changes, and the cost of repair, on real processes.

    python -m bench changes [--keys 100000] [--value-bytes 1000] [--callers 16] [--json FILE]

Three RocksDB nodes (N=3, QUORUM) are loaded with data. While callers read and write:

- a fourth node joins, and leaves again
- one node is killed, and another replaces it
- all nodes get a rolling restart

Then one node misses 1% of the keys and is repaired, once on request and once automatically.

The report shows calls, errors and latency before and during each change; a new node's process uses CPU even before it
joins. It also shows each change's duration, the bytes moved relative to the new node's ideal share, the bytes that a
repair sent relative to those that differed, and the streaming rate to a new node without load.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import random
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import uvloop
from bench.machine import provenance

from agi.core.dht.cli.loadgen import Load, preload
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.latency import quantile_ms

CALM_S = 8.0
WAIT_S = 600.0
DIVERGENT = 0.01
YOUNG_S = 6.0
"""Longer than a request's deadline. Younger records may still be in flight, so repair ignores them."""
RECORD_HEADER = 40
PHASES = (
    "before",
    "start",
    "join",
    "four nodes",
    "leave",
    "after",
    "kill",
    "replace",
    "replaced",
    "rolling restart",
)


class Callers:
    """Concurrent read and write loops. `cut` returns the statistics since its last call."""

    def __init__(self, client: DHTClient, load: Load, count: int) -> None:
        self._client = client
        self._load = load
        self._latencies: list[float] = []
        self._errors: Counter[str] = Counter()
        self._since = time.perf_counter()
        self._tasks = [asyncio.create_task(self._call(number)) for number in range(count)]

    async def _call(self, number: int) -> None:
        rng = random.Random(number)
        value = rng.randbytes(self._load.value_bytes)
        while True:
            key = self._load.key(rng.randrange(self._load.keys))
            start = time.perf_counter()
            try:
                if rng.random() < 0.5:
                    await self._client.get(key)
                else:
                    await self._client.put(key, value)
            except DHTError as error:
                self._errors[type(error).__name__] += 1
            self._latencies.append(time.perf_counter() - start)

    def cut(self) -> dict[str, Any]:
        latencies = sorted(self._latencies)
        self._latencies = []
        errors = dict(self._errors)
        self._errors = Counter()
        now = time.perf_counter()
        seconds = now - self._since
        self._since = now
        return {
            "seconds": round(seconds, 2),
            "calls_per_s": round(len(latencies) / seconds),
            "errors": errors,
            "p50_ms": quantile_ms(latencies, 0.5),
            "p99_ms": quantile_ms(latencies, 0.99),
            "max_ms": quantile_ms(latencies, 1.0),
        }

    async def stop(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


async def measure(load: Load, callers: int) -> dict[str, Any]:
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory(prefix="dht-bench-") as directory:
        settings = {"repair.interval_ms": "3600000"}
        cluster = LocalCluster(3, Path(directory), settings=settings, per_node={4: {"cluster.replaces": "n2"}})
        async with cluster, DHTClient(timeout=30.0) as client:
            await client.connect(cluster.addresses)
            await preload(client, load)
            callers_ = Callers(client, load, callers)
            try:
                await asyncio.sleep(1.0)
                callers_.cut()
                await asyncio.sleep(CALM_S)
                found["before"] = callers_.cut()
                await cluster.add_node()
                found["start"] = callers_.cut()
                await _changed(client, 4)
                found["join"] = callers_.cut()
                found["join"].update(await _moved(client, load))
                await asyncio.sleep(CALM_S)
                found["four nodes"] = callers_.cut()
                await client.leave("n3")
                found["leave"] = callers_.cut()
                await asyncio.sleep(CALM_S)
                found["after"] = callers_.cut()
                await cluster.kill(2)
                await asyncio.sleep(CALM_S)  # A node can only be replaced after it is declared dead.
                found["kill"] = callers_.cut()
                await cluster.add_node()
                await _changed(client, 3, "n4")
                found["replace"] = callers_.cut()
                await asyncio.sleep(CALM_S)
                found["replaced"] = callers_.cut()
                for i in (0, 1, 4):
                    await cluster.stop_node(i)
                    await cluster.start_node(i)
                    await client.wait_healthy(WAIT_S)
                found["rolling restart"] = callers_.cut()
            finally:
                await callers_.stop()
    return found


async def _changed(client: DHTClient, count: int, newcomer: str = "") -> None:
    """Waits until the membership is stable with `count` members, including `newcomer`."""
    async with asyncio.timeout(WAIT_S):
        while True:
            with contextlib.suppress(DHTError):
                members = (await client.topology())["members"]
                names = [member["node_id"] for member in members]
                normal = all(member["state"] == "normal" for member in members)
                if len(members) == count and normal and (not newcomer or newcomer in names):
                    return
            await asyncio.sleep(0.05)


async def _moved(client: DHTClient, load: Load) -> dict[str, Any]:
    change = (await client.status())["n3"]["change"]
    record = len(load.key(0)) + RECORD_HEADER + load.value_bytes
    ideal = load.keys * record * 3 / 4
    return {
        "keys_moved": change["keys"],
        "bytes_moved": change["bytes"],
        "of_ideal_share": round(change["bytes"] / ideal, 3),
    }


async def stream(load: Load) -> dict[str, Any]:
    """Measures the streaming rate to a new node without load, from the epoch that adds it until it serves requests."""
    settings = {"repair.interval_ms": "3600000"}
    with tempfile.TemporaryDirectory(prefix="dht-bench-") as directory:
        async with LocalCluster(3, Path(directory), settings=settings) as cluster, DHTClient(timeout=30.0) as client:
            await client.connect(cluster.addresses)
            await preload(client, load)
            await asyncio.sleep(CALM_S)
            adding = asyncio.create_task(cluster.add_node())
            async with asyncio.timeout(WAIT_S):
                # There is no event to wait for.
                while not (await client.topology())["in_transition"]:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
                began = time.perf_counter()
                await _changed(client, 4)  # This may ask any node, and some learn of the change late.
                seconds = time.perf_counter() - began
            await adding
            moved = await _moved(client, load)
    return {"seconds": round(seconds, 2), "mb_per_s": round(moved["bytes_moved"] / 1e6 / seconds, 1)} | moved


async def repair(load: Load) -> dict[str, Any]:
    """Repairs n2 after it has missed some writes without hints, then once more when all replicas are equal."""
    settings = {"repair.interval_ms": "0", "hints.bytes_max_mb": "0"}
    with tempfile.TemporaryDirectory(prefix="dht-bench-") as directory:
        async with LocalCluster(3, Path(directory), settings=settings) as cluster, DHTClient(timeout=30.0) as client:
            await client.connect(cluster.addresses)
            keys = await _diverge(cluster, client, load)
            await asyncio.sleep(YOUNG_S)
            async with asyncio.timeout(WAIT_S):
                while any(  # noqa: ASYNC110  # There is no event to wait for.
                    node["repair"]["unknown_ranges"] for node in (await client.status()).values()
                ):
                    await asyncio.sleep(0.1)
            missed = len(keys) * (len(keys[0]) + RECORD_HEADER + load.value_bytes)
            began = time.perf_counter()
            first = await client.repair("n2")
            seconds = time.perf_counter() - began
            again = await client.repair("n2")
    return {
        "differing_keys": len(keys),
        "differing_bytes": missed,
        "seconds": round(seconds, 2),
        "differences_found": first["n2"]["differences"],
        "bytes": _bytes(first["n2"]),
        "of_differing_bytes": round(_bytes(first["n2"]) / missed, 2),
        "when_equal_differences": again["n2"]["differences"],
        "when_equal_bytes_a_peer": _bytes(again["n2"]) // again["n2"]["peers"],
    }


async def heal(load: Load) -> dict[str, Any]:
    """Like `repair`, but waits for background anti-entropy repair, with default settings except for hints."""
    with tempfile.TemporaryDirectory(prefix="dht-bench-") as directory:
        settings = {"hints.bytes_max_mb": "0"}
        async with LocalCluster(3, Path(directory), settings=settings) as cluster, DHTClient(timeout=30.0) as client:
            await client.connect(cluster.addresses)
            await _diverge(cluster, client, load)
            began = time.perf_counter()
            await client.wait_healthy(WAIT_S)
            seconds = time.perf_counter() - began
            left = await client.repair("n2")
    return {"seconds": round(seconds, 1), "differences_left": left["n2"]["differences"]}


async def _diverge(cluster: LocalCluster, client: DHTClient, load: Load) -> list[str]:
    """Stores all keys, then stores some of them again while n2 is down. Starts n2 again."""
    await preload(client, load)
    rng = random.Random(1)
    keys = [load.key(number) for number in rng.sample(range(load.keys), int(load.keys * DIVERGENT))]
    await cluster.kill(2)
    await client.put_many(dict.fromkeys(keys, rng.randbytes(load.value_bytes)))
    await cluster.start_node(2)
    await cluster.wait_ready()
    return keys


def _bytes(report: dict[str, Any]) -> int:
    return int(report["bytes_sent"] + report["bytes_received"])


def show(found: dict[str, Any]) -> None:
    for name in PHASES:
        part = found[name]
        errors = ", ".join(f"{count} {error}" for error, count in part["errors"].items()) or "no errors"
        print(
            f"{name:>15}  {part['seconds']:6.1f} s  {part['calls_per_s']:>7,} calls/s  p50 {part['p50_ms']} ms  "
            f"p99 {part['p99_ms']} ms  longest {part['max_ms']} ms  {errors}"
        )
    join = found["join"]
    print(
        f"the newcomer was brought {join['keys_moved']:,} keys, {join['bytes_moved'] / 1e6:.1f} MB, "
        f"{join['of_ideal_share']:.2f} of the ideal share, {join['bytes_moved'] / 1e6 / join['seconds']:.1f} MB/s over "
        "the whole join"
    )
    idle = found["join without load"]
    print(f"without load: {idle['bytes_moved'] / 1e6:.1f} MB in {idle['seconds']} s, {idle['mb_per_s']} MB/s")
    healed = found["repair without an order"]
    print(f"automatically: {healed['seconds']} s, then {healed['differences_left']} differences")
    print("repair: " + ", ".join(f"{name.replace('_', ' ')} {value:,}" for name, value in found["repair"].items()))


def main() -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--value-bytes", type=int, default=1000)
    parser.add_argument("--callers", type=int, default=16)
    parser.add_argument("--json", type=Path, help="write the results to this file")
    given = parser.parse_args()
    load = Load(keys=given.keys, value_bytes=given.value_bytes)
    load.check()
    print(provenance(), flush=True)
    found = uvloop.run(measure(load, given.callers))
    found["join without load"] = uvloop.run(stream(load))
    found["repair"] = uvloop.run(repair(load))
    found["repair without an order"] = uvloop.run(heal(load))
    if given.json is not None:
        given.json.write_text(json.dumps(found, indent=1) + "\n")
    show(found)


if __name__ == "__main__":
    main()
