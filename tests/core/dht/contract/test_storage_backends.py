"""The entry stores that applications use without a node (docs/reference/agi-hpc.md)."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import pickle
import random
import time

import pytest

from agi.core.dht.config import load_config
from agi.core.dht.errors import DHTError, FolderMismatch, InvalidKey, InvalidRequest, StorageClosed, StorageError
from agi.core.dht.node.lifecycle.process import _store
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.storage import DHTEntry, MemoryBackend, RedisBackend, RocksDBBackend, StorageBackend
from agi.core.dht.storage.rocksdb.wal_syncer import WalSyncer

pytestmark = pytest.mark.real_time


class Clock:
    def __init__(self) -> None:
        self.ms = 1_800_000_000_000

    def wall_ms(self) -> int:
        return self.ms


@pytest.fixture(params=["memory", "rocksdb", "redis"])
async def made(request, tmp_path):
    clock = Clock()
    if request.param == "memory":
        yield MemoryBackend(clock=clock), clock
    elif request.param == "rocksdb":
        yield RocksDBBackend(tmp_path / "entries", clock=clock), clock
    else:
        yield RedisBackend(request.getfixturevalue("redis_url")), None


@pytest.fixture
async def store(made):
    store, _ = made
    await store.open()
    for entry in await store.scan("", 1000):
        await store.delete(entry.key)
    yield store
    await store.close()


async def test_an_entry_survives_a_round_trip(store) -> None:
    entry = DHTEntry("a:1", b"one", version=7, ttl_seconds=60, created_at=4e9, updated_at=4.1e9)
    assert await store.put(entry) is True
    assert await store.get("a:1") == entry
    assert await store.get("a") is None
    await store.put(DHTEntry("a:1", b"older", version=3))  # The last write wins, whatever its version.
    found = await store.get("a:1")
    assert (found.value, found.version, found.ttl_seconds) == (b"older", 3, 0)
    assert found.created_at == found.updated_at > 1.7e9
    assert await store.count() == 1
    assert await store.delete("a:1") is True
    assert await store.delete("a:1") is False
    assert await store.count() == 0
    assert await store.get("a:1") is None


async def test_scans_are_in_order_and_take_prefixes_literally(store) -> None:
    keys = ["b", "a*c", "aé", "a:10", "a:2", "a", "a*b"]
    await asyncio.gather(*(store.put(DHTEntry(key, key.encode())) for key in keys))
    assert [entry.key for entry in await store.scan("", 100)] == sorted(keys)
    assert [entry.key for entry in await store.scan("a*", 100)] == ["a*b", "a*c"]
    assert [entry.key for entry in await store.scan("a", 3)] == sorted(keys)[:3]
    assert await store.scan("x", 5) == []
    assert await store.count() == len(keys)


async def test_expired_entries_are_gone(made) -> None:
    store, clock = made
    await store.open()
    before = await store.count()
    await store.put(DHTEntry("short", b"", ttl_seconds=10))
    await store.put(DHTEntry("old", b"", ttl_seconds=10, updated_at=1e9))
    assert await store.get("old") is None
    if clock is not None:  # Redis has a clock of its own.
        clock.ms += 10_000
        assert await store.get("short") is None
        assert await store.scan("", 9) == []
        assert await store.delete("short") is False
        assert await store.count() == before == 0
    await store.close()


async def test_invalid_entries_are_refused(store) -> None:
    with pytest.raises(InvalidKey):
        await store.put(DHTEntry("", b""))
    with pytest.raises(InvalidRequest, match="version"):
        await store.put(DHTEntry("k", b"", version=-1))
    with pytest.raises(InvalidRequest):
        await store.put(DHTEntry("k", "text"))
    assert await store.count() == 0


async def test_a_store_opens_itself_and_its_entries_can_be_edited(made) -> None:
    store, _ = made
    await asyncio.gather(store.put(DHTEntry("edited", b"old")), store.count())
    entry = await store.get("edited")
    assert isinstance(entry, DHTEntry)
    entry.value = b"new"
    entry.version += 1
    await store.put(entry)
    await store.open()
    assert await store.scan("edited", 9) == [entry] == [("edited", b"new")]
    assert await store.delete("edited")
    await store.close()
    if isinstance(store, MemoryBackend):
        assert await store.count() == 0
    else:
        with pytest.raises(StorageClosed):
            await store.get("edited")


async def test_a_migration_deletes_only_what_it_copied(store) -> None:
    await store.put(DHTEntry("k", b"old"))
    old = await store.get("k")
    new = dataclasses.replace(old, value=b"new")
    await asyncio.gather(store._delete_unchanged(old), store.put(new))
    assert not await store._delete_unchanged(old)
    assert await store.get("k") == new
    assert await store._delete_unchanged(new)
    assert not await store._delete_unchanged(new)


def test_subclasses_may_take_their_own_arguments() -> None:
    class Named(MemoryBackend):
        def __init__(self, name: str) -> None:
            super().__init__()
            self.name = name

    @dataclasses.dataclass
    class Tagged(DHTEntry):
        tag: str = ""

    assert Named("a").name == "a"
    entry = dataclasses.replace(Tagged("k", b"v", tag="t"), value=b"w")
    assert (*entry, entry.tag, entry.version) == ("k", b"w", "t", 1)
    assert entry.created_at > 0
    with pytest.raises(TypeError, match="got also"):
        DHTEntry("k", b"v", tag="t")


def test_entry_has_a_creation_timestamp() -> None:
    """An application's own store adds the TTL to that timestamp."""
    before = time.time()
    entry = DHTEntry(key="a", value=b"1", ttl_seconds=60)
    assert before - 0.001 <= entry.created_at == entry.updated_at <= time.time()
    assert entry.version == 1
    again = pickle.loads(pickle.dumps(entry))
    assert again == entry == copy.copy(entry)
    assert again == ("a", b"1")
    assert again.ttl_seconds == 60


