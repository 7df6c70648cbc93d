"""A stream's manifest stays small however many entries are pending."""

from __future__ import annotations

import json
import random
from base64 import b64decode
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, HostClock
from redis_callers import Caller, quiet

from agi.core.dht import Unavailable
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts import parts_of
from agi.core.dht.parts.redis_lists import CHUNK_PREFIX
from agi.core.dht.redis.engine.chunks import ChunkStore
from agi.core.dht.redis.model.chunked_list import CHUNK_CACHE

EARLIER = json.loads(Path(__file__).with_name("earlier_streams.json").read_text())
"""Values and replies recorded from an earlier version, which stored all pending entries in one record."""


async def filled(ask: Caller, entries: int, *consumers: str) -> None:
    """Adds entries to the stream `s`, and has the consumers of its group `g` read them round-robin."""
    await ask("XGROUP CREATE s g 0 MKSTREAM")
    await ask("MULTI")
    for number in range(1, entries + 1):
        await ask(f"XADD s {number} n {number}")
    await ask("EXEC")
    for turn in range(10):
        await ask(f"XREADGROUP GROUP g {consumers[turn % len(consumers)]} COUNT {entries // 10} STREAMS s >")
    await quiet(ask)


async def test_any_number_of_pending_entries_keeps_the_record_small() -> None:
    rng = random.Random(3)
    async with Cluster(3) as cluster:
        ports = [Caller(await cluster.client(host=f"host{at}")) for at in range(2)]
        client = ports[0].client
        await filled(ports[0], 3000, "a", "b")
        assert len(await client.get("s") or b"") < 8000
        CHUNK_CACHE.__init__()  # type: ignore[misc]  # Empty the cache, like a new process.
        assert await ports[1]("XPENDING s g") == [3000, b"1-0", b"3000-0", [[b"a", b"1500"], [b"b", b"1500"]]]
        left = list(range(1, 3001))
        for _ in range(80):  # In random order, so that segments must be split.
            gone = [left.pop(rng.randrange(len(left))) for _ in range(5)]
            assert await rng.choice(ports)("XACK s g 7777 " + " ".join(map(str, gone))) == 5
        await quiet(*ports)
        assert len(await client.get("s") or b"") < 10_000
        claimed = await ports[1]("XAUTOCLAIM s g c 0 900 COUNT 200 JUSTID")
        at = next(at for at, number in enumerate(left) if number >= 900)
        assert claimed == [b"%d-0" % left[at + 200], [b"%d-0" % number for number in left[at : at + 200]], []]
        found = await ports[0]("XPENDING s g - + 5000")
        assert [name for name, *_ in found] == [b"%d-0" % number for number in left]
        assert [times for *_, times in found] == [1] * 2600
        mine = [name for name, consumer, *_ in found if consumer == b"a"]
        assert await ports[0]("XGROUP DELCONSUMER s g a") == len(mine)
        await quiet(*ports)
        assert sorted(parts_of("s", await client.get("s") or b"")) == [
            name async for name in client.iterate_keys(CHUNK_PREFIX)
        ], "no chunk is orphaned"


async def test_pending_entries_are_renamed_and_deleted_with_their_stream() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await filled(ask, 1000, "a")
        before = await ask("XINFO GROUPS s")
        assert await ask("RENAME s t")
        assert await ask("XINFO GROUPS t") == before
        await quiet(ask)
        CHUNK_CACHE.__init__()  # type: ignore[misc]
        assert (await ask("XPENDING t g"))[0] == 1000
        assert await ask("XACK t g 500 1000") == 2
        named = parts_of("t", await ask.client.get("t") or b"")
        assert sorted(named) == [name async for name in ask.client.iterate_keys(CHUNK_PREFIX)]
        assert await ask("DEL t") == 1
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        assert [name async for name in ask.client.iterate_keys(CHUNK_PREFIX)] == []


async def test_one_command_reads_several_long_streams() -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await filled(ask, 300, "a")
        assert await ask("COPY s t")
        assert await ask("XGROUP SETID s g 0")
        assert await ask("XGROUP SETID t g 0")
        await quiet(ask)
        CHUNK_CACHE.__init__()  # type: ignore[misc]
        found = await ask("XREADGROUP GROUP g b COUNT 2 STREAMS s t s > > >")
        assert [[name for name, _ in entries] for _, entries in found] == [
            [b"1-0", b"2-0"],
            [b"1-0", b"2-0"],
            [b"3-0", b"4-0"],
        ]


async def test_port_crash_between_writes_loses_no_entry_and_leaks_no_chunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())

        async def die(self: ChunkStore, name: str, change: object) -> None:
            raise Unavailable("the port has died")

        with monkeypatch.context() as dying:
            dying.setattr(ChunkStore, "_update", die)
            await filled(ask, 1000, "a")
        assert (await ask("XPENDING s g"))[0] == 1000 == await ask("XLEN s")
        assert [name async for name in ask.client.iterate_keys(CHUNK_PREFIX)] != []
        collector = OrphanCollector(cluster.node(0), random.Random(1), 0)
        for _ in range(2):
            await collector.sweep()
        assert [name async for name in ask.client.iterate_keys(CHUNK_PREFIX)] == []
        assert await ask("XACK s g 1 1000") == 2  # The next write spills them to a chunk.
        await quiet(ask)
        CHUNK_CACHE.__init__()  # type: ignore[misc]
        assert (await ask("XPENDING s g"))[0] == 998
        assert len(await ask.client.get("s") or b"") < 8000


async def test_streams_of_earlier_versions_are_read_and_converted() -> None:
    async def check(ask: Caller) -> None:
        for question, reply in EARLIER["replies"].items():
            assert _as_json(await ask(question)) == reply, question
        for question, pending in EARLIER["pending"].items():
            assert _as_json([[name, who, times] for name, who, _, times in await ask(question)]) == pending

    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        await ask.client.put_many({name: b64decode(value) for name, value in EARLIER["stored"].items()})
        await check(ask)
        for stream in ("long", "short"):
            assert await ask(f"XGROUP CREATE {stream} new 0")
            assert await ask(f"XGROUP DESTROY {stream} new") == 1
        assert await ask.client.get("short") != b64decode(EARLIER["stored"]["short"])
        await check(ask)
        assert await ask("XACK long g 1-0 2-0 15-0") == 2


def _as_json(reply: Any) -> Any:
    if isinstance(reply, dict):
        return {_as_json(name): _as_json(value) for name, value in reply.items()}
    return (
        reply.decode() if isinstance(reply, bytes) else list(map(_as_json, reply)) if isinstance(reply, list) else reply
    )


@pytest.mark.parametrize("ahead_ms", [0, 500])
@pytest.mark.parametrize("command", ["XPENDING s g - + 9", "XCLAIM s g b 0 7", "XAUTOCLAIM s g b 0 0"])
async def test_an_entry_is_pending_whatever_the_clock_that_delivered_it(command: str, ahead_ms: int) -> None:
    async with Cluster(1, factor=1) as cluster:
        clock = HostClock()
        clock.ahead_ms = ahead_ms
        ask = Caller(await cluster.client())
        other = Caller(await cluster.client(clock=clock))
        await other.together("XADD s 7 f v", "XGROUP CREATE s g 0", "XREADGROUP GROUP g a STREAMS s >")
        assert "7-0" in str(await ask(command))
