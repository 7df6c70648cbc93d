"""Long commands leave the event loop, and their work grows in proportion to their size."""

from __future__ import annotations

import asyncio
import random
import threading
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs, quiet

from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, encode_chunk
from agi.core.dht.redis.datatypes import multi_key, stream_pending
from agi.core.dht.redis.engine import chunks, trees
from agi.core.dht.redis.model import budget, chunked_list, tree
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, Sequence
from agi.core.dht.redis.resp.replies import encode


@pytest.fixture(autouse=True)
def small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)


@pytest.mark.parametrize(
    "commands",
    [
        "ZRANGE z 0 -1",
        "ZREMRANGEBYSCORE z 0 79",
        f"ZADD z {pairs(range(90, 190))}",
        "ZUNION 1 z",
        "ZUNIONSTORE out 1 z",
        "MULTI|ZINCRBY z 1 0|ZPOPMIN z 80|EXEC",
        "MULTI|INCR n|ZINCRBY z 1 0|ZPOPMIN z 80|EXEC",
    ],
    ids=lambda commands: commands[:30],
)
async def test_long_command_is_restarted_in_a_thread(monkeypatch: pytest.MonkeyPatch, commands: str) -> None:
    """It must give the same results as on the loop, although its first run was interrupted."""
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        results = []
        on_loop = []

        def leaves(self: tree.BTree, keys: list[bytes], usual: Any = tree.BTree._leaves) -> Any:
            on_loop.append(len(keys) * (threading.current_thread() is threading.main_thread()))
            return usual(self, keys)

        def between(self: tree.BTree, begin: int, end: int, usual: Any = tree.BTree.between) -> Any:
            found = usual(self, begin, end)
            on_loop.append(len(found) * (threading.current_thread() is threading.main_thread()))
            return found

        for database in (1, 2):
            await ask(f"SELECT {database}")
            await ask(f"ZADD z {pairs(range(100))}")
            with monkeypatch.context() as patch:
                if database == 2:
                    patch.setattr(budget, "ENTRIES", 50)
                    patch.setattr(trees, "HEAVY_ENTRIES", 50)
                    patch.setattr(tree.BTree, "_leaves", leaves)
                    patch.setattr(tree.BTree, "between", between)
                replies = [await ask(command) for command in commands.split("|")]
            results.append(encode([replies, await ask("ZUNION 2 z out WITHSCORES"), await ask("GET n")]))
        assert results[0] == results[1]
        assert max(on_loop) <= 50


@pytest.mark.parametrize("command", ["SUNION", "SDIFF", "SINTER", "SINTERCARD 12"])
async def test_a_command_on_many_uncached_trees_runs_once_per_level(
    monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        keys = [f"s{n}" for n in range(12)]
        runs = []
        for key in keys:
            await ask(f"SADD {key} {pairs(range(60))}")
        cached = await ask(f"{command} {' '.join(keys)}")
        empty_cache()
        usual = multi_key._collections
        monkeypatch.setattr(multi_key, "_collections", lambda *args: runs.append(1) or usual(*args))
        assert await ask(f"{command} {' '.join(keys)}") == cached
        assert len(runs) < len(keys)


@pytest.mark.parametrize("count", [1, 20, 300, 1000])
def test_removing_scattered_members_leaves_few_segments(count: int) -> None:
    members = [b"%d" % number for number in range(1000)]
    CHUNK_CACHE.add({b"scattered": encode_chunk([b"popped", *members[:800]])})
    sequence = Sequence([Segment(800, PIECE, b"scattered", 1), *Sequence.of(members[800:]).runs])
    places = set(random.Random(count).sample(range(1000), count))
    sequence.remove(sorted(places))
    assert sequence[:] == [member for place, member in enumerate(members) if place not in places]
    assert len(sequence.runs) <= chunked_list.CHUNK_SPLITS_MAX + 1
    assert all(run.count for run in sequence.runs)


async def test_scattered_changes_keep_the_manifest_small(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunks, "LARGE_BYTES", 1000)
    monkeypatch.setattr(chunked_list, "INLINE_BYTES", 1000)
    monkeypatch.setattr(stream_pending, "MERGE_ENTRIES_MIN", 20)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for _ in range(3):
            await ask("RPUSH l" + f" gone {'x' * 20}" * 100)
            await quiet(ask)
        await ask("MULTI")
        await ask("LREM l 0 gone")
        await ask("LLEN l")
        assert await ask("EXEC") == [300, 300]
        assert await ask("MEMORY USAGE l") < 1000
        assert await ask("LRANGE l 0 -1") == [b"x" * 20] * 300

        await ask.together(*(f"XADD x {number} f v" for number in range(1, 301)))
        await ask("XGROUP CREATE x g 0")
        await ask("XREADGROUP GROUP g old STREAMS x >")
        for first in (1, 2):
            await quiet(ask)
            await ask(f"XCLAIM x g new 0 {' '.join(map(str, range(first, 301, 3)))} JUSTID")
        value = await (await ask.session.store()).value("x")
        assert len(value.groups[b"g"].consumers[b"new"].runs) < 5
        pending = await ask("XPENDING x g - + 300 new")
        assert [each[0] for each in pending] == [b"%d-0" % number for number in range(1, 301) if number % 3]
        await asyncio.wait_for(quiet(ask), 10)
