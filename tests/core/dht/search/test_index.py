"""One node's index, checked against a brute-force model."""

from __future__ import annotations

import asyncio
import random
import runpy
import tracemalloc
from typing import Any
from unittest import mock

import numpy as np
import pytest
from filter_model import holds, random_fields, random_filter

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.access import Permissions, denied_reads, denied_writes, denies_scan, prefix_end
from agi.core.dht.protocol.formats.metadata import pack_fields
from agi.core.dht.protocol.formats.record import HEADER, TOMBSTONE, pack
from agi.core.dht.protocol.formats.vectors import METRICS, Definition, Packed, item_of, pack_item, vectors_of
from agi.core.dht.protocol.wire.messages import Get, Put
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.search import columns, dense, key_order
from agi.core.dht.search.dense import scores_of
from agi.core.dht.search.filters import Filter
from agi.core.dht.search.index import BULK_KEYS, Index, vector_of

DIMS = 6


def record(key: bytes, version: int, vectors: Any, fields: Any = None, expires_ms: int = 0) -> bytes:
    dims = np.shape(vectors)[-1]
    return pack(key, pack_item(fields or {}, vectors_of(vectors, dims), dims, b"v"), version << 16, 1, 0, expires_ms)


def proposed(index: Index, query: Any, limit: int, start: bytes) -> list[bytes]:
    moment = index.begin(start, prefix_end(start), 0)
    found = index.compare(moment, query, limit)
    index.end(moment)
    return found.keys


@pytest.mark.parametrize("metric", METRICS)
async def test_candidates_match_a_brute_force_search(metric: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dense, "BLOCK_BYTES", 0)  # Tiny blocks, so that items span many of them.
    monkeypatch.setattr(columns, "COLUMNS_MAX", 3)
    monkeypatch.setattr(columns, "SLICE_ROWS", 16)
    monkeypatch.setattr(columns, "SLICE_BYTES", 100)
    monkeypatch.setattr(columns, "SHARED_METADATA_BYTES_MIN", 20)
    monkeypatch.setattr(key_order, "SORT_KEYS", 16)
    monkeypatch.setattr(key_order, "STALE_SHARE", 4)
    rng = random.Random(metric)
    numbers = np.random.default_rng(7)
    index = Index(Definition(DIMS, metric))
    model = {}
    pool = numbers.normal(size=(25, DIMS)).astype(np.float32)  # Few vectors, so that many items tie or nearly tie.
    pool = np.concatenate([pool, np.nextafter(pool, np.float32(9))])
    repeated = [random_filter(rng) for _ in range(4)]
    for step in range(1, 2500):
        key = f"c:{rng.choice('pppqr')}:{rng.randrange(60)}".encode()
        if rng.random() < 0.3:
            index.take({key: pack(key, b"", step << 16, 1, flags=TOMBSTONE)})
            model.pop(key, None)
        else:
            vectors = pool[rng.sample(range(50), rng.choice((1, 1, 2, 3)))]
            fields = random_fields(rng)
            expires_ms = rng.choice((0, 0, 50, 5000))
            index.take({key: record(key, step, vectors, fields, expires_ms)})
            model[key] = fields, vectors, expires_ms
        if step % 5:
            continue
        query = numbers.normal(size=DIMS).astype(np.float32)
        where = rng.choice((random_filter(rng), rng.choice(repeated)))
        start = rng.choice((b"c:", b"c:p:", b"c:q:1"))
        limit = rng.choice((1, 5, 500))
        ranks = sorted(
            (-scores_of(metric, query, [Packed({}, vectors.tobytes(), b"", DIMS, len(vectors))])[0], key)
            for key, (fields, vectors, expires_ms) in model.items()
            if key.startswith(start) and not 0 < expires_ms <= 100 and holds(where, fields)
        )
        if step % 2:
            await index.sort_keys()
        span = (b"", b"") if start == b"c:" else (start, prefix_end(start))
        moment = await index.narrow(index.begin(*span, 100), Filter.unpack(Filter(where).packed))
        keys, scores, floor = index.compare(moment, query, limit)
        assert [(-score, key) for score, key in zip(scores, keys, strict=True)] == ranks[:limit], where
        assert floor == (ranks[limit] if len(ranks) > limit else None)
        assert index.first(moment, limit).keys == sorted(key for _, key in ranks)[:limit]
        if ranks:  # An item may come again with its second best vector.
            at = rng.randrange(len(ranks))
            keys = index.compare(moment, query, limit, ranks[at]).keys
            later = [key for _, key in ranks[at + 1 :]]
            assert [key for key in keys if key in later] == later[: len({*keys} & {*later})]
            assert len(keys) == limit or {*later} <= {*keys}
        index.end(moment)


