"""A load generator that measures the throughput and latency seen by one Python event loop.

Each operation is one awaited client call on a uniformly random key, without caching. A caller issues such calls
sequentially (a closed loop).

Workloads a, b and c are those of YCSB with a uniform distribution (Cooper et al., "Benchmarking Cloud Serving Systems
with YCSB", 2010). The batch workloads use `put_many` and `get_many`. In `cas`, each caller makes conditional writes to
its own key.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import msgspec

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import BatchError, ConfigError, DHTError
from agi.core.dht.protocol.latency import quantile_ms
from agi.core.dht.types import Consistency

if TYPE_CHECKING:
    from agi.core.dht.results import NodeStatistics

WORKLOADS = {"a": 0.5, "b": 0.95, "c": 1.0}
"""The fraction of reads in each workload. The rest are writes."""
BATCHES = ("batch_put", "batch_get")
CAS = "cas"
NAMES = (*WORKLOADS, *BATCHES, CAS)
CALLERS_MAX = 4096
SECONDS_MIN = 0.01
SECONDS_MAX = 86_400
PRELOAD_BATCH_BYTES = 1 << 20


class Load(msgspec.Struct, frozen=True):
    """The benchmark's data set. `batch` is the number of keys per call in the batch workloads, and `run` is an id in
    every key that keeps this run's keys apart from all others."""

    keys: int = 10_000
    value_bytes: int = 100
    batch: int = 1000
    seed: int = 0
    run: str = ""

    def key(self, number: int) -> str:
        return f"bench:{self.run}{number:08d}"

    def cas_key(self, seed: int) -> str:
        return f"bench-cas:{self.run}{seed:08d}"

    def check(self) -> None:
        """Raises ConfigError if a parameter is out of range."""
        if not (1 <= self.keys <= 100_000_000 and 0 <= self.value_bytes <= 8 << 20 and 1 <= self.batch <= self.keys):
            raise ConfigError(
                "--keys must be 1 to 100000000, --value-bytes 0 to 8388608, and --batch 1 to --keys; "
                f"got {self.keys}, {self.value_bytes} and {self.batch}"
            )


class NodeCost(msgspec.Struct, frozen=True):
    """The CPU and memory that a node used during a measurement."""

    cpu_us_per_op: float
    rss_mib: float


class Sample(msgspec.Struct, frozen=True):
    """The result of one benchmark run: throughput, latency, errors and resource use. Latencies are per client call. In
    the batch workloads, each key counts as one operation."""

    workload: str
    callers: int
    seconds: float
    operations: int
    ops_per_s: float
    p50_ms: float
    p99_ms: float
    p999_ms: float
    errors: dict[str, int]
    client_cpu_us_per_op: float
    nodes: dict[str, NodeCost]


