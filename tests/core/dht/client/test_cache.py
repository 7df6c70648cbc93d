"""The client-side cache and its invalidation, on real nodes."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import AsyncIterator, Sequence

import pytest
from cluster import LOST, Cluster, ThreadedCluster
from queue_crashes import in_virtual_time
from waiting import until

from agi.core.dht import Cache, ClientClosed, InvalidKey, InvalidRequest
from agi.core.dht.protocol.wire.messages import Follow, Get, Message, ReplicaPut, ReplicaRead, ReplicaWrite
from agi.core.dht.watch.cache_entries import CacheEntries
from agi.core.dht.watch.feeds import FeedPace
from agi.core.dht.watch.invalidation import IDLE_S


@pytest.fixture
async def cluster() -> AsyncIterator[Cluster]:
    async with Cluster(3) as cluster:
        yield cluster


def _count_reads(cluster: Cluster) -> list[str]:
    """Returns a list that records each read request."""
    reads: list[str] = []

    def note(src: str, dst: str, message: Message) -> None:
        if isinstance(message, ReplicaRead):
            reads.append(dst)

    cluster.rule(note)
    return reads


async def _heard(cache: Cache) -> None:
    """Waits until the cache is subscribed to invalidations from all nodes."""
    hearing = cache._listener._hearing
    assert hearing is not None
    await until(lambda: len([feed for feed in hearing.feeds.values() if feed.proven > 0]) == 3)


async def test_cache_sees_a_write_that_started_before_its_first_read(cluster: Cluster) -> None:
    client = await cluster.client()

    def slow(src: str, dst: str, message: Message) -> Sequence[float] | None:
        """The nodes receive the write late, so only the client itself can invalidate the cache."""
        return (0.1,) if isinstance(message, ReplicaPut) else LOST if isinstance(message, Follow) else None

    cluster.rule(slow)
    async with client.cache("") as cache:
        writing = asyncio.create_task(client.put("k", b"new"))
        await asyncio.sleep(0.02)
        assert await cache.get("k") is None
        await writing
        assert await cache.get("k") == b"new"


async def test_a_cached_value_needs_no_read_until_it_changes(cluster: Cluster) -> None:
    client = await cluster.client()
    other = await cluster.client()
    await client.put_many({"config:a": b"1", "config:b": b"2"})
    async with client.cache("config:", max_stale=0.5) as cache:
        await cache.get("config:a")
        await _heard(cache)
        assert await cache.get_many(["config:a", "config:b", "config:c"]) == {
            "config:a": b"1",
            "config:b": b"2",
            "config:c": None,
        }
        reads = _count_reads(cluster)
        for _ in range(20):
            await asyncio.sleep(0.05)
            assert await cache.get("config:b") == b"2"
            assert await cache.get("config:c") is None
        assert reads == [], "it is older than max_stale, but the nodes reported no change"
        await other.put("config:b", b"3")
        await until(lambda: cache._lookup("config:b") is None)
        assert await cache.get("config:b") == b"3"
        assert reads


async def test_a_cache_reflects_its_clients_writes_immediately(cluster: Cluster) -> None:
    client = await cluster.client()
    async with client.cache("", max_stale=60) as cache:
        for number in range(20):
            await client.put("k", b"%d" % number)
            assert await cache.get("k") == b"%d" % number
        await client.put_many({"k": b"many"})
        assert await cache.get("k") == b"many"
        await client.compare_and_set("k", b"many", b"decided")
        assert await cache.get("k") == b"decided"
        await client.delete("k")
        assert await cache.get("k") is None


async def test_a_value_stays_cached_while_a_node_is_down(cluster: Cluster) -> None:
    client = await cluster.client()
    await client.put("k", b"v")
    async with client.cache("", max_stale=0.5) as cache:
        await cache.get("k")
        await _heard(cache)
        await cluster.down(0)
        await until(lambda: len(client._core.live().cluster.up) == 2)
        await asyncio.sleep(0.6)
        await cache.get("k")
        reads = _count_reads(cluster)
        await asyncio.sleep(0.6)
        assert await cache.get("k") == b"v"
        assert reads == [], "the other two replicas confirmed it"


async def test_freshness_depends_on_the_replicas_that_answered_the_read(cluster: Cluster) -> None:
    """A write has reached only n0 when n1 and n2 confirm the old value. It then reaches n1, whose invalidations the
    reader does not receive. Two of three replicas stay subscribed throughout, but neither has a change to report."""
    client = await cluster.client(host="reader")
    writer = await cluster.client()
    await writer.put("k", b"old", consistency="ALL")

    def lose(src: str, dst: str, message: Message) -> Sequence[float] | None:
        return LOST if isinstance(message, ReplicaPut | ReplicaWrite) and dst != "n0" else None

    async with client.cache("", max_stale=0.5) as cache:
        await cache.get("other")
        await _heard(cache)
        apart = cluster.rule(lose)
        await writer.put("k", b"new", consistency="ONE")
        await asyncio.sleep(0.5)
        client._core.live().cluster._reader_turn = 0  # The next read asks n1 and n2.
        assert await cache.get("k") == b"old"
        cluster.rule(lambda src, dst, message: LOST if {src, dst} == {"n1", "reader"} else None)
        cluster.rule(
            lambda src, dst, message: (
                LOST if isinstance(message, Get | ReplicaRead | ReplicaWrite) and dst == "n2" else None
            )
        )
        apart()
        assert await writer.get("k") == b"new", "read repair copied it to n1"
        await asyncio.sleep(0.6)
        assert cache._lookup("k") is None


async def test_entries_expire_after_max_stale_without_invalidations(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.watch.feeds.FEEDS_MAX", 0)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await other.put("k", b"1")
        async with client.cache("", max_stale=0.3) as cache:
            assert await cache.get("k") == b"1"
            await until(lambda: cache._listener._hearing is None)
            await other.put("k", b"2")
            await asyncio.sleep(0.3)
            assert await cache.get("k") == b"2"


async def test_misuse_raises_immediately_and_leaks_nothing(cluster: Cluster) -> None:
    client = await cluster.client()
    for wrong in ({"max_stale": 0}, {"max_stale": "1"}, {"cache_bytes": -1}):
        with pytest.raises(InvalidRequest):
            client.cache("config:", **wrong)
    with pytest.raises(InvalidKey):
        client.cache("p" * 1025)
    cache = client.cache("config:")
    with pytest.raises(InvalidKey, match="prefix 'config:'; got 'plan:1'"):
        await cache.get("plan:1")
    await cache.get("config:1")
    assert client._core.caches
    assert len(client._core.live().watch_manager) == 1
    del cache
    gc.collect()
    await until(lambda: not client._core.caches and not len(client._core.live().watch_manager))
    cache = client.cache("")
    await cache.get("k")
    await client.close()
    with pytest.raises(ClientClosed):
        await cache.get("k")
    await cache.close()
    with pytest.raises(InvalidRequest, match="cache is closed"):
        await cache.get("k")


@pytest.mark.real_time
def test_the_blocking_cache_has_the_same_methods() -> None:
    nodes = ThreadedCluster()
    try:
        with nodes.client() as client, client.cache("config:") as cache:
            for number in range(100):
                client.put("config:a", b"%d" % number)
                assert cache.get("config:a") == cache.get("config:a") == b"%d" % number
            assert cache.get_many(["config:a", "config:b"]) == {"config:a": b"99", "config:b": None}
            assert len(cache) == 2
    finally:
        nodes.stop()


@pytest.mark.real_time
def test_a_new_cache_is_invalidated_by_another_threads_in_flight_write(monkeypatch: pytest.MonkeyPatch) -> None:
    nodes = ThreadedCluster()
    told: list[bytes] = []
    monkeypatch.setattr(CacheEntries, "wrote", lambda self, keys: told.extend(keys))
    try:
        with nodes.client() as client:
            caches = []

            class Slow:
                """Stores a value while another thread creates a cache."""

                def put(self, key: bytes, value: bytes, ttl_ms: int) -> int:
                    caches.append(client.cache("config:"))
                    caches[0].get("config:a")
                    return 7

            monkeypatch.setattr(client, "_blocking", Slow())
            assert (client.put("config:a", b"1"), told) == (7, [b"config:a"])
            monkeypatch.undo()
    finally:
        nodes.stop()


async def test_a_value_with_a_ttl_is_cached(cluster: Cluster) -> None:
    client = await cluster.client()
    await client.put("k", b"v", ttl_seconds=3600)
    async with client.cache("", max_stale=60) as cache:
        assert await cache.get("k") == b"v"
        reads = _count_reads(cluster)
        assert await cache.get("k") == b"v"
        assert not reads


async def test_get_many_has_a_bounded_number_of_reads_in_flight(cluster: Cluster, monkeypatch) -> None:
    monkeypatch.setattr("agi.core.dht.client.api.cache.BATCH_KEYS_MAX", 10)
    client = await cluster.client()
    sizes = []
    values = {f"k{number}": b"%d" % number for number in range(35)} | {"empty": b""}
    await client.put_many(values)
    cluster.rule(lambda src, dst, message: sizes.append(len(message.keys)) if type(message) is ReplicaRead else None)
    async with client.cache("") as cache:
        for _ in range(2):
            assert await cache.get_many([*values, "absent"]) == values | {"absent": None}
    assert max(sizes) == 10


@pytest.mark.parametrize("cache_keys_max", [1000, 5])
async def test_write_burst_sends_a_cache_a_bounded_number_of_invalidations(
    cluster: Cluster, cache_keys_max: int
) -> None:
    """If even the larger set overflows, the cache forgets its values, and then stays valid as before."""
    client = await cluster.client()
    writer = await cluster.client()
    await writer.put_many({f"k{number:03}": b"old" for number in range(500)}, consistency="ALL")
    for node in cluster.living():
        node.feeds.pace = FeedPace(keys_max=10, cache_keys_max=cache_keys_max)
    burst = {f"k{number:03}": b"new" for number in range(40)}
    async with client.cache("k", max_stale=0.2) as cache:
        await cache.get("k499")
        await _heard(cache)
        await cache.get_many(burst)
        await writer.put_many(burst, consistency="ALL")
        await asyncio.sleep(0.25)
        assert await cache.get_many(burst) == burst
        since = client._core.clock.monotonic()
        feeds = cache._listener._hearing.feeds.values()
        await until(lambda: all(feed.proven > since for feed in feeds))
    assert all(node.metrics.watch_records <= len(burst) for node in cluster.living())


@pytest.mark.parametrize("size", [1, 10_000])
def test_a_transaction_that_only_reads_a_key_does_not_change_it(size: int) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        banks = [await cluster.client(), await cluster.client()]
        reader = await cluster.client()
        await reader.update("config:fee", lambda _: bytes(size))

        async def pay(tx) -> None:
            found = await tx.get_many(["config:fee", "ada"])
            tx.put("ada", b"%d" % (int(found["ada"] or 0) + 1))

        async def raise_fee(tx) -> None:
            await pay(tx)
            tx.put("config:fee", b"2" * size)

        async with reader.cache("config:") as cache, reader.copy("config:") as copy:
            for _ in range(3):
                await cache.get("config:fee")
                await asyncio.sleep(0.5)
            changes = copy.changes
            for _ in range(20):
                await asyncio.gather(*(bank.transact(pay) for bank in banks))  # After a conflict, it locks its keys.
                await asyncio.sleep(0.1)
                assert len(cache) == 1
                assert copy.changes == changes
            await banks[0].transact(raise_fee)
            await asyncio.sleep(0.1)
            assert await cache.get("config:fee") == copy["config:fee"] == b"2" * size

    run()


@pytest.mark.parametrize("is_hit", [False, True])
async def test_an_idle_cache_resumes_its_probes_whether_it_first_hits_or_misses(cluster: Cluster, is_hit: bool) -> None:
    client = await cluster.client()
    async with client.cache("k") as cache:
        for pause_s in (2, IDLE_S + 2):
            await cache.get("k")
            await asyncio.sleep(pause_s)
        for _ in range(200):  # The entry is valid just after each of the idle probes.
            if (cache._kept.get(b"k") is not None) == is_hit:
                break
            await asyncio.sleep(0.1)
        reads = _count_reads(cluster)
        for _ in range(50):
            await cache.get("k")
            await asyncio.sleep(0.1)
        assert len(reads) == len(set(reads)), "the key was read more than once"
