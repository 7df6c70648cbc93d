"""The filter language and the encodings of metadata."""

from __future__ import annotations

import random
from datetime import date, datetime
from typing import Any

import numpy as np
import pytest
from filter_model import holds, random_fields, random_filter

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.protocol.formats.metadata import from_json, pack_fields, to_json, unpack_fields
from agi.core.dht.search.filters import Filter


def test_filters_match_a_plain_python_model() -> None:
    rng = random.Random(1)
    matched = 0
    items = [random_fields(rng) for _ in range(60)]
    for fields in items:
        assert repr(sorted(unpack_fields(pack_fields(fields)).items())) == repr(sorted(fields.items()))
        assert repr(from_json(to_json(fields))) == repr(fields)
    for _ in range(500):
        where = random_filter(rng)
        parsed = Filter.unpack(Filter(where).packed)
        for fields in items:
            assert parsed.matches(fields) == holds(where, fields), (where, fields)
            assert holds(parsed.basic_part(), fields) or not holds(where, fields)
            matched += parsed.matches(fields)
    assert 5000 < matched < 25_000


@pytest.mark.parametrize(
    ("wanted", "matches"),
    [
        ("secret", True),
        ({"$ne": "secret"}, False),
        ({"$in": ["x", "staff"]}, True),
        ({"$nin": ["secret"]}, False),
        ({"$nin": ["sec", 1]}, True),
        (["secret", "staff", True], True),
        (["secret"], False),
        (None, False),
    ],
)
def test_a_scalar_is_compared_with_the_elements_of_a_list(wanted: Any, matches: bool) -> None:
    assert Filter({"tags": wanted}).matches({"tags": ["secret", "staff", True]}) == matches


def test_numpy_values_are_converted() -> None:
    given = {"n": np.uint64(2**64 - 1), "x": np.float32(0.5), "b": np.True_, "box": np.array([1, 2])}
    given |= {"day": np.datetime64("2026-01-02"), "at": np.datetime64("2026-01-02T03:00:00", "ns")}
    plain = {"n": 2**64 - 1, "x": 0.5, "b": True, "box": [1, 2], "day": date(2026, 1, 2), "at": datetime(2026, 1, 2, 3)}
    assert repr(unpack_fields(pack_fields(given))) == repr(plain)
    assert Filter(given).matches(plain)
    assert Filter({"n": {"$in": np.arange(3)}, "s": {"$in": {"a"}}}).matches({"n": 2, "s": "a"})


def nested(depth: int) -> Any:
    return {"$not": nested(depth - 1)} if depth else {"a": 1}


@pytest.mark.parametrize(
    ("where", "reason"),
    [
        ([], "must map fields"),
        ({"a": {"$like": 1}}, "operators are"),
        ({"$nor": [{"a": 1}]}, "operators are"),
        ({"$contains": "a"}, "without a field"),
        ({"a": {"$in": 3}}, "takes a list"),
        ({"a": {"$gt": [1]}}, "takes a number"),
        ({"a": {"$gt": None}}, "takes a number"),
        ({"a": {"$exists": 1}}, "True or False"),
        ({"a": {"$icontains": 1}}, "takes a string"),
        ({"a": float("nan")}, "finite"),
        ({"a": 1 << 64}, "64-bit"),
        ({"a": b"a"}, "field 'a'"),
        ({1: 1}, "name of a field"),
        ({"a": {}}, "with a condition"),
        ({"$and": []}, "at least one"),
        ({"$or": [{}]}, "with a condition"),
        (nested(17), "at most 16 deep"),
        ({"a": {"$eq": nested(17)}}, "at most 16 deep"),
        ({"$or": [{"a": n} for n in range(257)]}, "at most 256 conditions"),
        ({"a": {"$nin": [0] * 20_001}}, "at most 20,000 values"),
        ({"a": {"$in": [[0] * 10_000] * 2}}, "at most 20,000 values"),
        ({"a": "x" * (1 << 20)}, "at most 1,048,576 bytes"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_malformed_and_oversized_filters_are_refused(where: Any, reason: str) -> None:
    with pytest.raises(InvalidRequest, match=reason):
        Filter(where)


@pytest.mark.parametrize("packed", [b"\xc1", b"\x01", b"\x81\xa1a\xd4\x01x", b"\x81\xa1a\xd4\x07x"])
def test_unreadable_filters_are_refused(packed: bytes) -> None:
    with pytest.raises(InvalidRequest, match="cannot be read"):
        Filter.unpack(packed)
