"""The mapping of Redis keys and values to the store, glob patterns, and RESP2 and RESP3 replies."""

from __future__ import annotations

import itertools
import pickle

import pytest

from agi.core.dht.parts.large import MARK as LARGE
from agi.core.dht.redis import read
from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.model.glob import glob, literal
from agi.core.dht.redis.model.item import Item
from agi.core.dht.redis.model.values import (
    MARK,
    Scores,
    dump,
    key_of,
    kind_of,
    kind_stored,
    load,
    name_of,
    store_prefix_for,
)
from agi.core.dht.redis.resp.replies import NO_LIST, OK, Pairs, RedisError, Status, Verbatim, encode

PARTS = [
    b"",
    b"a",
    b"\xff",
    b"\xc3",
    b"\xbc",
    "ü".encode(),
    "\U0010fe00".encode(),
    "\U0010ff00".encode(),
    b"\xed\xa0\x80",
]


def test_key_mapping_is_one_to_one_and_preserves_plain_keys() -> None:
    keys = {b"".join(parts) for parts in itertools.product(PARTS, repeat=3)}
    names = {key: name_of(key) for key in keys}
    assert len(set(names.values())) == len(keys)
    assert all(key_of(name) == key and name.encode() for key, name in names.items())
    assert name_of("grün".encode()) == "grün"
    assert name_of(b"k", "resp:db1:") == "resp:db1:k"


def test_keys_that_the_store_cannot_represent_are_refused() -> None:
    for key in (b"x" * 1025, b"\xff" * 300):
        with pytest.raises(RedisError):
            name_of(key)


def test_no_redis_key_maps_to_a_reserved_key() -> None:
    for key in (b"large:piece:x", b"large:work:x", b"resp:db1:k", b"resp:"):
        assert not name_of(key).startswith(("large:", "resp:"))
        assert key_of(name_of(key)) == key
    assert name_of(b"large:x") == "large:x"
    assert name_of(b"resp:x", "resp:db1:") == "resp:db1:resp:x"


@pytest.mark.parametrize(
    ("value", "kind"),
    [
        (b"text", "string"),
        ({b"f": b"v"}, "hash"),
        ([b"b", b"a", b"b"], "list"),
        ({b"a", b"b"}, "set"),
        (Scores({b"a": 1.5, b"b": float("inf")}), "zset"),
    ],
)
def test_values_round_trip(value: object, kind: str) -> None:
    stored = dump(value)
    assert load(stored) == read(stored) == value
    assert type(load(stored)) is type(value)
    assert kind_of(load(stored)) == kind_stored(stored) == kind


def test_no_string_can_pose_as_a_collection_and_nothing_is_unpickled() -> None:
    for start in (MARK, LARGE):
        with pytest.raises(RedisError):
            dump(start + b"h\x80")
    for body in (b"h\xc1", b"?", b"", b"h" + pickle.dumps({}), b"z\x81\xc4\x01a\xc4\x01b"):
        with pytest.raises(RedisError):
            load(MARK + body)


@pytest.mark.parametrize(
    ("pattern", "matching", "others"),
    [
        (b"h?llo*", [b"hello", b"hallo\n!"], [b"hllo", b"xhello"]),
        (b"h[a-c^]llo", [b"hallo", b"h^llo"], [b"hdllo"]),
        (b"h[^a]llo", [b"hello"], [b"hallo"]),
        (b"h[]llo", [], [b"hllo", b"hallo"]),
        (b"a\\*[\\]]", [b"a*]"], [b"ab]"]),
        (b"a*b*c", [b"abbbc", b"abcbc"], [b"acb"]),
        (b"", [b""], [b"a"]),
    ],
)
def test_patterns_match_as_in_redis(pattern: bytes, matching: list[bytes], others: list[bytes]) -> None:
    test = glob(pattern)
    assert [key for key in (*matching, *others) if test.match(key)] == matching
    assert all(key.startswith(literal(pattern)) for key in matching)


def test_no_pattern_causes_catastrophic_backtracking() -> None:
    """Without the atomic groups this would take years."""
    assert not glob(b"a*" * 30 + b"b").match(b"a" * 1000)


def test_replies_are_encoded_in_resp2_and_resp3() -> None:
    reply = [None, NO_LIST, OK, 5, -1, 1.5, 3.0, b"\r\n", Pairs([(b"a", 1.0)]), {b"k": 1}, {b"m"}, Verbatim(b"t")]
    assert encode(reply, 2) == (
        b"*12\r\n$-1\r\n*-1\r\n+OK\r\n:5\r\n:-1\r\n$3\r\n1.5\r\n$1\r\n3\r\n$2\r\n\r\n\r\n*2\r\n$1\r\na\r\n$1\r\n1\r\n"
        b"*2\r\n$1\r\nk\r\n:1\r\n*1\r\n$1\r\nm\r\n$1\r\nt\r\n"
    )
    assert encode(reply, 3) == (
        b"*12\r\n_\r\n_\r\n+OK\r\n:5\r\n:-1\r\n,1.5\r\n,3\r\n$2\r\n\r\n\r\n*1\r\n*2\r\n$1\r\na\r\n,1\r\n"
        b"%1\r\n$1\r\nk\r\n:1\r\n~1\r\n$1\r\nm\r\n=5\r\ntxt:t\r\n"
    )
    assert encode(RedisError("ERR two\r\nlines")) == b"-ERR two  lines\r\n"
    assert encode(Status("two\r\n+lines\udcff")) == b"+two  +lines\xff\r\n"


def test_range_arguments_are_parsed_as_in_redis() -> None:
    for title, wanted in (("BITPOS", 0), ("BITCOUNT", 0)):  # Only BITPOS has bits between -1 and -3 of one byte.
        words = [b"0"] * (title == "BITPOS") + [b"-1", b"-3"]
        assert ONE_KEY[title].run(Item(b"\x0f"), 0, *words) == wanted
    with pytest.raises(RedisError, match="syntax"):
        ONE_KEY["ZREVRANGE"].run(Item(Scores({b"a": 1.0})), 0, b"0", b"1", b"BYSCORE")


@pytest.mark.parametrize("by", [b"0.1", b"9007199254740993", b"1234567890.123456789"])
def test_float_increments_are_exact(by: bytes) -> None:
    assert ONE_KEY["INCRBYFLOAT"].run(Item(), 0, by) == by
    assert ONE_KEY["HINCRBYFLOAT"].run(Item(), 0, b"field", by) == by


def test_a_pattern_scans_only_the_keys_with_its_prefix() -> None:
    for key in map(b"".join, itertools.product([*PARTS, b"resp:"], repeat=3)):
        assert all(name_of(key).startswith(store_prefix_for(key[:end], "")) for end in range(len(key) + 1))
    assert store_prefix_for("user:zoë:".encode(), "") == "user:zoë:"
    assert store_prefix_for(b"user:\xff", "") == "user:"
