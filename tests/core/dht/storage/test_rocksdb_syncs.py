"""Syncs in the RocksDB store: when they run, how they report completion, and what happens when one fails."""

from __future__ import annotations

import asyncio
import shutil
import threading
from pathlib import Path
from typing import Any

import pytest
from contract.storage_harness import all_by_key, all_hints, all_promises, copy_store, hint, inserts, many, promise, rec
from storage.rocksdb_faults_support import exact_count, opened
from waiting import HANG_S, until

from agi.core.dht.errors import Overloaded, StorageError
from agi.core.dht.storage import sync_thread, unsynced
from agi.core.dht.storage.base import RecordBatch, WalSync
from agi.core.dht.storage.rocksdb import supervisor
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.unsynced import Unsynced

pytestmark = pytest.mark.real_time


class Broken:
    """A database whose syncs fail from now on."""

    def __init__(self, db: Any) -> None:
        self._db = db

    def __getattr__(self, name: str) -> Any:
        return getattr(self._db, name)

    def flush_wal(self, sync: bool) -> None:
        raise Exception("IO error: While fdatasync: 000004.log: Input/output error")


class Counting(Broken):
    syncs = 0

    def flush_wal(self, sync: bool) -> None:
        assert sync
        self.syncs += 1
        self._db.flush_wal(True)


async def test_sync_reports_in_the_loop_and_covers_what_was_written(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.GROUP) as store:
        assert store.group_sync
        store.write(inserts(many(10)))
        reported: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        store.sync(reported.set_result)
        assert not reported.done()
        assert await asyncio.wait_for(reported, HANG_S) is None


async def test_only_reads_work_after_a_failed_sync(tmp_path: Path) -> None:
    told: list[StorageError] = []
    async with opened(tmp_path / "a", WalSync.GROUP) as store:
        store.on_failed = told.append
        await store.apply(inserts({b"a": rec(b"a")}))
        engine = store._supervisor.engine
        assert engine is not None
        whole = engine.db
        engine.db = Broken(engine.db)
        with pytest.raises(StorageError, match="sync failed"):
            await store.apply(inserts({b"b": rec(b"b")}))
        engine.db = whole  # The disk seems healthy again, but its content is unknown.
        for refused in (store.apply(inserts({b"c": rec(b"c")})), store.put_meta("m", b"")):
            with pytest.raises(StorageError, match="the store rejects writes"):
                await refused
        reported: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        store.sync(reported.set_result)
        assert isinstance(await asyncio.wait_for(reported, HANG_S), StorageError)
        assert store.read([b"a"]) == [rec(b"a")]
        assert [key for key, _ in await all_by_key(store, 10)] == [b"a", b"b"]
        assert (await store.stats()).engine["refuses_writes"] == 1
        assert len(told) == 1
        assert "the store rejects writes" in str(told[0])
    async with opened(tmp_path / "a") as store:
        assert store.read([b"a", b"c"]) == [rec(b"a"), None]


async def test_stalled_sync_is_reported_until_it_completes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    goes_on = threading.Event()

    class Hung(Broken):
        def flush_wal(self, sync: bool) -> None:
            goes_on.wait(60)
            self._db.flush_wal(sync)

    monkeypatch.setattr("agi.core.dht.storage.rocksdb.supervisor.SYNC_TIMEOUT_S", 0.05)
    async with opened(tmp_path / "a", WalSync.GROUP) as store:
        engine = store._supervisor.engine
        assert engine is not None
        assert store.stuck() == ""
        engine.db = Hung(engine.db)
        synced = asyncio.Event()
        store.sync(lambda error: synced.set())
        await until(store.stuck, "the sync is missed")
        assert store.stuck().startswith("a disk sync has been running for ")
        goes_on.set()
        async with asyncio.timeout(HANG_S):
            await synced.wait()
        assert store.stuck() == ""


async def test_an_interval_store_syncs_when_written_and_fails_when_that_fails(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.INTERVAL, wal_sync_interval_ms=1) as store:
        assert not store.group_sync
        engine = store._supervisor.engine
        assert engine is not None
        counting = engine.db = Counting(engine.db)
        await store.apply(inserts({b"a": rec(b"a")}))
        await until(lambda: counting.syncs == 1, "the write was synced")
        turns = store._supervisor.syncer._timer
        await until(lambda: store._supervisor.syncer._timer is not turns, "the timer goes on")
        assert counting.syncs == 1, "an idle store does not sync"
        engine.db = Broken(counting._db)
        await store.apply(inserts({b"b": rec(b"b")}))
        await until(lambda: store._supervisor.syncer.error is not None, "the background sync failed")
        with pytest.raises(StorageError, match="the store rejects writes"):
            await store.apply(inserts({b"c": rec(b"c")}))
        engine.db = counting._db


