"""The client caches the values of write-once keys, in bounded memory."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest
from cluster import Cluster, ThreadedCluster

from agi.core.dht import ClientClosed, Consistency, DHTClient, InvalidKey, InvalidRequest, SyncDHTClient
from agi.core.dht.client.core.immutable_cache import WriteOnceCache
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.wire.messages import Get, Message, ReplicaRead
from agi.core.dht.runtime.clock import SystemClock


@contextmanager
def silence(cluster: Cluster) -> Iterator[None]:
    """Makes any read that sends a request fail."""

    def forbid(src: str, dst: str, message: Message) -> None:
        assert not isinstance(message, Get | ReplicaRead)

    allow = cluster.rule(forbid)
    yield
    allow()


async def test_write_once_value_is_fetched_only_once() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(once=["plan:", "skill:"], read_consistency="ONE")
        await client.put("plan:1", b"one")
        await client.put("other:1", b"two")
        assert await client.get("plan:2") is None
        assert await client.get("plan:1") == b"one"
        assert await client.get("other:1") == b"two"
        with silence(cluster):
            assert await client.get("plan:1") == b"one"
        await client.put("plan:2", b"later")
        assert await client.get("plan:2") == b"later", "an absent key is not cached"
        for i in range(3):
            await cluster.down(i)
        assert await client.get("plan:1") == b"one"
        await client.close()
        with pytest.raises(ClientClosed):
            await client.get("plan:1")


async def test_a_cached_value_expires_and_an_explicit_level_bypasses_the_cache() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(once=("plan:",))
        plain = await cluster.client(host="other")
        await plain.put("plan:1", b"one", ttl_seconds=0.4)
        await plain.put("plan:2", b"one")
        assert await client.get("plan:1") == await client.get("plan:2") == b"one"
        await plain.put("plan:2", b"two")
        with silence(cluster):
            assert await client.get("plan:1") == await client.get("plan:2") == b"one"
        assert await client.get("plan:2", consistency=Consistency.QUORUM) == b"two"
        await asyncio.sleep(0.5)
        assert await client.get("plan:1") is None


def test_the_oldest_values_are_evicted_first() -> None:
    values = WriteOnceCache(["k"], 10_000, SystemClock())
    for i in range(100):
        for _ in range(2):  # The second time replaces the first.
            values.keep(b"k%d" % i, pack(b"k%d" % i, bytes(700), 1 << 20, 1), 0)
    kept = [i for i in range(100) if values.get(b"k%d" % i)]
    assert kept == list(range(90, 100))
    values.keep(b"k", pack(b"k", bytes(20_000), 1 << 20, 1), 0)
    assert values.get(b"k") is None
    values.keep(b"k", pack(b"k", b"v", 1 << 20, 1, expires_ms=1000), 0)
    assert values.get(b"k") is None, "the nodes' time is unknown"
    values.keep(b"k", pack(b"k", b"v", 1 << 20, 1, expires_ms=1000), 500)
    assert values.get(b"k") == b"v"


def test_invalid_settings_are_reported_by_name() -> None:
    for once in ("plan:", 7):
        with pytest.raises(InvalidRequest, match="once must be a list"):
            DHTClient(once=once)  # type: ignore[arg-type]
    with pytest.raises(InvalidKey):
        DHTClient(once=[""])
    with pytest.raises(InvalidRequest, match="once_bytes"):
        SyncDHTClient(once=["plan:"], once_bytes=-1)


@pytest.mark.real_time
def test_threads_share_the_values() -> None:
    nodes = ThreadedCluster()
    try:
        with nodes.client(once=["plan:"]) as client:
            client.put("plan:1", b"one")
            assert client.get("plan:1") == b"one"
            client.put("plan:1", b"two")
            with ThreadPoolExecutor(4) as threads:
                assert set(threads.map(client.get, ["plan:1"] * 8)) == {b"one"}
            assert client.get("plan:1", consistency="QUORUM") == b"two"
    finally:
        nodes.stop()
