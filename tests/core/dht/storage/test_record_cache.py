"""The record cache stays within its budget, and never returns stale records."""

from __future__ import annotations

import random
import tracemalloc

from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.storage.rocksdb.record_cache import ENTRY_OVERHEAD_BYTES, RECORD_BYTES_MAX, RecordCache


def look(cache: RecordCache, key: bytes) -> bytes | None:
    return cache.young.get(key) or cache.old(key)


def test_cache_keeps_the_most_recently_put_records() -> None:
    cache = RecordCache(1 << 16)
    cache.put({b"a": b"1", b"b": b"2"})
    cache.put({b"a": b"3"})
    assert (look(cache, b"a"), look(cache, b"b"), look(cache, b"c")) == (b"3", b"2", None)
    assert len(cache) == 2


def test_used_records_stay_and_unused_ones_are_evicted() -> None:
    cache = RecordCache(200 * (ENTRY_OVERHEAD_BYTES + 100))
    cache.put({b"hot": b"h" * 100, b"cold": b"c" * 100})
    for number in range(500):
        cache.put({b"%d" % number: b"x" * 100})
        if b"hot" not in cache.young:
            kept = cache.old(b"hot")
            assert kept is not None
            cache.put({b"hot": kept})
    assert look(cache, b"hot") == b"h" * 100
    assert look(cache, b"cold") is None
    assert len(cache) <= 200


def test_working_set_that_fits_stays_in_the_young_generation() -> None:
    cache = RecordCache(200 * (ENTRY_OVERHEAD_BYTES + 100))
    rng = random.Random(1)
    keys = [b"%d" % number for number in range(140)]
    missed = 0
    for _ in range(5000):
        key = rng.choice(keys)
        if key not in cache.young:
            missed += 1
            cache.put({key: look(cache, key) or b"x" * 100})
    assert missed == len(keys) == len(cache.young)


def test_only_headers_of_large_records_are_cached() -> None:
    cache = RecordCache(1 << 16)
    large = {b"%d" % number: bytes([number]) * (RECORD_BYTES_MAX + 1) for number in range(20)}
    cache.put(large | {b"small": b"s"})
    assert cache.heads == {key: record[:HEADER] for key, record in large.items()}
    cache.put({b"0": b"small now"})
    assert b"0" not in cache.heads
    assert look(cache, b"0") == b"small now"
    cache.put({b"0": b"x" * (RECORD_BYTES_MAX + 1)})
    assert cache.heads[b"0"] == b"x" * HEADER
    assert look(cache, b"0") is None
    cache.drop([b"0"])
    assert b"0" not in cache.heads
    for number in range(200):
        cache.put({b"more %d" % number: large[b"1"]})
        assert cache.heads[b"more %d" % number]
    assert len(cache.heads) <= (1 << 16) / 8 / HEADER


def test_a_record_that_grew_too_large_leaves_no_old_version_behind() -> None:
    cache = RecordCache(1 << 16)
    cache.put({b"a": b"old", b"b": b"old"})
    cache.put({b"a": b"x" * (RECORD_BYTES_MAX + 1), b"b": b"new"})
    assert (look(cache, b"a"), look(cache, b"b")) == (None, b"new")


def test_a_batch_over_the_budget_leaves_no_old_version_behind() -> None:
    cache = RecordCache(8 * (ENTRY_OVERHEAD_BYTES + 10))
    cache.put({b"1": b"old"})
    cache.put({b"%d" % number: b"new" for number in range(100)})
    assert look(cache, b"1") is None
    assert len(cache) == 0


def test_a_batch_over_the_budget_displaces_nothing_that_is_in_use() -> None:
    cache = RecordCache(8 * (ENTRY_OVERHEAD_BYTES + 10))
    cache.put({b"in use": b"kept"})
    cache.put({b"%d" % number: b"new" for number in range(100)})
    assert look(cache, b"in use") == b"kept"
    assert len(cache) == 1


def test_an_overwrite_hides_the_old_generation() -> None:
    cache = RecordCache(20 * (ENTRY_OVERHEAD_BYTES + 100))
    cache.put({b"a": b"old"})
    for number in range(20):
        if b"a" in cache.young:
            cache.put({b"%d" % number: b"x" * 100})
    assert cache.old(b"a") == b"old"
    cache.put({b"a": b"new"})
    assert look(cache, b"a") == b"new"
    cache.drop([b"a"])
    assert look(cache, b"a") is None


def test_a_long_scan_displaces_nothing_that_is_in_use() -> None:
    cache = RecordCache(400 * (ENTRY_OVERHEAD_BYTES + 100))
    in_use = {b"%d" % number: b"u" * 100 for number in range(100)}
    cache.put(in_use)
    for number in range(1000):
        cache.put_scanned(b"scanned %d" % number, b"s" * 100)
    assert all(look(cache, key) == record for key, record in in_use.items())
    assert look(cache, b"scanned 999") is not None
    assert look(cache, b"scanned 0") is None
    assert len(cache) <= 400


def test_cache_never_returns_a_stale_record() -> None:
    rng = random.Random(1)
    cache = RecordCache(40 * (ENTRY_OVERHEAD_BYTES + 10))
    store = dict[bytes, bytes]()
    found = 0
    large = bytes(RECORD_BYTES_MAX)
    for turn in range(20_000):
        key = b"%d" % rng.randrange(30)
        shown = look(cache, key)
        assert shown in (None, store.get(key)), turn
        assert cache.heads.get(key) in (None, store.get(key, b"")[:HEADER]), turn
        assert shown is None or key not in cache.heads
        found += shown is not None
        action = rng.random()
        if action < 0.4:
            batch = {
                b"%d" % rng.randrange(30): b"%d" % turn + large * rng.randrange(2)
                for _ in range(rng.choice((1, 2, 25)))
            }
            store |= batch
            cache.put(batch) if action < 0.35 else cache.put_headers(batch)
        elif action < 0.5:
            store.pop(key, None)
            cache.drop([key])
        elif shown is None and key in store:  # A scan or another read loaded it from the store.
            cache.put_scanned(key, store[key]) if rng.random() < 0.7 else cache.put({key: store[key]})
    assert found > 1000


def test_memory_stays_within_the_budget() -> None:
    budget = 2 << 20
    cache = RecordCache(budget)
    tracemalloc.start()
    before = tracemalloc.get_traced_memory()[0]
    for number in range(30_000):
        cache.put_scanned(b"scanned:%08d" % number, b"%08d" % number * 15)
    for number in range(0, 30_000, 100):
        cache.put({b"key:%08d" % at: b"%08d" % at * 15 for at in range(number, number + 100)})
    used = tracemalloc.get_traced_memory()[0] - before
    tracemalloc.stop()
    assert budget / 4 < used <= budget
