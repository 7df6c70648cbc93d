"""The RocksDB store on a full or read-only disk."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import re
import shutil
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from contract.storage_harness import all_by_key, all_promises, inserts, many, promise, rec, token_of
from replica.replica_support import OK, Bench
from replica.replica_support import record as record_at
from storage.rocksdb_faults_support import as_root, exact_count, opened, run
from waiting import HANG_S, until

from agi.core.dht.errors import FolderUnusable, StorageError, StorageFull
from agi.core.dht.protocol.formats.record import TOMBSTONE
from agi.core.dht.storage import reserve
from agi.core.dht.storage.base import Count, RecordBatch, WalSync
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.rocksdb import (
    compaction,
    encrypt_existing,
    reserve_keeper,
    supervisor,
    value_files,
    value_gc,
    wal_check,
)
from agi.core.dht.storage.rocksdb.disk_space import DiskSpace
from agi.core.dht.storage.rocksdb.engine import DAMAGED
from agi.core.dht.storage.rocksdb.options import DATA_MERGE_FILES, STOP_FILES
from agi.core.dht.storage.rocksdb.states import DiskFull
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.unreplicated import UnreplicatedStore

pytestmark = pytest.mark.real_time


def full_supervisor(engine: Any, free_bytes: Any, reopen: Any) -> Any:
    """Stands in for the supervisor of a store that lacks space."""
    return SimpleNamespace(
        writable_engine=lambda: engine,
        keep_open=asyncio.Lock(),
        lacks_space=True,
        reopen_while_full=reopen,
        free_bytes=free_bytes,
    )


@pytest.fixture
def sudden_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A disk that fills up without warning."""
    monkeypatch.setattr(reserve, "LOW_SPACE_BYTES", 0)
    disk = tmp_path / "disk"
    disk.mkdir()
    mounted = run("mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", disk)
    if mounted.returncode:
        pytest.skip(f"cannot mount a tmpfs: {mounted.stderr.strip()}")
    try:
        yield disk
    finally:
        run("umount", "-l", disk)