class Full(Broken):
    """A database whose syncs find the disk full, but not before `may_fail` is set."""

    def __init__(self, db: Any) -> None:
        super().__init__(db)
        self.may_fail = threading.Event()

    def flush_wal(self, sync: bool) -> None:
        self.may_fail.wait(HANG_S)
        raise Exception("IO error: No space left on device: While fdatasync: 000004.log: No space left on device")


@pytest.mark.parametrize("found_by", ["a sync", "a write"])
async def test_writes_dropped_by_a_network_file_system_are_rewritten(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, found_by: str
) -> None:
    """The file server was full, so the WAL lacks everything written since the last sync."""
    kept = many(3) | {b"large": rec(b"large", bytes(20_000), hlc=9)}
    async with opened(tmp_path / "a", WalSync.INTERVAL, wal_sync_interval_ms=1) as store:
        await store.apply(inserts(kept))
        await until(lambda: not len(store._supervisor.syncer.unsynced), "this was synced")
        shutil.copytree(tmp_path / "a", tmp_path / "server", ignore=shutil.ignore_patterns("values-*", "LOCK"))

        def reopened(folder: Path, *options: Any, **more: Any) -> Engine:
            monkeypatch.setattr(supervisor, "Engine", Engine)
            for path in folder.iterdir():
                if not path.name.startswith("values-"):
                    path.unlink()
            shutil.copytree(tmp_path / "server", folder, dirs_exist_ok=True)
            return Engine(folder, *options, **more)

        monkeypatch.setattr(supervisor, "Engine", reopened)
        engine = store._supervisor.engine
        assert engine is not None
        engine.db = Full(engine.db)
        changes = {b"new": rec(b"new"), b"large": rec(b"large", bytes(30_000), hlc=10)}
        store.write(RecordBatch(changes, [b"new"], promises={b"new": promise(7)}))
        store.write(RecordBatch(purges=[b"key:000001"]))
        if found_by == "a write":
            store._supervisor.note_failed_write(Exception("IO error: No space left on device"))
        assert store._supervisor.engine is engine
        engine.db.may_fail.set()
        await until(lambda: store._supervisor.engine is not engine and not store.stuck(), "the store goes on by itself")
        del kept[b"key:000001"]
        kept |= changes
        store._cache.clear()
        assert await all_by_key(store, 100) == sorted(kept.items())
        await until(lambda: not len(store._supervisor.syncer.unsynced), "the interval goes on")
        assert await exact_count(store) == len(kept)
        copy_store(tmp_path / "a", tmp_path / "killed")
    async with opened(tmp_path / "killed") as store:
        assert await all_by_key(store, 100) == sorted(kept.items())
        assert await all_promises(store) == {b"new": promise(7)}


def test_unsynced_writes_are_kept_within_a_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(unsynced, "KEPT_BYTES_MAX", 100)
    kept = Unsynced()
    batches = [RecordBatch() for _ in range(4)]
    for batch in batches:
        kept.add(batch, 40)
    assert [batch is batches[at] for at, (batch, _) in enumerate(kept.batches(), 2)] == [True, True]
    assert kept.discarded == 2
    kept.synced(1)
    assert (len(kept), kept.discarded) == (2, 1)
    kept.synced(3)
    assert (len(kept), kept.discarded) == (1, 0)


async def test_a_store_without_syncs_never_syncs(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.NONE) as store:
        engine = store._supervisor.engine
        assert engine is not None
        counting = engine.db = Counting(engine.db)
        await store.apply(inserts(many(100)))
        assert counting.syncs == 0
        await store.put_meta("identity", b"is synced anyway")
        assert counting.syncs == 1
        engine.db = counting._db


class Slow(Counting):
    """A database whose syncs wait for `go`."""

    def __init__(self, db: Any) -> None:
        super().__init__(db)
        self.go = threading.Event()
        self.in_flight = self.most_at_once = 0

    def flush_wal(self, sync: bool) -> None:
        self.in_flight += 1
        self.most_at_once = max(self.in_flight, self.most_at_once)
        assert self.go.wait(HANG_S)
        super().flush_wal(sync)
        self.in_flight -= 1


