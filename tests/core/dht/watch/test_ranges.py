"""The ranges that clients watch: every key finds all of its ranges, whatever came and went before."""

from __future__ import annotations

from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from agi.core.dht.watch.ranges import Range, Ranges, is_range, of_key, of_prefix

KEYS = st.lists(st.sampled_from((0, 1, 97, 98, 0x7F, 0xC3, 0xFE)), max_size=4).map(bytes)
SPANS = st.one_of(KEYS.map(of_prefix), KEYS.filter(bool).map(of_key))


def _found(ranges: Ranges, key: bytes) -> list[tuple[bytes, bytes]]:
    found = []
    at = ranges.around(key)
    while at is not None:
        found.append((at.start, at.end))
        at = at.outer
    return found


@given(st.lists(st.tuples(SPANS, st.booleans()), max_size=30), st.lists(KEYS.filter(bool), min_size=1, max_size=10))
def test_key_finds_all_enclosing_ranges_innermost_first(
    steps: list[tuple[tuple[bytes, bytes], bool]], keys: list[bytes]
) -> None:
    ranges = Ranges()
    known = dict[tuple[bytes, bytes], Range]()
    for span, adds in steps:
        if adds and span not in known:
            known[span] = ranges.add(*span)
        elif not adds and span in known:
            ranges.remove(known.pop(span))
        for key in [*keys, *(bound for each in known for bound in each if bound)]:
            expected = [(start, end) for start, end in known if start <= key < end]
            found = _found(ranges, key)
            assert sorted(found) == sorted(expected)
            assert all(outer[0] <= inner[0] and inner[1] <= outer[1] for inner, outer in pairwise(found))
    for span in list(known):
        ranges.remove(known.pop(span))
    assert ranges.bounds == [], "nothing of them is kept"
    assert ranges.inner == [None], "nothing of them is kept"


@pytest.mark.parametrize(
    ("start", "end", "allowed"),
    [
        (b"", b"\xff", True),
        (b"plan:", b"plan;", True),
        (b"plan:7", b"plan:7\0", True),
        (b"plan:", b"", False),
        (b"plan:", b"plan<", False),
        (b"plan:", b"plan:", False),
        (b"\xff", b"\xff\0", False),
        (b"a" * 1025, b"a" * 1024 + b"b", False),
    ],
)
def test_only_client_keys_and_prefixes_are_valid_ranges(start: bytes, end: bytes, allowed: bool) -> None:
    assert is_range(start, end) is allowed