@pytest.mark.parametrize("broken", [False, True])
async def test_a_batch_is_indexed_like_its_records_one_by_one(broken: bool) -> None:
    rng = random.Random(1)
    numbers = np.random.default_rng(1)
    together = Index(Definition(DIMS))
    singly = Index(Definition(DIMS))

    def any_record(key: bytes) -> bytes:
        vectors = numbers.normal(size=rng.choice([(1, DIMS)] * 6 + [(2, DIMS), (1, DIMS + 1)]))
        version = rng.randrange(1, 9)
        whole = record(key, version, vectors, random_fields(rng), rng.choice((0, 50, 5000)))
        nan = pack(key, pack_item({}, np.full(DIMS, np.nan, np.float32).tobytes(), DIMS, b""), version << 16, 1)
        others = [whole[:-2], pack(key, b"text", version << 16, 1), pack(key, b"", version << 16, 1, flags=TOMBSTONE)]
        flagged = pack(key, whole[HEADER:], version << 16, 1, flags=TOMBSTONE)
        return rng.choice([whole] * 9 + others + [flagged] + [nan] * broken)

    for _ in range(6):
        sampled = [b"c:%d" % number for number in rng.sample(range(200), 2 * BULK_KEYS)]
        batch = {key: any_record(key) for key in sampled}
        for _ in range(2):  # The second time, no key is new.
            together.take(batch)
            for key, each in batch.items():
                singly.take({key: each})
        query = numbers.normal(size=DIMS).astype(np.float32)
        where = Filter(random_filter(rng))
        for wanted in (Filter(), where):
            found = []
            for index in (together, singly):
                moment = await index.narrow(index.begin(b"c:1", b"c:7", 100), wanted)
                found.append((index.compare(moment, query, 200), len(index), index.skipped))
                index.end(moment)
            assert found[0] == found[1]
        headers = [*batch.values()]
        assert together.differing([*batch], headers) == singly.differing([*batch], headers)


async def test_a_repeated_filter_evaluates_only_new_rows_and_compares_no_more_vectors() -> None:
    index = Index(Definition(DIMS))
    numbers = np.random.default_rng(1)

    def put(some: range) -> None:
        keys = {n: b"c:%04d" % n for n in some}
        index.take({key: record(key, 1, numbers.normal(size=DIMS), {"n": n}) for n, key in keys.items()})

    async def work(where: dict[str, Any], end: bytes) -> tuple[int, int]:
        """Returns the numbers of rows evaluated and of vectors compared."""
        with (
            mock.patch.object(columns.Column, "satisfying", autospec=True, side_effect=satisfying) as evaluated,
            mock.patch.object(dense, "compared", wraps=dense.compared) as compared,
        ):
            moment = await index.narrow(index.begin(b"c:", end, 0), Filter(where))
            index.compare(moment, np.ones(DIMS, np.float32), 10)
            index.end(moment)
        rows = sum(int(call.args[2].sum()) for call in evaluated.call_args_list)
        return rows, sum(len(call.args[1]) for call in compared.call_args_list)

    satisfying = columns.Column.satisfying
    put(range(3, 1000))
    for kept in (4, 100, 200, 500, 1000):
        assert (await work({"n": {"$lt": kept}}, b"c;"))[0] == 997
    put(range(3))
    for kept in (4, 100, 200, 500, 1000):
        assert await work({"n": {"$lt": kept}}, b"c;") == (3, kept if kept <= 100 else 1000)
    assert await work({}, b"c:0100") == (0, 100)


