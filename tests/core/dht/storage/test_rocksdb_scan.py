"""Scans of the RocksDB store, and their effect on the block cache."""

from __future__ import annotations

import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import accumulate, cycle, islice, product
from pathlib import Path
from unittest.mock import Mock

import pytest
from contract.storage_harness import all_by_token

from agi.core.dht.protocol.formats.record import HEADER, pack
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.rocksdb import key_cursor, scan
from agi.core.dht.storage.rocksdb.engine import KEYS
from agi.core.dht.storage.rocksdb.library import Rdict, ReadOptions
from agi.core.dht.storage.rocksdb.scan import walk
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time
LAST = (1 << 64) - 1


async def _cached_by_a_scan(folder: Path) -> int:
    """The bytes that a token-order scan adds to the block cache of a newly opened store."""
    store = RocksStore(folder, token_bytes("xxh3"))
    await store.open()
    try:
        assert store._supervisor.engine is not None
        before = store._supervisor.engine.db.property_int_value("rocksdb.block-cache-usage")
        assert len(await all_by_token(store, 0, LAST, 500)) == 2000
        return (store._supervisor.engine.db.property_int_value("rocksdb.block-cache-usage") or 0) - (before or 0)
    finally:
        await store.close()


@pytest.mark.parametrize("gaps", [(1,), (1, 2, 3), (31,), (1,) * 10 + (91,) * 30])
async def test_consecutive_keys_in_token_order_are_read_and_purged_without_lookups(
    tmp_path: Path, gaps: tuple[int, ...]
) -> None:
    token_of = token_bytes("xxh3")
    store = RocksStore(tmp_path, token_of, cache_size_mb=0)
    await store.open()
    try:
        keys = sorted((b"%d" % n for n in range(3000)), key=token_of)
        sizes = {key: 1 if at != 12 else store.large_bytes for at, key in enumerate(keys) if at % 5}
        records = {key: pack(key, bytes(size), 1 << 40, 1) for key, size in sizes.items()}
        store.write(RecordBatch(records, list(records)))
        store._cache.clear()
        engine = store._supervisor.readable_engine()
        lookups = list[bytes]()
        engine.get = lambda place: lookups.append(place) or engine.db.get(place)
        run = [keys[at] for at in islice(accumulate(cycle(gaps)), 40)]
        run.insert(20, keys[-1])  # A key outside the run.
        assert store.read(run) == list(map(records.get, run))
        assert (len(lookups) == 1) == (max(gaps) < 6)
        store.write(RecordBatch(purges=run))
        assert (len(lookups) == 2) == (max(gaps) < 6)
        assert await store.list_keys(b"", b"~", 3000) == sorted(records.keys() - set(run))
        assert (await store.count()).records == len(records.keys() - set(run))
    finally:
        await store.close()


