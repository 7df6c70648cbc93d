"""Checkpoints of a RocksDB store, with and without hard links and disk space."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import os
import random
import shutil
import stat
from unittest import mock

import pytest
from contract.storage_harness import all_by_key, inserts, rec, token_of

from agi.core.dht import system
from agi.core.dht.errors import StorageCorrupt, StorageError
from agi.core.dht.storage.base import RecordBatch, WalSync
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.rocksdb.manifest import LiveTables, manifest_of
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time
FULL = OSError(errno.ENOSPC, "No space left on device")
OBSTACLES = {
    "none": contextlib.nullcontext,
    "no hard links": lambda: mock.patch("os.link", side_effect=PermissionError),
    "no space": lambda: mock.patch("pathlib.Path.mkdir", side_effect=FULL),
}


@contextlib.asynccontextmanager
async def opened(path, **options):
    store = RocksStore(path, token_of, wal_sync=WalSync.NONE, **options)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


def put(store, model, rng, count=20):
    keys = {b"%d" % rng.randrange(200) for _ in range(count)}
    records = {key: rec(key, rng.randbytes(rng.choice((10, 10, 9000)))) for key in sorted(keys)}
    store.write(RecordBatch(records, [*keys - model.keys()]))
    model |= records


def compact(store):
    store._supervisor.engine.flush()
    store._supervisor.engine.db.compact_range(None, None)


async def export(checkpoints, name, target):
    target.mkdir()
    for file, size in (await checkpoints.files(name)).items():
        (target / file).write_bytes(await checkpoints.read(name, file, 0, size + 100))


@pytest.mark.parametrize("obstacle", OBSTACLES)
async def test_checkpoint_has_all_writes_before_its_barrier_whatever_happens_to_the_files(tmp_path, obstacle):
    rng = random.Random(1)
    model = {}
    expected = {}
    async with opened(tmp_path / "store") as store:

        @contextlib.asynccontextmanager
        async def barrier():
            put(store, model, rng)
            compact(store)  # It deletes the tables and logs that were pinned first.
            put(store, model, rng)
            expected.update(model)
            with (
                mock.patch("os.fsync", side_effect=AssertionError),
                mock.patch.object(store._supervisor.engine, "flush", None),
            ):
                yield
            put(store, model, rng)

        put(store, model, rng)
        with OBSTACLES[obstacle]():
            await store.checkpoints.create("a", barrier())
        assert store._supervisor.value_files.is_shared(1)
        put(store, model, rng)
        compact(store)
        await export(store.checkpoints, "a", tmp_path / "exported")
        kept = await store.checkpoints.keep("a", b"label")
        assert not store._supervisor.value_files.pins
    for folder in (tmp_path / "exported", kept):
        async with opened(folder) as copy:
            assert await all_by_key(copy, 1000) == sorted(expected.items())


async def test_checkpoints_during_flushes_and_compactions(tmp_path):
    rng = random.Random(2)
    model = {}
    async with opened(tmp_path / "store") as store:
        tables = LiveTables(manifest_of(tmp_path / "store"))
        for number in range(8):
            put(store, model, rng)
            await asyncio.gather(asyncio.to_thread(compact, store), store.checkpoint(tmp_path / str(number)))
            assert tables.update() == {each["name"].lstrip("/\\") for each in store._supervisor.engine.db.live_files()}
            async with opened(tmp_path / str(number)) as copy:
                assert await all_by_key(copy, 1000) == sorted(model.items())


async def test_a_copy_without_its_log_is_refused(tmp_path):
    async with opened(tmp_path / "store") as store:
        put(store, {}, random.Random(3))
        await store.checkpoint(tmp_path / "copy")
    for log in (tmp_path / "copy").glob("*.log"):
        log.unlink()
    with pytest.raises(StorageCorrupt, match="write-ahead log"):
        await RocksStore(tmp_path / "copy", token_of).open()


async def test_pinned_files_leave_half_of_the_open_files_to_the_node(tmp_path):
    async with opened(tmp_path) as store:
        put(store, {}, random.Random(4))
        with (
            OBSTACLES["no hard links"](),
            mock.patch.object(system, "file_limit", return_value=4),
            pytest.raises(StorageError, match="without hard links"),
        ):
            await store.checkpoints.create("a", contextlib.nullcontext())
        with pytest.raises(StorageError, match="expired"):
            await store.checkpoints.files("a")


@pytest.mark.posix
async def test_the_group_of_a_shared_directory_may_delete_its_snapshots(tmp_path):
    async with opened(tmp_path) as store:
        tmp_path.chmod(0o770)
        put(store, {}, random.Random(5))
        await store.checkpoints.create("a", contextlib.nullcontext())
        await store.checkpoints.keep("a", b"label")
    for path in (tmp_path / "snapshots", tmp_path / "snapshots/a", *tmp_path.glob("snapshots/a/*.sst")):
        assert path.stat().st_mode & stat.S_IWGRP, path


async def test_retired_plaintext_is_reported_until_it_is_deleted(tmp_path):
    write_keys(tmp_path / "key", [new_key()])
    retired = []
    for cipher in (None, RecordCipher(tmp_path / "key")):
        async with opened(tmp_path / "store", cipher=cipher) as store:
            store.write(inserts({b"k": rec(b"k", os.urandom(50))}))
        retired.append(await store.set_aside())
    async with opened(tmp_path / "store", cipher=RecordCipher(tmp_path / "key")) as store:
        assert store.sealing() == {"key": mock.ANY, "whole": False, "plaintext_directories": retired[:1]}
        shutil.rmtree(retired[0])
        assert store.sealing() == {"key": mock.ANY, "whole": True}


async def test_data_retired_under_the_name_of_a_deleted_directory_is_kept(tmp_path):
    async with opened(tmp_path / "store") as store:
        pass
    await store.set_aside(str(tmp_path / "store.removed-1"))
    assert (tmp_path / "store.removed-1/CURRENT").exists()


async def test_a_snapshot_with_plaintext_is_reported_until_it_is_deleted(tmp_path):
    write_keys(tmp_path / "key", [new_key()])

    async def take(store, name):
        await store.checkpoints.create(name, contextlib.nullcontext())
        await store.checkpoints.keep(name, b"label")

    async with opened(tmp_path / "store") as store:
        store.write(inserts({b"k": rec(b"k", os.urandom(50))}))
        await take(store, "before")
    with mock.patch("agi.core.dht.storage.rocksdb.encrypt_existing.EncryptionPass.run"):
        async with opened(tmp_path / "store", cipher=RecordCipher(tmp_path / "key")) as store:
            await take(store, "during")
            assert store.sealing()["plaintext_snapshots"] == ["before", "during"]
    async with opened(tmp_path / "store", cipher=RecordCipher(tmp_path / "key")) as store:
        await store._maintenance._tasks[0]
        await take(store, "after")
    async with opened(tmp_path / "store", cipher=RecordCipher(tmp_path / "key")) as store:
        assert store.sealing() == {"key": mock.ANY, "whole": False, "plaintext_snapshots": ["before", "during"]}
        for name in ("before", "during"):
            await store.checkpoints.delete(name)
        assert store.sealing() == {"key": mock.ANY, "whole": True}
