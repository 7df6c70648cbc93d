"""Merkle trees compared with a naive model, under any order of writes, folds, builds and discards."""

from __future__ import annotations

import random
from collections.abc import Iterator
from typing import Any

import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from agi.core.dht.protocol.formats.record import TOMBSTONE, pack, shrink
from agi.core.dht.protocol.replication import merkle
from agi.core.dht.protocol.replication.merkle import MASK, MerkleTrees, contribution

TOKENS = 1 << 64
RANGES = [(0, 99), (100, TOKENS // 4), (TOKENS // 4 + 1, TOKENS // 2), (TOKENS // 2 + 1000, TOKENS - 1)]
"""The first two ranges touch. Before the last one is a gap, whose tokens belong to another node."""


@pytest.fixture(autouse=True, scope="module")
def _few_leaves() -> Iterator[None]:
    """Lets trees outgrow their leaves soon."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(merkle, "LEAVES", merkle.LEAVES_MIN)
        yield


def token_of(key: bytes) -> bytes:
    return bytes(xxhash.xxh3_64_digest(key))


def token(key: bytes) -> int:
    return int.from_bytes(token_of(key), "big")


def key_of(number: int) -> bytes:
    return b"key:%d" % number


def record(key: bytes, hlc: int, *, value: bytes = b"v", expires_ms: int = 0, flags: int = 0) -> bytes:
    return pack(key, value, hlc << 16, 7, 5, expires_ms, flags)


class Store:
    """Trees and their store, used as a replica uses them."""

    def __init__(self, ranges: list[tuple[int, int]] = RANGES) -> None:
        self.trees = MerkleTrees(token_of)
        self.trees.adopt(ranges)
        self.records: dict[bytes, bytes] = {}
        self.open: dict[bytes, bytes] = {}
        """Merged records that are not in the store yet."""

    def write(self, key: bytes, new: bytes, *, now: bool = True) -> None:
        held = self.open.get(key) or self.records.get(key)
        self.trees.changed([key], [held], [] if held else [key])
        (self.records if now and key not in self.open else self.open)[key] = new

    def purge(self, key: bytes) -> None:
        if key in self.records and key not in self.open:
            self.trees.changed([key], [self.records.pop(key)], [])

    def land(self) -> None:
        self.records |= self.open
        self.open = {}

    def fold(self, count: int | None = None) -> None:
        keys = list(self.trees.pending)[:count]
        self.trees.fold(keys, [self.records.get(key) for key in keys], self.open.keys())

    def scanned(self, positions: list[int]) -> list[tuple[bytes, bytes]]:
        first = self.trees.trees[positions[0]].first
        last = self.trees.trees[positions[-1]].last
        return sorted(
            ((key, held) for key, held in self.records.items() if first <= token(key) <= last),
            key=lambda item: token_of(item[0]),
        )

    def build(self, positions: list[int] | None = None) -> None:
        positions = positions if positions is not None else list(range(len(self.trees.trees)))
        self.trees.begin(positions, len(self.records) / TOKENS, self.open)
        self.trees.page(self.scanned(positions))
        self.trees.finish(positions)

    def settle(self) -> None:
        """Brings everything into the store, and builds and folds all trees."""
        self.land()
        self.fold()
        while positions := self.trees.to_build(TOKENS // 2):
            self.build(positions)
        self.fold()

    def check(self) -> None:
        """Checks that every known tree is the sum over its keys: of their stored records, or for pending keys of the
        noted ones."""
        for tree in self.trees.trees:
            if not tree.known:
                continue
            leaves = [0] * len(tree.sums.leaves)
            count = 0
            for key in self.records.keys() | self.trees.pending.keys():
                if tree.first <= token(key) <= tree.last:
                    counts = self.trees.pending.get(key)
                    if counts is None:
                        counts = contribution(key, self.records[key])
                    elif tree.building is not None:
                        counts = tree.building.in_old.get(key, 0)
                    at = (token(key) - tree.first) >> tree.sums.shift
                    leaves[at] = (leaves[at] + counts) & MASK
                    count += counts != 0
            assert tree.sums.leaves.tolist() == leaves
            assert (tree.sums.total, tree.sums.count) == (sum(leaves) & MASK, count)


# --- record hashes


def test_only_equal_writes_have_equal_hash_contributions() -> None:
    key = b"k"
    first = record(key, 1)
    others = [
        record(key, 2),
        record(key, 1, value=b"w"),
        record(key, 1, value=b"", flags=TOMBSTONE),
        record(key, 1, expires_ms=9),
        pack(key, b"v", 1 << 16, 8, 5),
    ]
    assert contribution(key, first) == contribution(key, record(key, 1)) == contribution(key, first[:40])
    counted = {contribution(key, each) for each in [first, *others]} | {contribution(b"l", record(b"l", 1))}
    assert len(counted) == 7


def test_shrunk_record_has_the_same_hash_as_the_original() -> None:
    key = b"k"
    expired = record(key, 1, expires_ms=9)
    assert contribution(key, shrink(key, expired)) == contribution(key, expired)
    assert contribution(key, expired) != contribution(key, record(key, 1, expires_ms=10))


# --- trees


def test_ranges_are_found_by_token_and_gaps_map_to_none() -> None:
    trees = Store().trees
    assert [trees.at(t) for t in (0, 99, 100, TOKENS // 4, TOKENS // 4 + 1, TOKENS // 2, TOKENS - 1)] == [
        0, 0, 1, 1, 2, 2, 3,
    ]  # fmt: skip
    assert trees.at(TOKENS // 2 + 1) == trees.at(TOKENS // 2 + 999) == -1
    assert trees.at(TOKENS // 2 + 1000) == 3


@pytest.mark.parametrize(("first", "last"), [(0, 0), (5, 20), (0, TOKENS - 1), (7, TOKENS // 3), (0, 15), (0, 16)])
def test_hashes_at_every_level_sum_to_their_parent(first: int, last: int) -> None:
    trees = MerkleTrees(token_of)
    trees.adopt([(first, last)])
    (tree,) = trees.trees
    trees.begin([0], 5000 / TOKENS, ())
    trees.page([(key_of(i), record(key_of(i), 1)) for i in range(5000)])
    trees.finish([0])
    assert tree.span(tree.bits, 0) == (first, last)
    for shift in range(tree.sums.shift, tree.bits):
        above = shift + 1
        below = shift
        sums = []
        for index in range(tree.width_in_nodes(above)):
            start, children = tree.children(above, index, below)
            assert start == 2 * index
            assert 1 <= len(children) <= 2
            assert tree.span(above, index)[0] == tree.span(below, start)[0]
            assert tree.span(above, index)[1] == tree.span(below, start + len(children) - 1)[1]
            sums.append(sum(children) & MASK)
        if above < tree.bits:
            assert sums == tree.children(tree.bits, 0, above)[1]
    assert sum(tree.children(tree.bits, 0, tree.sums.shift)[1]) & MASK == tree.sums.total or tree.bits == 0
    assert tree.children(tree.sums.shift, 0, 0) == (0, [])


def test_the_leaves_follow_the_number_of_keys() -> None:
    store = Store([(0, TOKENS - 1)])
    store.settle()
    (tree,) = store.trees.trees
    assert len(tree.sums.leaves) == merkle.LEAVES_MIN
    for count in (100, 1000, 5000):
        for i in range(count):
            store.write(key_of(i), record(key_of(i), 1))
        store.settle()
        assert tree.sums.count == count
        assert not tree.outgrown
        assert count / len(tree.sums.leaves) <= merkle.LEAF_KEYS_MAX
    assert len(tree.sums.leaves) >= 256
    store.check()


def test_a_load_into_an_empty_store_needs_no_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """The granularity of comparison still follows the number of keys."""
    monkeypatch.setattr(merkle, "LEAVES", 1024)
    store = Store([(0, TOKENS // 2 - 1), (TOKENS // 2, TOKENS - 1)])
    store.settle()
    written = 0
    for count in (300, 3000, 12_000):
        for i in range(written, count):
            store.write(key_of(i), record(key_of(i), 1))
        store.fold()
        written = count
        assert store.trees.to_build(TOKENS) == []
        for tree in store.trees.trees:
            nodes = tree.width_in_nodes(tree.grain)
            assert nodes == merkle.LEAVES_MIN or merkle.LEAF_KEYS / 2 < tree.sums.count / nodes <= merkle.LEAF_KEYS
    store.check()


def test_outgrown_tree_answers_from_its_old_leaves_until_rebuilt() -> None:
    store = Store([(0, TOKENS - 1)])
    store.settle()
    for i in range(1000):
        store.write(key_of(i), record(key_of(i), 1))
    store.fold()
    (tree,) = store.trees.trees
    shift = tree.sums.shift
    assert tree.outgrown
    assert store.trees.to_build(TOKENS) == [0]
    store.trees.begin([0], 0.0, ())
    items = store.scanned([0])
    store.trees.page(items[:500])
    for key, _ in (items[3], items[900]):  # One key that the scan has passed, and one that it has not reached.
        store.write(key, record(key, 2))
    new = b"new"
    store.write(new, record(new, 1))
    store.fold()
    total = sum(contribution(*item) for item in store.records.items()) & MASK
    assert tree.known
    assert tree.sums.total == total
    assert len(store.trees.pending) == 3
    store.trees.page([(key, store.records[key]) for key, _ in items[500:]])
    store.trees.finish([0])
    assert tree.sums.shift < shift
    store.check()
    store.fold()
    store.check()
    assert not store.trees.pending
    assert tree.sums.count == 1001


@pytest.mark.parametrize("rewritten", [False, True])
def test_keys_that_are_purged_during_a_build_are_subtracted_only_if_the_scan_saw_them(rewritten: bool) -> None:
    store = Store([(0, TOKENS - 1)])
    store.records = {key_of(i): record(key_of(i), 1, flags=TOMBSTONE) for i in range(9)}
    store.trees.begin([0], 0.0, ())
    items = store.scanned([0])
    store.trees.page(items[:3])
    purged = [items[at][0] for at in (2, 3, 7)]  # Already added, read but not added yet, and never read.
    for key in purged:
        store.purge(key)
    store.trees.page(items[3:6])
    store.trees.page([items[6], items[8]])
    for key in purged if rewritten else ():
        store.write(key, record(key, 2))
    store.trees.finish([0])
    store.fold()
    store.check()
    assert store.trees.total([0])[1] == (9 if rewritten else 6)


def test_equal_contents_have_equal_roots_whatever_happened_before() -> None:
    rng = random.Random(1)
    keys = [key_of(i) for i in range(300)]
    one = Store()
    two = Store()
    for key in keys:
        one.write(key, record(key, 9))
    one.settle()
    two.settle()
    for round_ in range(1, 10):
        for key in rng.sample(keys, 200):
            two.write(key, record(key, round_))
        two.fold(rng.randrange(200))
    for key in keys:
        two.write(key, record(key, 9))
    two.settle()
    everything = range(len(RANGES))
    assert one.trees.total(everything) == two.trees.total(everything)
    held = sum(one.trees.at(token(key)) >= 0 for key in keys)
    assert one.trees.total(everything)[1] == held
    two.write(keys[0], record(keys[0], 10))
    two.fold()
    assert one.trees.total(everything)[0] != two.trees.total(everything)[0]


def test_a_write_that_is_not_in_the_store_yet_stays_pending() -> None:
    store = Store()
    store.settle()
    store.write(b"a", record(b"a", 1), now=False)
    store.fold()
    assert list(store.trees.pending) == [b"a"]
    store.open.clear()  # The commit of its group failed.
    store.fold()
    assert not store.trees.pending
    store.check()
    store.write(b"a", record(b"a", 2), now=False)
    store.build()
    store.fold()
    store.land()
    store.fold()
    store.check()
    assert store.trees.total(range(len(RANGES)))[1] == 1


def test_changed_key_becomes_pending_after_each_fold_whatever_its_version() -> None:
    """The fast path skips keys by version. A key that the tree counts must still become pending on every change,
    whether its version is the newest or an old one."""
    store = Store()
    store.write(b"a", record(b"a", 5))
    store.write(b"b", record(b"b", 9))
    store.settle()
    for hlc in (10, 11, 12):
        for key in (b"a", b"b"):
            store.write(key, record(key, hlc))
        assert sorted(store.trees.pending) == [b"a", b"b"]
        store.fold()
        store.check()
        assert not store.trees.pending
    for hlc in range(13, 20):  # Never both keys.
        store.write(b"ab"[hlc % 2 :][:1], record(b"a", hlc))
        store.write(b"b", record(b"b", hlc))
        store.fold(1)
        store.check()


def test_key_becomes_pending_again_after_pending_changes_are_discarded() -> None:
    store = Store()
    store.settle()
    store.write(b"a", record(b"a", 14))
    store.trees.lose()
    _overtake_a_scan(store)


def test_fast_path_is_not_taken_before_every_record_was_scanned() -> None:
    store = Store()
    store.records[b"a"] = record(b"a", 14)  # The record is from an earlier start.
    store.fold()
    _overtake_a_scan(store)


def test_key_seen_only_by_a_scan_becomes_pending_when_it_changes() -> None:
    store = Store()
    store.records[b"a"] = record(b"a", 14)
    store.settle()
    store.write(b"a", record(b"a", 15))
    assert list(store.trees.pending) == [b"a"]
    store.fold()
    store.check()


def test_fast_path_is_not_taken_for_newly_gained_ranges() -> None:
    at = token(b"a")
    store = Store([(at + 1, TOKENS - 1)])
    store.records[b"a"] = record(b"a", 14)
    store.settle()
    store.trees.adopt([(0, at), (at + 1, TOKENS - 1)])
    store.trees.begin([0], 0.0, store.open)
    store.write(b"a", record(b"a", 15), now=False)
    store.trees.page(store.scanned([0]))
    store.trees.finish([0])
    store.land()
    store.fold()
    store.check()


def _overtake_a_scan(store: Store) -> None:
    """A newer record of `a` is merged while its range is built, and reaches the store only afterwards."""
    others = [position for position in range(4) if position != store.trees.at(token(b"a"))]
    store.build(others[:1])
    positions = [store.trees.at(token(b"a"))]
    store.trees.begin(positions, 0.0, store.open)
    store.write(b"a", record(b"a", 15), now=False)
    store.trees.page(store.scanned(positions))
    store.trees.finish(positions)
    store.land()
    store.fold()
    store.check()


def test_overwrites_of_a_pending_key_cost_no_more_than_one() -> None:
    store = Store()
    store.settle()
    for hlc in range(1, 50):
        store.write(b"a", record(b"a", hlc))
    assert store.trees.pending == {b"a": 0}
    store.fold()
    store.check()


def test_too_many_pending_changes_discard_the_trees_to_bound_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merkle, "FOLD_AT", 10)
    monkeypatch.setattr(merkle, "PENDING_MAX", 20)
    store = Store()
    store.settle()
    woken: list[int] = []
    store.trees.wake = lambda: woken.append(len(store.trees.pending))
    for i in range(20):
        store.write(key_of(i), record(key_of(i), 1), now=i != 5)
    assert woken
    assert store.trees.lost == 0
    assert store.trees.unknown == 0
    store.write(b"one more", record(b"one more", 1))
    assert store.trees.lost == 1
    assert store.trees.unknown == len(RANGES)
    assert len(store.trees.pending) <= 1
    positions = store.trees.to_build(TOKENS)
    while positions:
        store.build(positions)  # Key 5 is still not in the store.
        positions = store.trees.to_build(TOKENS)
    store.land()
    store.fold()
    store.check()
    assert store.trees.total(range(len(RANGES)))[1] == sum(store.trees.at(token(k)) >= 0 for k in store.records)


def test_ranges_that_stay_keep_their_trees_and_others_are_unknown() -> None:
    store = Store()
    for i in range(100):
        store.write(key_of(i), record(key_of(i), 1))
    store.settle()
    kept = store.trees.trees[2]
    split = store.trees.trees[3]
    middle = TOKENS - TOKENS // 4
    store.write(key_of(3), record(key_of(3), 2))
    store.trees.adopt([*RANGES[:3], (RANGES[3][0], middle), (middle + 1, TOKENS - 1)])
    assert store.trees.trees[2] is kept
    assert split not in store.trees.trees
    assert [tree.known for tree in store.trees.trees] == [True, True, True, False, False]
    assert store.trees.to_build(TOKENS) == [3, 4]
    assert store.trees.to_build(1000) == [3]
    store.check()
    store.settle()
    store.check()
    assert store.trees.unknown == 0


def test_a_scan_that_failed_leaves_the_range_unknown() -> None:
    store = Store()
    for i in range(100):
        store.write(key_of(i), record(key_of(i), 1))
    store.settle()
    store.trees.begin([1, 2], 0.0, ())
    store.trees.page(store.scanned([1]))
    store.trees.abort([1, 2])
    assert [tree.known for tree in store.trees.trees] == [True, False, False, True]
    store.settle()
    store.check()


ACTIONS = st.lists(
    st.one_of(
        st.tuples(st.just("write"), st.integers(0, 40), st.integers(1, 30), st.booleans()),
        st.tuples(st.just("purge"), st.integers(0, 40)),
        st.tuples(st.just("fold"), st.integers(0, 60)),
        st.tuples(st.just("fold"), st.just(1000)),
        st.tuples(st.just("settle")),
        st.tuples(st.just("land")),
        st.tuples(st.just("fail")),
        st.tuples(st.just("begin"), st.integers(0, 3)),
        st.tuples(st.just("page"), st.integers(1, 20)),
        st.tuples(st.just("abort")),
        st.tuples(st.just("lose")),
        st.tuples(st.just("split"), st.booleans()),
    ),
    max_size=80,
)


@settings(max_examples=300)
@given(actions=ACTIONS)
def test_any_interleaving_yields_the_hashes_of_the_stored_records(actions: list[tuple[Any, ...]]) -> None:
    store = Store()
    store.settle()
    trees = store.trees
    building: list[int] = []
    left: list[bytes] = []

    def page(count: int) -> None:
        nonlocal building, left
        trees.page([(key, store.records[key]) for key in left[:count]])
        left = left[count:]
        if building and not left:
            trees.finish(building)
            building = []

    for action in actions:
        match action:
            case "write", number, hlc, now:
                store.write(key_of(number), record(key_of(number), hlc), now=now)
            case "purge", number if store.records:
                key = sorted(store.records)[number % len(store.records)]
                store.purge(key)
                left = [each for each in left if each != key or each in store.records]
            case "fold", count:
                store.fold(count)
            case ("settle",):
                trees.abort(building)
                building = []
                left = []
                store.settle()
            case ("land",):
                store.land()
            case ("fail",):
                store.open = {}
            case "begin", at if not building and at < len(trees.trees):
                building = [at]
                trees.begin(building, 1e-18, store.open)
                left = [key for key, _ in store.scanned(building)]
                page(0)
            case "page", count if building:
                seen = set(left)
                # A real scan finds keys that were inserted ahead of its position.
                place = token_of(left[0]) if left else b""
                fresh = [key for key, _ in store.scanned(building) if key in seen or token_of(key) > place]
                left = [key for key in fresh if key in seen or (left and token_of(key) >= place)]
                page(count)
            case ("abort",):
                trees.abort(building)
                building = []
                left = []
            case ("lose",):
                trees.lose()
                building = []
                left = []
            case "split", halved:
                middle = TOKENS // 8
                trees.adopt([RANGES[0], (100, middle), (middle + 1, TOKENS // 4), *RANGES[2:]] if halved else RANGES)
                building = []
                left = []
        store.check()
    page(1 << 30)
    store.settle()
    assert not trees.pending
    assert trees.unknown == 0
    store.check()
    built = Store([(tree.first, tree.last) for tree in trees.trees])
    built.records = store.records
    built.build()
    everything = range(len(trees.trees))
    assert trees.total(everything) == built.trees.total(everything)


def test_an_in_flight_key_rewritten_after_a_reset_counts_once() -> None:
    store = Store()
    store.settle()
    key = key_of(34)
    store.write(key, record(key, 1), now=False)
    store.trees.lose()
    store.write(key, record(key, 1), now=False)
    positions = list(range(len(RANGES)))
    store.build(positions)  # The scan does not find the key.
    store.check()
    store.settle()
    store.check()
    assert store.trees.total(positions) == (contribution(key, store.records[key]), 1)


def test_continuously_written_key_contributes_its_stored_record() -> None:
    store = Store()
    store.build()
    key = key_of(1)
    store.write(key, record(key, 1))
    store.fold()
    store.write(key, record(key, 2))
    store.write(key, record(key, 3), now=False)
    store.fold()
    assert key in store.trees.pending
    assert store.trees.total(range(len(RANGES))) == (contribution(key, store.records[key]), 1)
    store.land()
    store.fold()
    assert not store.trees.pending
    assert store.trees.total(range(len(RANGES))) == (contribution(key, record(key, 3)), 1)


def test_disjoint_ranges_are_built_together_up_to_a_bound() -> None:
    """Each build visits every pending key, so one build per range would visit them all many times."""
    store = Store([(i * 100, i * 100 + 49) for i in range(64)])
    store.trees.empty(())
    assert store.trees.to_build(TOKENS) == []
    for position in range(0, 64, 2):
        store.trees.forget(position)
    assert store.trees.to_build(TOKENS) == list(range(0, 64, 2))
    assert store.trees.to_build(200) == [0, 2, 4, 6]
    assert store.trees.to_build(1) == [0]
