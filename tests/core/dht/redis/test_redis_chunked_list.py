"""Chunked lists and streams keep their members under concurrent writes, and their manifests stay small."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, quiet, referenced

from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts import parts_of
from agi.core.dht.parts.redis_lists import CHUNK_PREFIX
from agi.core.dht.protocol.formats.chunked_list import MEMBERS
from agi.core.dht.redis.commands.dispatch import run
from agi.core.dht.redis.datatypes import multi_key, stream_pending
from agi.core.dht.redis.engine import chunks
from agi.core.dht.redis.engine.chunks import ChunkStore
from agi.core.dht.redis.engine.executor import STEP_S
from agi.core.dht.redis.model import chunked_list
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE, FRAGMENTS_MAX, RUNS, NewChunks, Sequence, too_large
from agi.core.dht.redis.resp.replies import NO_LIST, RedisError


async def test_long_list_behaves_like_a_short_one() -> None:
    rng = random.Random(5)
    async with Cluster(3) as cluster:
        client = await cluster.client()
        ports = [Caller(client), Caller(await cluster.client(host="other"))]
        model = [b"%d" % i for i in range(1000)]
        await ports[0]("RPUSH l " + " ".join(map(str, range(1000))))
        await ports[0]("EXPIRE l 1000")
        for turn in range(250):
            ask = rng.choice(ports)
            at = rng.randrange(len(model))
            word = b"x%d" % turn
            empty_cache()
            match rng.randrange(9):
                case 0 | 1:
                    words = [b"y%d" % i for i in range(rng.choice((1, 100)))]
                    model[:0] = words[::-1]
                    await run(ask.session, "LPUSH", [b"LPUSH", b"l", *words])
                case 2:
                    model.append(word)
                    await ask(f"RPUSH l x{turn}")
                case 3 | 4:
                    assert await ask("RPOP l 7") == [model.pop() for _ in range(7)]
                case 5:
                    assert await ask("LPOP l") == model.pop(0)
                case 6:
                    model[at] = word
                    await ask(f"LSET l {at} x{turn}")
                case 7:
                    gone = model[at]
                    assert await ask(f"LREM l 1 {gone.decode()}") == 1
                    model.remove(gone)
                case 8:
                    assert await ask(f"LRANGE l {at} {at + 5}") == model[at : at + 6]
                    assert await ask(f"LINDEX l {at}") == model[at]
            assert await ask("LLEN l") == len(model)
        await quiet(*ports)
        CHUNK_CACHE.__init__()  # type: ignore[misc]  # Empty the cache, like a new process.
        assert await ports[1]("LRANGE l 0 -1") == model
        assert await ports[0]("TTL l") > 900
        stored = await (await ports[0].session.store()).client.get("l")
        named = parts_of("l", stored or b"")
        assert len(stored or b"") < 20_000
        assert named
        assert sorted(named) == [name async for name in client.iterate_keys(CHUNK_PREFIX)], "no chunk is orphaned"
        assert await ports[0]("RENAME l m")
        assert await ports[1]("LRANGE m 0 -1") == model
        await ports[0]("LTRIM m 0 0")
        assert await ports[1]("LPOP m 5") == model[:1]
        assert await ports[1]("EXISTS m") == 0
        await quiet(*ports)
        assert [name async for name in client.iterate_keys(CHUNK_PREFIX)] == []


async def test_consumers_of_a_long_stream_share_it_while_others_add() -> None:
    async with Cluster(3) as cluster:
        ports = [Caller(await cluster.client(host=f"host{i}")) for i in range(3)]
        await ports[0]("XGROUP CREATE s g 0 MKSTREAM")
        taken: list[bytes] = []

        async def add(ask: Caller) -> None:
            for number in range(150):
                await ask(f"XADD s * n {number} filled {'x' * 200}")

        async def work(ask: Caller, name: str) -> None:
            while len(taken) < 300:
                found = await ask(f"XREADGROUP GROUP g {name} COUNT 10 BLOCK 200 STREAMS s >")
                for entry, _ in [] if found is NO_LIST else found[0][1]:
                    taken.append(entry)
                    assert await ask(f"XACK s g {entry.decode()}") == 1

        await asyncio.gather(add(ports[0]), add(ports[1]), work(ports[1], "a"), work(ports[2], "b"))
        await quiet(*ports)
        CHUNK_CACHE.__init__()  # type: ignore[misc]
        entries = await ports[2]("XRANGE s - +")
        assert [entry for entry, _ in entries] == sorted(taken, key=lambda word: [*map(int, word.split(b"-"))])
        assert len(taken) == 300
        assert await ports[0]("XPENDING s g") == [0, None, None, NO_LIST]
        assert len(await ports[0].client.get("s") or b"") < 20_000
        middle = entries[150][0].decode()
        assert await ports[0](f"XRANGE s {middle} + COUNT 2") == entries[150:152]
        assert await ports[0](f"XDEL s {middle}") == 1
        assert await ports[0](f"XREVRANGE s {middle} - COUNT 1") == [entries[149]]
        assert await ports[0]("XTRIM s MAXLEN 5") == 294
        assert await ports[1]("XRANGE s - +") == entries[-5:]


def test_manifest_of_a_long_sequence_stays_small() -> None:
    held = Sequence([])
    for number in range(30_000):
        end = len(held)
        held[end:end] = [b"%d" % number + b"x" * 100]
        while old := too_large(held.runs):
            new = NewChunks(old, 0)
            CHUNK_CACHE.add(new.packed)
            assert new.put_in([held.runs])
    assert len(held.runs) < 70
    assert held[29_999:] == [b"29999" + b"x" * 100]
    assert len(held[:]) == 30_000


def test_chunk_replaces_its_members_despite_concurrent_writes() -> None:
    rng = random.Random(2)
    for kinds in [3, 10_000] * 100:
        held = Sequence.of([b"%d" % rng.randrange(kinds) for _ in range(200)])
        new = NewChunks(too_large(held.runs), 0)
        CHUNK_CACHE.add(new.packed)
        for _ in range(rng.randrange(12)):
            at = rng.randrange(len(held))
            held[at : at + rng.choice((0, 1, 5))] = [b"%d" % rng.randrange(kinds) for _ in range(rng.choice((0, 1, 3)))]
        expected = held[:]
        assert new.put_in([held.runs])
        assert held[:] == expected
        assert sum(run.count for run in held.runs if run.level == MEMBERS) < 100 or kinds == 3


@pytest.mark.parametrize("end", [0, 200])
def test_placing_a_chunk_formats_no_member(end: int) -> None:
    """For large members, that would block the event loop until a transaction's locks have expired."""
    formatted = []

    class Member(bytes):
        def __repr__(self) -> str:
            formatted.append(len(self))
            return "member"

    held = Sequence.of([b"%d" % number for number in range(200)])
    new = NewChunks(held.runs, 0)
    held[end:end] = [Member(b"new")]
    assert new.put_in([held.runs])
    assert sorted(run.count for run in held.runs) == [1, 200]
    assert not formatted