@pytest.mark.parametrize("chunk_s", [pytest.param(60, id="fast disk"), pytest.param(-1, id="slow disk")])
async def test_a_page_of_large_records_is_limited_by_its_size(tmp_path, monkeypatch, chunk_s):
    monkeypatch.setattr(scan, "CHUNK_S", chunk_s)
    keys = [b"%d" % number for number in range(20)]
    records = {key: pack(key, bytes(scan.CHUNK_BYTES_MAX // 4), 1 << 40, 1) for key in keys}
    store = RocksStore(tmp_path, token_bytes("xxh3"))
    await store.open()
    try:
        store.write(RecordBatch(records, keys))
        page = await store.scan_tokens(0, LAST, len(keys))
    finally:
        await store.close()

    assert len(page.items) == 4
    assert not page.complete


async def test_streamed_records_do_not_evict_those_in_use(tmp_path: Path) -> None:
    token_of = token_bytes("xxh3")
    store = RocksStore(tmp_path, token_of, cache_size_mb=1)
    await store.open()
    try:
        keys = sorted((b"%d" % n for n in range(5000)), key=token_of)
        hot = {key: pack(key, b"old", 1 << 40, 1) for key in (b"hot", keys[-1])}
        store.write(RecordBatch(hot, list(hot)))
        for at in range(0, len(keys), 100):
            page = {key: pack(key, b"new", 2 << 40, 1) for key in keys[at : at + 100]}
            assert store.headers(list(page)) == list(map(hot.get, page))
            store.write(RecordBatch(page, [key for key in page if key not in hot]))
            assert store.headers(list(page)) == [record[:HEADER] for record in page.values()]
        assert store._cache.young == {b"hot": hot[b"hot"]}
        assert store.read(keys) == [pack(key, b"new", 2 << 40, 1) for key in keys]
    finally:
        await store.close()


async def test_a_page_is_read_again_only_after_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = RocksStore(tmp_path, token_bytes("xxh3"), cache_size_mb=0)
    await store.open()
    try:
        records = {b"%d" % n: pack(b"%d" % n, b"v", 1 << 40, 1) for n in range(300)}
        store.write(RecordBatch(records, list(records)))
        walk = Mock(wraps=scan.walk)
        monkeypatch.setattr(scan, "walk", walk)
        keys = [key for key, _ in (await store.read_tokens(0, LAST, 100, None, 1 << 20, values=False)).items]
        store.write(RecordBatch(purges=keys))
        assert walk.call_count == 1
        assert store.read(keys) == [None] * 100
        store.write(RecordBatch(purges=keys))
        assert (await store.count()).records == 200
        other = next(key for key in records if key not in keys)
        assert store.read([*keys[:50], other, *keys[50:]]) == [None] * 50 + [records[other]] + [None] * 50
    finally:
        await store.close()


async def test_token_order_scan_does_not_fill_the_block_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = RocksStore(tmp_path / "a", token_bytes("xxh3"))
    rng = random.Random(1)
    await store.open()
    records = {b"%d" % n: pack(b"%d" % n, rng.randbytes(1000), (1 << 40) + n, 1) for n in range(2000)}
    store.write(RecordBatch(records, list(records)))
    await store.close()
    assert await _cached_by_a_scan(tmp_path / "a") < 100_000
    monkeypatch.setattr(scan, "one_off_read", lambda below: ReadOptions())
    assert await _cached_by_a_scan(tmp_path / "a") > 1_000_000, "otherwise the measurement is meaningless"


async def test_a_scan_does_not_skip_the_purged_keys_beyond_its_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def limited(family: Rdict, start: bytes, options: ReadOptions | None = None) -> object:
        options = options or ReadOptions()
        options.set_max_skippable_internal_keys(50)  # The scan fails if it skips more.
        return walk(family, start, options)

    token_of = token_bytes("xxh3")
    records = {key: pack(key, b"", 1 << 40, 1) for key in map(int.to_bytes, range(256))}
    store = RocksStore(tmp_path, token_of)
    key = min(map(int.to_bytes, range(100, 150)), key=token_of)
    await store.open()
    try:
        store.write(RecordBatch(records, list(records)))
        store.write(RecordBatch(purges=[other for other in records if other != key]))
        monkeypatch.setattr(scan, "walk", limited)
        token = int.from_bytes(token_of(key))
        end = key + b"\0"
        pages = [await store.scan(key, end, 9, 999)]
        pages += [await store.scan_tokens(token, token, 9), await store.list_tokens(token, token, 9)]
        pages += [await store.read_tokens(token, token, 9, None, 999, values=True)]
        assert [[item[0] for item in page.items] for page in pages] == [[key]] * 4
        assert await store.list_keys(key, end, 9) == [key]
    finally:
        await store.close()


@asynccontextmanager
async def _purged(folder: Path, count: int, kept: list[bytes]) -> AsyncIterator[RocksStore]:
    """A store that had `count` two-byte keys, of which only `kept` remain."""
    store = RocksStore(folder, token_bytes("xxh3"))
    await store.open()
    try:
        records = {key: pack(key, b"", 1 << 40, 1) for key in (number.to_bytes(2) for number in range(count))}
        store.write(RecordBatch(records, list(records)))
        store.write(RecordBatch(purges=[key for key in records if key not in kept]))
        yield store
    finally:
        await store.close()


@pytest.mark.parametrize("live", [(), (2000,), (2000, 2001, 2002)])
async def test_a_reverse_scan_does_not_skip_the_purged_keys_below_its_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, live: tuple[int, ...]
) -> None:
    def limited(options: ReadOptions | None) -> ReadOptions:
        options = options or ReadOptions()
        options.set_max_skippable_internal_keys(50)  # The scan fails if it insists on skipping more.
        return options

    keys = [number.to_bytes(2) for number in live]
    async with _purged(tmp_path, 2010, keys) as store:
        engine = store._supervisor.readable_engine()
        family = Mock()
        family.iter = lambda options=None: engine.db.get_column_family(KEYS).iter(limited(options))
        with monkeypatch.context() as patch:
            patch.setattr(engine, "keys", family)
            page = await store.scan((1995).to_bytes(2), (2005).to_bytes(2), 9, 999, reverse=True)
        assert ([key for key, _ in page.items], page.complete) == (keys[::-1], True)


async def test_a_reverse_scan_crosses_the_purged_keys_within_its_range(tmp_path: Path) -> None:
    run = 2 * key_cursor.SKIPPED_BACK_MAX
    keys = [number.to_bytes(2) for number in (0, run, run + 1, 2 * run, 3 * run)]
    async with _purged(tmp_path, 4 * run, keys) as store:
        bounds = [b"", *keys, *(key + b"\0" for key in keys)]
        for start, end in product(bounds, [*bounds[1:], None]):
            page = await store.scan(start, end, 9, 999, reverse=True)
            wanted = [key for key in reversed(keys) if start <= key and (end is None or key < end)]
            assert ([key for key, _ in page.items], page.complete) == (wanted, True)
