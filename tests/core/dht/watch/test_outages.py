"""Watches and live copies while nodes restart or are down."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Sequence
from itertools import count, islice

import pytest
from cluster import LOST, Cluster
from waiting import until

from agi.core.dht import DHTClient, TimedOut, Unavailable
from agi.core.dht.parts.large import CHUNK_PREFIX
from agi.core.dht.parts.reassembly import UNCHUNKED_BYTES_MAX
from agi.core.dht.protocol.wire.messages import Changes, Get, Message, ReplicaRead
from agi.core.dht.protocol.wire.node_messages import ArcList, ArcSums
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.watch.feeds import INLINE_BYTES, FeedPace
from agi.core.dht.watch.interfaces import WatchIntervals
from agi.core.dht.watch.ranges import of_prefix
from agi.core.dht.watch.reader import CopiedValues
from agi.core.dht.watch.reconcile import READ_KEYS
from lab.chunked import put_chunked

DATA = {f"k{number}": b"v" for number in range(50)}


@pytest.mark.parametrize("taken", [5, 12])
async def test_a_slow_reader_misses_nothing_during_a_rolling_restart(taken: int) -> None:
    """The reader takes some events after each restart, which may resume the watch (W9)."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        writer = await cluster.client()
        client._core.live().watch_manager.intervals = WatchIntervals(ready_max=10)
        for node in cluster.living():
            node.feeds.pace = FeedPace(batch_keys=5)
        written = {f"k{number:03}": b"v" for number in range(200)}
        seen = {}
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
            assert dict(copy) == DATA
            assert not client._core.live().cluster.steady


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


@pytest.mark.parametrize("unreadable", [1, 5 * READ_KEYS])
async def test_keys_without_a_quorum_do_not_starve_the_reads_of_others(unreadable: int) -> None:
    """Expired keys and large values both need a read. The first retry is due before all reads have failed."""
    async with Cluster(4) as cluster:
        client = await cluster.client()
        keys = (f"k{number}" for number in count())
        healthy = next(key for key in keys if 0 not in cluster.holders(key))
        expiring = islice((key for key in keys if {0, 1} <= {*cluster.holders(key)}), unreadable)
        await client.put_many(dict.fromkeys(expiring, b""), ttl_seconds=1)
        async with client.copy("k") as copy:
            cluster.rule(lambda src, dst, message: (0.1,) if isinstance(message, Get) else None)
            for i in (0, 1):
                await cluster.down(i)
            await asyncio.sleep(1.5)
            await client.put(healthy, bytes(INLINE_BYTES + 1))
            await copy.changed(20)
            assert healthy in copy


# --- the timeout of a watch that is starting


async def _assert_copy_fails(client: DHTClient, prefix: str, reason: str, within_s: float) -> None:
    with pytest.raises(Unavailable, match=reason):
        async with asyncio.timeout(within_s), client.copy(prefix):
            pass


@pytest.mark.parametrize("is_down", [True, False])
async def test_changes_at_a_minority_do_not_extend_the_timeout(is_down: bool) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=1)
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, Changes) and src != "n0" else None)
        for i in (1, 2) if is_down else ():
            await cluster.down(i)

        async def report() -> None:
            while True:
                cluster.node(0).feeds.changed([b"k"])
                await asyncio.sleep(0.2)

        reporting = asyncio.create_task(report())
        try:
            await _assert_copy_fails(client, "k", "missing: n1, n2", 1.5)
        finally:
            await cancel_all([reporting])


async def test_a_long_listing_extends_the_timeout_only_while_enough_nodes_respond() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=1)
        await client.put_many(DATA, consistency="ALL")
        client._core.live().watch_manager.intervals = WatchIntervals(took_s=0.0)
        for node in cluster.living():
            node.feeds.pace = FeedPace(batch_keys=5, window=1)
        cluster.rule(lambda src, dst, message: (0.3,) if isinstance(message, Changes) else None)
        async with client.copy("k") as copy:
            assert dict(copy) == DATA
        for i in (1, 2):
            await cluster.down(i)
        await _assert_copy_fails(client, "k", "missing: n0, n1, n2", 1.5)


async def test_a_copy_fails_in_time_if_the_nodes_stop_after_their_listings() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=1)
        await client.put("k", bytes(INLINE_BYTES + 1), consistency="ALL")
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, Get) else None)
        opening = asyncio.create_task(_assert_copy_fails(client, "k", "missing: n0, n1, n2", 3))
        await asyncio.sleep(0.5)
        for i in range(3):
            await cluster.down(i)
        await opening


async def test_unreadable_chunks_end_a_copy_only_while_it_opens() -> None:
    def lose_chunks(src: str, dst: str, message: Message) -> Sequence[float] | None:
        is_read = isinstance(message, Get | ReplicaRead)
        return LOST if is_read and message.keys[0].startswith(CHUNK_PREFIX.encode()) else None

    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=1)
        value = bytes(UNCHUNKED_BYTES_MAX + 1)
        async with client.copy("k") as running:
            heal = cluster.rule(lose_chunks)
            await put_chunked(client, "k", value)
            await _assert_copy_fails(client, "k", "could not read its initial state", 3)
            await asyncio.sleep(1)
            heal()
            await running.catch_up(10)
            assert running["k"] == value
