"""Deleted and refused collections leave no parts behind, so that a full store can recover."""

from __future__ import annotations

from typing import Any

import pytest
from cluster import Cluster
from redis_callers import Caller, empty_cache, pairs, quiet

from agi.core.dht import DHTClient
from agi.core.dht.errors import BatchError, StorageFull
from agi.core.dht.parts.redis_lists import CHUNK_PREFIX
from agi.core.dht.parts.redis_trees import NODE_PREFIX
from agi.core.dht.redis.engine import chunks, executor, trees
from agi.core.dht.redis.model import chunked_list, tree

MANY = pairs(range(200))
WRITES = [f"RPUSH k {MANY}", f"HSET k {MANY}", f"ZADD k {MANY}", f"XADD k * f {'x' * 20_000}"]


@pytest.fixture(autouse=True)
def tiny(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "NODE_BYTES", 200)
    monkeypatch.setattr(trees, "BUFFER_BYTES", 200)
    monkeypatch.setattr(trees, "BATCH_NODES", 4)
    monkeypatch.setattr(trees, "GRACE_S", 0.01)


async def parts(client: DHTClient) -> set[str]:
    return {key for prefix in (CHUNK_PREFIX, NODE_PREFIX) async for key in client.iterate_keys(prefix)}


@pytest.mark.parametrize(("delete", "reply"), [("DEL k s absent", 2), ("FLUSHDB", "OK"), ("FLUSHALL", "OK")])
async def test_a_delete_frees_the_parts_before_it_replies(delete: str, reply: Any) -> None:
    async with Cluster(3) as cluster:
        ask = Caller(await cluster.client(), flush=True)
        await ask("SELECT 1")
        for write in WRITES:
            await ask.together(write, "SET s 1")
            await quiet(ask)
            assert await parts(ask.client)
            assert await ask(delete) == reply
            assert not await parts(ask.client)
            assert not await ask("EXISTS k s")


@pytest.mark.parametrize("commands", [["MULTI", "DEL k s", "EXEC"], ["ZREMRANGEBYRANK k 0 -1"], ["RENAME s k"]])
async def test_other_commands_free_a_tree_that_they_remove(commands: list[str]) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for command in (f"ZADD k {MANY}", "SET s 1", *commands):
            await ask(command)
        await quiet(ask)
        assert not await parts(ask.client)


@pytest.mark.parametrize("transfer", ["RENAME k {}", "COPY k {}"])
@pytest.mark.parametrize("target", ["other", "x" * 1000], ids=["short", "long"])
async def test_a_delete_spares_the_nodes_of_another_key(transfer: str, target: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        for command in (f"HSET k {MANY}", transfer.format(target), "DEL k"):
            await ask(command)
        await quiet(ask)
        empty_cache()
        assert len(await ask(f"HKEYS {target}")) == 200


@pytest.mark.parametrize("write", WRITES[:2], ids=["list", "hash"])
@pytest.mark.parametrize("refused", ["part", "manifest", "transaction"])
async def test_a_refused_write_leaves_no_parts(write: str, refused: str, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (chunks, executor):
        monkeypatch.setattr(module, "FULL_BYTES", 200)
    monkeypatch.setattr(chunks, "LARGE_BYTES", 200)
    monkeypatch.setattr(chunked_list, "CHUNK_BYTES", 100)
    monkeypatch.setattr(chunks, "BULK_WINDOW_SIZE", 100)
    async with Cluster(1, factor=1) as cluster:
        ask = Caller(await cluster.client())
        put_many = ask.client.put_many
        stored = []

        async def fill_up(items: dict[str, bytes], **options: Any) -> None:
            if refused == "part" and stored:
                raise BatchError(dict.fromkeys(items, StorageFull("full")))
            stored.append(await put_many(items, **options))

        def refuse(growth: int) -> None:
            raise StorageFull("full")  # Plain puts do not ask, so the parts are stored.

        monkeypatch.setattr(ask.client, "put_many", fill_up)
        monkeypatch.setattr(cluster.node(0).store, "check_room", refuse)
        with pytest.raises(StorageFull):
            for command in ["MULTI", write, "SET s 1", "EXEC"] if refused == "transaction" else [write]:
                await ask(command)
        await quiet(ask)
        assert stored
        assert not await parts(ask.client)