async def preload(client: DHTClient, load: Load) -> None:
    """Writes every key of the benchmark's data set once, so that the measured reads find a value."""
    value = bytes(load.value_bytes)
    step = max(1, min(load.batch, PRELOAD_BATCH_BYTES // (load.value_bytes + 64)))
    for first in range(0, load.keys, step):
        await client.put_many({load.key(i): value for i in range(first, min(first + step, load.keys))})


async def clear(client: DHTClient, load: Load, callers: int) -> None:
    """Deletes the keys that the benchmark wrote: its data set, and the private key of each of the `callers` tasks in
    the compare-and-swap workload."""
    for first in range(0, load.keys, load.batch):
        await client.delete_many(load.key(i) for i in range(first, min(first + load.batch, load.keys)))
    await client.delete_many(load.cas_key(load.seed + i) for i in range(callers))


async def measure(client: DHTClient, load: Load, workload: str, callers: int, seconds: float) -> Sample:
    """Runs the named benchmark workload with `callers` concurrent tasks for `seconds`, and returns its throughput and
    latency. Raises ConfigError for an unknown workload or an argument out of range."""
    if not (1 <= callers <= CALLERS_MAX and SECONDS_MIN <= seconds <= SECONDS_MAX):
        raise ConfigError(
            f"--callers must be 1 to {CALLERS_MAX} and --seconds {SECONDS_MIN} to {SECONDS_MAX}; "
            f"got {callers} and {seconds:g}"
        )
    make = _caller(client, load, workload)
    latencies: list[float] = []
    errors: Counter[str] = Counter()
    before = await client.stats()
    cpu_before = time.process_time()
    start = time.perf_counter()
    until = start + seconds
    counts = await asyncio.gather(*(make(load.seed + i, until, latencies, errors) for i in range(callers)))
    elapsed = time.perf_counter() - start
    cpu_after = time.process_time()
    after = await client.stats()
    operations = sum(counts)
    latencies.sort()
    each = max(1, operations)
    return Sample(
        workload,
        callers,
        round(elapsed, 3),
        operations,
        round(operations / elapsed, 1),
        quantile_ms(latencies, 0.5),
        quantile_ms(latencies, 0.99),
        quantile_ms(latencies, 0.999),
        dict(errors),
        round((cpu_after - cpu_before) * 1e6 / each, 2),
        {name: _cost(before.get(name, {}), stats, each) for name, stats in after.items() if "cpu_s" in stats},
    )


Caller = Callable[[int, float, list[float], Counter[str]], Awaitable[int]]


def _single_calls(client: DHTClient, load: Load, value: bytes, reads: float) -> Caller:
    clock = time.perf_counter
    put = client.put
    get = client.get
    keys = [load.key(i) for i in range(load.keys)]

    async def single(seed: int, until: float, latencies: list[float], errors: Counter[str]) -> int:
        rng = random.Random(seed)
        draw = rng.random
        randrange = rng.randrange
        add = latencies.append
        count = 0
        while (start := clock()) < until:
            key = keys[randrange(load.keys)]
            try:
                if draw() < reads:
                    await get(key)
                else:
                    await put(key, value)
            except DHTError as error:
                errors[type(error).__name__] += 1
            else:
                count += 1
            add(clock() - start)
        return count

    return single


def _batch_calls(client: DHTClient, load: Load, value: bytes, workload: str) -> Caller:
    clock = time.perf_counter
    keys = [load.key(i) for i in range(load.keys)]

    async def batches(seed: int, until: float, latencies: list[float], errors: Counter[str]) -> int:
        rng = random.Random(seed)
        count = 0
        while (start := clock()) < until:
            first = rng.randrange(load.keys - load.batch + 1)
            names = keys[first : first + load.batch]
            try:
                if workload == "batch_put":
                    await client.put_many(dict.fromkeys(names, value))
                else:
                    await client.get_many(names)
            except BatchError as error:
                errors.update(type(failure).__name__ for failure in error.failed.values())
                count += load.batch - len(error.failed)
            else:
                count += load.batch
            latencies.append(clock() - start)
        return count

    return batches


def _conditional_calls(client: DHTClient, load: Load, value: bytes) -> Caller:
    clock = time.perf_counter
    put = client.put

    async def conditional(seed: int, until: float, latencies: list[float], errors: Counter[str]) -> int:
        key = load.cas_key(seed)
        count = 0
        version = await put(key, value, consistency=Consistency.LINEARIZABLE)
        while (start := clock()) < until:
            try:
                version = await put(key, value, if_version=version)
            except DHTError as error:
                errors[type(error).__name__] += 1
                version = await put(key, value, consistency=Consistency.LINEARIZABLE)
            else:
                count += 1
            latencies.append(clock() - start)
        return count

    return conditional


def _caller(client: DHTClient, load: Load, workload: str) -> Caller:
    value = random.Random(load.seed).randbytes(load.value_bytes)
    if workload in WORKLOADS:
        return _single_calls(client, load, value, WORKLOADS[workload])
    if workload in BATCHES:
        return _batch_calls(client, load, value, workload)
    if workload == CAS:
        return _conditional_calls(client, load, value)
    raise ConfigError(f"unknown workload {workload!r}: use {', '.join(NAMES)}")


def _cost(before: NodeStatistics, after: NodeStatistics, operations: int) -> NodeCost:
    cpu_s = after["cpu_s"] - before.get("cpu_s", 0.0)
    return NodeCost(round(cpu_s * 1e6 / operations, 2), round(after["rss_bytes"] / (1 << 20), 1))