@pytest.mark.parametrize("edit", ["remove", "replace", "insert"])
def test_many_edits_in_one_transaction_leave_few_segments(edit: str) -> None:
    """Every command passes over all segments, so a segment per edit would make the transaction quadratic."""
    rng = random.Random(4)
    model = [b"%d" % number for number in range(20_000)]
    held = Sequence.of(model[:])
    new = NewChunks(held.runs, 0)
    CHUNK_CACHE.add(new.packed)
    new.put_in([held.runs])
    for _ in range(1000):
        at = rng.randrange(len(model))
        if edit == "remove":
            held.remove([at])
            del model[at]
        else:
            places = slice(at, at + (edit == "replace"))
            held[places] = model[places] = [b"new"]
        assert len(held.runs) < FRAGMENTS_MAX + 2 * RUNS
    assert held[:] == model


async def test_a_transaction_delivers_claims_and_deletes_many_entries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunked_list, "FRAGMENTS_MAX", 16)
    monkeypatch.setattr(stream_pending, "LAST_SEGMENT_ENTRIES_MAX", 50)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client(timeout=60))
        ids = range(1, 401)

        async def transact(*commands: str) -> list[object]:
            for command in ("MULTI", *commands):
                await ask(command)
            replies = await ask("EXEC")
            await quiet(ask)
            empty_cache()
            return list(replies)

        for key in "st":
            await transact(f"XGROUP CREATE {key} g 0 MKSTREAM", *(f"XADD {key} {each} f v" for each in ids))
        await transact(*["XREADGROUP GROUP g ann COUNT 1 STREAMS s t > >"] * len(ids))
        some = random.Random(1).sample(ids, 300)
        deleted = some[:100]
        acknowledged = some[100:200]
        claimed = some[200:]
        await transact(*(f"XCLAIM s g bob 0 {each}" for each in claimed))
        assert await transact(*(f"XACK s g {each}" for each in acknowledged)) == [1] * 100
        await transact(*(f"XDEL s {each}" for each in deleted), "RENAME s u", "RENAME u s")
        assert [name for name, _ in await ask("XRANGE s - +")] == [b"%d-0" % n for n in ids if n not in deleted]
        assert [(name, who, times) for name, who, _, times in await ask("XPENDING s g - + 1000")] == [
            (b"%d-0" % n, *((b"bob", 2) if n in claimed else (b"ann", 1))) for n in ids if n not in acknowledged
        ]


