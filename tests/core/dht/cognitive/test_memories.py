"""References to memories on a cluster in memory."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import pytest
from cluster import Cluster

from agi.core.dht import DHTClient, InvalidKey, InvalidRequest, InvalidValue, OutcomeUnknown, SyncDHTClient
from agi.core.dht.cognitive import MemoryIndex, MemoryRef, PlanGraph, SyncMemoryIndex
from agi.core.dht.parts.memories import ENTRIES


def keys(refs: list[MemoryRef]) -> list[str]:
    return [ref.key for ref in refs]


async def test_references_are_fetched_by_key(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    made = await memories.put({"memory_type": "episode", "key": "e:1", "uri": "s3://e/1", "tags": ["cup"]})
    assert made.created_ms > 0
    assert await memories.get("episode", "e:1") == made
    assert await memories.get_many("episode", ["e:1", "e:2"]) == {"e:1": made, "e:2": None}
    assert await memories.get_many("episode", []) == {}
    assert await memories.get("fact", "e:1") is None


async def test_a_retried_delete_reports_that_the_reference_existed(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    memories = MemoryIndex(client)
    transact = client.transact
    await memories.put({"memory_type": "episode", "key": "e"})

    async def unheard(*args: Any, **more: Any) -> None:
        monkeypatch.undo()
        await transact(*args, **more)
        raise OutcomeUnknown("the answer was lost")

    monkeypatch.setattr(client, "transact", unheard)
    assert await memories.delete("episode", "e")
    assert not await memories.delete("episode", "e")


async def test_references_are_listed_newest_first(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    for i in range(60):
        await memories.put(
            {
                "memory_type": "episode",
                "key": f"e{i}",
                "created_ms": 1000 + i,
                "session_id": f"s{i % 2}",
                "task_type": "t" * 1000,
                "tags": ["third"] if i % 3 == 0 else [],
                **({"success": i % 4 == 0} if i % 2 == 0 else {}),
            }
        )
    await memories.put({"memory_type": "episode:", "key": "other"})
    assert keys(await memories.newest("episode", limit=3)) == ["e59", "e58", "e57"]
    assert keys(await memories.newest("episode", limit=3, before_ms=1010)) == ["e9", "e8", "e7"]
    assert keys(await memories.newest("episode", session_id="s1", limit=2)) == ["e59", "e57"]
    assert keys(await memories.newest("episode", tag="third", session_id="s0", limit=100)) == [
        f"e{i}" for i in range(54, -1, -6)
    ]
    assert keys(await memories.newest("episode", success=False, limit=2)) == ["e58", "e54"]
    assert len(await memories.newest("episode", task_type="t" * 1000, limit=100)) == 60
    assert await memories.newest("episode", scenario_id="none") == [] == await memories.newest("fact")


async def test_references_with_equal_timestamps_are_paged_exactly_once(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    memories = MemoryIndex(client)
    for i in range(70):  # 35 with the same timestamp, between older and newer ones
        made_ms = 1000 + (i < 10) - (i >= 45) * (i - 44)
        await memories.put({"memory_type": "m", "key": f"e{i:02}", "created_ms": made_ms, "tags": ["odd"] * (i % 2)})
    wanted = [f"e{i:02}" for i in range(70)]
    for filters in ({}, {"tag": "odd"}):
        there = wanted[1::2] if filters else wanted
        found = await memories.newest("m", limit=7, after=None, **filters)
        seen = list(found)
        while found := await memories.newest("m", limit=7, after=found[-1], **filters):
            assert len(found) <= 7
            seen += found
        assert sorted(set(keys(seen))) == there
        assert keys(seen) == there
        seen = []
        before_ms = None
        while found := await memories.newest("m", limit=7, before_ms=before_ms, **filters):
            seen += found
            before_ms = found[-1].created_ms
        assert keys(seen) == there
    monkeypatch.setattr("agi.core.dht.cognitive.memories.TIES_MAX", 5)
    assert len(await memories.newest("m", limit=12)) == 17


async def test_a_changed_reference_is_found_only_by_its_current_labels(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    await memories.put({"memory_type": "m", "key": "k", "session_id": "old", "created_ms": 5})
    stale = dict(await client.scan("mem-by:"))
    await memories.put({"memory_type": "m", "key": "k", "session_id": "new", "created_ms": 6})
    assert len(await client.scan("mem-by:")) == 2, "old entries are gone"
    await client.put_many(stale)  # As if their writer had crashed halfway.
    assert await memories.newest("m", session_id="old") == []
    assert keys(await memories.newest("m")) == keys(await memories.newest("m", session_id="new")) == ["k"]
    assert await memories.delete("m", "k")
    assert not await memories.delete("m", "k")
    assert await memories.newest("m") == []


async def test_references_expire_with_their_entries(cluster: Cluster, client: DHTClient) -> None:
    await MemoryIndex(client).put({"memory_type": "m", "key": "k", "tags": ["a", "b"]}, ttl_seconds=100)
    assert len(await client.scan()) == 4
    cluster.pass_time(110_000)
    assert await client.scan() == []


async def test_references_are_found_by_vector_search(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    for i in range(20):
        ref = {"memory_type": "near", "key": f"e:{i}", "tags": ["odd"] * (i % 2), "session_id": f"s{i % 3}"}
        await memories.put(ref, vector=[1, i / 10])
    await memories.put({"memory_type": "near", "key": "none"})

    async def found(**given: Any) -> list[str]:
        return [ref.key for ref, _ in await memories.nearest("near", [1, 0], **given)]

    assert await found(limit=3) == ["e:0", "e:1", "e:2"]
    assert len(await found(limit=100)) == 20
    assert await found(tag="odd", session_id="s0") == ["e:3", "e:9", "e:15"]
    await memories.put({"memory_type": "near", "key": "e:0"}, vector=[0, 1])
    await memories.delete("near", "e:1")
    await memories.put({"memory_type": "near", "key": "e:2"})
    assert await found(limit=2) == ["e:3", "e:4"]
    assert (await found(limit=100))[-1] == "e:0"
    for vector in ([1, 2, 3], 3):
        with pytest.raises(InvalidRequest):
            await memories.nearest("near", vector)  # type: ignore[arg-type]


async def test_dropping_a_types_collection_deletes_only_the_embeddings(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    await memories.put({"memory_type": "t", "key": "plain"})
    assert await memories.nearest("t", [1, 0, 0]) == []
    assert not await client.scan("vectors:mem-by:t:")
    await memories.put({"memory_type": "t", "key": "old"}, vector=[1, 0])
    assert await client.drop_collection("mem-by:t:=:")
    new = await memories.put({"memory_type": "t", "key": "new"}, vector=[0, 1])
    assert len(await memories.newest("t")) == 3
    assert await memories.nearest("t", [1, 0]) == [(new, 0)]


async def test_other_dimensions_do_not_hide_loaded_embeddings(client: DHTClient) -> None:
    ref = await MemoryIndex(client).put({"memory_type": "loaded", "key": "a"}, vector=[1, 0])
    await client.delete("vectors:mem-by:loaded:=:")
    with pytest.raises(InvalidRequest, match="2 dimensions, not 1"):
        await MemoryIndex(client).put({"memory_type": "loaded", "key": "b"}, vector=[1])
    assert await MemoryIndex(client).nearest("loaded", [1, 0]) == [(ref, 1)]


async def test_refused_calls_do_not_fix_the_dimensions(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    ref = {"memory_type": "unset", "key": "k"}
    for call in (
        memories.put(ref, vector=[float("nan"), 0, 1]),
        memories.put(ref, vector=[1, 0, 1], ttl_seconds=-1),
        memories.nearest("unset", [float("nan"), 0, 1]),
        memories.nearest("unset", [1, 0, 1], limit=0),
    ):
        with pytest.raises(InvalidRequest):
            await call
    assert not await client.scan("vectors:mem-by:unset")
    racing = [MemoryIndex(client).put(ref | {"key": str(dims)}, vector=[1] * dims) for dims in (1, 2)]
    results = await asyncio.gather(*racing, return_exceptions=True)
    (stored,) = [each for each in results if not isinstance(each, InvalidRequest)]
    assert isinstance(stored, MemoryRef)
    assert await memories.newest("unset") == [stored]
    assert [found for found, _ in await memories.nearest("unset", [1] * int(stored.key))] == [stored]


async def test_invalid_references_change_nothing(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    wrong: list[tuple[type[Exception], Any]] = [
        (InvalidKey, {"memory_type": "m"}),
        (InvalidKey, {"key": "k"}),
        (InvalidKey, {"memory_type": "m", "key": "x" * 513}),
        (InvalidValue, PlanGraph()),
        (InvalidValue, {"memory_type": "m", "key": "k", "tags": [str(i) for i in range(33)]}),
        (InvalidValue, {"memory_type": "m", "key": "k", "created_ms": -1}),
    ]
    for error, ref in wrong:
        with pytest.raises(error):
            await memories.put(ref)
    assert await client.scan() == []
    ref = MemoryRef(memory_type="m", key="k", created_ms=5)
    for options in ({"limit": 0}, {"before_ms": 0}, {"before_ms": 5, "after": ref}, {"after": MemoryRef(key="k")}):
        with pytest.raises(InvalidRequest):
            await memories.newest("m", **options)
    with pytest.raises(InvalidRequest, match="keys must be a list"):
        await memories.get_many("m", "k")


def test_sync_api_matches_the_async_api(sync_client: SyncDHTClient) -> None:
    memories = SyncMemoryIndex(sync_client)
    ref = memories.put({"memory_type": "m", "key": "k"})
    assert memories.get("m", "k") == ref == memories.get_many("m", ["k"])["k"] == memories.newest("m")[0]
    assert memories.delete("m", "k")


async def test_references_are_copied_and_deleted_with_their_index(client: DHTClient) -> None:
    memories = MemoryIndex(client)
    for i in range(3):
        made = {"memory_type": "a:b", "key": f"e:{i}", "session_id": "s", "tags": ["%", "t" * 500], "success": True}
        await memories.put(made)
    copies = [whole async for whole in client.iterate_whole("mem:")]
    assert [len(whole.parts) for whole in copies] == [5, 5, 5]
    assert not any(whole.lacks for whole in copies)
    assert {ENTRIES.head(part.key) for part in copies[1].parts} == {copies[1].entry.key}
    assert ENTRIES.head("mem-by:mine") is None
    assert await client.delete_prefix("mem:") == 3
    assert await client.scan() == []
    for whole in copies:
        await client.put_many({entry.key: entry.value for entry in (*whole.parts, whole.entry)})
    assert sorted(keys(await memories.newest("a:b", tag="%"))) == ["e:0", "e:1", "e:2"]


class Killed(BaseException):
    """Simulates a crash of the process."""


async def test_a_reference_never_changes_without_its_index(cluster: Cluster) -> None:
    """Each writer removes the index entries of the reference that it replaces."""
    chance = random.Random(1)
    cluster.rule(lambda src, dst, message: (0.01 * chance.random(),))
    memories = MemoryIndex(await cluster.client())
    for i in range(8):
        tags = ("red", "blue", "red", "blue")[i % 2 :][:3]
        made = [{"memory_type": "m", "key": "k", "created_ms": 5, "tags": [tag]} for tag in tags]
        await asyncio.gather(*map(memories.put, made))
        ref = await memories.get("m", "k")
        assert ref is not None
        assert keys(await memories.newest("m", tag=ref.tags[0])) == ["k"]
