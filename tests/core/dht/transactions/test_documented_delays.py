"""The guarantees of docs/transactions.md about a client that freezes, and about watches."""

from __future__ import annotations

import asyncio

import pytest
from cluster import CLOCK, Cluster
from transactions.progress_support import add


@pytest.mark.parametrize("key", ["a", "b"])
@pytest.mark.parametrize(
    ("running_s", "latency_s", "most_s"),
    [(0, 0, 0.2), (1.01, 0, 0.6), (0, 0.01, 1.0), (1.01, 0.01, 1.0), (0, 0.05, 4.0)],
)
async def test_a_frozen_client_delays_others_briefly(
    key: str, running_s: float, latency_s: float, most_s: float
) -> None:
    async with Cluster(3) as cluster:
        frozen = await cluster.client()
        other = await cluster.client()
        cluster.rule(lambda src, dst, message: (latency_s,))
        for _ in range(30):  # The nodes learn the latency.
            await other.put("warm", b"", consistency="ALL")
        await other.incr(key)
        began = CLOCK.monotonic()
        await other.incr(key)
        usual_s = CLOCK.monotonic() - began
        attempt = frozen._steps.new_attempt(0, CLOCK.monotonic() + 60)
        await attempt.lock_keys([b"a", b"b"])
        await asyncio.sleep(running_s)
        attempt.locks.schedule_heartbeat = lambda: None
        attempt.locks.stop_heartbeats()
        began = CLOCK.monotonic()
        assert await other.incr(key, timeout=10) == 3
        assert CLOCK.monotonic() - began - usual_s < most_s


async def test_a_watch_reports_each_key_of_a_transaction() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        async with client.watch(prefix="") as watch:
            await client.transact(add)
            events = [await anext(watch) for _ in "ab"]
        assert sorted((event.key, event.value) for event in events) == [("a", b"1"), ("b", b"1")]
