"""The effects of the settings of storage."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster
from contract.storage_harness import redis_server
from effects import effect_of, failure, get, put, store_of_config
from end_to_end.process_harness import ANY_PORTS, asking, node, refused
from redis.asyncio import Redis
from waiting import HANG_S, until

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.search import NewItem
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError, FolderUnusable, KeyFileUnusable
from agi.core.dht.node.http.prometheus import NodeSamples
from agi.core.dht.runtime.memory_limit import memory_bytes
from agi.core.dht.storage.key_file import new_key, read_keys, write_keys
from agi.core.dht.storage.rocksdb.store import RocksStore


@pytest.mark.real_time
@effect_of("storage.backend")
async def test_backend_selects_the_store(tmp_path: Path) -> None:
    for backend, kept in (("memory", None), ("rocksdb", b"v")):
        name = f"{backend}-node"
        arguments = ["--set", f"node.id={name}", "--set", f"storage.backend={backend}"]
        for put_first in (True, False):
            async with node(tmp_path, *arguments, name=name) as running, asking(running.address) as asker:
                assert (await asker.until_status(lambda status: status["ready"]))["storage"] == backend
                if put_first:
                    assert failure(await asker.ask(put(1))) is None
                else:
                    reply = await asker.ask(get(1))
                    assert [record and record[-1:] for record in reply.records] == [kept]
        assert (tmp_path / name).exists() == (backend == "rocksdb")


@pytest.mark.real_time
@effect_of("storage.path")
async def test_the_data_is_stored_at_the_path(tmp_path: Path) -> None:
    arguments = ["--node-id", "a/b", "--path", tmp_path / "deep" / "{node_id}" / "data"]
    async with node(tmp_path, *arguments, storage="rocksdb") as running, asking(running.address) as asker:
        await asker.until_status(lambda status: status["ready"])
        assert (tmp_path / "deep" / "a_b" / "data" / "CURRENT").is_file()
        assert not (tmp_path / "n").exists()
        assert not (tmp_path / "dht-data").exists()


def store_with(folder: Path, **settings: object) -> RocksStore:
    """The RocksDB store of a node with these settings."""
    config = load_config(None, {}, {f"dht.storage.{name}": value for name, value in settings.items()})
    store = store_of_config(config, folder)
    assert isinstance(store, RocksStore)
    return store


@effect_of("storage.memory_max_mb")
async def test_memory_max_mb_limits_the_memory_store() -> None:
    for given, limit in (("16", 16 << 20), ("auto", memory_bytes() // 2)):
        config = load_config(None, {}, {"dht.storage.backend": "memory", "dht.storage.memory_max_mb": given})
        store = store_of_config(config)
        await store.open()
        assert (await store.stats()).engine["max_bytes"] == limit


@effect_of("search.memory_max_mb")
async def test_vector_indexes_respect_their_memory_limit() -> None:
    for size_mb in (2, 1):
        async with Cluster(1, settings={"dht.search.memory_max_mb": size_mb}) as cluster:
            client = await cluster.client()
            notes = await client.collection("notes:", dims=1000)
            await notes.put_many({str(i): NewItem([1.0] * 1000) for i in range(300)})
            if size_mb == 2:
                assert len(await notes.search([1.0] * 1000, 1000)) == 300
                continue
            with pytest.raises(ConfigError, match=r"raise search\.memory_max_mb"):
                await notes.search([1.0] * 1000)
            assert await notes.put("more", [1.0] * 1000)


@effect_of("storage.snapshots_expected")
async def test_the_metrics_say_whether_snapshots_are_expected() -> None:
    for expected in (False, True):
        async with Cluster(1, factor=1, settings={"dht.storage.snapshots_expected": expected}) as cluster:
            samples = {each.name: each.samples[0].value for each in NodeSamples(cluster.node(0), None)._snapshots()}
            assert samples["dht_snapshots_expected"] == expected


@pytest.mark.real_time
@effect_of("storage.cache_size_mb")
async def test_cache_size_mb_sets_the_cache_size(tmp_path: Path) -> None:
    for size_mb in (8, 64):
        store = store_with(tmp_path / str(size_mb), cache_size_mb=size_mb)
        await store.open()
        try:
            assert store._supervisor.engine is not None
            blocks = store._supervisor.engine.db.property_int_value("rocksdb.block-cache-capacity")
            assert blocks == size_mb << 19  # The cache of records has the other half.
        finally:
            await store.close()


class Counting:
    """A database that counts its syncs."""

    def __init__(self, db: Any) -> None:
        self.syncs = 0
        self._db = db

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def flush_wal(self, sync: bool) -> None:
        self.syncs += sync
        self._db.flush_wal(sync)


@asynccontextmanager
async def node_on(store: RocksStore) -> AsyncIterator[tuple[DHTClient, Counting]]:
    """A client of a node on this store, and the store's syncs from now on."""
    async with Cluster(1, factor=1, formed=False, store=lambda _: store) as cluster:
        await cluster.connected()
        await cluster.node(0).chores.save()  # A new node stores its due times in the background.
        assert store._supervisor.engine is not None
        counting = store._supervisor.engine.db = Counting(store._supervisor.engine.db)
        try:
            yield await cluster.client(), counting
        finally:
            store._supervisor.engine.db = counting._db


