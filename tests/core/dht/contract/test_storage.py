"""One contract for every store (storage/base.py): memory, RocksDB, Redis."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from functools import partial

import pytest
from storage_harness import (
    TOKEN_MAX,
    Site,
    all_by_key,
    all_by_token,
    all_hints,
    all_promises,
    by_token,
    hint,
    inserts,
    many,
    promise,
    rec,
    token,
)
from waiting import HANG_S

from agi.core.dht.errors import StorageClosed, StorageCorrupt
from agi.core.dht.parts.large import LargeHead, packed, size_of, summary_of
from agi.core.dht.protocol.formats.record import HEADER, TOMBSTONE, shrink
from agi.core.dht.runtime.tasks import resolve
from agi.core.dht.storage.base import Count, RecordBatch, RecordStore
from agi.core.dht.storage.promises import pack_promise

pytestmark = pytest.mark.real_time
MIB = 1024 * 1024
KEYS = [
    b"plain",
    "astral \U0001f980\U00010348".encode(),
    "combining e\u0301 and \u00e9".encode(),
    b"nul\0inside",
    b"\0",
    b"\0\0",
    b"k" * 1024,
    "\u4e2d\u6587".encode() * 170,
    b"[bracket",
    b"(paren",
    b"-",
    b"+",
    b"line\r\nbreak",
    "\U0010ffff".encode(),
]


@pytest.fixture
async def store(site: Site) -> AsyncIterator[RecordStore]:
    store = site.make()
    await store.open()
    yield store
    await store.close()


async def test_applied_records_can_be_read(store: RecordStore) -> None:
    await store.apply(inserts({b"a": rec(b"a", b"1"), b"b": rec(b"b", b"2")}))
    assert await store.get(b"a") == rec(b"a", b"1")
    assert await store.get(b"c") is None
    assert await store.get_many([b"b", b"c", b"a", b"b"]) == [
        rec(b"b", b"2"),
        None,
        rec(b"a", b"1"),
        rec(b"b", b"2"),
    ]
    assert await store.get_many([]) == []


async def test_overwrite_replaces_the_record_and_only_inserts_raise_the_count(store: RecordStore) -> None:
    await store.apply(inserts({b"a": rec(b"a", b"1")}))
    await store.apply(RecordBatch({b"a": rec(b"a", b"2", hlc=2), b"b": rec(b"b")}, [b"b"]))
    assert await store.get(b"a") == rec(b"a", b"2", hlc=2)
    assert await store.count() == Count(2, True)
    assert await all_by_key(store, 10) == [(b"a", rec(b"a", b"2", hlc=2)), (b"b", rec(b"b"))]
    assert len(await all_by_token(store, 0, TOKEN_MAX, 10)) == 2


async def test_an_empty_batch_changes_nothing(store: RecordStore) -> None:
    await store.apply(RecordBatch())
    assert await store.count() == Count(0, True)
    assert await all_by_key(store, 10) == []


async def write(store: RecordStore, batch: RecordBatch) -> None:
    """Writes as a node does. Some stores only have the records after a sync."""
    store.write(batch)
    if store.can_sync:
        synced: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        store.sync(partial(resolve, synced, None))
        async with asyncio.timeout(HANG_S):
            await synced


async def test_a_store_answers_synchronously(store: RecordStore) -> None:
    await write(store, inserts({b"a": rec(b"a", b"1"), b"big": rec(b"big", b"x" * 10_000)}))
    assert store.read([b"a", b"none", b"big"]) == [rec(b"a", b"1"), None, rec(b"big", b"x" * 10_000)]
    headers = store.headers([b"big", b"none"])
    assert headers[1] is None
    assert headers[0] is not None
    assert headers[0][:40] == rec(b"big", b"x" * 10_000)[:40]
    await write(store, RecordBatch({b"a": rec(b"a", b"2", hlc=2), b"big": rec(b"big", b"y" * 20_000, hlc=2)}))
    assert store.read([b"a", b"big"]) == [rec(b"a", b"2", hlc=2), rec(b"big", b"y" * 20_000, hlc=2)]
    store.write(RecordBatch(purges=[b"a", b"big"]))
    assert store.read([b"a", b"big"]) == [None, None]


async def test_tombstones_and_shrunk_records_are_scanned_and_counted(store: RecordStore) -> None:
    dead = rec(b"dead", b"", hlc=9, flags=TOMBSTONE)
    shrunk = shrink(b"old", rec(b"old", b"value", expires_ms=1000))
    await store.apply(inserts({b"dead": dead, b"old": shrunk}))
    assert await all_by_key(store, 10) == [(b"dead", dead), (b"old", shrunk)]
    assert await store.count() == Count(2, True)
    assert await store.expired(1 << 50, 10) == []


async def test_empty_and_large_values(store: RecordStore) -> None:
    content = {b"empty": rec(b"empty", b""), b"large": rec(b"large", bytes(range(256)) * 4096)}
    await store.apply(inserts(content))
    assert await store.get_many(list(content)) == list(content.values())
    assert await all_by_key(store, 10) == list(content.items())


async def test_every_kind_of_key_in_binary_order(store: RecordStore) -> None:
    content = {key: rec(key, b"of " + key[:8]) for key in KEYS}
    await store.apply(inserts(content))
    assert await store.get_many(KEYS) == [content[key] for key in KEYS]
    assert await all_by_key(store, 3) == sorted(content.items())
    assert await all_by_token(store, 0, TOKEN_MAX, 3) == by_token(content)
    for key in KEYS:
        assert (await store.scan(key, key + b"\0", 10, MIB)).items == [(key, content[key])]


async def test_bytes_order_above_ascii_is_unsigned(store: RecordStore) -> None:
    content = {key: rec(key) for key in (b"\x7f", b"\x80", b"\xff", b"\xff\xff", b"\xfe\x00", b"a")}
    await store.apply(inserts(content))
    assert [key for key, _ in await all_by_key(store, 2)] == [b"a", b"\x7f", b"\x80", b"\xfe\x00", b"\xff", b"\xff\xff"]


async def test_scan_bounds_limit_and_bytes(store: RecordStore) -> None:
    content = {key: rec(key, b"x" * 100) for key in (b"a", b"b", b"ba", b"c", b"d")}
    await store.apply(inserts(content))

    async def keys(start: bytes, end: bytes | None, limit: int = 10, bytes_max: int = MIB) -> tuple[list[bytes], bool]:
        page = await store.scan(start, end, limit, bytes_max)
        return [key for key, _ in page.items], page.complete

    assert await store.list_keys(b"b", b"d", 10) == [b"b", b"ba", b"c"]
    assert await store.list_keys(b"", b"d", 3) == [b"a", b"b", b"ba"]
    assert await store.list_keys(b"e", b"f", 3) == []
    assert await keys(b"b", b"c") == ([b"b", b"ba"], True)
    assert await keys(b"b", b"b") == ([], True)
    assert await keys(b"bb", None) == ([b"c", b"d"], True)
    assert await keys(b"e", None) == ([], True)
    assert await keys(b"", None, limit=5) == ([b"a", b"b", b"ba", b"c", b"d"], True)
    assert await keys(b"", None, limit=4) == ([b"a", b"b", b"ba", b"c"], False)
    assert await keys(b"", b"c", limit=3) == ([b"a", b"b", b"ba"], True)
    assert await keys(b"", None, bytes_max=1) == ([b"a"], False)
    assert await keys(b"", None, bytes_max=200) == ([b"a", b"b"], False)
    assert await keys(b"d", None, bytes_max=1) == ([b"d"], True)


async def test_reverse_scans_begin_with_the_last_key(store: RecordStore) -> None:
    content = {key: rec(key, b"x" * 100) for key in (b"a", b"b", b"ba", b"c", b"\xff")}
    await store.apply(inserts(content))

    async def keys(start: bytes, end: bytes | None, limit: int = 10, bytes_max: int = MIB) -> tuple[list[bytes], bool]:
        page = await store.scan(start, end, limit, bytes_max, reverse=True)
        assert all(content[key] == record for key, record in page.items)
        return [key for key, _ in page.items], page.complete

    assert await keys(b"", None) == ([b"\xff", b"c", b"ba", b"b", b"a"], True)
    assert await keys(b"b", b"c") == ([b"ba", b"b"], True)
    assert await keys(b"b", b"b\0") == ([b"b"], True)
    assert await keys(b"b", b"b") == ([], True)
    assert await keys(b"c", b"b") == ([], True)
    assert await keys(b"", b"a") == ([], True)
    assert await keys(b"b", b"d", limit=3) == ([b"c", b"ba", b"b"], True)
    assert await keys(b"b", b"d", limit=2) == ([b"c", b"ba"], False)
    assert await keys(b"", None, bytes_max=1) == ([b"\xff"], False)


async def test_long_reverse_scans_resume_where_they_stopped(store: RecordStore) -> None:
    content = {b"%05d" % at: rec(b"%05d" % at, b"x" * (MIB // 4 if at % 900 == 0 else 10)) for at in range(3000)}
    await store.apply(inserts(content))
    page = await store.scan(b"", None, 5000, 1 << 30, reverse=True)
    assert page.complete
    assert page.items == sorted(content.items(), reverse=True)
    found: list[tuple[bytes, bytes]] = []
    end = None
    complete = False
    while not complete:
        page = await store.scan(b"00100", end, 700, MIB, reverse=True)
        found += page.items
        end = page.items[-1][0]
        complete = page.complete
    assert found == [item for item in sorted(content.items(), reverse=True) if item[0] >= b"00100"]


async def test_large_records_page_by_bytes(store: RecordStore) -> None:
    content = {b"%02d" % at: rec(b"%02d" % at, b"x" * (MIB // 4)) for at in range(20)}
    await store.apply(inserts(content))
    page = await store.scan(b"", None, 100, MIB)
    assert [key for key, _ in page.items] == [b"00", b"01", b"02", b"03"]
    assert not page.complete
    assert await all_by_key(store, 7) == sorted(content.items())


async def test_token_ranges(store: RecordStore) -> None:
    content = many(500)
    await store.apply(inserts(content))
    tokens = sorted(token(key) for key in content)
    low = tokens[100]
    high = tokens[400]

    def expected(first: int, last: int) -> list[tuple[bytes, bytes]]:
        return by_token({key: record for key, record in content.items() if first <= token(key) <= last})

    for first, last in ((low, high), (low + 1, high - 1), (low, low), (0, low), (high, TOKEN_MAX), (0, TOKEN_MAX)):
        assert await all_by_token(store, first, last, 64) == expected(first, last), (first, last)
    assert (await store.scan_tokens(low + 1, low + 1, 10)).items == []
    assert (await store.scan_tokens(high, low, 10)).complete
    exact = await store.scan_tokens(low, high, 301)
    assert len(exact.items) == 301
    assert exact.complete
    below = await store.scan_tokens(low, high, 300)
    assert len(below.items) == 300
    assert not below.complete


@pytest.mark.parametrize("values", [True, False])
async def test_bulk_reads_are_scans_with_a_size_limit(store: RecordStore, values: bool) -> None:
    content = many(300) | {b"large%d" % at: rec(b"large%d" % at, b"x" * 20_000) for at in range(5)}
    await store.apply(inserts(content))
    tokens = sorted(token(key) for key in content)
    for first, last, limit in ((tokens[50], tokens[-50], 7), (0, TOKEN_MAX, 1000), (tokens[9], tokens[9], 1)):
        found: list[tuple[bytes, bytes]] = []
        complete = False
        while not complete:
            page = await store.read_tokens(first, last, limit, found[-1][0] if found else None, 5000, values=values)
            assert len(page.items) <= limit
            assert sum(len(record) for _, record in page.items[:-1]) < 5000
            found = found + page.items
            complete = page.complete
        expected = by_token({key: record for key, record in content.items() if first <= token(key) <= last})
        cut = None if values else 40
        assert [(key, record[:cut]) for key, record in found] == [(key, record[:cut]) for key, record in expected]


async def test_listings_are_scans_without_values(store: RecordStore) -> None:
    content = many(500) | {b"large%d" % at: rec(b"large%d" % at, b"x" * (MIB // 2)) for at in range(5)}
    await store.apply(inserts(content))
    tokens = sorted(token(key) for key in content)
    for first, last, limit in ((tokens[50], tokens[-50], 64), (0, TOKEN_MAX, 100_000), (tokens[9], tokens[9], 1)):
        expected = by_token({key: record for key, record in content.items() if first <= token(key) <= last})
        found: list[tuple[bytes, bytes, int]] = []
        page = await store.list_tokens(first, last, limit)
        while not page.complete:
            assert 0 < len(page.items) <= limit
            found += page.items
            page = await store.list_tokens(first, last, limit, found[-1][0])
        assert [*found, *page.items] == [(key, record[:HEADER], len(record)) for key, record in expected]


async def test_summaries_have_the_header_and_size_and_never_replace_the_record(store: RecordStore) -> None:
    values = {
        b"a": b"v",
        b"b": bytes(1000),
        b"c": bytes(MIB),
        b"d": packed(LargeHead(7 * MIB, MIB, "id", bytes(20_000))),
    }
    content = {key: rec(key, value) for key, value in values.items()}
    await store.apply(inserts(content))
    page = await store.scan_summaries(b"", None, 10, 8 * MIB)
    for found in ([record for _, record in page.items], store.summaries(list(content), 8 * MIB)):
        assert list(map(summary_of, found)) == list(map(summary_of, content.values()))
        assert [size_of(record[HEADER:]) for record in found] == [1, 1000, MIB, 7 * MIB]
    assert store.read(list(content)) == list(content.values())
    assert dict((await store.scan(b"", None, 10, 8 * MIB)).items) == content


async def test_token_scans_include_the_first_and_last_token(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    ends = {b"first": bytes(8), b"last": b"\xff" * 8, b"last too": b"\xff" * 8}
    store = site.make()
    users = [store._reader, store._writer, store._scanner] if hasattr(store, "_scanner") else [store]
    for user in users:
        monkeypatch.setattr(user, "_token_of", ends.__getitem__)
    await store.open()
    content = {key: rec(key) for key in ends}
    await store.apply(inserts(content))
    assert await all_by_token(store, TOKEN_MAX, TOKEN_MAX, 1) == [(key, content[key]) for key in (b"last", b"last too")]
    assert await all_by_token(store, 0, 0, 1) == [(b"first", content[b"first"])]
    assert len(await all_by_token(store, 0, TOKEN_MAX, 1)) == 3
    await store.close()


async def test_expired_records_are_listed_soonest_first_until_shrunk_or_overwritten(store: RecordStore) -> None:
    times = {b"never": 0, b"late": 9000, b"third": 3000, b"first": 1000, b"second": 2000}
    content = {key: rec(key, expires_ms=at) for key, at in times.items()}
    await store.apply(inserts(content))
    assert [key for key, _ in await store.expired(5000, 10)] == [b"first", b"second", b"third"]
    assert [key for key, _ in await store.expired(5000, 2)] == [b"first", b"second"]
    assert await store.expired(1000, 10) == []  # strictly before
    assert await store.expired(1001, 10) == [(b"first", content[b"first"][:HEADER])]
    await store.apply(RecordBatch({b"first": shrink(b"first", content[b"first"])}))
    assert [key for key, _ in await store.expired(5000, 10)] == [b"second", b"third"]
    later = rec(b"second", hlc=2, expires_ms=8000)
    await store.apply(RecordBatch({b"second": later, b"third": rec(b"third", hlc=2)}))
    assert await store.expired(5000, 10) == []
    assert [key for key, _ in await store.expired(10_000, 10)] == [b"second", b"late"]
    sooner = rec(b"late", hlc=3, expires_ms=500)
    await store.apply(RecordBatch({b"late": sooner}))
    assert await store.expired(5000, 10) == [(b"late", sooner[:HEADER])]
    await store.apply(RecordBatch(purges=[b"late", b"second"]))
    assert await store.expired(1 << 50, 10) == []


async def test_expiry_is_bounded_by_live_records_not_by_overwrites(store: RecordStore) -> None:
    """A session that is renewed thousands of times must not hide records that expired after it."""
    await store.apply(inserts({b"session": rec(b"session", expires_ms=1), b"other": rec(b"other", expires_ms=9000)}))
    for at in range(0, 6000, 500):
        for renewed in range(at, at + 500):
            store.write(RecordBatch({b"session": rec(b"session", hlc=2 + renewed, expires_ms=2 + renewed)}))
        await store.apply(RecordBatch({b"session": rec(b"session", hlc=1 << 20, expires_ms=20_000 + at)}))
    found: list[tuple[bytes, bytes]] = []
    for _ in range(10):
        found = await store.expired(10_000, 5)
        if found:
            break
    assert [key for key, _ in found] == [b"other"]
    if store.name == "memory":
        assert (await store.stats()).engine["expiry_heap_entries"] < 3000


async def test_a_purge_removes_every_trace(store: RecordStore) -> None:
    content = many(300)
    await store.apply(inserts(content))
    gone = list(content)[::3]
    await store.apply(RecordBatch(purges=[*gone, gone[0], b"never there"]))
    left = {key: record for key, record in content.items() if key not in set(gone)}
    assert await store.get(gone[0]) is None
    assert await all_by_key(store, 50) == sorted(left.items())
    assert await all_by_token(store, 0, TOKEN_MAX, 50) == by_token(left)
    assert await store.count() == Count(200, True)
    again = {key: rec(key, b"again", hlc=7) for key in gone}
    await store.apply(inserts(again))
    await store.apply(RecordBatch(purges=gone[:50]))
    left |= {key: again[key] for key in gone[50:]}
    assert await all_by_key(store, 50) == sorted(left.items())
    assert await all_by_token(store, 0, TOKEN_MAX, 50) == by_token(left)
    assert await store.count() == Count(250, True)


@pytest.mark.long
async def test_store_scans_and_counts_a_hundred_thousand_keys(store: RecordStore) -> None:
    content = many(100_000)
    items = list(content.items())
    for at in range(0, len(items), 5000):
        await store.apply(inserts(dict(items[at : at + 5000])))
    assert await store.count() == Count(100_000, True)
    assert await all_by_key(store, 5000) == items
    first = 1 << 62
    last = 1 << 63
    expected = by_token(content, [key for key in content if first <= token(key) <= last])
    assert await all_by_token(store, first, last, 5000) == expected
    assert await store.get_many([b"key:000000", b"key:099999"]) == [items[0][1], items[-1][1]]
    stats = await store.stats()
    assert (stats.records, stats.exact) == (100_000, True)
    assert 3 * MIB < stats.bytes < 60 * MIB  # The records have 7 MB. Stores may compress them or add overhead.
    assert all(isinstance(number, int) for number in stats.engine.values())


async def test_a_long_scan_lets_the_event_loop_run(store: RecordStore) -> None:
    await store.apply(inserts(many(20_000)))
    turns = 0

    async def count_turns() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    counter = asyncio.create_task(count_turns())
    await store.scan(b"", None, 20_000, 1 << 30)
    by_key = turns
    await store.scan_tokens(0, TOKEN_MAX, 20_000)
    counter.cancel()
    assert by_key >= 20_000 // 512
    assert turns - by_key >= 20_000 // 1024


async def test_pages_of_large_records_may_end_early_but_none_is_missing(store: RecordStore) -> None:
    content = {key: rec(key, bytes(MIB)) for key in (b"k%d" % number for number in range(8))}
    await store.apply(inserts(content))
    found: list[bytes] = []
    page = await store.scan_tokens(0, TOKEN_MAX, 64)
    while page.items:
        if store.name == "rocksdb":  # It copies each record from its files.
            assert len(page.items) <= 2
        found += [key for key, _ in page.items]
        page = await store.scan_tokens(0, TOKEN_MAX, 64, found[-1])
    assert sorted(found) == sorted(content)
    assert page.complete


async def test_write_between_pages_neither_hides_nor_duplicates_keys(store: RecordStore) -> None:
    content = many(200)
    await store.apply(inserts(content))
    page = await store.scan(b"", None, 100, MIB)
    await store.apply(
        RecordBatch(
            {b"key:000050a": rec(b"key:000050a"), b"key:000150a": rec(b"key:000150a")}, [b"key:000050a", b"key:000150a"]
        )
    )
    rest = await store.scan(page.items[-1][0] + b"\0", None, 1000, MIB)
    seen = [key for key, _ in page.items + rest.items]
    assert seen == sorted([*content, b"key:000150a"])


async def test_metadata_is_separate_from_records(store: RecordStore) -> None:
    assert await store.get_meta("identity") is None
    await store.put_meta("identity", b"\0binary\xff")
    await store.put_meta("topology", b"")
    await store.put_meta("identity", b"second")
    assert await store.get_meta("identity") == b"second"
    assert await store.get_meta("topology") == b""
    assert await store.count() == Count(0, True)
    assert await all_by_key(store, 10) == []


async def test_hints_are_stored_intact_and_separately_from_records(store: RecordStore) -> None:
    assert await all_hints(store) == ([], [])
    kept = [hint(1), hint(2, "n2"), hint(3)]
    await store.save_hints(kept, [])
    assert await all_hints(store) == (kept, [])
    assert await store.count() == Count(0, True)
    assert await all_by_key(store, 10) == await all_by_token(store, 0, TOKEN_MAX, 10) == []
    assert await store.get(kept[0].key) is None
    await store.apply(inserts(many(10)))
    await store.put_meta("identity", b"me")
    assert await all_hints(store) == (kept, [])


async def test_a_hint_is_replaced_by_name_and_removed_by_name(store: RecordStore) -> None:
    old = hint(1)
    other = hint(1, "n2")
    await store.save_hints([old, other], [])
    newer = hint(1, value=b"newer")
    newer.number = 9
    await store.save_hints([newer], [])
    assert await all_hints(store) == ([other, newer], [])
    await store.save_hints([hint(2)], [newer.name, b"never there" * 3])
    assert await all_hints(store) == ([other, hint(2)], [])
    await store.save_hints([], [other.name, hint(2).name], synced=True)
    await store.save_hints([], [])
    assert await all_hints(store) == ([], [])


async def test_many_hints_are_loaded_in_pages(store: RecordStore) -> None:
    kept = [hint(number, f"n{number % 3}") for number in range(2000)]
    for at in range(0, 2000, 500):
        await store.save_hints(kept[at : at + 500], [])
    assert await all_hints(store, 64) == (kept, [])
    await store.save_hints([], [each.name for each in kept[:1990]])
    assert await all_hints(store, 3) == (kept[1990:], [])


async def test_a_damaged_hint_is_named_and_not_returned(site: Site, store: RecordStore) -> None:
    if not site.keeps:
        pytest.skip("nothing that is read again can be damaged in it")
    kept = [hint(number) for number in range(5)]
    await store.save_hints(kept, [])
    await site.damage_hint(store, kept[2].name)
    assert await all_hints(store, 2) == (kept[:2] + kept[3:], [kept[2].name])
    await store.save_hints([], [kept[2].name])
    assert await all_hints(store) == (kept[:2] + kept[3:], [])


async def test_hints_survive_reopening(site: Site) -> None:
    store = site.make()
    await store.open()
    await store.save_hints([hint(1), hint(2)], [])
    await store.save_hints([hint(3)], [hint(1).name])
    await store.close()
    again = site.make()
    await again.open()
    assert await all_hints(again) == ([hint(2), hint(3)] if site.keeps else [], [])
    await again.close()


async def test_promises_are_kept_replaced_and_removed(store: RecordStore) -> None:
    assert await all_promises(store) == {}
    await store.apply(RecordBatch(promises={b"a": promise(1), b"b": promise(2), b"c": promise(3)}))
    assert await all_promises(store) == {b"a": promise(1), b"b": promise(2), b"c": promise(3)}
    await store.apply(RecordBatch(promises={b"a": promise(9), b"b": b"", b"never there": b"", b"d": promise(4)}))
    assert await all_promises(store) == {b"a": promise(9), b"c": promise(3), b"d": promise(4)}
    await store.apply(RecordBatch(promises=dict.fromkeys((b"a", b"c", b"d"), b"")))
    assert await all_promises(store) == {}
    await write(store, RecordBatch(promises={b"a": promise(5)}))
    assert await all_promises(store) == {b"a": promise(5)}


async def test_promises_of_every_kind_of_key(store: RecordStore) -> None:
    kept = {key: promise(at << 120 | at) for at, key in enumerate(KEYS)}
    await store.apply(RecordBatch(promises=kept))
    assert await all_promises(store, 3) == kept
    await store.apply(RecordBatch(promises=dict.fromkeys(KEYS[::2], b"")))
    assert await all_promises(store, 3) == {key: kept[key] for key in KEYS[1::2]}


async def test_promises_are_separate_from_records(store: RecordStore) -> None:
    kept = {b"alone": promise(1), b"key:000003": promise(2)}
    await store.apply(RecordBatch(promises=kept))
    assert await store.count() == Count(0, True)
    assert await all_by_key(store, 10) == await all_by_token(store, 0, TOKEN_MAX, 10) == []
    assert await store.get_many(list(kept)) == [None, None]
    assert await store.expired(1 << 62, 10) == []
    content = many(10) | {b"brief": rec(b"brief", expires_ms=5)}
    await store.apply(RecordBatch(dict(content), list(content), promises={b"brief": promise(3)}))
    await store.put_meta("identity", b"me")
    await store.save_hints([hint(1)], [])
    kept[b"brief"] = promise(3)
    assert await all_promises(store) == kept
    assert await all_by_key(store, 3) == sorted(content.items())
    assert await all_by_token(store, 0, TOKEN_MAX, 3) == by_token(content)
    assert await store.count() == Count(11, True)
    assert (await store.stats()).records == 11
    assert await store.expired(1 << 62, 10) == [(b"brief", content[b"brief"][:HEADER])]
    assert await all_hints(store) == ([hint(1)], [])


async def test_a_purge_keeps_promises_by_default(store: RecordStore) -> None:
    content = many(3)
    first, second, third = content
    await store.apply(RecordBatch(dict(content), list(content), promises=dict.fromkeys(content, promise(1))))
    await store.apply(RecordBatch(purges=[first, second], promises={second: b"", third: promise(2)}))
    assert await all_by_key(store, 10) == [(third, content[third])]
    assert await all_promises(store) == {first: promise(1), third: promise(2)}


@pytest.mark.parametrize("wrong", [b"x", bytes(15), bytes(17)])
async def test_a_batch_with_a_malformed_promise_is_refused_entirely(store: RecordStore, wrong: bytes) -> None:
    await store.apply(RecordBatch(promises={b"kept": promise(1)}))
    batch = RecordBatch({b"a": rec(b"a", expires_ms=1)}, [b"a"], promises={b"a": promise(2), b"b": wrong, b"kept": b""})
    with pytest.raises(ValueError, match="16 bytes"):
        await store.apply(batch)
    assert await all_promises(store) == {b"kept": promise(1)}
    assert await store.get(b"a") is None
    assert await store.count() == Count(0, True)


async def test_many_promises_are_loaded_in_pages(site: Site, store: RecordStore) -> None:
    kept = {b"key:%06d" % number: promise(number) for number in range(2000)}
    items = list(kept.items())
    for at in range(0, 2000, 500):
        await store.apply(RecordBatch(promises=dict(items[at : at + 500])))
    assert await all_promises(store, 64) == kept
    page = await store.load_promises(b"", 64)
    if site.keeps:
        assert 32 <= len(page.items) <= 128
        assert page.next
    await store.apply(RecordBatch(promises=dict.fromkeys(list(kept)[:1990], b"")))
    assert await all_promises(store, 3) == dict(items[1990:])


@pytest.mark.parametrize(
    "damage",
    [
        lambda packed: packed[:-1] + bytes([packed[-1] ^ 1]),
        lambda packed: bytes([packed[0] ^ 128]) + packed[1:],
        lambda packed: packed[:-1],
        lambda packed: packed + b"x",
        lambda _: b"",
        lambda _: pack_promise(b"another key", promise(3)),
    ],
    ids=["promise", "checksum", "short", "long", "empty", "of another key"],
)
async def test_a_damaged_promise_is_refused(site: Site, store: RecordStore, damage: Callable[[bytes], bytes]) -> None:
    if not site.keeps:
        pytest.skip("nothing that is read again can be damaged in it")
    kept = {b"key:%d" % number: promise(number) for number in range(5)}
    await store.apply(RecordBatch(promises=kept))
    await site.damage_promise(store, b"key:3", damage)
    with pytest.raises(StorageCorrupt, match="promise of key b'key:3'"):
        await all_promises(store, 2)
    await store.apply(RecordBatch(promises={b"key:3": promise(3)}))
    assert await all_promises(store) == kept


async def test_promises_survive_reopening(site: Site) -> None:
    store = site.make()
    await store.open()
    await store.apply(inserts({b"a": rec(b"a")}))
    await store.apply(RecordBatch(promises={b"a": promise(1), b"b": promise(2), b"c": promise(3)}))
    await store.apply(RecordBatch({b"a": rec(b"a", hlc=2)}, promises={b"a": b"", b"b": promise(4)}))
    await store.close()
    again = site.make()
    await again.open()
    assert await all_promises(again) == ({b"b": promise(4), b"c": promise(3)} if site.keeps else {})
    await again.close()


async def test_persistent_data_survives_reopening(site: Site) -> None:
    store = site.make()
    assert store.persistent == site.keeps
    await store.open()
    content = many(1000)
    await store.apply(inserts(content))
    await store.apply(RecordBatch({b"key:000001": rec(b"key:000001", hlc=99, expires_ms=5)}, purges=[b"key:000000"]))
    await store.put_meta("identity", b"me")
    await store.close()
    await store.close()  # A second close does nothing.
    again = site.make()
    await again.open()
    if site.keeps:
        del content[b"key:000000"]
        content[b"key:000001"] = rec(b"key:000001", hlc=99, expires_ms=5)
        assert await all_by_key(again, 300) == sorted(content.items())
        assert await all_by_token(again, 0, TOKEN_MAX, 300) == by_token(content)
        assert await again.expired(6, 10) == [(b"key:000001", content[b"key:000001"][:HEADER])]
        assert await again.count() == Count(999, True)
        assert await again.get_meta("identity") == b"me"
    else:
        assert await again.count() == Count(0, True)
        assert await again.get_meta("identity") is None
    await again.close()


async def test_retired_data_is_invisible_to_the_next_node(site: Site) -> None:
    for turn in range(3):
        store = site.make()
        await store.open()
        assert await store.count() == Count(0, True)
        assert await store.get_meta("identity") is None
        assert await all_promises(store) == {}
        assert await all_hints(store) == ([], [])
        assert bool(await store.aside()) == (site.keeps and turn > 0)
        await store.apply(RecordBatch({b"a": rec(b"a")}, [b"a"], promises={b"b": promise(1)} if turn else {}))
        await store.put_meta("identity", b"me")
        await store.save_hints([hint(1)], [])
        await store.close()
        assert bool(await store.set_aside()) == site.keeps


@pytest.mark.parametrize("when", ["before open", "after close"])
async def test_closed_store_raises(site: Site, when: str) -> None:
    store = site.make()
    if when == "after close":
        await store.open()
        await store.apply(inserts({b"a": rec(b"a")}))
        await store.close()
    for call in (
        store.get(b"a"),
        store.get_many([b"a"]),
        store.apply(inserts({b"b": rec(b"b")})),
        store.scan(b"", None, 1, 1),
        store.scan_tokens(0, 1, 1),
        store.list_tokens(0, 1, 1),
        store.expired(1, 1),
        store.count(),
        store.stats(),
        store.get_meta("a"),
        store.put_meta("a", b""),
        store.save_hints([hint(1)], []),
        store.load_hints(b"", 1),
        store.apply(RecordBatch(promises={b"a": promise(1)})),
        store.load_promises(b"", 1),
    ):
        with pytest.raises(StorageClosed):
            await call
    with pytest.raises(StorageClosed):
        store.read([b"a"])
    with pytest.raises(StorageClosed):
        store.write(inserts({b"b": rec(b"b")}))
    await store.close()


async def test_a_store_opens_again_after_close(site: Site) -> None:
    store = site.make()
    for round_number in range(3):
        await store.open()
        key = b"%d" % round_number
        await store.apply(inserts({key: rec(key)}))
        assert await store.get(key) == rec(key)
        await store.close()
    await store.open()
    assert (await store.count()).records == (3 if site.keeps else 0)
    await store.close()
