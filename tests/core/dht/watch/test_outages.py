"""Watches and live copies while nodes restart or are down."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator

import pytest
from cluster import LOST, Cluster, until

from agi.core.dht import TimedOut, Unavailable
from agi.core.dht.protocol.wire.node_messages import ArcList, ArcSums
from agi.core.dht.watch.feeds import FeedPace
from agi.core.dht.watch.ranges import of_prefix
from agi.core.dht.watch.reader import CopiedValues
from agi.core.dht.watch.subscriptions import WatchIntervals

DATA = {f"k{number}": b"v" for number in range(50)}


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


# --- zones


@contextlib.asynccontextmanager
async def _zoned() -> AsyncIterator[Cluster]:
    """Yields six nodes that hold DATA, of which n0 and n3 form one of three zones."""
    zones = {i: {"dht.node.zone": f"z{i % 3}"} for i in range(6)}
    async with Cluster(6, formed=False, per_node=zones) as cluster:
        await cluster.settled()
        await cluster.connected()
        await (await cluster.client()).put_many(DATA, consistency="ALL")
        yield cluster


@pytest.mark.parametrize("noticed", [True, False])
async def test_copies_open_and_catch_up_while_a_zone_is_down(noticed: bool) -> None:
    async with _zoned() as cluster:
        client = await cluster.client(timeout=2)
        async with client.copy("") as running:
            for i in (0, 3):
                await cluster.down(i, noticed=noticed)
            await running.catch_up(1)
            async with client.copy("k") as opened:
                assert dict(opened) == DATA
            await client.delete_many(list(DATA), timeout=10)
            await running.catch_up(1)
            assert not running
            (subscription,) = client._core.live().watch_manager._ranges.values()
            await running.catch_up(1)
            await until(lambda: not subscription.reconciler.gone)


async def test_a_relayed_watch_opens_while_a_zone_is_down() -> None:
    async with _zoned() as cluster:
        for i in (0, 3):
            await cluster.down(i)
        copy = CopiedValues()
        cluster.node(1).relayed_watches.open(*of_prefix(b"k"), copy, 2)
        await copy.wait(lambda: copy.is_complete, 10)
        assert copy.values == DATA


async def test_a_copy_opens_while_a_zone_is_down_during_a_join() -> None:
    async with _zoned() as cluster:
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, ArcList | ArcSums) else None)
        joiner = await cluster.add(wait=False)
        await until(lambda: joiner.serving)
        client = await cluster.client(timeout=2)
        for i in (0, 3):
            await cluster.down(i)
        async with client.copy("k") as copy:
            assert dict(copy) == DATA and not client._core.live().cluster.steady


async def test_a_copy_waits_for_a_majority_of_every_key() -> None:
    """Two nodes of different zones are a majority of some keys (W2)."""
    async with _zoned() as cluster:
        client = await cluster.client(timeout=2)
        async with client.copy("") as running:
            for i in (0, 1):
                await cluster.down(i)
            with pytest.raises(TimedOut):
                await running.catch_up(2)
            with pytest.raises(Unavailable, match=r"missing: n0, n1$"):
                await client.copy("k").__aenter__()