@pytest.mark.real_time
@effect_of("storage.wal_sync")
async def test_the_mode_decides_when_writes_are_synced(tmp_path: Path) -> None:
    for mode, expected in (("group", [1, 2, 3]), ("interval", [0, 0, 0]), ("none", [0, 0, 0])):
        async with node_on(store_with(tmp_path / mode, wal_sync=mode, wal_sync_interval_ms=60_000)) as (
            client,
            counting,
        ):
            at_acknowledgement = []
            for i in range(3):
                await client.put(f"k{i}", b"v")
                at_acknowledgement.append(counting.syncs)
            assert at_acknowledgement == expected, mode
    async with node_on(store_with(tmp_path / "soon", wal_sync="interval", wal_sync_interval_ms=5)) as (
        client,
        counting,
    ):
        await client.put("k", b"v")
        await until(lambda: counting.syncs == 1)


@pytest.mark.real_time
@effect_of("storage.wal_sync_interval_ms")
async def test_a_shorter_interval_syncs_more_often(tmp_path: Path) -> None:
    stores = {ms: store_with(tmp_path / str(ms), wal_sync="interval", wal_sync_interval_ms=ms) for ms in (5, 60_000)}
    counting: dict[int, Counting] = {}
    try:
        for ms, store in stores.items():
            await store.open()
            assert store._supervisor.engine is not None
            counting[ms] = store._supervisor.engine.db = Counting(store._supervisor.engine.db)
        for round_ in range(1, 4):
            for store in stores.values():
                store._supervisor.syncer.is_dirty = True  # A write leaves the store in this state.
            await until(lambda: counting[5].syncs == round_)  # noqa: B023  # awaited here
        assert counting[60_000].syncs == 0
    finally:
        for ms, store in stores.items():
            if store._supervisor.engine is not None and ms in counting:
                store._supervisor.engine.db = counting[ms]._db
            await store.close()


@pytest.mark.real_time
@effect_of("storage.key_file")
async def test_key_file_provides_the_encryption_keys(tmp_path: Path) -> None:
    def found() -> list[Path]:
        return [path for path in (tmp_path / "n").rglob("*") if path.is_file() and b"a secret" in path.read_bytes()]

    write_keys(tmp_path / "node.key", [new_key()])
    [key] = read_keys(tmp_path / "node.key")
    arguments = ["--node-id", "n", "--set", f"storage.key_file={tmp_path / 'node.key'}"]
    for _ in range(2):
        async with node(tmp_path, *arguments, storage="rocksdb") as running, asking(running.address) as asker:
            status = await asker.until_status(lambda status: status["ready"] and status["sealed"]["whole"])
            assert status["sealed"] == {"key": key.id, "whole": True}
            assert failure(await asker.ask(put(1, value=b"a secret"))) is None
            assert (await asker.ask(get(2))).records[0].endswith(b"a secret")
            assert found() == []
    without = await refused(tmp_path, "--port", 0, "--path", tmp_path / "n", *ANY_PORTS)
    assert without.code == KeyFileUnusable.exit_code
    assert without.error == f"the data is encrypted with key {key.id}: set dht.storage.key_file to its key file"


@pytest.mark.real_time
@effect_of("storage.redis_url")
async def test_redis_url_selects_the_server(tmp_path: Path) -> None:
    with redis_server(tmp_path) as server:
        arguments = ["--set", f"storage.redis_url={server.url}/0", "--node-id", "r"]
        async with node(tmp_path, *arguments, storage="redis") as running, asking(running.address) as asker:
            assert (await asker.until_status(lambda status: status["ready"]))["storage"] == "redis"
            assert failure(await asker.ask(put(1, "on redis"))) is None
            client = Redis.from_url(server.url)
            try:
                assert b"on redis" in await client.hkeys("dht:r:records")  # type: ignore[misc]  # redis's types
            finally:
                await client.aclose()


@pytest.mark.real_time
@effect_of("storage.lock_wait_ms")
async def test_node_waits_for_its_data_directory_to_be_unlocked(tmp_path: Path) -> None:
    arguments = ["--node-id", "n", "--path", tmp_path / "data"]
    async with AsyncExitStack() as before:
        running = await before.enter_async_context(node(tmp_path, *arguments, storage="rocksdb"))
        ended = await refused(tmp_path, "--port", 0, *ANY_PORTS, *arguments)
        assert ended.code == FolderUnusable.exit_code
        assert str(tmp_path / "data") in ended.error
        assert "another process on this or another host has this directory open; give each node its own" in ended.error
        waits = ["--set", "storage.lock_wait_ms=60000"]
        after = asyncio.create_task(_served(tmp_path, *arguments, *waits))
        log = tmp_path / "after.log"
        await until(lambda: log.exists() and "waiting_for_data_folder" in log.read_text())
        assert not after.done()
        async with DHTClient(timeout=HANG_S) as client:
            await client.connect([running.address])
            await client.put("k", b"v")
    await after


async def _served(tmp_path: Path, *arguments: object) -> None:
    async with (
        node(tmp_path, *arguments, name="after", storage="rocksdb") as running,
        asking(running.address) as asker,
    ):
        await asker.until_status(lambda status: status["ready"])
