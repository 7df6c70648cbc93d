"""SORT and SORT_RO. Text is compared by its bytes, as Redis does in the C locale."""

from __future__ import annotations

import contextlib
import re
import sys
from dataclasses import dataclass, field
from typing import Any

from agi.core.dht.redis.datatypes.single_key_table import ONE_KEY
from agi.core.dht.redis.model.budget import spend
from agi.core.dht.redis.model.chunked_list import ChunksMissing
from agi.core.dht.redis.model.item import Item, floating, integer
from agi.core.dht.redis.model.keyset import LoadedKeys, multi_key_command
from agi.core.dht.redis.model.values import kind_of, name_of
from agi.core.dht.redis.resp.replies import SYNTAX, WRONG_TYPE, RedisError, error_of, memory_of

_INVALID_SCORE = error_of("ERR One or more scores can't be converted into double")
_HEXADECIMAL = re.compile(rb"[+-]?0x[0-9a-f]*\.?[0-9a-f]*(p[+-]?[0-9]+)?", re.IGNORECASE)


@dataclass
class _Options:
    """The options of SORT. A BY pattern without `*` turns sorting off."""

    is_descending: bool = False
    is_alpha: bool = False
    should_sort: bool = True
    offset: int = 0
    count: int = -1
    by: bytes = b"#"
    get_patterns: list[bytes] = field(default_factory=list)
    store: bytes | None = None


def _parse(words: tuple[bytes, ...], *, may_store: bool) -> _Options:
    found = _Options()
    left = list(reversed(words))
    while left:
        match left.pop().upper():
            case b"ASC" | b"DESC" as order:
                found.is_descending = order == b"DESC"
            case b"ALPHA":
                found.is_alpha = True
            case b"LIMIT" if len(left) > 1:
                found.offset = max(0, integer(left.pop()))
                found.count = integer(left.pop())
            case b"BY" if left:
                found.by = left.pop()
                found.should_sort &= b"*" in found.by
            case b"GET" if left:
                found.get_patterns.append(left.pop())
            case b"STORE" if left and may_store:
                found.store = left.pop()
            case _:
                raise SYNTAX
    return found


def _look_up(loaded: LoadedKeys, pattern: bytes, members: list[bytes]) -> list[bytes | None]:
    """Returns what a pattern refers to for each member: the member itself for `#`, a string for `key*`, and a hash's
    field for `key*->field`. Raises KeysMissing or ChunksMissing for all members at once."""
    if pattern == b"#":
        return list(members)
    before, star, rest = pattern.partition(b"*")
    after, _, hash_field = rest.partition(b"->")
    keys = {}
    spend(len(members))
    for member in members if star else ():
        with contextlib.suppress(RedisError):  # A key that is too long cannot exist.
            key = before + member + (after if hash_field else rest)
            name_of(key, loaded.prefix)
            keys[member] = key
    found = {}
    missing = []
    for member, item in zip(keys, loaded.of(*keys.values()), strict=True):
        try:
            if kind_of(item.value) == ("hash" if hash_field else "string"):
                found[member] = item.get(dict).get(hash_field) if hash_field else item.get(bytes)
        except ChunksMissing as error:
            missing += error.ids
    if missing:
        raise ChunksMissing(missing)
    return [found.get(member) for member in members]


def _score(text: bytes | None) -> float:
    """Parses a number as C's `strtod` does, which Redis uses here. An absent or empty string is 0."""
    if not (text := (text or b"").partition(b"\0")[0]):
        return 0.0
    text = text.lstrip()
    if not _HEXADECIMAL.fullmatch(text):
        return floating(text, _INVALID_SCORE)
    try:
        return float.fromhex(text.decode())
    except (ValueError, OverflowError):
        raise _INVALID_SCORE from None


def _range(source: Item, now: int, begin: int, end: int, *, is_descending: bool = False) -> list[bytes]:
    """Returns the members of a list or sorted set from one position up to another, in its own order or the reverse."""
    size = 0 if source.value is None else len(source.value)
    end = min(end, size)
    if begin >= end:
        return []
    first, last = (size - end, size - begin - 1) if is_descending else (begin, end - 1)
    read = ONE_KEY["LRANGE" if kind_of(source.value) == "list" else "ZRANGE"]
    members: list[bytes] = read.run(source, now, b"%d" % first, b"%d" % last)
    return members[::-1] if is_descending else members


def _ordered_members(loaded: LoadedKeys, source: Item, wanted: _Options) -> list[bytes]:
    """Returns the members within LIMIT, in order."""
    begin = wanted.offset
    end = sys.maxsize if wanted.count < 0 else wanted.offset + wanted.count
    is_set = kind_of(source.value) == "set"
    if not wanted.should_sort and not is_set:
        return _range(source, loaded.now, begin, end, is_descending=wanted.is_descending)
    spend(0 if source.value is None else len(source.value))
    members = sorted(source.get(set)) if is_set else _range(source, loaded.now, 0, sys.maxsize)
    ranks: list[Any] = members  # A set has no order of its own.
    if wanted.should_sort:
        weights = _look_up(loaded, wanted.by, members)
        if wanted.is_alpha:
            ranks = [(weight is not None, weight or b"") for weight in weights]
        else:
            ranks = list(zip(map(_score, weights), members, strict=True))
    places = sorted(range(len(members)), key=ranks.__getitem__, reverse=wanted.is_descending)
    return [members[place] for place in places[begin:end]]


def _sort(loaded: LoadedKeys, key: bytes, wanted: _Options) -> Any:
    (source,) = loaded.of(key)
    if kind_of(source.value) not in ("none", "list", "set", "zset"):
        raise WRONG_TYPE
    members = _ordered_members(loaded, source, wanted)
    columns = loaded.bounded(_look_up(loaded, pattern, members) for pattern in wanted.get_patterns or [b"#"])
    found = [value for row in zip(*columns, strict=True) for value in row]
    if wanted.store is None:
        return found
    (target,) = loaded.of(wanted.store)
    size = memory_of(found)
    if wanted.get_patterns:  # Many members may refer to one large value, and each gets a copy.
        loaded.check_memory(size)
    loaded.memory += size
    if found or target.value is not None:
        target.put([value or b"" for value in found], 0)
    return len(found)


@multi_key_command(-2, 1, 1, 1)
def sort(loaded: LoadedKeys, key: bytes, *words: bytes) -> Any:
    return _sort(loaded, key, _parse(words, may_store=True))


@multi_key_command(-2, 1, 1, 1, writes=False)
def sort_ro(loaded: LoadedKeys, key: bytes, *words: bytes) -> Any:
    return _sort(loaded, key, _parse(words, may_store=False))
