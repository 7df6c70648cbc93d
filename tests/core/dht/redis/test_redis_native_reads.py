"""Every native and gRPC read returns a Redis collection as one value, although it is stored under many keys."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest
from cluster import Cluster
from node.served import serving
from redis_callers import Caller, pairs, quiet
from waiting import until

from agi.core.dht import DHTClient, Transaction, Unavailable, VersionConflict
from agi.core.dht.parts import reassembly as values
from agi.core.dht.parts.reassembly import MANIFESTS
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.redis import read
from agi.core.dht.redis.engine import trees
from agi.core.dht.redis.model import tree
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.watch import reassembly
from lab.chunked import delete_chunked, put_chunked

WORDS = [b"%d" % number for number in range(200)]
EXPECTED = {
    "c:hash": dict(zip(WORDS, WORDS, strict=True)),
    "c:list": WORDS,
    "c:set": set(WORDS),
    "c:string": b"text",
    "c:zset": {word: float(word) for word in WORDS},
}


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "NODE_BYTES", 400)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    monkeypatch.setattr(trees, "GRACE_S", 0)


async def filled(cluster: Cluster) -> tuple[Caller, DHTClient]:
    """Stores EXPECTED through a Redis port. Returns a client of that port, and a native one."""
    ask = Caller(await cluster.client())
    words = b" ".join(WORDS).decode()
    for command in (
        f"HSET c:hash {pairs(range(200))}", f"RPUSH c:list {words}", f"SADD c:set {words}", "SET c:string text",
        f"ZADD c:zset {pairs(range(200))}",
    ):  # fmt: skip
        await ask(command)
    await quiet(ask)
    assert sum(value.startswith(MANIFESTS) for _, value in await ask.client.scan("c:")) == 4
    return ask, await cluster.client()


def decoded(found: Any) -> dict[str, Any]:
    return {key: read(value) for key, value in dict(found).items()}


async def test_native_calls_return_whole_collections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(values, "BATCH_BYTES_MAX", 100)  # Each collection ends its page.
    async with Cluster(1, factor=1) as cluster:
        ask, client = await filled(cluster)
        entries = await client.get_entries(EXPECTED)
        assert entries == {key: await client.get_entry(key) for key in EXPECTED}
        assert list(entries.values()) == [entry async for entry in client.iterate_entries("c:")]
        assert decoded({key: entry.value for key, entry in entries.items() if entry}) == EXPECTED
        found = await client.scan("c:")
        assert decoded(found) == EXPECTED
        assert await client.scan("c:", reverse=True) == found[::-1]
        assert await client.scan("c:", 2) == found[:2]
        assert decoded(await client.transact(lambda tx: tx.get_many(EXPECTED))) == EXPECTED
        async with client.cache("c:") as cache, client.copy("c:") as copy:
            assert decoded(await cache.get_many(EXPECTED)) == decoded(await cache.get_many(EXPECTED)) == EXPECTED
            assert decoded(copy) == EXPECTED
            await ask("SREM c:set 7")
            await copy.catch_up()
            assert read(copy["c:set"]) == set(WORDS) - {b"7"}
        with pytest.raises(RedisError, match="WRONGTYPE"):
            await ask("GET c:hash")


async def test_a_collection_that_was_read_can_be_replaced_conditionally() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask, client = await filled(cluster)
        assert await client.update("c:list", lambda value: b"%d" % len(read(value))) == b"200"
        stale = await client.get("c:hash")
        await ask("HDEL c:hash 0")
        with pytest.raises(VersionConflict):
            await client.compare_and_set("c:hash", stale, None)
        value = await client.get("c:hash")
        await client.put("copy", value)
        await client.compare_and_set("c:hash", value, None)
        assert [await ask(f"HLEN {key}") for key in ("c:hash", "copy")] == [0, 199]


async def test_large_value_calls_replace_a_collection_without_reading_it(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask, client = await filled(cluster)
        monkeypatch.delattr(values, "_read")
        await put_chunked(client, "c:hash", b"text")
        assert await delete_chunked(client, "c:list")
        assert await ask("MGET c:hash c:list") == [b"text", None]


async def test_reads_follow_a_collection_whose_nodes_are_replaced_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask, client = await filled(cluster)
        read_parts = values._read
        commands = []
        sizes = iter(range(200, 2000, 50))

        async def late(*args: Any) -> Any:
            while commands:
                await ask(commands.pop())
                await quiet(ask)
            return await read_parts(*args)

        def grow() -> int:
            size = next(sizes) + 50
            commands.append(f"HSET c:hash {pairs(range(size))}")
            return size

        async def length(tx: Transaction) -> int:
            return len(read(await tx.get("c:hash")))

        monkeypatch.setattr(values, "_read", late)
        size = grow()
        entry = await client.get_entry("c:hash")
        assert entry
        assert len(read(entry.value)) == size
        assert entry == await client.get_entry("c:hash")
        assert grow() == await client.transact(length)
        async with client.cache("c:") as cache:
            assert grow() == len(read(await cache.get("c:hash")))
        size = grow()
        async with client.watch("c:hash") as watch:
            first = await watch.next()
            assert len(read(first.value)) == size
            assert (await watch.next()).complete
            await ask("HDEL c:hash 0")
            second = await watch.next()
            assert len(read(second.value)) == size - 1
            assert second.version > first.version
        assert b"%d" % grow() == await client.update("c:hash", lambda value: b"%d" % len(read(value)))


async def test_a_watch_keeps_its_order_while_parts_are_unavailable(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask, client = await filled(cluster)
        read_parts = values._read
        failures = []

        async def failing(*args: Any) -> Any:
            if not recovered.is_set():
                failures.append(args)
                raise Unavailable("too few replicas answered")
            return await read_parts(*args)

        recovered = asyncio.Event()
        async with client.watch(prefix="c:") as watch:
            snapshot = [await watch.next() for _ in range(len(EXPECTED) + 1)]
            assert decoded(event[:2] for event in snapshot[:-1]) == EXPECTED
            assert snapshot[-1].complete
            monkeypatch.setattr(values, "_read", failing)
            monkeypatch.setattr(reassembly, "RETRY_S", 0.01)
            await ask("SREM c:set 7")
            await until(lambda: failures)
            await ask("DEL c:hash")
            await until(lambda: watch._listener._queue)
            recovered.set()
            events = [await watch.next() for _ in range(2)]
            assert [(key, read(value)) for key, value, *_ in events] == [
                ("c:set", set(WORDS) - {b"7"}), ("c:hash", None),
            ]  # fmt: skip


@pytest.mark.real_time
async def test_grpc_calls_return_whole_collections() -> None:
    async with Cluster(1, factor=1) as cluster, serving(cluster.node(0)) as served:
        (ask, _) = await filled(cluster)
        stub = served.stub
        found = {key: (await stub.Get(pb.GetRequest(key=key))).record.value for key in EXPECTED}
        assert decoded(found) == EXPECTED
        batch = await stub.BatchGet(pb.BatchGetRequest(keys=EXPECTED))
        assert [result.record.value for result in batch.results] == list(found.values())
        page = await stub.Scan(pb.ScanRequest(prefix="c:"))
        assert {entry.key: entry.record.value for entry in page.entries} == found
        stream = stub.Watch(pb.WatchRequest(key="c:zset"))
        assert (await stream.read()).value == found["c:zset"]
        stream.cancel()
        await stub.CompareAndSet(pb.CompareAndSetRequest(key="c:set", expected=found["c:set"], value=b"new"))
        assert await ask("GET c:set") == b"new"