@pytest.mark.parametrize("mode", [WalSync.INTERVAL, WalSync.NONE])
async def test_a_sync_works_whatever_the_mode(tmp_path: Path, mode: WalSync) -> None:
    async with opened(tmp_path / "a", mode, wal_sync_interval_ms=50) as store:
        assert not store.group_sync
        engine = store._supervisor.engine
        assert engine is not None
        counting = engine.db = Counting(engine.db)
        store.write(RecordBatch({b"a": rec(b"a")}, [b"a"], promises={b"a": promise(1)}))
        assert counting.syncs == 0
        reported: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        store.sync(reported.set_result)
        assert await asyncio.wait_for(reported, HANG_S) is None
        await asyncio.sleep(0.15)
        assert counting.syncs == 1, "what was synced is not synced again at the next interval"
        engine.db = Broken(counting._db)
        store.write(RecordBatch(promises={b"a": promise(2)}))
        reported = asyncio.get_running_loop().create_future()
        store.sync(reported.set_result)
        assert isinstance(await asyncio.wait_for(reported, HANG_S), StorageError)
        engine.db = counting._db
        with pytest.raises(StorageError, match="the store rejects writes"):
            store.write(RecordBatch(promises={b"a": promise(3)}))


async def test_syncs_queue_behind_the_interval_sync(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.INTERVAL, wal_sync_interval_ms=1) as store:
        engine = store._supervisor.engine
        assert engine is not None
        slow = engine.db = Slow(engine.db)
        store.write(inserts({b"a": rec(b"a")}))
        await until(lambda: slow.in_flight, "the interval sync is in flight")
        ended: list[tuple[str, Exception | None, int]] = []
        for name in ("first", "second"):
            store.write(RecordBatch(promises={name.encode(): promise(1)}))
            store.sync(lambda error, name=name: ended.append((name, error, slow.syncs)))
        await asyncio.sleep(0.05)
        assert not ended
        slow.go.set()
        await until(lambda: len(ended) == 2, "both syncs ended")
        assert [(name, error) for name, error, _ in ended] == [("first", None), ("second", None)]
        assert ended[0][2] >= 2, "a sync that began before the write does not cover it"
        assert ended[1][2] >= 3
        assert slow.most_at_once == 1
        store.write(inserts({b"b": rec(b"b")}))
        await until(lambda: slow.syncs >= 4, "the interval goes on")
        engine.db = slow._db


async def test_a_failed_sync_fails_those_queued_behind_it(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.NONE) as store:
        engine = store._supervisor.engine
        assert engine is not None
        whole = engine.db
        engine.db = Broken(engine.db)
        ended: list[Exception | None] = []
        for number in range(2):
            store.write(RecordBatch(promises={b"a": promise(number)}))
            store.sync(ended.append)
        await until(lambda: len(ended) == 2, "both syncs ended")
        assert all(isinstance(error, StorageError) for error in ended)
        engine.db = whole


async def test_interval_syncs_continue_after_the_queue_was_full(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sync_thread, "QUEUE_ITEMS_MAX", 2)
    async with opened(tmp_path / "a", WalSync.INTERVAL, wal_sync_interval_ms=1) as store:
        engine = store._supervisor.engine
        assert engine is not None
        slow = engine.db = Slow(engine.db)
        ended: list[Exception | None] = []
        for _ in range(2):
            store.sync(ended.append)
        with pytest.raises(Overloaded):
            store.sync(ended.append)
        store.write(inserts({b"a": rec(b"a")}))
        await asyncio.sleep(0.05)  # Several intervals pass in which the queue is full.
        slow.go.set()
        await until(lambda: slow.syncs == 3, "the write was synced at an interval")
        await until(lambda: len(ended) == 2, "the loop has heard of both syncs")
        assert ended == [None, None]
        engine.db = slow._db


# --- hints


async def test_hints_reach_the_log_without_a_sync_of_their_own(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.GROUP) as store:
        engine = store._supervisor.engine
        assert engine is not None
        counting = engine.db = Counting(engine.db)
        await store.save_hints([hint(1), hint(2)], [])
        await store.save_hints([hint(3)], [hint(1).name])
        assert counting.syncs == 0
        copy_store(tmp_path / "a", tmp_path / "killed")  # kill -9 leaves this copy.
        await store.save_hints([], [hint(2).name, hint(3).name], synced=True)
        assert counting.syncs == 1
        engine.db = counting._db
    async with opened(tmp_path / "killed") as store:
        assert await all_hints(store) == ([hint(2), hint(3)], [])
    async with opened(tmp_path / "a") as store:
        assert await all_hints(store) == ([], [])


async def test_a_store_that_refuses_writes_refuses_hints(tmp_path: Path) -> None:
    async with opened(tmp_path / "a", WalSync.GROUP) as store:
        engine = store._supervisor.engine
        assert engine is not None
        whole = engine.db
        engine.db = Broken(engine.db)
        with pytest.raises(StorageError, match="sync failed"):
            await store.apply(inserts({b"b": rec(b"b")}))
        engine.db = whole
        with pytest.raises(StorageError, match="the store rejects writes"):
            await store.save_hints([hint(1)], [])
        assert await all_hints(store) == ([], [])
