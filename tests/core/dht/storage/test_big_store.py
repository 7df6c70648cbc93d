"""A RocksDB store's routine work costs in proportion to what has changed, not to what it holds."""

from __future__ import annotations

import os
import random
import tracemalloc
from contextlib import asynccontextmanager
from itertools import product
from unittest import mock

import pytest
from contract.storage_harness import inserts, token_of
from waiting import until

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.formats.record import HEADER, REGISTER, TOMBSTONE, pack
from agi.core.dht.storage.base import Count, RecordBatch, WalSync
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.key_file import new_key, write_keys
from agi.core.dht.storage.rocksdb import compaction, key_cursor, reserve_keeper, scan, value_files, value_gc, wal_check
from agi.core.dht.storage.rocksdb.key_cursor import KeyCursor
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time
LAST = (1 << 64) - 1


@asynccontextmanager
async def opened(path, cipher=None):
    store = RocksStore(path, token_of, wal_sync=WalSync.NONE, cipher=cipher)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


def records(count, size=0, **fields):
    keys = [b"key:%d" % number for number in range(count)]
    return {key: pack(key, os.urandom(size), 1 << 40, 1, **fields) for key in keys}


def spy(owner, name):
    return mock.patch.object(owner, name, autospec=True, side_effect=getattr(owner, name))


KEY_SHAPES = {
    "decimal": lambda number: b"job:%d" % number,
    "binary": lambda number: number.to_bytes(2),
    "long prefix": lambda number: b"a/" * 40 + b"%05d" % number,
    "random": lambda number: random.Random(number).randbytes(1 + number % 9),
}


@pytest.mark.parametrize("shape", KEY_SHAPES)
async def test_scans_cross_purged_keys_in_bounded_reads(tmp_path, monkeypatch, shape):
    monkeypatch.setattr(key_cursor, "SKIPPED_MAX", 200)
    monkeypatch.setattr(key_cursor, "SKIPPED_BACK_MAX", 50)
    rng = random.Random(shape)
    keys = sorted(set(map(KEY_SHAPES[shape], range(2000))))
    kept = sorted(rng.sample(keys, 4))
    async with opened(tmp_path) as store:
        store.write(inserts({key: pack(key, b"", 1 << 40, 1) for key in keys}))
        store.write(RecordBatch(purges=[key for key in keys if key not in kept]))
        limits = []
        read = KeyCursor._read

        def noting(cursor, start, end, skipped_max, *more, **options):
            limits.append(skipped_max)
            return read(cursor, start, end, skipped_max, *more, **options)

        monkeypatch.setattr(KeyCursor, "_read", noting)
        bounds = [kept[1], kept[2] + b"\0", rng.choice(keys)]
        for start, end, reverse in product([b"", *bounds], [*bounds, None], (False, True)):
            page = await store.scan(start, end, 9, 9999, reverse=reverse)

            wanted = [key for key in kept if start <= key and (end is None or key < end)]
            assert [key for key, _ in page.items] == sorted(wanted, reverse=reverse)
            assert page.complete
        assert min(limits) > 0, "0 stands for no limit"

        limits.clear()
        assert await store.list_keys(b"", b"\xff" * 10, 9) == kept
        assert 200 * limits.count(200) < 10 * 2 * len(keys)

        store._count.restart()
        await until(lambda: store._count.now(store._supervisor.readable_engine()).exact)
        assert await store.count() == Count(len(kept), True)

        await store._maintenance.compactor._drop_crossed_markers(store._supervisor.readable_engine())
        limits.clear()
        assert await store.list_keys(b"", b"\xff" * 10, 9) == kept
        assert key_cursor.PROBED_MAX not in limits


@pytest.mark.parametrize("method", ["scan_tokens", "list_tokens", "read_tokens"])
async def test_scans_in_token_order_cross_purged_records_in_steps(tmp_path, monkeypatch, method):
    monkeypatch.setattr(key_cursor, "SKIPPED_MAX", 100)
    monkeypatch.setattr(scan, "SKIPPED_MAX", 100)
    content = records(2000)
    keys = sorted(content, key=token_of)
    kept = [keys[500], keys[501], keys[1500]]
    more = {"bytes_max": 9999, "values": False} if method == "read_tokens" else {}
    async with opened(tmp_path) as store:
        store.write(inserts(content))
        store.write(RecordBatch(purges=[key for key in keys if key not in kept]))

        found = [None]
        with spy(KeyCursor, "step") as steps:
            for _ in range(4):
                page = await getattr(store, method)(0, LAST, 9, found[-1], **more)
                found += [item[0] for item in page.items]

    assert found[1:] == kept
    assert page.complete
    assert steps.called