async def test_a_filter_decodes_large_metadata_once_per_item(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(columns, "SLICE_ROWS", 16)
    metadata = columns.Metadata()
    for n in range(3):  # Reused rows are scattered.
        metadata.put(range(n, 300, 3), [pack_fields({"n": n, "text": "x" * 100_000})] * 100)
    with mock.patch.object(columns, "unpack_fields", wraps=columns.unpack_fields) as decoded:
        found = await metadata.matching(Filter({"n": 1}), np.ones(300, bool))
    assert found.tolist() == [False, True, False] * 100
    assert decoded.call_count == 3

    metadata.put(range(300, 310), [pack_fields({"text": f"{n}"}) for n in range(10)])
    await metadata.matching(Filter({"text": ""}), np.ones(310, bool))
    with mock.patch.object(columns, "_slices", wraps=columns._slices) as searched:
        found = await metadata.matching(Filter({"text": {"$icontains": "X"}}), np.arange(310) < 9)
    assert found.sum() == 9
    assert len(searched.call_args.args[0]) == 1


@pytest.mark.parametrize(
    "value",
    [
        lambda n: {f"k{i}": 1000 * n + i for i in range(200)},
        lambda n: {"in": [[n, i] for i in range(200)]},
        lambda n: [{"a": n, "b": {"c": i}} for i in range(200)],
        lambda n: [f"{n} {i} 😀" + "x" * 100 for i in range(200)],
        lambda n: [1000 * n + i for i in range(200)],
    ],
)
async def test_a_cached_field_counts_its_memory(value: Any) -> None:
    metadata = columns.Metadata()
    metadata.put(range(50), [pack_fields({"f": value(n)}) for n in range(50)])
    before = metadata.size_bytes
    tracemalloc.start()
    try:
        await metadata.matching(Filter({"f": 1}), np.ones(50, bool))
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert 0.7 * used < metadata.size_bytes - before < 3 * used


@pytest.mark.parametrize(
    ("rows", "where"),
    [
        (16, {"n": 0}),
        (16, {"text": {"$icontains": "X"}}),
        (16, {"text": {"$contains": "x"}}),
        (1, {f"text.{n}": None for n in range(16)}),
    ],
)
async def test_a_filter_on_a_few_large_rows_yields_to_the_event_loop(rows: int, where: dict[str, Any]) -> None:
    metadata = columns.Metadata()
    among = np.ones(rows, bool)
    metadata.put(range(rows), [pack_fields({"n": 0, "text": f"{n}" + "x" * 600_000, "in": []}) for n in range(rows)])
    await metadata.matching(Filter({"text": ""}), among)  # Its conditions now need no decoding.
    task = asyncio.create_task(metadata.matching(Filter(where), among))
    turns = 0
    while not task.done():  # Other searches add values to the same columns meanwhile.
        turns += 1
        metadata.put([rows + turns], [pack_fields({"n": turns, "text": ["x", turns]})])
        await metadata.matching(Filter({"n": turns, "text": "x"}), np.arange(rows + turns + 1) == rows + turns)
        await asyncio.sleep(0)
    assert task.result().all()
    assert turns >= 8


def test_numpy_1_gives_the_same_scores(monkeypatch: pytest.MonkeyPatch) -> None:
    vectors = np.random.default_rng(1).normal(size=(50, 384)).astype(np.float32)
    items = [Packed({}, vector.tobytes(), b"", 384, 1) for vector in vectors]
    monkeypatch.delattr(np, "vecdot", raising=False)
    older = runpy.run_path(dense.__file__)
    assert all(older["scores_of"](each, vectors[0], items) == scores_of(each, vectors[0], items) for each in METRICS)


def test_search_sees_a_snapshot_of_the_rows() -> None:
    """Large collections are searched in a thread. If an item is replaced meanwhile, its row must not be reused."""
    index = Index(Definition(2))
    query = np.array([1, 0], np.float32)
    index.take({b"c:near": record(b"c:near", 1, [1, 0]), b"c:far": record(b"c:far", 1, [0, 1])})
    moment = index.begin(b"c:", b"c;", 0)
    for step in range(2, 5):
        index.take({b"c:near": record(b"c:near", step, [1, 0]), b"c:new": record(b"c:new", step, [-1, 0])})
    assert index.compare(moment, query, 1)[0] == [b"c:near"]
    index.end(moment)
    for step in range(5, 50):
        index.take({b"c:near": record(b"c:near", step, [1, 0])})
    assert len(index._keys) < 12, "rows are used again"
    assert proposed(index, query, 9, b"c:") == [b"c:near", b"c:far", b"c:new"]


def test_keys_need_no_colon() -> None:
    index = Index(Definition(2))
    for i in range(1, 30):
        index.take({b"memo%02d" % i: record(b"memo%02d" % i, i, [1, 1])})
    keys = proposed(index, np.ones(2, np.float32), 50, b"memo1")
    assert sorted(keys) == [b"memo%02d" % i for i in range(10, 20)]


def test_broken_vectors_are_left_out_and_counted() -> None:
    """Without (M8) a single NaN would come before everything else."""
    index = Index(Definition(2))
    index.take({b"c:whole": record(b"c:whole", 1, [1, 0])})
    for name, numbers in (("nan", [np.nan, 1]), ("inf", [np.inf, 1]), ("long", [3e38, 3e38]), ("size", [1, 2, 3])):
        vector = np.array(numbers, np.float32).tobytes()
        value = pack_item({}, vector, len(numbers), b"")
        index.take({f"c:{name}".encode(): pack(f"c:{name}".encode(), value, 1 << 16, 1)})
    index.take({b"c:cut": pack(b"c:cut", pack_item({}, bytes(8), 2, b"")[:-3], 1 << 16, 1)})
    index.take({b"c:text": pack(b"c:text", b"no item", 1 << 16, 1)})
    assert proposed(index, np.ones(2, np.float32), 9, b"c:") == [b"c:whole"]
    assert index.skipped == 5


@pytest.mark.parametrize(
    "vector",
    [
        [1.0],
        [1.0] * 3,
        ["a", "b"],
        "ab",
        None,
        3,
        [float("nan"), 1],
        [1e300, 1],
        [[1, 2]] * 1025,
        [],
        np.zeros((2, 2, 2)),
    ],
)
def test_refuses_vectors_that_do_not_belong_to_the_collection(vector: Any) -> None:
    with pytest.raises(InvalidRequest):
        vectors_of(vector, 2)
    with pytest.raises(InvalidRequest):
        vector_of(np.array([np.nan, 1], np.float32).tobytes())


def test_value_is_an_item_only_if_it_is_well_formed() -> None:
    packed = pack_item({"a": 1}, vectors_of(np.ones((2, 2)), 2), 2, b"text")
    found = item_of(packed)
    assert found is not None
    assert (found.value, found.count, found.fields) == (b"text", 2, {"a": 1})
    assert item_of(b"text") is None
    for fields in ({1: 1}, {"a": b""}, {"a": 1 << 64}, {"a": [float("inf")]}, {"a": "\ud83d"}):
        with pytest.raises(InvalidRequest):
            pack_item(fields, bytes(8), 2, b"")  # type: ignore[arg-type]


def test_search_needs_permission_to_read_its_whole_range() -> None:
    ada = Permissions((b"notes:ada:",), (b"notes:ada:",))

    def refused(under: bytes) -> bool:
        return denies_scan(ada, Nearest(0, 1, 0, b"notes:", 2, "cosine", under, prefix_end(under), b"", 10))

    assert refused(b"notes:")
    assert refused(b"notes:bob:")
    assert refused(b"")
    for collection, denied in ((b"notes:", False), (b"other:", True)):  # Opening a collection returns no items.
        assert denies_scan(ada, Nearest(0, 1, 0, collection, 2, "cosine", collection, b"", b"", 0)) is denied
    assert not refused(b"notes:ada:")
    assert not refused(b"notes:ada:2026")
    definitions = [b"vectors:notes:ada:", b"vectors:notes:", b"vectors:other:", b"vectors:"]
    assert denied_reads(ada, Get(0, 1, 0, definitions)) == [2, 3]
    assert denied_writes(ada, Put(0, 1, 0, definitions, [b""] * 4)) == [1, 2, 3]


@pytest.mark.parametrize("size", [1280, 5120])
async def test_listing_takes_a_constant_number_of_passes(size: int) -> None:
    """Each pass costs time in proportion to all rows."""
    index = Index(Definition(1))
    keys = [b"c:%05d" % number for number in range(size)]
    value = record(b"c:", 1, [1.0])
    index.take(dict.fromkeys(keys, value))
    listed: list[bytes] = []
    floor: Any = (0.0, b"c:")
    with mock.patch.object(index, "begin", wraps=index.begin) as passes:
        while floor is not None:
            page, _, floor = await index.page(floor[1], b"", 0, Filter(), 5)
            listed += page
            index.forget(page[1:])
    assert listed == keys
    assert passes.call_count <= 40


async def test_prefetched_pages_miss_no_write(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.search.index.AHEAD_SHARE", 3)
    monkeypatch.setattr(columns, "SLICE_ROWS", 16)
    rng = random.Random(1)
    index = Index(Definition(1))
    model = dict[bytes, int]()
    start = b"c:"
    end = b""
    wanted = 0

    def write(version: int) -> None:
        key = b"c:%02d" % rng.randrange(100)
        number = rng.randrange(3)
        index.take({key: record(key, version, [1.0], {"n": number})})
        model[key] = number
        if rng.random() < 0.2:
            key = rng.choice([*model])
            index.forget([key])
            del model[key]

    for step in range(1, 2000):
        if rng.random() < 0.05:
            start, end, wanted = rng.choice(((b"c:", end, wanted), (start, b"c:7", wanted), (start, b"", step % 2)))
        expected = sorted(key for key, n in model.items() if start <= key < (end or b"d") and n >= wanted)
        listing = asyncio.ensure_future(index.page(start, end, 0, Filter({"n": {"$gte": wanted}}), 3))
        await asyncio.sleep(0)
        if rng.random() < 0.5:  # The listing may be evaluating its filter.
            write(step)
        keys, _, floor = await listing
        assert keys == expected[:3]
        assert floor is not None and floor[1] <= expected[3] if expected[3:] else floor is None or floor[1] > start
        start = b"c:" if floor is None else floor[1]
