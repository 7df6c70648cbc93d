"""Measures how a cluster behaves under overload.

    python -m bench overload [--storage rocksdb] [--seconds 15] [--times 3] [--keys-per-call 1] [--json FILE]

Three nodes share one core, and the load generator has another. The load is open-loop: calls start at a fixed rate
whether or not earlier ones have finished, as with many independent users. First the rate is stepped up until throughput
stops rising. The best rate is then held for as long as the overload will last, and the throughput in that time is the
capacity.

The load then rises to `--times` the capacity, and drops abruptly to half of the capacity. The report shows throughput,
latency, refusals by error, the memory of the nodes and the client, and how soon latency recovers.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import uvloop
from bench.machine import provenance

from agi.core.dht.cli.loadgen import Load, preload
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.latency import quantile_ms

STEP_S = 3.0
TICK_S = 0.002
CATCH_UP_S = 0.02
RAISE_BY = 1.3
RATES_MAX = 24
WITHIN = 0.03
"""The rate stops rising after a step that adds a smaller share than this."""
CALM_SHARE = 0.5
CALM_S = 6.0
RECOVERY_S = 15.0
TOLERANCE = 2.0
STEADY = 8
"""The cluster has recovered after STEADY calm slices in a row. These have no error, and a median p99 of at most
TOLERANCE times the normal one. Single slices may be slow at any time, because a disk sometimes takes long to sync."""


class Second(msgspec.Struct):
    """The calls that ended in a slice of time."""

    answered: int = 0
    latencies: list[float] = msgspec.field(default_factory=list)
    errors: Counter[str] = msgspec.field(default_factory=Counter)
    refusals: list[float] = msgspec.field(default_factory=list)


SLICE_S = 0.25


class Offer:
    """A load at a steady rate.

    Attributes:
        slices: each has SLICE_S, counted from the first call. They fill up until the last call has ended.
        late_s: the longest delay of the generator itself. It catches up with CATCH_UP_S of missed calls at most,
            because more would change the load.
        begun: the number of calls.
    """

    def __init__(self) -> None:
        self.slices: list[Second] = []
        self.late_s = 0.0
        self.begun = 0
        self.began = time.perf_counter()

    def at(self, now: float) -> Second:
        index = int((now - self.began) / SLICE_S)
        while len(self.slices) <= index:
            self.slices.append(Second())
        return self.slices[index]


class Generator:
    """Begins calls at a steady rate."""

    def __init__(self, client: DHTClient, load: Load, batch: int) -> None:
        self._client = client
        self._load = load
        self.batch = batch
        self._rng = random.Random(1)
        self._value = self._rng.randbytes(load.value_bytes)
        self._tasks: set[asyncio.Task[None]] = set()

    async def run(self, keys_per_s: float, seconds: float) -> Offer:
        """Offers this rate for this long. Calls in flight continue afterwards."""
        offer = Offer()
        given_up = 0.0
        while True:
            elapsed = time.perf_counter() - offer.began
            if elapsed >= seconds:
                return offer
            due = elapsed * keys_per_s / self.batch - given_up
            most = CATCH_UP_S * keys_per_s / self.batch
            if due - offer.begun > most:
                given_up += due - offer.begun - most
                due = offer.begun + most
            while offer.begun < due:
                task = asyncio.create_task(self._call(offer))
                self._tasks.add(task)
                task.add_done_callback(self._tasks.discard)
                offer.begun += 1
            slept = time.perf_counter()
            await asyncio.sleep(TICK_S)
            offer.late_s = max(offer.late_s, time.perf_counter() - slept - TICK_S)

    async def all_ended(self) -> None:
        while self._tasks:
            await asyncio.wait(self._tasks)

    async def _call(self, offer: Offer) -> None:
        rng = self._rng
        load = self._load
        start = time.perf_counter()
        try:
            if self.batch == 1:
                key = load.key(rng.randrange(load.keys))
                await (self._client.get(key) if rng.random() < 0.5 else self._client.put(key, self._value))
            else:
                keys = [load.key(rng.randrange(load.keys)) for _ in range(self.batch)]
                if rng.random() < 0.5:
                    await self._client.get_many(keys)
                else:
                    await self._client.put_many(dict.fromkeys(keys, self._value))
        except DHTError as error:
            now = time.perf_counter()
            at = offer.at(now)
            at.errors[type(error).__name__] += 1
            at.refusals.append(now - start)
        else:
            now = time.perf_counter()
            at = offer.at(now)
            at.answered += self.batch
            at.latencies.append(now - start)


def summary(slices: list[Second], seconds: float) -> dict[str, Any]:
    """Sums up the slices during the load, without the first second. Latencies include later calls."""
    first = int(1 / SLICE_S)
    last = int(seconds / SLICE_S)
    during = slices[first:last]
    latencies = sorted(latency for each in slices[first:] for latency in each.latencies)
    refusals = sorted(latency for each in slices[first:] for latency in each.refusals)
    errors: Counter[str] = sum((each.errors for each in slices), Counter())
    return {
        "answered_per_s": round(sum(each.answered for each in during) / max(1, len(during)) / SLICE_S),
        "p50_ms": quantile_ms(latencies, 0.5),
        "p99_ms": quantile_ms(latencies, 0.99),
        "max_ms": quantile_ms(latencies, 1.0),
        "errors": dict(errors),
        "refused_p99_ms": quantile_ms(refusals, 0.99),
    }


async def measured(generator: Generator, what: str, rate: float, seconds: float) -> dict[str, Any]:
    """Runs one load in isolation. Returns the target rate, the offered rate and the results."""
    offer = await generator.run(rate, seconds)
    await generator.all_ended()
    return run_and_report(what, offer, generator.batch, rate, seconds)


def run_and_report(what: str, offer: Offer, batch: int, rate: float, seconds: float) -> dict[str, Any]:
    found = {
        **summary(offer.slices, seconds),
        "wanted_per_s": round(rate),
        "offered_per_s": round(offer.begun * batch / seconds),
        "generator_late_ms": round(offer.late_s * 1000, 1),
    }
    print(what, json.dumps(found), flush=True)
    return found


def median_p99_ms(slices: list[Second]) -> float:
    return statistics.median(quantile_ms(sorted(each.latencies), 0.99) for each in slices)


def rss_mib(pid: int) -> float:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmHWM"):
            return round(int(line.split()[1]) / 1024, 1)
    return 0.0


async def run(options: argparse.Namespace) -> dict[str, Any]:
    load = Load(keys=options.keys, value_bytes=options.value_bytes)
    cores = sorted(os.sched_getaffinity(0))
    if len(cores) < 2:
        raise SystemExit("needs two processors: one for the nodes, one for the load")
    os.sched_setaffinity(0, cores[:1])  # Children inherit it.
    found: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as directory:
        async with LocalCluster(3, Path(directory), storage=options.storage) as cluster:
            os.sched_setaffinity(0, cores[1:2])
            async with DHTClient(unix=False, timeout=options.timeout) as client:
                await client.connect(cluster.addresses)
                pids = [int(node.announced["pid"]) for node in cluster.nodes if node is not None]
                await preload(client, load)
                generator = Generator(client, load, options.keys_per_call)
                rate = options.first_rate
                best = 0.0
                steps = []
                for _ in range(RATES_MAX):
                    step = await measured(generator, "step", rate, STEP_S)
                    steps.append(step)
                    kept_up = step["answered_per_s"] > step["offered_per_s"] * (1 - WITHIN)
                    if not kept_up and step["answered_per_s"] < best * (1 + WITHIN):
                        break
                    best = max(best, float(step["answered_per_s"]))
                    rate *= RAISE_BY
                found["steps"] = steps
                best_rate = max(steps, key=lambda step: step["answered_per_s"])["wanted_per_s"]
                found["peak"] = await measured(generator, "peak", best_rate, options.seconds)
                capacity = float(found["peak"]["answered_per_s"])
                calm = await generator.run(capacity * CALM_SHARE, CALM_S)
                await generator.all_ended()
                found["calm"] = run_and_report("calm", calm, generator.batch, capacity * CALM_SHARE, CALM_S)
                over = await generator.run(capacity * options.times, options.seconds)
                after = await generator.run(capacity * CALM_SHARE, RECOVERY_S)
                await generator.all_ended()
                found["overload"] = run_and_report(
                    "overload", over, generator.batch, capacity * options.times, options.seconds
                )
                found["after"] = run_and_report("after", after, generator.batch, capacity * CALM_SHARE, RECOVERY_S)
                found["share_of_capacity"] = round(found["overload"]["answered_per_s"] / capacity, 2)
                normal_ms = median_p99_ms(calm.slices[int(1 / SLICE_S) :])
                found["recovered_after_s"] = recovered_after_s(after.slices, normal_ms)
                found["node_peak_mib"] = [rss_mib(pid) for pid in pids]
                found["client_peak_mib"] = rss_mib(os.getpid())
    return found


def recovered_after_s(slices: list[Second], normal_ms: float) -> float | None:
    """Returns when the cluster has recovered, or None if it has not."""
    for first in range(len(slices) - STEADY + 1):
        steady = slices[first : first + STEADY]
        if not any(each.errors for each in steady) and median_p99_ms(steady) <= normal_ms * TOLERANCE:
            return first * SLICE_S
    return None


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--storage", default="rocksdb")
    parser.add_argument("--seconds", type=float, default=15.0)
    parser.add_argument("--times", type=float, default=3.0)
    parser.add_argument("--keys", type=int, default=10_000)
    parser.add_argument("--value-bytes", type=int, default=100)
    parser.add_argument("--keys-per-call", type=int, default=10)
    parser.add_argument("--first-rate", type=float, default=10_000)
    parser.add_argument("--timeout", type=float, default=5.0)
    parser.add_argument("--json", type=Path)
    options = parser.parse_args()
    print(provenance(), flush=True)
    found = uvloop.run(run(options))
    print(json.dumps(found, indent=1))
    if options.json is not None:
        options.json.write_text(json.dumps({"command": sys.argv, **found}, indent=1))


if __name__ == "__main__":
    main()
