"""One measurement: callers get or put keys sequentially, and the sample records the cost across all processes."""

from __future__ import annotations

import asyncio
import gc
import random
import time
from collections import Counter

import msgspec
from bench.growth.plan import Cell
from bench.growth.site import POOL_BYTES, cpu_s

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.latency import quantile_ms

GET = "get"
PUT = "put"
WARM_SHARE = 0.25
"""The warm-up takes this share of a measurement's time."""
REFUSED_PAUSE_S = 0.01
"""Backoff after a refused call. Refusals can be immediate, so a caller would otherwise spin."""
USE_TIMES = 4
USE_KEYS = 1000
GRACE_S = 60.0
"""Timeout for the calls still in flight at the end."""


class WrongAnswer(Exception):
    """A value does not have the length that was stored."""


class Sample(msgspec.Struct, frozen=True):
    """The result of one measurement. Latencies are of successful calls. `refused` counts the others by error."""

    seconds: float
    operations: int
    ops_per_s: float
    p50_ms: float
    p99_ms: float
    node_cpu_us: float
    """CPU of all nodes together, per operation. Refused calls add to it."""
    client_cpu_us: float
    refused: dict[str, int]

    @property
    def cpu_us(self) -> float:
        return self.node_cpu_us + self.client_cpu_us


async def measure(client: DHTClient, cell: Cell, kind: str, seconds: float, seed: int) -> Sample:
    """Warms up, then measures. Raises WrongAnswer."""
    if cell.used is not None:
        await _use(client, cell)
    await _run(client, cell, kind, seconds * WARM_SHARE, seed, [], Counter())
    latencies: list[float] = []
    refused: Counter[str] = Counter()
    gc.collect()  # A measurement must not pay for the garbage of the one before it.
    before = cpu_s(await client.stats())
    own_before = time.process_time()
    start = time.perf_counter()
    await _run(client, cell, kind, seconds, seed + 1, latencies, refused)
    elapsed = time.perf_counter() - start
    own = time.process_time() - own_before
    after = cpu_s(await client.stats())
    latencies.sort()
    count = len(latencies)
    return Sample(
        round(elapsed, 3),
        count,
        round(count / elapsed, 1),
        quantile_ms(latencies, 0.5),
        quantile_ms(latencies, 0.99),
        round((after - before) * 1e6 / max(1, count), 2),
        round(own * 1e6 / max(1, count), 2),
        dict(refused),
    )


async def _use(client: DHTClient, cell: Cell) -> None:
    """Reads every key of the cell, often enough to reach each replica."""
    for _ in range(USE_TIMES):
        for first in range(0, cell.keys, USE_KEYS):
            await client.get_many(map(cell.key, range(first, min(cell.keys, first + USE_KEYS))))


async def _run(
    client: DHTClient, cell: Cell, kind: str, seconds: float, seed: int, latencies: list[float], refused: Counter[str]
) -> None:
    data = cell.data
    clock = time.perf_counter
    pool = random.Random(seed).randbytes(POOL_BYTES + data.value_bytes)
    until = clock() + seconds

    async def caller(number: int) -> None:
        rng = random.Random(f"{seed}.{number}")
        randrange = rng.randrange
        size = data.value_bytes
        key_of = cell.key
        keys = cell.keys
        while (began := clock()) < until:
            key = key_of(randrange(keys))
            try:
                if kind == GET:
                    found = await client.get(key)
                    if found is None or len(found) != size:
                        raise WrongAnswer(f"{key} holds {'nothing' if found is None else f'{len(found)} bytes'}")
                else:
                    at = randrange(POOL_BYTES)
                    await client.put(key, pool[at : at + size])
            except DHTError as error:
                refused[type(error).__name__] += 1
                await asyncio.sleep(REFUSED_PAUSE_S)
            else:
                latencies.append(clock() - began)

    async with asyncio.timeout(seconds + GRACE_S), asyncio.TaskGroup() as group:
        for number in range(cell.callers):
            group.create_task(caller(number))