async def test_entries_outlive_the_process(tmp_path) -> None:
    store = RocksDBBackend(tmp_path / "entries")
    for _ in range(2):
        await store.open()
        await store.put(DHTEntry("k", b"v" * 20_000, 5))
        await store.close()
    await store.open()
    assert (await store.get("k")).value == b"v" * 20_000
    assert await store.count() == 1
    await store.close()


async def test_node_and_application_directories_are_not_interchangeable(tmp_path) -> None:
    rng = random.Random(1)
    config = load_config(None, {}, {"dht.storage.path": str(tmp_path / "node")})
    node = _store(config, tmp_path / "node", "n1")
    await node.open()
    await Ledger(node).open("n1", config, rng)
    await node.close()
    with pytest.raises(FolderMismatch, match="data directory of a node"):
        await RocksDBBackend(tmp_path / "node").open()
    store = RocksDBBackend(tmp_path / "entries")
    await store.open()
    await store.close()
    node = _store(config, tmp_path / "entries", "n1")
    await node.open()
    with pytest.raises(FolderMismatch, match="entries of a program"):
        await Ledger(node).open("n1", config, rng)
    await node.close()


async def test_unreachable_redis_server_is_named_in_the_error(unused_tcp_port) -> None:
    with pytest.raises(StorageError, match="Redis server"):
        await RedisBackend(f"redis://127.0.0.1:{unused_tcp_port}").open()
    with pytest.raises(DHTError, match="invalid Redis URL"):
        await RedisBackend("localhost").open()


@pytest.mark.parametrize("calls", [50, 150])
async def test_concurrent_calls_may_outnumber_the_connections(store: StorageBackend, calls: int) -> None:
    puts = (store.put(DHTEntry(f"k{number}", b"")) for number in range(calls))
    assert await asyncio.gather(*puts, return_exceptions=True) == [True] * calls
    assert await store.count() == calls


async def test_a_write_to_rocksdb_returns_after_its_sync(tmp_path, monkeypatch):
    flush_wal = WalSyncer.flush_wal
    syncs = []
    monkeypatch.setattr(WalSyncer, "flush_wal", lambda *arguments: syncs.append(flush_wal(*arguments)))
    backend = RocksDBBackend(tmp_path / "entries")
    await backend.open()
    for write in (lambda: backend.put(DHTEntry("key", b"value")), lambda: backend.delete("key")):
        syncs.clear()
        await write()
        assert syncs
    await backend.close()