async def test_the_estimate_during_a_recount_includes_the_tables(tmp_path):
    async with opened(tmp_path) as store:
        store.write(inserts(records(5000)))
    (tmp_path / "known").unlink()

    async with opened(tmp_path) as store:
        assert await store.count() == Count(5000, False)


@pytest.mark.parametrize("kind", ["plain", "expiring", "register", "encrypted", "without start checksum"])
async def test_headers_need_only_the_start_of_a_plain_record_and_never_much_memory(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(scan, "CHUNK_S", 3600.0)  # A busy machine would end the page early.
    size = 100_000
    content = records(50, size, expires_ms=0 if kind == "plain" else 5, flags=REGISTER if kind == "register" else 0)
    write_keys(tmp_path / "key", [new_key()])
    cipher = RecordCipher(tmp_path / "key") if kind == "encrypted" else None
    async with opened(tmp_path / "store", cipher) as store:
        store.write(inserts(content))
        for key in content if kind == "without start checksum" else ():
            store._supervisor.readable_engine().keys.put(key, b"")
        store._cache.clear()

        with spy(value_files.ValueFiles, "read") as whole_reads:
            tracemalloc.start()
            headers = store.headers(list(content))
            _, peak = tracemalloc.get_traced_memory()
            tracemalloc.stop()
            await store.read_tokens(0, LAST, 99, None, 1 << 30, values=False)

    assert headers == [record[:HEADER] for record in content.values()]
    assert peak < 10 * size
    assert whole_reads.call_count == (0 if kind in ("plain", "expiring") else 2 * len(content))


@pytest.mark.parametrize("offset", [0, 16, 39, 5000])
async def test_a_damaged_header_is_never_used_and_the_scrub_finds_a_damaged_value(tmp_path, offset):
    content = records(2, 10_000, expires_ms=5)
    async with opened(tmp_path) as store:
        store.write(inserts(content))
    [file] = tmp_path.glob("values-*")
    damaged = bytearray(file.read_bytes())
    damaged[offset] ^= 1
    file.write_bytes(damaged)

    async with opened(tmp_path) as store:
        with pytest.raises(StorageCorrupt):
            await store.scan_tokens(0, LAST, 9)
        if offset >= HEADER:
            assert store.headers(list(content)) == [record[:HEADER] for record in content.values()]
        else:
            with pytest.raises(StorageCorrupt):
                store.headers(list(content))


async def test_one_round_frees_the_deleted_values_without_inspecting_the_others(tmp_path, monkeypatch):
    monkeypatch.setattr(value_files, "FILE_BYTES", 10_000)
    content = records(100, 9000)
    async with opened(tmp_path) as store:
        store.write(inserts(content))

    async with opened(tmp_path) as store:
        deleted = list(content)[5::10]
        store.write(RecordBatch({key: pack(key, b"", 2 << 40, 1, flags=TOMBSTONE) for key in deleted}))
        with spy(value_gc.ValueFileCollector, "_used") as inspections:
            await store._maintenance.collector._run_round(enough=100)

        files = list(tmp_path.glob("values-*"))
        assert len(files) == len(content) - len(deleted)
        assert inspections.call_count == len(deleted) + value_gc.INSPECTED_MAX
        assert store._supervisor.value_files.size == sum(file.stat().st_size for file in files)


async def test_writes_to_a_big_store_do_not_list_its_directory(tmp_path, monkeypatch):
    monkeypatch.setattr(reserve_keeper, "WRITE_BUFFERS_BYTES", 1000)
    async with opened(tmp_path) as store:
        with spy(wal_check, "wal_files") as listings:
            store.write(inserts(records(5, 1 << 20)))
        assert not listings.called


async def test_the_tables_are_checked_again_only_after_a_share_of_them_has_changed(tmp_path):
    async with opened(tmp_path) as store:
        engine = store._supervisor.readable_engine()
        store.write(inserts(records(100 * compaction.BUSY)))
        await store._maintenance.compactor.check_now()

        for is_needed in (False, True):
            store.write(RecordBatch(records(60)))
            assert store._maintenance.compactor._needs_check(engine, engine.db.latest_sequence_number()) == is_needed
