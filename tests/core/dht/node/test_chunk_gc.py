"""The chunks of a replaced large value are freed within minutes, and no others."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht import DHTClient, Unavailable
from agi.core.dht.node.garbage import chunk_gc
from agi.core.dht.node.garbage.orphan_gc import OrphanCollector
from agi.core.dht.parts.large import CHUNK_PREFIX, MARK, LargeHead, chunk_prefix, new_id, packed, work_under

GRACE_MS = int(chunk_gc.GRACE_S * 1000)


async def store(client: DHTClient, key: str, *, number: int = 0, finished: bool = True) -> set[str]:
    """Writes the keys of a large value with five tiny chunks, and returns the chunks."""
    head = LargeHead(5, 1, new_id(key, f"{number:016x}"))
    await client.put_many(dict.fromkeys(head.chunk_names(key), b"x"), consistency="ALL")
    if finished:
        await client.put(key, packed(head))
    else:
        await client.put(work_under(key) + head.id, key.encode())
    return set(head.chunk_names(key))


async def sweep(cluster: Cluster, after_ms: int) -> int:
    for clock in cluster.clocks:
        clock.ahead_ms += after_ms
    for node in cluster.living():
        await node.chores.run_now(chunk_gc.NAME)
    return sum(node.orphans.deleted for node in cluster.living())


async def test_only_orphaned_chunks_are_deleted_and_only_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_gc, "PAGE_KEYS", 3)
    monkeypatch.setattr(chunk_gc, "GRACE_S", 0)
    async with Cluster(4) as cluster:
        client = await cluster.client()
        await until(lambda: all(node.serving and len(node.peers.usable) == 3 for node in cluster.living()))
        for key in ("deleted", "overwritten", "re:placed", "undecodable"):
            await store(client, key)
        kept = await store(client, "kept") | await store(client, "re:placed", number=1)
        kept |= await store(client, "kept", number=1, finished=False) | await store(client, "undecodable")
        foreign = {"large:piece:x", f"large:piece:{'0' * 32}:{'0' * 16}:00000000"}
        foreign |= {f"large:piece:{'0' * 32}:{'0' * 16}~{rest}" for rest in ("unnumbered", ":00000000")}
        await client.put_many(dict.fromkeys(foreign, b""))
        await client.delete("deleted")
        await client.put("overwritten", b"small")
        await client.put("undecodable", MARK + b"\xc1")
        assert await sweep(cluster, 0) == 15
        assert {key async for key in client.iterate_keys(CHUNK_PREFIX)} == kept | foreign
        assert await sweep(cluster, 0) == 15


async def test_copied_chunks_wait_for_their_manifest(monkeypatch: pytest.MonkeyPatch) -> None:
    """`agi-dht load` stores raw chunks without a work record, perhaps long before their manifest."""
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await client.put_many({"has a value": b"old", "was deleted": b"old"})
        await store(client, "is restored")
        await client.delete_many(["was deleted", "is restored"])
        assert await sweep(cluster, 0) == 0
        heads = {
            key: LargeHead(5, 1, new_id(key, "0" * 16))
            for key in ("has a value", "was deleted", "is restored", "is new")
        }
        await client.put_many({chunk: b"x" for key, head in heads.items() for chunk in head.chunk_names(key)})
        monkeypatch.setattr(chunk_gc, "GRACE_S", 0)
        assert [await sweep(cluster, 0) for _ in range(2)] == [0, 0]
        await client.put_many({key: packed(head) for key, head in heads.items()})
        assert await client.get_many(heads) == dict.fromkeys(heads, b"xxxxx")


async def test_the_grace_period_continues_across_restarts() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await store(client, "k")
        await client.delete("k")
        deleted = []
        for down_ms in (0, GRACE_MS // 2, GRACE_MS // 2):
            await cluster.down(0)
            await cluster.up(0)
            deleted.append(await sweep(cluster, down_ms))
        assert deleted == [0, 0, 5]


async def test_a_short_lived_node_remembers_any_number_of_orphans() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        heads = {f"k{n}": LargeHead(1, 1, new_id(f"k{n}", "0" * 16)) for n in range(1100)}
        await client.put_many({head.chunk_names(key)[0]: b"x" for key, head in heads.items()})
        await client.put_many(dict.fromkeys(heads, b"small"))
        assert await sweep(cluster, 0) == 0
        await cluster.down(0)
        await cluster.up(0)
        assert await sweep(cluster, GRACE_MS) == len(heads)


async def test_replacements_that_exceed_one_reply_are_read(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(chunk_gc, "GRACE_S", 0)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        for key in "abc":
            await store(client, key)
            await client.put(key, bytes(3 << 20))
        assert await sweep(cluster, 0) == 15


async def test_an_unreadable_key_stops_neither_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    unreadable, *others = keys = sorted("abc", key=chunk_prefix)
    read = OrphanCollector._read

    async def failing(self: OrphanCollector, names: list[str], **options: Any) -> Any:
        if unreadable in names:
            raise Unavailable("no replica can read it")
        return await read(self, names, **options)

    monkeypatch.setattr(OrphanCollector, "_read", failing)
    monkeypatch.setattr(chunk_gc, "GRACE_S", 0)
    monkeypatch.setattr(chunk_gc, "READ_KEYS", 1)
    monkeypatch.setattr("agi.core.dht.node.garbage.orphan_gc.PAGE_KEYS", 5)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        (node,) = cluster.living()
        node.orphans._interval_s = 0
        for number, chore in enumerate((chunk_gc.NAME, "parts")):
            for key in keys:
                await store(client, key, number=number)
                await client.delete(key)
            for _ in range(2):
                with pytest.raises(Unavailable):
                    await node.chores.run_now(chore)
            assert node.orphans.deleted == 5 * len(others) * (number + 1)


async def test_a_sweep_continues_across_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Each process lives only long enough to check three of the eight values."""
    orphans = chunk_gc.ChunkCollector._find_orphans
    left = [0]

    async def limited(self: chunk_gc.ChunkCollector, values: Any, *, is_final: bool) -> Any:
        left[0] -= not is_final
        if left[0] < 0:
            raise TimeoutError
        return await orphans(self, values, is_final=is_final)

    monkeypatch.setattr(chunk_gc.ChunkCollector, "_find_orphans", limited)
    monkeypatch.setattr(chunk_gc, "PAGE_KEYS", 5)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await asyncio.gather(*(store(client, key) for key in "abcdefgh"))
        await client.delete_many(list("abcdefgh"))
        deleted = 0
        for _ in range(8):
            left[0] = 3
            with contextlib.suppress(TimeoutError):
                await sweep(cluster, GRACE_MS)
            deleted += cluster.living()[0].orphans.deleted
            left[0] = 0
            await cluster.down(0)
            await cluster.up(0)
        assert deleted == 40
