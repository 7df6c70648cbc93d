"""A RocksDB store prefetches only while its reads wait for the disk, and never closes under a thread."""

from __future__ import annotations

import asyncio
import threading
from itertools import cycle, islice
from math import inf
from unittest import mock

import pytest
from contract.storage_harness import inserts, rec, token_of
from waiting import HANG_S, until

from agi.core.dht import system
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.rocksdb import cold_reads
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.value_files import WARM_BYTES

pytestmark = pytest.mark.real_time
SMALL = {b"%03d" % number: rec(b"%03d" % number, bytes(3000)) for number in range(200)}
LARGE = {b"large": rec(b"large", bytes(50_000))}


@pytest.fixture
async def store(tmp_path):
    store = RocksStore(tmp_path, token_of)
    await store.open()
    store.write(inserts(SMALL | LARGE))
    store._supervisor.readable_engine().flush()
    store._cache.clear()
    with mock.patch.object(cold_reads, "COLD_FOR_S", inf), mock.patch.object(cold_reads, "SAMPLE_S", inf):
        store.prefetcher._cold_until = inf
        store.prefetcher._sample_at = inf
        yield store
    await store.close()


@pytest.mark.parametrize(
    ("cpu_ms", "waits_ms", "is_cold"),
    [
        pytest.param(0.01, [0], False, id="page cache"),
        pytest.param(0.5, [0], False, id="large values in the page cache"),
        pytest.param(0.01, [0] * 100 + [50], False, id="a preempted process"),
        pytest.param(0.01, [0.1], True, id="NVMe"),
        pytest.param(0.01, [0] * 9 + [1], True, id="a tenth from a cloud volume"),
    ],
)
def test_a_store_is_cold_only_while_its_reads_wait(monkeypatch, cpu_ms, waits_ms, is_cold):
    clocks = {"wall": 0.0, "cpu": 0.0}
    monkeypatch.setattr(cold_reads, "perf_counter", lambda: clocks["wall"])
    monkeypatch.setattr(cold_reads, "thread_time", lambda: clocks["cpu"])
    prefetcher = cold_reads.ColdReads(mock.Mock(), mock.Mock(), cache_bytes=0, is_encrypted=False)

    def read(wait_ms):
        clocks["cpu"] += cpu_ms / 1000
        clocks["wall"] += (cpu_ms + wait_ms) / 1000

    for wait_ms in islice(cycle(waits_ms), 1000):
        prefetcher.timed(read, wait_ms)
    assert prefetcher.is_cold == is_cold

    for _ in range(100):  # These may have been prefetched.
        prefetcher.timed(read, 0)
    assert prefetcher.is_cold == is_cold

    clocks["wall"] += cold_reads.SAMPLE_S
    prefetcher.timed(read, 50)  # A preempted read must not postpone the sample.
    prefetcher._sample(mock.Mock(db=mock.Mock(get=read)), None, [0] * 100)
    assert not prefetcher.is_cold


async def test_a_read_after_a_prefetch_needs_no_further_block(store):
    cache = store._supervisor.readable_engine().cache

    await store.prefetcher.start(list(SMALL), values=True)
    used = cache.get_usage()

    assert store.read(list(SMALL)) == list(SMALL.values())
    assert cache.get_usage() == used
    assert store.prefetcher.start([*SMALL, b"absent"], values=True) is None


@pytest.mark.parametrize(("values", "length"), [(False, HEADER), (True, len(LARGE[b"large"]))])
async def test_a_prefetch_reads_as_much_of_a_value_file_as_its_request(store, values, length):
    with mock.patch.object(store._supervisor.value_files, "warm", wraps=store._supervisor.value_files.warm) as warm:
        await store.prefetcher.start([b"large"], values=values)

    assert [call.args[1] for call in warm.call_args_list] == [length]


async def test_a_batch_that_finds_the_store_cold_reads_its_other_keys_in_parallel(store, monkeypatch):
    monkeypatch.setattr("agi.core.dht.storage.rocksdb.reader.INLINE_KEYS_MAX", 32)
    read = mock.Mock(wraps=cold_reads._read)
    monkeypatch.setattr(cold_reads, "_read", read)
    engine = store._supervisor.readable_engine()

    def slow_until_prefetched(place):
        if not any(place in call.args[1] for call in read.call_args_list):
            slow_reads.append(place)
            threading.Event().wait(0.002)
        return engine.db.get(place)

    slow_reads = []
    store.prefetcher._cold_until = -inf
    with mock.patch.object(engine, "get", slow_until_prefetched):
        assert store.read(list(SMALL)) == list(SMALL.values())

    assert len(slow_reads) < 20
    assert store.prefetcher.blocked_s > 0
    assert slow_reads == [token_of(key) + key for key in islice(SMALL, len(slow_reads))]


async def test_a_scan_omits_a_key_that_is_purged_during_its_prefetch(store):
    async def purge(keys, values):
        store.write(RecordBatch(purges=[b"001"]))

    with mock.patch.object(store.prefetcher, "fetch", purge):
        page = await store.scan(b"", b"003", 9, 1 << 20)

    assert [key for key, _ in page.items] == [b"000", b"002"]


async def test_closing_waits_for_the_reads_in_flight(store, monkeypatch):
    begun = threading.Event()
    may_end = threading.Event()
    found = []

    def read(batch, places, engine, files):
        begun.set()
        may_end.wait(HANG_S)
        found.extend(engine.db.get(places))

    monkeypatch.setattr(cold_reads, "_read", read)
    fetching = store.prefetcher.start([b"000"], values=True)
    await until(begun.is_set)
    fetching.cancel()

    closing = asyncio.ensure_future(store.close())
    await asyncio.wait([closing], timeout=0.2)
    may_end.set()
    await closing

    assert found == [SMALL[b"000"]]


async def test_a_prefetch_never_holds_a_whole_large_value(store):
    record = rec(b"huge", bytes(8 * WARM_BYTES))
    store.write(inserts({b"huge": record}))
    store._cache.clear()

    with mock.patch.object(system, "read_at", wraps=system.read_at) as read_at:
        await store.prefetcher.start([b"huge"], values=True)

    sizes = [call.args[1] for call in read_at.call_args_list]
    assert sum(sizes) == len(record)
    assert max(sizes) == WARM_BYTES


@pytest.mark.parametrize("threads", [0, 1])
async def test_a_process_at_its_limit_of_threads_reads_and_closes(store, monkeypatch, threads):
    start = threading.Thread.start
    allowed = [None] * threads

    def start_if_allowed(thread):
        if not allowed:
            raise RuntimeError("can't start new thread")
        allowed.pop()
        start(thread)

    with monkeypatch.context() as patch:
        patch.setattr(threading.Thread, "start", start_if_allowed)
        for key, record in SMALL.items():
            if fetching := store.prefetcher.start([key], values=True):
                await asyncio.wait_for(fetching, HANG_S)
            assert store.read([key]) == [record]