async def test_deleting_a_list_removes_only_its_own_chunks() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask("SELECT 3")
        words = " ".join(map(str, range(500)))
        for key in ("jobs:1%", "gone"):
            await ask(f"RPUSH {key} {words}")
        await quiet(ask)
        assert await ask.client.delete("resp:db3:gone")
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        CHUNK_CACHE.__init__()  # type: ignore[misc]
        assert collector.deleted == 1
        assert await ask("LRANGE jobs:1% 0 -1") == words.encode().split()


@pytest.mark.parametrize("push", [[b"RPUSH", b"k"], [b"XADD", b"k", b"*", b"f"]], ids=["list", "stream"])
async def test_pushes_do_not_depend_on_the_background_move(monkeypatch: pytest.MonkeyPatch, push: list[bytes]) -> None:
    monkeypatch.setattr(ChunkStore, "needs_spill", lambda *_: False)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        title = push[0].decode()
        members = [bytes([number]) * size for number, size in enumerate((3 << 20, 5 << 20, 3 << 20, 5 << 20))]
        for member in members:
            await run(ask.session, title, [*push, member])
        with pytest.raises(RedisError, match="must be under 8 MiB"):
            await run(ask.session, title, [*push, bytes(8 << 20)])
        empty_cache()
        found = await ask("LRANGE k 0 -1") if title == "RPUSH" else [each[1][1] for each in await ask("XRANGE k - +")]
        assert found == members


async def test_a_transaction_fills_a_new_list_beyond_the_size_of_a_value() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        members = [f"{number:0100000}" for number in range(90)]
        for command in ("MULTI", *(f"RPUSH k {member}" for member in members)):
            await ask(command)
        assert await ask("EXEC") == [*range(1, 91)]
        empty_cache()
        assert await ask("LRANGE k 0 -1") == [*map(str.encode, members)]


async def test_chunks_of_a_rejected_write_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(host="other"))
        pushes = ["RPUSH k first"]
        shrink = ChunkStore.shrink

        async def overtaken(*args: Any) -> None:
            await shrink(*args)
            if pushes:
                await other(pushes.pop())

        monkeypatch.setattr(ChunkStore, "shrink", overtaken)
        assert await run(ask.session, "RPUSH", [b"RPUSH", b"k", bytes(5 << 20)]) == 2
        await quiet(ask, other)
        assert {name async for name in ask.client.iterate_keys(CHUNK_PREFIX)} == await referenced(ask.client)


async def test_rename_counts_a_list_exactly_and_gets_the_time_to_copy_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(multi_key, "CHUNKS_BYTES_MAX", 5 << 20)
    put_parts = chunks.put_parts

    async def slow(client: Any, parts: dict[str, bytes], may_move: bool, stored: set[str]) -> bool:
        assert len(parts) == 1, "heartbeats would queue behind a larger request"
        await asyncio.sleep(STEP_S)
        return await put_parts(client, parts, may_move, stored)

    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await run(ask.session, "RPUSH", [b"RPUSH", b"a", *[bytes(1 << 16)] * 79])
        with monkeypatch.context() as patch:
            patch.setattr(chunks, "put_parts", slow)
            assert await ask("RENAME a b")
            assert await ask("LLEN b") == 79
        await run(ask.session, "RPUSH", [b"RPUSH", b"b", *[bytes(1 << 16)] * 2])
        await quiet(ask)
        with pytest.raises(RedisError, match="cannot be renamed"):
            await ask("RENAME b a")
