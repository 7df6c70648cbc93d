"""Ages real nodes at the highest rate that they accept, which shows what virtual time hides: work that falls behind."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

from agi.core.dht import DHTClient, DHTError, OutcomeUnknown
from agi.core.dht.local import LocalCluster
from lab.aging import checks

CALLERS = 256
BATCH_KEYS = 50
TTL_S = 5
TIMEOUT_S = 30
AHEAD_MAX_S = 1.0
"""The nodes share this machine's clock, so a version that is further ahead of it has drifted."""
COLUMNS = "seconds", "calls/s", "failed", "records", "disk MB", "memory MB", "ahead s"
LEVELLED = "records", "disk MB", "memory MB"


async def counters(client: DHTClient, n: int) -> None:
    await client.incr(f"rate:{n}", ttl_seconds=TTL_S)


async def claims(client: DHTClient, n: int) -> None:
    """Creates and deletes a key under consensus. The TTL covers a delete that fails."""
    version = await client.put(f"claim:{n}", b"x", if_absent=True, ttl_seconds=TIMEOUT_S)
    await client.delete(f"claim:{n}", if_version=version)


async def cache(client: DHTClient, n: int) -> None:
    await client.put(f"cached:{n}", bytes(100), ttl_seconds=TTL_S)


async def batches(client: DHTClient, n: int) -> None:
    await client.put_many({f"cached:{n}:{i}": bytes(100) for i in range(BATCH_KEYS)}, ttl_seconds=TTL_S)


LOADS: dict[str, Callable[[DHTClient, int], Awaitable[None]]] = {
    load.__name__: load for load in (counters, claims, cache, batches)
}


async def age(
    nodes: int, seconds: float, load: str, settings: Mapping[str, str], say: Callable[[str], object]
) -> list[str]:
    """Runs a load, reports the largest node's measures as it goes, and returns the findings."""
    numbers = itertools.count()
    ended = Counter[str]()
    samples: list[dict[str, float]] = []

    async def keep_calling(call: Callable[[int], Awaitable[None]]) -> None:
        while True:
            try:
                await call(next(numbers))
                ended["calls"] += 1
            except DHTError:
                ended["failed"] += 1
                await asyncio.sleep(0.1)

    async with (
        LocalCluster(nodes, settings=settings) as cluster,
        DHTClient(timeout=TIMEOUT_S) as client,
        DHTClient(timeout=TIMEOUT_S) as observer,
        asyncio.TaskGroup() as group,
    ):
        await client.connect(cluster.addresses)
        await observer.connect(cluster.addresses)
        callers = [group.create_task(keep_calling(partial(LOADS[load], client))) for _ in range(CALLERS)]
        began = last = time.monotonic()
        say("".join(f"{title:>12}" for title in COLUMNS))
        for number in range(1, checks.SAMPLES + 1):
            await asyncio.sleep(began + seconds * number / checks.SAMPLES - time.monotonic())
            sample = await _measure(observer, number)
            now = time.monotonic()
            sample |= {"seconds": now - began, "calls/s": ended["calls"] / (now - last), "failed": ended["failed"]}
            ended.clear()
            samples.append(sample)
            last = now
            say("".join(f"{sample[title]:>12,.0f}" for title in COLUMNS))
        for caller in callers:
            caller.cancel()
    findings = list(checks.rising([{name: sample[name] for name in LEVELLED} for sample in samples]))
    ahead_s = max(sample["ahead s"] for sample in samples)
    if ahead_s > AHEAD_MAX_S:
        findings.append(f"clock: versions were {ahead_s:.1f} s ahead")
    if not any(sample["calls/s"] for sample in samples[-len(samples) // 4 :]):
        findings.append("load: no call succeeded in the last quarter")
    return findings


async def _measure(client: DHTClient, number: int) -> dict[str, float]:
    """Raises DHTError if a node does not respond, because its measures would be missing."""
    version = 0
    with contextlib.suppress(OutcomeUnknown):  # It may happen under overload, and the other samples show any drift.
        version = await client.put(f"probe:{number}", b"", if_absent=True, ttl_seconds=TTL_S)
    ahead_s = max(0.0, (version >> 16) / 1000 - time.time())
    nodes = await client.stats()
    if silent := [f"{name}: {node['error']}" for name, node in nodes.items() if "error" in node]:
        raise DHTError("; ".join(silent))
    records, disk, memory = (max(node[name] for node in nodes.values()) for name in ("keys", "bytes", "rss_bytes"))
    return {"records": records, "disk MB": disk / 1e6, "memory MB": memory / 1e6, "ahead s": ahead_s}
