"""Reading a collection from RocksDB, in key order or token order."""

from __future__ import annotations

from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import xxhash

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.observability.metrics import Metrics
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.hlc import HLC
from agi.core.dht.replica.replica import Replica
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.search import loading
from agi.core.dht.storage.base import RecordBatch, WalSync
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.real_time


@pytest.fixture
async def store(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[RocksStore]:
    monkeypatch.setattr(loading, "PAGE_KEYS", 32)
    store = RocksStore(tmp_path, xxhash.xxh3_64_digest, wal_sync=WalSync.NONE)
    await store.open()
    yield store
    await store.close()


def fill(store: RocksStore, prefix: bytes, count: int, size: int = 1) -> dict[bytes, bytes]:
    keys = [b"%s%d" % (prefix, n) for n in range(count)]
    records = {key: pack(key, bytes(size), 1 << 16, 1) for key in keys}
    store.write(RecordBatch(records, [*records]))
    return records


async def load(store: RocksStore) -> tuple[dict[bytes, bytes], int, int]:
    """Returns the records under `c:`, and the numbers of pages that were read in key order and in token order."""
    replica = Replica(store, HLC(), SystemClock(), Metrics(), max_clock_skew_ms=5000)
    with (
        mock.patch.object(store, "scan", wraps=store.scan) as by_key,
        mock.patch.object(store, "read_tokens", wraps=store.read_tokens) as by_token,
    ):
        pages = [page async for page in loading.records_under(replica, b"c:")]
    assert [last for _, last in pages] == [False] * (len(pages) - 1) + [True]
    found = {key: record for records, _ in pages for key, record in records.items()}
    return found, by_key.call_count, by_token.call_count


async def test_a_collection_that_dominates_the_store_is_read_sequentially(store: RocksStore) -> None:
    records = fill(store, b"c:", 320)
    fill(store, b"b:", 30), fill(store, b"d:", 30)
    assert await load(store) == (records, 1, 12)


@pytest.mark.parametrize(("count", "size"), [(6000, 1), (100, 100_000)])
async def test_a_collection_among_many_or_large_records_is_read_by_key(
    store: RocksStore, count: int, size: int
) -> None:
    records = fill(store, b"c:", 100)
    fill(store, b"d:", count, size)
    assert await load(store) == (records, 4, 1)


async def test_damage_outside_the_collection_does_not_prevent_loading(store: RocksStore) -> None:
    records = fill(store, b"c:", 100)
    read = store.read_tokens

    async def damaged(first: int, last: int, limit: int, after: bytes | None, *more: Any, **named: Any) -> Any:
        if after is not None:
            raise StorageCorrupt("a block is damaged")
        return await read(first, last, limit, after, *more, **named)

    with mock.patch.object(store, "read_tokens", damaged):
        assert await load(store) == (records, 4, 2)
