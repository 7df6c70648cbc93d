"""Watches and live copies while nodes restart or are down."""

from __future__ import annotations

import asyncio
import contextlib

import pytest
from cluster import Cluster

from agi.core.dht import TimedOut
from agi.core.dht.watch.feeds import FeedPace
from agi.core.dht.watch.subscriptions import WatchIntervals


@pytest.mark.parametrize("taken", [5, 12])
async def test_a_slow_reader_misses_nothing_during_a_rolling_restart(taken: int) -> None:
    """The reader takes some events after each restart, which may resume the watch (W9)."""
    async with Cluster(3) as cluster:
        client, writer = await cluster.client(), await cluster.client()
        client._core.live().watch_manager.intervals = WatchIntervals(ready_max=10)
        for node in cluster.living():
            node.feeds.pace = FeedPace(batch_keys=5)
        written, seen = {f"k{number:03}": b"v" for number in range(200)}, {}
        async with client.watch(prefix="k") as watch:
            assert (await watch.next(10)).complete
            await writer.put_many(written)
            for i in range(3):
                await asyncio.sleep(1)
                await cluster.down(i)
                (await cluster.up(i)).feeds.pace = FeedPace(batch_keys=5)
                await asyncio.sleep(3)
                for _ in range(taken):
                    event = await watch.next(10)
                    seen[event.key] = event.value
            with contextlib.suppress(TimedOut):
                while True:
                    event = await watch.next(20)
                    seen[event.key] = event.value
        assert len(seen) == len(written)
