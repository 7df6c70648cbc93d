"""`load --prefix` moves the parts of a multi-key value along with its manifest, or refuses the value."""

from __future__ import annotations

import random
import time

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs, quiet

from agi.core.dht.cli.transfer.missing_parts import MissingParts
from agi.core.dht.cli.transfer.rows import Columns, LoadItem
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts import journals, large
from agi.core.dht.proto.dht_cognitive_pb2 import Session


def columns(prefix: str) -> Columns:
    return Columns("key", "value", prefix, print, time.time)


@pytest.mark.parametrize("ttl_seconds", [None, 3600])
async def test_collections_are_readable_under_a_prefix_without_the_original(ttl_seconds: int | None) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        ask = Caller(client)
        await ask(f"HSET a:hash {pairs(range(3000))}")
        await ask(f"RPUSH a:list {pairs(range(1500))}")
        await quiet(ask)
        before = await ask("HGETALL a:hash"), await ask("LRANGE a:list 0 -1")
        dumped = [whole async for whole in client.iterate_whole("a:")]
        assert [bool(whole.parts) for whole in dumped] == [True, True]
        await client.delete_prefix("a:")

        missing = MissingParts()
        alone = MissingParts()
        for whole in dumped:
            for entry in (*whole.parts, whole.entry):
                item = columns("50%:").pair(entry.key, entry.key, entry.value, ttl_seconds)
                await client.put(item.key, item.value)
                assert not missing.hold_back_if_incomplete(item)
            assert alone.hold_back_if_incomplete(item)
            assert "--prefix gives" in columns("x" * 1000).pair("-", whole.entry.key, whole.entry.value).error
        assert [item.source for item in alone.held(dict.fromkeys) if item.error] == ["a:hash", "a:list"]

        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        empty_cache()
        assert (await ask("HGETALL 50%:a:hash"), await ask("LRANGE 50%:a:list 0 -1")) == before


@pytest.mark.parametrize("stored", [None, b"intact"])
def test_a_session_whose_parts_may_have_expired_replaces_no_other(stored: bytes | None) -> None:
    missing = MissingParts()
    assert missing.hold_back_if_incomplete(
        LoadItem("-", "session:s", Session(session_id="s", parts=[9]).SerializeToString(), 60)
    )
    [item] = missing.held(lambda keys: {key: stored if key == "session:s" else None for key in keys})
    assert bool(item.error) == (stored is not None)


def test_journals_move_and_chunked_manifests_are_refused() -> None:
    chunk = journals.chunk_key("a:b", "0" * 16)
    records = b"\x91\xc4\x01v"
    assert columns("x:").pair("-", chunk, records) == LoadItem("-", journals.chunk_key("x:a:b", "0" * 16), records)
    assert columns("x:").pair("-", chunk, b"an application's").key == "x:" + chunk
    assert columns("x:").pair("-", "journal:of mine", b"v").key == "x:journal:of mine"
    manifest = large.packed(large.LargeHead(2, 1, large.new_id("k", "0" * 16)))
    assert "without --prefix" in columns("x:").pair("-", "k", manifest).error
