"""The index of sparse ranges never hides a key that needs reading, and stays useful within its memory (N3)."""

from __future__ import annotations

import random
import tracemalloc
from itertools import pairwise

import pytest

from agi.core.dht.replica import sparse_ranges
from agi.core.dht.replica.sparse_ranges import SparseRanges


def key(number):
    return b"%08d" % number


def is_hidden(index, wanted):
    found = index.ahead(wanted, wanted + b"\0")
    assert found is index.ahead(wanted, wanted + b"\0", reverse=True)
    return found is not None and wanted not in found.keys


@pytest.mark.parametrize("seed", range(6))
def test_no_live_key_is_ever_hidden(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(sparse_ranges, "KEYS_MAX", rng.choice((2, 8)))
    monkeypatch.setattr(sparse_ranges, "BYTES_MAX", rng.choice((3000, 100_000)))
    index = SparseRanges()
    live = set()
    hidden_count = 0
    for _ in range(300):
        low, high = sorted(rng.sample(range(101), 2))
        some = [key(number) for number in range(low, high) if rng.random() < 0.3]
        action = rng.choice((0, 0, 1, 1, 2, 2, 3))
        if action == 3:
            index.forget(key(low), key(high))
            assert index.ahead(key(low), key(high)) is None
        elif action == 0:
            index.cover(key(low), key(high), live)
        elif action == 1:
            rng.shuffle(some)
            index.touch(some)
            live.update(some)
        else:
            index.unlist(some)
            live.difference_update(some)

        assert not any(is_hidden(index, each) for each in live)
        hidden_count += is_hidden(index, key(low))
        assert all(left.high <= right.low for left, right in pairwise(index.ranges))
        for each in index.ranges:
            assert each.keys == sorted({listed for listed in each.keys if each.low <= listed < each.high})
            assert len(each.keys) <= sparse_ranges.KEYS_MAX
        assert index.size == sum(each.size for each in index.ranges) <= sparse_ranges.BYTES_MAX
    assert hidden_count > 10


@pytest.mark.parametrize("order", ["ascending", "descending", "random"])
def test_a_full_index_keeps_most_of_what_it_knows(order, monkeypatch):
    monkeypatch.setattr(sparse_ranges, "KEYS_MAX", 64)
    monkeypatch.setattr(sparse_ranges, "BYTES_MAX", 200_000)
    index = SparseRanges()
    index.cover(b"0", b"9", [])
    index.cover(b"queue:", b"queue;", [b"queue:first"])
    numbers = list(range(10_000, 20_000))
    if order == "descending":
        numbers.reverse()
    elif order == "random":
        random.Random(1).shuffle(numbers)

    sizes = []
    for number in numbers:
        index.touch([key(number)])
        sizes.append(index.size)
    assert 180_000 < min(sizes[5000:]) <= max(sizes) <= 200_000
    assert is_hidden(index, b"queue:deleted")
    assert order == "random" or is_hidden(index, key(2 * numbers[-1] - numbers[0])), "where the writes have yet to go"


@pytest.mark.parametrize("start", [b"0", b"00000000", b"00000255", b"00000510", b"1"])
@pytest.mark.parametrize("direction", [1, -1])
def test_keys_that_arrive_in_order_make_few_ranges(start, direction):
    index = SparseRanges()
    index.cover(b"0", b"9", map(key, range(sparse_ranges.KEYS_MAX)))
    index.touch([start + b"-" + key(number) for number in range(5000)[::direction]])
    assert len(index.ranges) < 100


def test_the_size_covers_the_memory():
    tracemalloc.start()
    try:
        index = SparseRanges()
        index.cover(b"0", b"9", [])
        index.touch([key(number) for number in range(20_000)])
        index.note_expiries({key(number): 1 << 40 | number for number in range(3000)})
        index.note_dead_registers(key(number) for number in range(3000, 6000))
        for number in range(2000):
            index.cover(b"a" + key(number), b"a" + key(number) + b"~", [], 1 << 40 | number)
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert used < index.size < 1.5 * used
