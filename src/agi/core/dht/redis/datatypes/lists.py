"""List commands. A long list is chunked, so they access it only through slices (redis/model/chunked_list.py)."""

from __future__ import annotations

from typing import Any

from agi.core.dht.redis.model.chunked_list import Sequence
from agi.core.dht.redis.model.item import Item, command, integer, options, part, register_query
from agi.core.dht.redis.resp.replies import NO_KEY, NO_LIST, NOT_POSITIVE, OK, SYNTAX, RedisError, wrong_arity

INITIAL_SEARCH_MEMBERS = 64
"""How many members a search reads first. It then reads eight times as many, until it has found enough."""


def _register_push(name: str) -> None:
    left = name[0] == "L"
    only_if_there = name[-1] == "X"

    def run(item: Item, now: int, *words: bytes) -> Any:
        value = item.get(list)
        if only_if_there and not value:
            return 0
        value[0 if left else len(value) : 0 if left else len(value)] = reversed(words) if left else words
        item.put(value)
        return len(value)

    command(-3, writes=True, name=name)(run)


for _name in ("LPUSH", "RPUSH", "LPUSHX", "RPUSHX"):
    _register_push(_name)


def _register_pop(name: str) -> None:
    left = name[0] == "L"

    def run(item: Item, now: int, *words: bytes) -> Any:
        if len(words) > 1:
            raise wrong_arity(name)
        count = integer(words[0], NOT_POSITIVE) if words else 1
        if count < 0:
            raise NOT_POSITIVE
        value = item.get(list)
        if not value:
            return NO_LIST if words else None
        places = slice(0, count) if left else slice(max(0, len(value) - count), len(value))
        taken: list[bytes] = value[places]
        if taken:
            value[places] = ()
            item.put(value)
        if not left:
            taken.reverse()
        return taken if words else taken[0]

    command(-2, writes=True, name=name)(run)


_register_pop("LPOP")
_register_pop("RPOP")


register_query("LLEN", 2, list, len)


@command(4)
def lrange(item: Item, now: int, first: bytes, last: bytes) -> Any:
    begin = integer(first)
    end = integer(last)
    value = item.get(list)
    return value[part(len(value), begin, end)]


@command(3)
def lindex(item: Item, now: int, at: bytes) -> Any:
    value = item.get(list)
    if not value:
        return None
    place = integer(at)
    return value[place : place + 1 or None][0] if -len(value) <= place < len(value) else None


@command(4, writes=True)
def lset(item: Item, now: int, at: bytes, value: bytes) -> Any:
    stored = item.get(list)
    if not stored:
        raise NO_KEY
    place = integer(at)
    if not -len(stored) <= place < len(stored):
        raise RedisError("ERR index out of range")
    stored[place : place + 1 or None] = [value]
    item.put(stored)
    return OK


def _find(stored: Any, value: bytes, count: int, *, backwards: bool = False, within: int = 0) -> list[int]:
    """Returns the indexes of the first `count` occurrences of a value among the first `within` members, where 0 means
    all. Like Redis, it stops early, so that draining a list with LREM is not quadratic."""
    length = len(stored)
    within = min(within or length, length)
    size = INITIAL_SEARCH_MEMBERS if count else within
    while True:
        size = min(size, within)
        members = stored[length - size :][::-1] if backwards else stored[:size]
        found = [place for place, other in enumerate(members) if other == value][: count or None]
        if size == within or len(found) == count:
            return [length - 1 - place for place in found] if backwards else found
        size *= 8


@command(5, writes=True)
def linsert(item: Item, now: int, where: bytes, pivot: bytes, value: bytes) -> Any:
    if where.upper() not in (b"BEFORE", b"AFTER"):
        raise SYNTAX
    stored = item.get(list)
    if not (found := _find(stored, pivot, 1)):
        return -1 if stored else 0
    place = found[0] + (where.upper() == b"AFTER")
    stored[place:place] = [value]
    item.put(stored)
    return len(stored)


@command(4, writes=True)
def lrem(item: Item, now: int, count: bytes, value: bytes) -> Any:
    most = integer(count)
    stored = item.get(list)
    gone = sorted(_find(stored, value, abs(most), backwards=most < 0))
    if gone:
        if isinstance(stored, Sequence):
            stored.remove(gone)
        else:
            stored[gone[0] : gone[-1] + 1] = [other for other in stored[gone[0] : gone[-1]] if other != value]
        item.put(stored)
    return len(gone)


@command(4, writes=True)
def ltrim(item: Item, now: int, first: bytes, last: bytes) -> Any:
    begin = integer(first)
    end = integer(last)
    value = item.get(list)
    left = part(len(value), begin, end)
    if left.stop - left.start < len(value):
        value[left.stop :] = ()
        value[: left.start] = ()
        item.put(value)
    return OK


@command(-3)
def lpos(item: Item, now: int, value: bytes, *words: bytes) -> Any:
    found = options(words, "", "RANK COUNT MAXLEN")
    rank, count, most = (integer(found.get(name, b"%d" % usual)) for name, usual in _LPOS)
    if rank == 0:
        raise RedisError(
            "ERR RANK can't be zero: use 1 to start from the first match, 2 from the second ... or use negative to "
            "start from the end of the list"
        )
    if count < 0 or most < 0:
        raise RedisError(f"ERR {'COUNT' if count < 0 else 'MAXLEN'} can't be negative")
    skipped = abs(rank) - 1
    places = _find(item.get(list), value, count and skipped + count, backwards=rank < 0, within=most)[skipped:]
    if "COUNT" in found:
        return places
    return places[0] if places else None


_LPOS = (("RANK", 1), ("COUNT", 1), ("MAXLEN", 0))