@pytest.fixture
def small_disk(sudden_disk: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A disk on which a store has no reserve."""
    monkeypatch.setattr(reserve, "DATA_BYTES_MIN", 1 << 30)
    return sudden_disk


def leave(disk: Path, pages: int) -> None:
    """Fills the disk with `ballast`, except for `pages` pages of 4 KiB."""
    with (disk / "ballast").open("ab", 0) as ballast:
        with contextlib.suppress(OSError):
            while True:
                ballast.write(bytes(4096))
        ballast.truncate(ballast.tell() - 4096 * pages)


async def flush(store: RocksStore) -> str:
    """Flushes the memtables. Returns the error text, or "" on success."""
    try:
        async with store._supervisor.keep_open:
            await asyncio.to_thread(store._supervisor.readable_engine().flush)
    except Exception as error:  # noqa: BLE001 - rocksdict raises no other type
        return str(error)
    return ""


async def fill(store: RocksStore, first: int = 0, *, with_promises: bool = False) -> dict[bytes, bytes]:
    """Writes until the disk is full. Returns the acknowledged records."""
    acknowledged: dict[bytes, bytes] = {}
    for number in range(first, first + 100_000):
        key = b"%06d" % number
        record = rec(key, random.Random(number).randbytes(4000))
        batch = inserts({key: record})
        if with_promises:
            batch.promises = {key: promise(number), b"last": promise(number)}
        try:
            if number % 50:
                store.write(batch)
            else:
                await store.apply(batch)
        except StorageFull:
            return acknowledged
        acknowledged[key] = record
    raise AssertionError("the disk did not fill")


@pytest.mark.root
@as_root
async def test_a_full_disk_stops_writes_until_there_is_space(small_disk: Path, tmp_path: Path) -> None:
    ballast = small_disk / "ballast"
    ballast.write_bytes(bytes(16 << 20))
    told: list[StorageError] = []
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        store.on_failed = told.append
        promised = {b"kept": promise(1), b"000000": promise(2)}
        await store.apply(RecordBatch(promises=promised))
        acknowledged = await fill(store)
        assert len(acknowledged) > 500
        changes = {b"kept": b"", b"000000": promise(3), b"more": promise(4)}
        for refused in (inserts({b"more": rec(b"more")}), RecordBatch(promises=changes)):
            refused.promises = changes
            with pytest.raises(StorageFull):
                await store.apply(refused)
        with pytest.raises(StorageFull):
            await store.put_meta("m", b"x")
        # Reads still work, and a sync makes the earlier writes durable.
        reported: asyncio.Future[Exception | None] = asyncio.get_running_loop().create_future()
        store.sync(reported.set_result)
        assert await asyncio.wait_for(reported, HANG_S) is None
        store._cache.clear()
        assert store.read(list(acknowledged)) == list(acknowledged.values())
        assert await all_by_key(store, 1000) == sorted(acknowledged.items())
        assert await all_promises(store) == promised
        # A crash now loses nothing.
        shutil.copytree(small_disk / "a", tmp_path / "image")
        async with opened(tmp_path / "image") as image:
            assert await all_by_key(image, 1000) == sorted(acknowledged.items())
            assert await all_promises(image) == promised
        # Writes work again without a restart once there is space.
        ballast.unlink()
        resumed = rec(b"resumed")
        async with asyncio.timeout(HANG_S):
            while True:
                try:
                    await store.apply(RecordBatch({b"resumed": resumed}, [b"resumed"], promises=changes))
                    break
                except StorageFull:
                    await asyncio.sleep(0.05)
        acknowledged[b"resumed"] = resumed
        assert told == []
        await store.put_meta("m", b"x")
        acknowledged |= await fill(store, 500_000)
        assert await all_by_key(store, 1000) == sorted(acknowledged.items())
        del changes[b"kept"]
        assert await all_promises(store) == changes
    # The store was closed while the disk was full. With space it opens with all acknowledged records.
    assert run("mount", "-o", "remount,size=96m", small_disk).returncode == 0
    async with opened(small_disk / "a") as store:
        assert await all_by_key(store, 1000) == sorted(acknowledged.items())
        assert await exact_count(store) == len(acknowledged)
        assert await store.get_meta("m") == b"x"
        assert await all_promises(store) == changes
        store.write(inserts({b"after": rec(b"after")}))


@pytest.mark.root
@as_root
async def test_the_batch_that_fills_the_disk_leaves_nothing(small_disk: Path, tmp_path: Path) -> None:
    (small_disk / "ballast").write_bytes(bytes(20 << 20))
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        acknowledged = await fill(store, with_promises=True)
        promised = {key: promise(int(key)) for key in acknowledged}
        promised[b"last"] = promise(int(max(acknowledged)))
        assert await all_promises(store) == promised
        assert await all_by_key(store, 1000) == sorted(acknowledged.items())
        shutil.copytree(small_disk / "a", tmp_path / "image")
    for folder in (tmp_path / "image", small_disk / "a"):
        assert run("mount", "-o", "remount,size=96m", small_disk).returncode == 0
        async with opened(folder) as store:
            assert await all_promises(store) == promised
            assert await all_by_key(store, 1000) == sorted(acknowledged.items())


@pytest.mark.root
@as_root
@pytest.mark.parametrize(
    ("pages", "unwritten"), [(0, ".log"), (1, ".sst"), pytest.param(3, "MANIFEST", marks=pytest.mark.long)]
)
async def test_store_resumes_automatically_whichever_write_hit_the_full_disk(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch, pages: int, unwritten: str
) -> None:
    monkeypatch.setattr(supervisor, "RESUME_INTERVAL_S", 0.02)
    told: list[StorageError] = []
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        store.on_failed = told.append
        kept: dict[bytes, bytes] = {}
        failure = ""
        while unwritten not in failure:  # Each file begins a new page now and then.
            if failure:
                (small_disk / "ballast").unlink()
                await until(lambda: not store.stuck(), "the store goes on")
            leave(small_disk, pages)
            key = b"%06d" % len(kept)
            try:
                store.write(inserts({key: rec(key)}))
                kept[key] = rec(key)
                failure = await flush(store)
            except StorageFull as error:
                failure = str(error)
        with pytest.raises(StorageFull):  # RocksDB stopped in the background, and the next write finds out.
            store.write(inserts({b"refused": rec(b"refused")}))
        assert "until there is disk space" in store.stuck()
        store._cache.clear()
        assert store.read(list(kept)) == list(kept.values())
        (small_disk / "ballast").unlink()
        await until(lambda: not store.stuck(), "the store goes on, though nobody writes")
        store.write(inserts({b"taken": rec(b"taken")}))
        assert await all_by_key(store, 1000) == sorted([*kept.items(), (b"taken", rec(b"taken"))])
    assert told == []


@pytest.mark.root
@as_root
async def test_compaction_without_space_blocks_no_write_and_is_retried(small_disk: Path) -> None:
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        store.large_bytes = 1 << 20
        kept: dict[bytes, bytes] = {}

        async def add_file() -> None:
            part = {b"%06d" % number: b"" for number in range(len(kept), len(kept) + 100)}
            part = {key: rec(key, random.Random(key).randbytes(10_000)) for key in part}
            store.write(inserts(part))
            kept.update(part)
            assert await flush(store) == ""

        for _ in range(DATA_MERGE_FILES - 1):
            await add_file()
        leave(small_disk, 600)
        await add_file()  # The last file triggers a full compaction.
        await until(lambda: store._supervisor.readable_engine().numbers()["background_errors"], "the merge fails")
        store.write(inserts({b"taken": rec(b"taken")}))
        (small_disk / "ballast").unlink()
        await until(
            lambda: any(file["level"] for file in store._supervisor.readable_engine().db.live_files()),
            "files are merged",
        )
        assert await all_by_key(store, 1000) == sorted([*kept.items(), (b"taken", rec(b"taken"))])


@pytest.mark.root
@as_root
async def test_reads_continue_if_the_disk_fills_again_while_resuming(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "RESUME_INTERVAL_S", 0.02)
    told: list[StorageError] = []
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        store.on_failed = told.append
        kept = await fill(store)
        # The store's check found space, but the disk has filled up again.
        monkeypatch.setattr(store._supervisor, "_has_room", lambda: True)
        await until(lambda: store._supervisor.readable_engine().read_only, "it reopens, and finds none")
        store._cache.clear()
        assert store.read(list(kept)) == list(kept.values())
        assert await all_by_key(store, 1000) == sorted(kept.items())
        await store._supervisor.syncer.sync()
        with pytest.raises(StorageFull):
            store.write(inserts({b"refused": rec(b"refused")}))
        run("mount", "-o", "remount,size=96m", small_disk)
        await until(lambda: not store.stuck(), "the store goes on")
        store.write(inserts({b"taken": rec(b"taken")}))
        assert await all_by_key(store, 1000) == sorted([*kept.items(), (b"taken", rec(b"taken"))])
    assert told == []


@pytest.mark.root
@as_root
async def test_a_store_closes_on_a_disk_that_has_just_filled_up(small_disk: Path) -> None:
    kept = many(100)
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        store.write(inserts(kept))
        leave(small_disk, 0)
    (small_disk / "ballast").unlink()
    async with opened(small_disk / "a") as store:
        assert await all_by_key(store, 1000) == sorted(kept.items())
        assert await exact_count(store) == len(kept)


@pytest.mark.root
@as_root
@pytest.mark.parametrize("free_pages", range(4))
@pytest.mark.parametrize("records", [0, 100])
async def test_a_store_with_an_empty_log_closes_on_a_full_disk(small_disk: Path, records: int, free_pages: int) -> None:
    kept = many(records)
    async with opened(small_disk / "a", WalSync.GROUP) as store:
        store.write(inserts(kept))
        assert await flush(store) == ""
        leave(small_disk, free_pages)
    (small_disk / "ballast").unlink()
    async with opened(small_disk / "a") as store:
        assert await all_by_key(store, 1000) == sorted(kept.items())
        assert await exact_count(store) == len(kept)


@pytest.mark.root
@as_root
async def test_full_disk_is_reported_at_startup(small_disk: Path) -> None:
    async with opened(small_disk / "a") as store:
        store.write(inserts(many(10)))
    leave(small_disk, 0)
    for folder in ("a", "b"):
        with pytest.raises(StorageFull, match="No space left"):
            await RocksStore(small_disk / folder, token_of).open()
    (small_disk / "ballast").unlink()
    for folder, kept in (("a", many(10)), ("b", {})):
        async with opened(small_disk / folder) as store:
            assert await all_by_key(store, 1000) == sorted(kept.items())


@pytest.mark.root
@as_root
async def test_a_read_only_disk_is_refused(small_disk: Path) -> None:
    async with opened(small_disk / "a") as store:
        store.write(inserts(many(10)))
    assert run("mount", "-o", "remount,ro", small_disk).returncode == 0
    with pytest.raises(FolderUnusable):
        await RocksStore(small_disk / "a", token_of).open()
    with pytest.raises(FolderUnusable):
        await RocksStore(small_disk / "b", token_of).open()


@pytest.mark.root
@as_root
async def test_full_disk_refuses_large_records_and_loses_none(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(value_files, "FILE_BYTES", 1 << 20)
    monkeypatch.setattr(supervisor, "RESUME_INTERVAL_S", 0.02)

    def large(number: int) -> bytes:
        return rec(b"%d" % (number % 20), random.Random(number).randbytes(100_000), hlc=number + 1)

    told: list[StorageError] = []
    async with opened(small_disk / "a", WalSync.INTERVAL) as store:
        store.on_failed = told.append
        kept: dict[bytes, bytes] = {}
        for number in range(1000):  # 100 MB on a disk of 24.
            key = b"%d" % (number % 20)
            async with asyncio.timeout(HANG_S):
                while True:
                    try:
                        store.write(RecordBatch({key: large(number)}, [] if key in kept else [key]))
                        break
                    except StorageFull:
                        await asyncio.sleep(0.01)
            kept[key] = large(number)
            await asyncio.sleep(0)
        leave(small_disk, 20)
        with pytest.raises(StorageFull):
            store.write(RecordBatch({b"1": large(1001)}))
        assert await all_by_key(store, 100) == sorted(kept.items())
        (small_disk / "ballast").unlink()
        await until(lambda: not store.stuck(), "writes work again")
        kept[b"1"] = large(1001)
        store.write(RecordBatch({b"1": kept[b"1"]}))
    assert told == []
    async with opened(small_disk / "a") as store:
        assert await all_by_key(store, 100) == sorted(kept.items())


# --- recovering from a full disk


async def taken(store: RocksStore, batch: RecordBatch) -> None:
    """Stores a batch, retrying until there is space."""
    async with asyncio.timeout(HANG_S):
        while True:
            with contextlib.suppress(StorageFull):
                await store.apply(batch)
                return
            await asyncio.sleep(0.01)


@pytest.fixture
def hurried(monkeypatch: pytest.MonkeyPatch) -> None:
    """Small reserves, and short waits."""
    monkeypatch.setattr(reserve_keeper, "CHECK_S", 0.02)
    monkeypatch.setattr(reserve_keeper, "IDLE_S", 0.02)
    monkeypatch.setattr(reserve_keeper, "FAILED_S", 0.05)
    monkeypatch.setattr(supervisor, "RESUME_INTERVAL_S", 0.02)
    monkeypatch.setattr(supervisor, "RESUME_INTERVAL_MAX_S", 0.05)
    monkeypatch.setattr(reserve, "STEP_BYTES", 1 << 20)
    monkeypatch.setattr(reserve, "SPARE_BYTES", 1 << 20)
    monkeypatch.setattr(compaction, "FULL_CHECK_S", 0.02)
    monkeypatch.setattr(value_files, "FILE_BYTES", 1 << 20)


@pytest.mark.root
@as_root
@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize("size", [4000, 50_000])
async def test_deletions_make_room_on_a_disk_full_of_values(
    sudden_disk: Path, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """This includes a restart while the store is low on space."""
    kept: dict[bytes, bytes] = {}
    restore = reserve.Reserve.restore  # Closing deletes RocksDB's old logs, which may free enough space.
    monkeypatch.setattr(reserve.Reserve, "restore", lambda *_: 0)
    assert run("mount", "-o", "remount,size=96m", sudden_disk).returncode == 0
    async with opened(sudden_disk / "a", WalSync.GROUP) as store:
        with pytest.raises(StorageFull):
            while True:
                part = {b"%d" % number: b"" for number in range(len(kept), len(kept) + 200_000 // size)}
                part = {key: rec(key, random.Random(key).randbytes(size)) for key in part}
                await store.apply(inserts(part))
                kept.update(part)
                await asyncio.sleep(0.001)
        await until(lambda: store.shortage, "it takes deletions")
        assert "only deletions are accepted until there is disk space" in store.stuck()
        with pytest.raises(StorageFull):
            store.check_room(1)
    async with opened(sudden_disk / "a", WalSync.GROUP) as store:
        assert store.shortage
        monkeypatch.setattr(reserve.Reserve, "restore", restore)
        for key in list(kept)[::2]:
            kept[key] = rec(key, b"", hlc=9, flags=1)
            await taken(store, RecordBatch({key: kept[key]}))
        await until(lambda: not store.stuck(), "it takes values again")
        for number in range(20):
            key = b"new %d" % number
            kept[key] = rec(key, bytes(size))
            await taken(store, inserts({key: kept[key]}))
        assert await all_by_key(store, 100) == sorted(kept.items())


@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize("shared", [False, True])
async def test_a_full_store_needs_little_room_to_shrink_a_value_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, shared: bool
) -> None:
    content = {b"%d" % number: rec(b"%d" % number, random.Random(number).randbytes(20_000)) for number in range(48)}
    sizes: list[int] = []
    async with opened(tmp_path / "a") as store:
        await store.apply(inserts(content))
        await store.apply(RecordBatch(purges=list(content)[::4]))
        files = store._supervisor.value_files
        synced = store._supervisor.syncer.sync
        files.finish()
        before = files.path(1).read_bytes()
        if shared:
            os.link(files.path(1), tmp_path / "snapshot")

        async def measured() -> None:
            sizes.append(sum(path.stat().st_size for path in tmp_path.glob("a/*.dat")))
            await synced()

        store._supervisor.syncer.sync = measured
        monkeypatch.setattr(EngineSupervisor, "lacks_space", True)
        assert await store._maintenance.collector.collect(1, len(before))
        assert (tmp_path / "snapshot").read_bytes() == before if shared else max(sizes) < 1.1 * len(before)
        assert files.size == len(before) * 3 // 4
    async with opened(tmp_path / "a") as store:
        assert await all_by_key(store, 100) == sorted(item for at, item in enumerate(content.items()) if at % 4)


@pytest.mark.usefixtures("hurried")
async def test_an_idle_store_frees_the_large_values_that_it_has_handed_over(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(value_gc, "CHECK_S", 0.05)
    content = {b"%d" % number: rec(b"%d" % number, bytes(20_000)) for number in range(104)}
    async with opened(tmp_path) as store:
        await store.apply(inserts(content))
        await store._supervisor.syncer.sync()  # A later sync would write, and so make the collector look again.
        before = store._supervisor.value_files.size
        store.write(RecordBatch(purges=list(content)[::4]))
        # A busy round sees the purges first, and spares a file that is mostly live.
        store._maintenance.collector.wake()
        await until(lambda: store._supervisor.value_files.size < 0.9 * before, "the first file is collected")


def limit_allocation(monkeypatch: pytest.MonkeyPatch, quota: int) -> None:
    allocate = reserve.system.allocate

    def limited(handle: int, offset: int, length: int) -> None:
        allocate(handle, offset, max(1, min(length, quota - offset)))
        if offset + length > quota:
            raise OSError(errno.EDQUOT, "Disk quota exceeded")

    monkeypatch.setattr(reserve.system, "allocate", limited)


def test_a_reserve_grows_as_far_as_a_quota_allows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    limit_allocation(monkeypatch, 11 << 20)
    assert not reserve.Reserve(tmp_path).fit(100 << 20)
    assert (tmp_path / "reserve").stat().st_size == 11 << 20


@pytest.mark.linux
def test_a_reserve_that_was_copied_as_a_sparse_file_gets_its_blocks_when_it_grows(tmp_path: Path) -> None:
    with (tmp_path / "reserve").open("wb") as file:
        file.truncate(24 << 20)
    assert reserve.Reserve(tmp_path).fit(100 << 20)
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= 32 << 20


@pytest.mark.linux
def test_a_reserve_that_a_quota_refuses_stays_empty(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    held = reserve.Reserve(tmp_path)
    held.fit(100 << 20)
    assert (tmp_path / "reserve").stat().st_blocks * 512 == 32 << 20
    assert held.release()
    assert held.in_use
    assert not held.release()

    with monkeypatch.context() as patched:
        limit_allocation(patched, 37 << 20)
        assert held.restore(32 << 20, 40 << 20) == 37 << 20
    assert held.in_use
    assert held.restore(32 << 20, 40 << 20) == 40 << 20
    assert (tmp_path / "reserve").stat().st_size == 32 << 20
    assert not held.in_use
    held.fit(0)
    assert not (tmp_path / "reserve").exists()


@pytest.mark.parametrize("data_bytes", [0, 100 << 20])
def test_a_resize_that_the_full_disk_has_overtaken_leaves_the_reserve_in_use(data_bytes: int, tmp_path: Path) -> None:
    held = reserve.Reserve(tmp_path)
    assert held.fit(30 << 20)
    assert held.release()
    assert not held.fit(data_bytes)
    assert held.in_use


@pytest.mark.parametrize(("disk_mb", "removal_mb", "reserve_mb"), [(24, 0, 8), (32, 5, 13), (24, 99, 12), (999, 99, 0)])
def test_the_reserve_of_a_low_disk_has_room_to_remove_all_records_but_takes_at_most_half(
    disk_mb: int, removal_mb: int, reserve_mb: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def taken_mb() -> int:
        return sum(file.stat().st_size for file in tmp_path.iterdir()) >> 20

    held = reserve.Reserve(tmp_path)
    monkeypatch.setattr(held, "free_bytes", lambda: (disk_mb - taken_mb()) << 20)
    for _ in range(8):
        held.fit(1 << 20, removal_mb << 20)
    assert taken_mb() == reserve_mb


@pytest.mark.parametrize(
    ("data_mb", "records", "reserve_mb"),
    [(1, 10_000, 0), (8, 10, 4), (8, 50_000, 13), (3000, 10, 256), (3000, 30e6, 1008)],
)
def test_the_reserve_follows_the_data_however_much_space_is_free(data_mb: int, records: int, reserve_mb: int) -> None:
    removal_bytes = reserve.removal_bytes_of(records, 16, data_mb << 20)
    assert reserve.target_reserve_bytes(data_mb << 20, removal_bytes) == reserve_mb << 20


@pytest.mark.heavy
@pytest.mark.root
@as_root
@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize(("key_bytes", "value_bytes"), [(16, 4000), (200, 8), (16, 50_000)])
async def test_a_store_that_has_filled_its_quota_can_be_emptied_after_a_restart(
    key_bytes: int, value_bytes: int, sudden_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve.system, "disk_space", lambda _: (1 << 40, 1 << 41, None))
    monkeypatch.setattr(reserve, "STEP_BYTES", 8 << 20)
    rng = random.Random(1)
    groups = list[list[bytes]]()

    async def write(store: RocksStore, batch: RecordBatch) -> None:
        await until(lambda: not store.defers_writes, "writes may continue")
        store.check_room(len(batch.inserts))
        await store.apply(batch)

    async with opened(sudden_disk / "a", WalSync.GROUP) as store:
        with pytest.raises(StorageFull):
            while True:
                keys = [rng.randbytes(key_bytes) for _ in range(100_000 // (key_bytes + value_bytes))]
                await write(store, inserts({key: rec(key, rng.randbytes(value_bytes)) for key in keys}))
                groups.append(keys)
    async with opened(sudden_disk / "a", WalSync.GROUP) as store:
        deletions = [RecordBatch({key: rec(key, b"", hlc=9, flags=1) for key in keys}) for keys in groups]
        for batch in (*deletions, *(RecordBatch(purges=keys) for keys in groups)):
            await until(lambda: not store.defers_writes, "writes may continue")
            await taken(store, batch)
        await until(lambda: not store.stuck(), "it takes values again")
        assert await all_by_key(store, 100) == []


@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize("obstacle", ["no room", "recount", "pause", "failures"])
@pytest.mark.parametrize("free_bytes", [100_000, 1 << 30])
async def test_a_deferred_compaction_runs_without_another_write(
    obstacle: str, free_bytes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "CHECKS_BEFORE_IDLE_RETRY", 10)
    rng = random.Random(1)
    keys = [b"%d" % number for number in range(500)]
    count = mock.Mock(return_value=Count(5, exact=obstacle != "recount"))
    room = mock.Mock(return_value=0 if obstacle == "no room" else free_bytes)
    reopen = mock.Mock()
    async with opened(tmp_path / "a") as store:
        engine = store._supervisor.engine
        numbers = engine.numbers
        compactor = compaction.Compactor(full_supervisor(engine, room, reopen), count)
        await store.apply(inserts({key: rec(key, rng.randbytes(4000)) for key in keys}))
        await compactor.flush()
        await store.apply(RecordBatch(purges=keys[5:]))
        engine.pause_compactions(obstacle == "pause")
        if obstacle == "failures":
            monkeypatch.setattr(engine, "numbers", lambda: numbers() | {"background_errors": reopen.call_count < 2})
        async with asyncio.TaskGroup() as group:
            running = group.create_task(compactor.run())
            await until(lambda: count.called, "the first check")
            assert compactor.settled(engine) == (obstacle != "failures")
            assert numbers()["sst_bytes"] > 1 << 20
            count.return_value = Count(5, exact=True)
            room.return_value = free_bytes
            engine.pause_compactions(False)
            await until(lambda: numbers()["sst_bytes"] < 1 << 20, "the compaction")
            running.cancel()
    assert reopen.call_count == (2 if obstacle == "failures" else 0)


@pytest.mark.root
@as_root
@pytest.mark.usefixtures("hurried")
async def test_a_full_store_recovers_without_a_write_if_its_last_flush_has_failed(sudden_disk: Path) -> None:
    rng = random.Random(1)
    async with opened(sudden_disk / "a", WalSync.GROUP) as store:
        async with store._maintenance.keeper._lock:
            await store.apply(inserts({b"%d" % n: rec(b"%d" % n, rng.randbytes(4000)) for n in range(600)}))
            store._supervisor.space.state = store._supervisor.space.state.opened(StorageFull("no space"))
            store._supervisor.space.reserve.release()
            leave(sudden_disk, 8)
        await until(lambda: isinstance(store._supervisor.state, DiskFull), "the flush fails")
        (sudden_disk / "ballast").unlink()
        await until(lambda: not store.stuck(), "it takes values again")
        assert len(await all_by_key(store, 1000)) == 600


@pytest.mark.root
@as_root
async def test_a_refusal_can_be_sent_before_the_store_blocks_to_reopen(
    sudden_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(supervisor, "RESUME_BUSY_S", 600)
    async with opened(sudden_disk / "a") as store:
        await fill(store)
        for _ in range(10):
            await asyncio.sleep(0)
        assert store._supervisor.space.is_recovering


async def test_tables_that_a_low_disk_cannot_compact_never_stall_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve.Reserve, "is_low", lambda _: True)
    async with opened(tmp_path) as store:
        engine = store._supervisor.readable_engine()
        engine.pause_compactions(True)  # The tables pile up, as they do if a compaction has no room.
        for number in range(STOP_FILES):
            store.write(inserts({b"%d" % number: rec(b"%d" % number)}))
            assert await flush(store) == ""
        await store._maintenance.keeper.check()
        engine.pause_compactions(False)
    assert "Stopping writes" not in (tmp_path / "LOG").read_text()


async def test_finished_rounds_leave_no_tables_on_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reserve.Reserve, "restore", lambda *_: 0)
    async with opened(tmp_path):
        pass
    (tmp_path / "reserve").touch()  # As a full disk leaves it.
    keys = [random.Random(number).randbytes(900) for number in range(1500)]
    async with opened(tmp_path) as store:
        store.write(RecordBatch(promises=dict.fromkeys(keys, promise(1))))
        store.write(RecordBatch(promises=dict.fromkeys(keys[1:], b"")))
        await store._maintenance.keeper.check()
        assert await store.disk_bytes() < 100_000
        assert (await store.load_promises(b"", 10)).items == [(keys[0], promise(1))]


@pytest.mark.usefixtures("hurried")
@pytest.mark.parametrize("index", ["keys", "promises"])
async def test_a_full_store_frees_its_indexes_although_its_records_are_compacted(index: str, tmp_path: Path) -> None:
    keys = [random.Random(number).randbytes(900) for number in range(1500)]
    async with opened(tmp_path) as store:
        engine = store._supervisor.engine
        count = mock.Mock(return_value=Count(1, exact=True))
        compactor = compaction.Compactor(full_supervisor(engine, lambda: 4 << 20, None), count)
        store.write(inserts({b"live": rec(b"live")}))
        if index == "keys":
            filling, emptying = inserts({key: rec(key) for key in keys}), RecordBatch(purges=keys)
        else:
            filling = RecordBatch(promises=dict.fromkeys(keys, promise(1)))
            emptying = RecordBatch(promises=dict.fromkeys(keys, b""))
        for batch in (filling, emptying):
            store.write(batch)
            await compactor.flush()
        engine.db.compact_range(None, None, compaction.REWRITE_OPTIONS)
        assert engine.numbers()["sst_bytes"] > 2 << 20

        async with asyncio.TaskGroup() as group:
            running = group.create_task(compactor.run())
            await until(lambda: engine.numbers()["sst_bytes"] < 100_000, "the compaction")
            running.cancel()


@pytest.mark.parametrize(("purged", "free_bytes"), [(0, 1 << 30), (1000, 1 << 20)])
async def test_a_full_store_compacts_no_index_that_is_live_or_may_not_fit(purged, free_bytes, tmp_path: Path) -> None:
    keys = [random.Random(number).randbytes(900) for number in range(2500)]
    for batch in (inserts({key: rec(key) for key in keys[:1500]}), RecordBatch(purges=keys[1500 : 1500 + purged])):
        async with opened(tmp_path) as store:
            store.write(batch)
    async with opened(tmp_path) as store:  # A full disk makes the store reopen.
        tables = set(tmp_path.glob("*.sst"))
        compaction._compact_mostly_deleted(store._supervisor.engine, free_bytes)
        assert set(tmp_path.glob("*.sst")) == tables


def test_a_reserve_that_could_not_be_created_is_not_in_use(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(handle: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    held = reserve.Reserve(tmp_path)
    with monkeypatch.context() as patched:
        patched.setattr(reserve.system, "sync_file", refuse)
        assert not held.fit(30 << 20)
    assert not held.in_use
    assert held.fit(30 << 20)


@pytest.mark.linux
@pytest.mark.parametrize("defect", ["no fallocate", "block counts lag"])
def test_a_reserve_grows_once_on_any_file_system(defect: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    if defect == "no fallocate":
        monkeypatch.setattr(os, "posix_fallocate", mock.Mock(side_effect=OSError(errno.EOPNOTSUPP, "unsupported")))
    else:
        monkeypatch.setattr(reserve.system, "allocated_bytes", lambda _: 0)
    writes = mock.Mock(wraps=reserve.system.write_at)
    monkeypatch.setattr(reserve.system, "write_at", writes)
    held = reserve.Reserve(tmp_path)
    assert held.fit(4 << 20)
    assert held.fit(24 << 20)
    assert held.fit(24 << 20)
    assert (tmp_path / "reserve").stat().st_blocks * 512 >= 8 << 20
    assert writes.call_count == 8


@pytest.mark.parametrize("is_low", [False, True])
async def test_a_closed_local_store_keeps_its_reserve_only_on_a_low_disk(
    is_low: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve.Reserve, "is_low", lambda _: is_low)
    store = UnreplicatedStore(tmp_path, token_of)
    await store.open()
    store.write(inserts({b"k": rec(b"k", bytes(3 << 20))}))
    await store._maintenance.keeper.check()
    assert (tmp_path / "reserve").exists()
    await store.close()
    assert (tmp_path / "reserve").exists() == is_low


async def test_a_refusal_says_how_much_space_is_missing_now(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with opened(tmp_path):
        pass
    (tmp_path / "reserve").touch()
    monkeypatch.setattr(reserve.Reserve, "free_bytes", lambda _: free_mb << 20)
    free_mb = 4
    missing = []
    async with opened(tmp_path) as store:
        for free_mb in (4, 10):  # noqa: B007  # The patch reads it.
            await store._maintenance.keeper.check()
            with pytest.raises(StorageFull, match=r"has used up its disk space.*a reserve for deletions") as caught:
                store.check_room(1)
            missing.append(int(re.search(r"(\d+) MiB more", str(caught.value))[1]))
    assert missing[0] - missing[1] == 6


async def test_the_saved_key_filter_takes_no_room_from_deletions(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path) as store:
        await store.apply(inserts(many(1000)))
    (tmp_path / "reserve").touch()
    monkeypatch.setattr(reserve.Reserve, "free_bytes", lambda _: 4 << 20)
    for _ in range(2):
        assert (tmp_path / "known").exists()
        async with opened(tmp_path) as store:
            assert not (tmp_path / "known").exists()
            assert store._count.now(store._supervisor.engine) == Count(1000, exact=True)


async def test_a_full_store_keeps_deleting_if_it_has_no_room_to_reopen_for_a_compaction(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path) as store:
        await store.apply(inserts({b"key": rec(b"key")}))
        monkeypatch.setattr(reserve.system, "disk_space", lambda _: (1 << 20, 1 << 30, None))
        store._supervisor.space.state = store._supervisor.space.state.opened(StorageFull("no space"))
        store._supervisor.reopen_while_full()
        await store.apply(RecordBatch(purges=[b"key"]))
        assert await all_by_key(store, 10) == []


async def test_a_store_with_a_few_records_keeps_no_reserve(tmp_path: Path) -> None:
    async with opened(tmp_path) as store:
        await store.apply(inserts(many(100)))
        assert await store._maintenance.keeper.check()
    assert not (tmp_path / "reserve").exists()


async def test_a_store_accepts_values_at_once_if_it_is_opened_with_space_again(tmp_path: Path) -> None:
    async with opened(tmp_path):
        pass
    (tmp_path / "reserve").touch()  # As a full disk leaves it.
    async with opened(tmp_path) as store:
        store.check_room(1)


async def test_a_store_that_is_only_opened_briefly_gets_a_reserve(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve, "DATA_BYTES_MIN", 4096)
    async with opened(tmp_path) as store:
        store.write(inserts({b"k": rec(b"k", bytes(100_000))}))
        await store.tidy()
    assert (tmp_path / "reserve").stat().st_size > 0


@pytest.mark.parametrize("size", [4000, 100_000])
async def test_the_reserve_keeps_up_with_a_burst(size: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "reserve"
    for name, value in (("CHECK_S", 600), ("IDLE_S", 600), ("CHECK_INTERVAL_BYTES", 100_000)):
        monkeypatch.setattr(reserve_keeper, name, value)
    async with opened(tmp_path) as store:
        await until(lambda: store._supervisor.space.state.fitted >= 0, "the first check")
        for key in (b"%d" % number for number in range(7_000_000 // size)):
            store.write(inserts({key: rec(key, bytes(size))}))
        replay_bytes = wal_check.wal_bytes(tmp_path)
        assert path.stat().st_size > replay_bytes, "it has grown before any background task has run"


async def test_a_burst_wakes_the_task_that_grows_the_reserve_of_a_low_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    step = 1 << 20
    path = tmp_path / "reserve"
    for name, value in (("CHECK_S", 600), ("IDLE_S", 600), ("CHECK_INTERVAL_BYTES", 100_000)):
        monkeypatch.setattr(reserve_keeper, name, value)
    monkeypatch.setattr(reserve, "STEP_BYTES", step)
    monkeypatch.setattr(reserve.Reserve, "is_low", lambda _: True)
    async with opened(tmp_path) as store:
        await until(lambda: store._supervisor.space.state.fitted >= 0, "the first check")
        for key in (b"%d" % number for number in range(7 * step // 4000)):
            store.write(inserts({key: rec(key, os.urandom(4000))}))
        assert not path.exists()
        await until(lambda: path.exists() and path.stat().st_size >= 2 * step, "the reserve grows")


@pytest.mark.parametrize(("free_mb", "is_restored"), [(4, False), (15, False), (24, True), (999, True)])
async def test_a_low_disk_restores_the_reserve_only_if_it_has_room_to_spare(
    free_mb: int, is_restored: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with opened(tmp_path):
        pass
    (tmp_path / "reserve").touch()
    monkeypatch.setattr(reserve.Reserve, "free_bytes", lambda _: free_mb << 20)
    monkeypatch.setattr(reserve, "target_reserve_bytes", lambda *_, is_low=False: 8 << 20)
    async with opened(tmp_path) as store:
        await store._maintenance.keeper.check()
        assert store._supervisor.space.reserve.in_use != is_restored


async def test_the_reserve_of_a_store_that_overwrites_its_keys_shrinks_only_once_it_is_idle(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def idle(_: object) -> None:
        pass

    monkeypatch.setattr(reserve_keeper.ReserveKeeper, "run", idle)
    monkeypatch.setattr(reserve, "LOW_SPACE_BYTES", 0)
    async with opened(tmp_path) as store:
        for number in range(1200):
            store.write(RecordBatch({b"k": rec(b"k", bytes(4000), hlc=number + 1)}, [] if number else [b"k"]))
        assert await flush(store) == ""
        for exists in (True, False):
            await store._maintenance.keeper.check()
            assert (tmp_path / "reserve").exists() == exists


@pytest.mark.parametrize("is_low", [False, True])
async def test_writes_wait_for_an_overdue_flush_only_on_a_low_disk(
    is_low: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve.Reserve, "is_low", lambda _: is_low)
    async with opened(tmp_path) as store:
        await store._maintenance.keeper.check()
        for key in (b"%d" % number for number in range(1200)):
            store.write(inserts({key: rec(key, bytes(4000))}))
        assert store.defers_writes == is_low
        await until(lambda: not store.defers_writes, "the flush")
        assert (wal_check.wal_bytes(tmp_path) < reserve_keeper.LOW_SPACE_WAL_BYTES_MAX) == is_low


async def test_a_store_that_is_only_opened_briefly_frees_what_was_deleted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(compaction, "FREED_BYTES", 1 << 20)
    monkeypatch.setattr("agi.core.dht.storage.rocksdb.value_files.FILE_BYTES", 1 << 20)
    rng = random.Random(1)
    content = {b"%d" % n: rec(b"%d" % n, rng.randbytes(4000 if n % 4 else 12_000)) for n in range(1000)}
    async with opened(tmp_path / "a") as store:
        store.write(inserts(content))
        assert await flush(store) == ""
    async with opened(tmp_path / "a") as store:
        store.write(RecordBatch({key: rec(key, b"", hlc=9, flags=1) for key in list(content)[:950]}))
        assert await flush(store) == ""
        assert await store.disk_bytes() > 6_000_000
    async with opened(tmp_path / "a") as store:
        assert await exact_count(store) == 1000
        await store.tidy()
        assert await store.disk_bytes() < 1_500_000
        assert store.read([b"996", b"999"]) == [content[b"996"], content[b"999"]]


async def test_an_idle_store_frees_what_was_deleted(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in (("FULL_CHECK_S", 0.02), ("CHECK_S", 0.05), ("FREED_BYTES", 1 << 20)):
        monkeypatch.setattr(compaction, name, value)

    def used() -> int:
        return sum(int(file["size"]) for file in store._supervisor.readable_engine().db.live_files())

    async with opened(tmp_path / "a") as store:
        content = {b"%d" % number: rec(b"%d" % number, random.randbytes(4000)) for number in range(1000)}
        store.write(inserts(content))
        assert await flush(store) == ""
        assert used() > 4_000_000
        store.write(RecordBatch({key: rec(key, b"", hlc=9, flags=1) for key in list(content)[:900]}))
        await until(lambda: used() < 1_000_000, "the space is free")
        assert await exact_count(store) == 1000
        assert store.read([b"999"]) == [content[b"999"]]


@pytest.mark.parametrize("kind", [RocksStore, UnreplicatedStore])
@pytest.mark.parametrize("was_damaged", [False, True])
async def test_a_full_store_opens_without_automatic_compactions(
    kind: type[RocksStore], was_damaged: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """They would take the space that was released for deletions."""
    if was_damaged:
        (tmp_path / DAMAGED).write_text("{}")
    (tmp_path / "reserve").touch()
    monkeypatch.setattr(reserve.Reserve, "free_bytes", lambda _: 4 << 20)
    store = kind(tmp_path, token_of)
    await store.open()
    assert store.shortage is not None
    await store.close()
    assert {*re.findall(r"disable_auto_compactions=(\w+)", max(tmp_path.glob("OPTIONS-*")).read_text())} == {"true"}


@as_root
async def test_a_store_is_fully_encrypted_only_after_a_successful_compaction(
    small_disk: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    compact = encrypt_existing._compact
    secret = os.urandom(16)

    def without_room(*given: Any, **more: Any) -> None:
        monkeypatch.setattr(encrypt_existing, "_compact", compact)
        leave(small_disk, 100)
        compact(*given, **more)
        (small_disk / "ballast").unlink()

    async with opened(small_disk / "a") as store:
        store.write(inserts({key: rec(key, os.urandom(4000) + secret) for key in many(200)}))
    write_keys(tmp_path / "key", [new_key()])
    monkeypatch.setattr(encrypt_existing, "_compact", without_room)
    monkeypatch.setattr(encrypt_existing, "FULL_PAUSE_S", 0.1)
    async with opened(small_disk / "a", cipher=RecordCipher(tmp_path / "key")) as store:
        await until(lambda: store.sealing()["whole"], "all data is sealed")
    assert not [table.name for table in small_disk.glob("a/*.sst") if secret in table.read_bytes()]


@pytest.mark.root
@as_root
@pytest.mark.parametrize("wal_sync", [WalSync.GROUP, WalSync.INTERVAL])
@pytest.mark.parametrize("is_noticed_by_metadata", [False, True])
async def test_writes_that_are_queued_when_the_disk_fills_up_leave_the_reserve_to_deletions(
    sudden_disk: Path, monkeypatch: pytest.MonkeyPatch, wal_sync: WalSync, is_noticed_by_metadata: bool
) -> None:
    monkeypatch.setattr(reserve, "LOW_SPACE_BYTES", 128 << 20)
    store: Any
    async with opened(sudden_disk / "a", wal_sync) as store:
        bench = Bench(store)
        await store.apply(inserts({b"k": rec(b"k", bytes(20_000))}))
        await store._maintenance.keeper.check()
        leave(sudden_disk, 0)
        with mock.patch.object(DiskSpace, "blocks_writes", True):  # As during a flush.
            puts = [bench.write(record_at(b"%d" % number, bytes(1 << 20), 1000)) for number in range(10)]
        if is_noticed_by_metadata:
            with pytest.raises(StorageFull):
                await store.put_meta("time", bytes(4096))
        await until(lambda: all(puts), "the puts are answered")
        deleted = bench.write(record_at(b"0", b"", 2000, flags=TOMBSTONE))
        await until(lambda: deleted, "the delete is answered")
        assert deleted == [OK]
