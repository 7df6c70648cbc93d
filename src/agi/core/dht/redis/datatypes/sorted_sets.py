"""Sorted set commands."""

from __future__ import annotations

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Collection
from operator import itemgetter
from typing import Any, TypeAlias

from agi.core.dht.redis.datatypes.hashes import of_mapping
from agi.core.dht.redis.model.item import Item, command, floating, integer, options, part
from agi.core.dht.redis.model.large_collections import LargeScores, preload
from agi.core.dht.redis.model.values import Scores
from agi.core.dht.redis.resp.replies import NO_LIST, NOT_POSITIVE, SYNTAX, Pairs, RedisError

Entry: TypeAlias = tuple[float, bytes]
RERANKED_MAX = 64
"""A write of at most this many members updates the cached order of a small sorted set. A larger one discards it."""


def ranked(value: dict[bytes, float]) -> list[Entry]:
    return sorted((score, member) for member, score in value.items())


class _SortedList:
    """The entries of a small sorted set, with the same access by rank as `LargeScores`."""

    def __init__(self, entries: list[Entry]) -> None:
        self._entries = entries

    def __len__(self) -> int:
        return len(self._entries)

    def rank(self, score: float, member: bytes | None) -> int:
        if member is None:
            return bisect_right(self._entries, score, key=itemgetter(0))
        return bisect_left(self._entries, (score, member))

    def between(self, begin: int, end: int) -> list[Entry]:
        return self._entries[begin:end]


Order: TypeAlias = _SortedList | LargeScores


def _order(item: Item) -> Order:
    value = item.get(Scores)
    if isinstance(value, LargeScores):
        return value
    if item.ranked is None:
        item.ranked = ranked(value)
    return _SortedList(item.ranked)


def _keeping_order(item: Item, members: Collection[bytes], write: Callable[[], Any]) -> Any:
    """Runs a write that changes only these members, and updates the cached order instead of sorting again."""
    order = item.ranked
    item.ranked = None
    value = item.value
    if order is None or len(members) > RERANKED_MAX or type(value) is not Scores:
        return write()
    for member in value.keys() & members:
        del order[bisect_left(order, (value[member], member))]
    reply = write()
    for member in value.keys() & members:
        insort(order, (value[member], member))
    item.ranked = order
    return reply


def _entries(order: Order, ranks: range) -> list[Entry]:
    """Returns the entries at consecutive ranks, which may descend."""
    if not ranks:
        return []
    return order.between(min(ranks[0], ranks[-1]), max(ranks[0], ranks[-1]) + 1)[:: ranks.step]


def entries_reply(found: list[Entry], scores: bool) -> Any:
    return Pairs((member, score) for score, member in found) if scores else [member for _, member in found]


@command(-4, writes=True)
def zadd(item: Item, now: int, *words: bytes) -> Any:
    at = 0
    found = set()
    while at < len(words) and words[at].upper() in (b"NX", b"XX", b"GT", b"LT", b"CH", b"INCR"):
        found.add(words[at].upper())
        at += 1
    pairs = words[at:]
    if not pairs or len(pairs) % 2:
        raise SYNTAX
    if {b"NX", b"XX"} <= found:
        raise RedisError("ERR XX and NX options at the same time are not compatible")
    if len(found & {b"NX", b"GT", b"LT"}) > 1:
        raise RedisError("ERR GT, LT, and/or NX options at the same time are not compatible")
    if b"INCR" in found and len(pairs) > 2:
        raise RedisError("ERR INCR option supports a single increment-element pair")
    given = [(floating(score), member) for score, member in zip(pairs[::2], pairs[1::2], strict=True)]
    return _keeping_order(item, pairs[1::2], lambda: _add(item, given, found))


def _add(item: Item, given: list[Entry], found: set[bytes]) -> Any:
    value: Scores = preload(item.get(Scores), (member for _, member in given))
    added = 0
    changed = 0
    result = None
    for score, member in given:
        old = value.get(member)
        if b"XX" in found if old is None else b"NX" in found:
            continue
        new = score + old if b"INCR" in found and old is not None else score
        if new != new:
            raise RedisError("ERR resulting score is not a number (NaN)")
        if old is not None:
            if b"GT" in found and new <= old:
                continue
            if b"LT" in found and new >= old:
                continue
        added = added + (old is None)
        changed = changed + (old is not None and old != new)
        result = new
        value[member] = new
    if added or changed:
        item.put(value, members=(member for _, member in given))
    if b"INCR" in found:
        return result
    return added + changed if b"CH" in found else added


@command(4, writes=True)
def zincrby(item: Item, now: int, by: bytes, member: bytes) -> Any:
    return zadd(item, now, b"INCR", by, member)


_remove = of_mapping(Scores, "ZSCORE", "ZMSCORE", "ZCARD", "ZRANDMEMBER")


@command(-3, writes=True)
def zrem(item: Item, now: int, *members: bytes) -> Any:
    return _keeping_order(item, members, lambda: _remove(item, now, *members))


def _register_rank(name: str, last_first: bool) -> None:
    def run(item: Item, now: int, member: bytes, *words: bytes) -> Any:
        with_score = options(words, "WITHSCORE")
        value = item.get(Scores)
        if (score := value.get(member)) is None:
            return NO_LIST if with_score else None
        place = _order(item).rank(score, member)
        place = len(value) - 1 - place if last_first else place
        return [place, score] if with_score else place

    command(-3, name=name)(run)


_register_rank("ZRANK", False)
_register_rank("ZREVRANK", True)


def _by_score(item: Item, low: bytes, high: bytes) -> tuple[Order, range]:
    """Finds the ranks in a score range. A leading `(` makes a bound exclusive."""
    error = RedisError("ERR min or max is not a float")
    least = floating(low.removeprefix(b"("), error)
    most = floating(high.removeprefix(b"("), error)
    order = _order(item)
    begin = order.rank(least, None if low[:1] == b"(" else b"")
    return order, range(begin, order.rank(most, b"" if high[:1] == b"(" else None))


def _by_name(item: Item, low: bytes, high: bytes) -> tuple[Order, range]:
    """Finds the ranks in a lexicographic range of members. `-` and `+` mean unbounded."""
    for word in (low, high):
        if word not in (b"-", b"+") and word[:1] not in (b"[", b"("):
            raise RedisError("ERR min or max not valid string range item")
    order = _order(item)
    if not order:
        return order, range(0)
    ((score, _),) = order.between(0, 1)
    if order.rank(score, None) < len(order):  # Redis leaves the result unspecified if the scores differ.
        found = list(filter(_between_names(low, high), order.between(0, len(order))))
        return _SortedList(found), range(len(found))

    def rank(word: bytes, bracket_after: bytes) -> int:
        if word in (b"-", b"+"):
            return 0 if word == b"-" else len(order)
        return order.rank(score, word[1:] + (b"\0" if word[:1] == bracket_after else b""))

    return order, range(rank(low, b"("), rank(high, b"["))


def _between_names(low: bytes, high: bytes) -> Callable[[Entry], bool]:
    def above(member: bytes) -> bool:
        if low in (b"-", b"+"):
            return low == b"-"
        return member >= low[1:] if low[:1] == b"[" else member > low[1:]

    def below(member: bytes) -> bool:
        if high in (b"-", b"+"):
            return high == b"+"
        return member <= high[1:] if high[:1] == b"[" else member < high[1:]

    return lambda entry: above(entry[1]) and below(entry[1])


def _limit(words: tuple[bytes, ...]) -> tuple[tuple[bytes, ...], tuple[int, int] | None]:
    """Extracts `LIMIT offset count`. Returns the remaining options, and (offset, count) or None."""
    at = next((place for place, word in enumerate(words) if word.upper() == b"LIMIT"), None)
    if at is None:
        return words, None
    if len(words) < at + 3:
        raise SYNTAX
    return words[:at] + words[at + 3 :], (integer(words[at + 1]), integer(words[at + 2]))


def select_range(item: Item, first: bytes, last: bytes, words: tuple[bytes, ...]) -> tuple[list[Entry], bool]:
    """Returns the entries selected by ZRANGE-style arguments, and whether WITHSCORES was given."""
    words, limit = _limit(words)
    found = options(words, "BYSCORE BYLEX REV WITHSCORES")
    by_score = "BYSCORE" in found
    by_name = "BYLEX" in found
    backwards = "REV" in found
    if by_score and by_name:
        raise SYNTAX
    if limit and not (by_score or by_name):
        if limit[1] != -1:
            raise RedisError("ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX")
        limit = None  # Redis takes a count of -1 for no LIMIT, and ignores the offset.
    if by_name and "WITHSCORES" in found:
        raise RedisError("ERR syntax error, WITHSCORES not supported in combination with BYLEX")
    low, high = (last, first) if backwards else (first, last)
    if by_score or by_name:
        order, ranks = (_by_score if by_score else _by_name)(item, low, high)
    else:
        begin = integer(first)
        end = integer(last)
        order = _order(item)
        ranks = range(len(order))
    if backwards:
        ranks = ranks[::-1]
    if not (by_score or by_name):
        ranks = ranks[part(len(ranks), begin, end)]
    if limit:
        skip, count = limit
        if skip < 0:
            ranks = range(0)
        elif count < 0:
            ranks = ranks[skip:]
        else:
            ranks = ranks[skip : skip + count]
    return _entries(order, ranks), "WITHSCORES" in found


def _range(name: str, *more: bytes) -> None:
    def run(item: Item, now: int, first: bytes, last: bytes, *words: bytes) -> Any:
        if name != "ZRANGE" and {word.upper() for word in words} & {b"BYSCORE", b"BYLEX", b"REV"}:
            raise SYNTAX
        return entries_reply(*select_range(item, first, last, more + words))

    command(-4, name=name)(run)


_range("ZRANGE")
_range("ZREVRANGE", b"REV")
_range("ZRANGEBYSCORE", b"BYSCORE")
_range("ZREVRANGEBYSCORE", b"BYSCORE", b"REV")
_range("ZRANGEBYLEX", b"BYLEX")
_range("ZREVRANGEBYLEX", b"BYLEX", b"REV")


def _register_remove_range(name: str, *more: bytes) -> None:
    def run(item: Item, now: int, first: bytes, last: bytes) -> Any:
        gone, _ = select_range(item, first, last, more)
        return zrem(item, now, *(member for _, member in gone))

    command(4, writes=True, name=name)(run)


_register_remove_range("ZREMRANGEBYRANK")
_register_remove_range("ZREMRANGEBYSCORE", b"BYSCORE")
_register_remove_range("ZREMRANGEBYLEX", b"BYLEX")


command(4, name="ZCOUNT")(lambda item, now, low, high: len(_by_score(item, low, high)[1]))
command(4, name="ZLEXCOUNT")(lambda item, now, low, high: len(_by_name(item, low, high)[1]))


def _register_pop(name: str, last_first: bool) -> None:
    def run(item: Item, now: int, *words: bytes) -> Any:
        if len(words) > 1:
            raise SYNTAX
        count = integer(words[0], NOT_POSITIVE) if words else 1
        if count < 0:
            raise NOT_POSITIVE
        order = _order(item)
        taken = _entries(order, range(len(order))[:: -1 if last_first else 1][:count])
        zrem(item, now, *(member for _, member in taken))
        return entries_reply(taken, True) if words else [word for score, member in taken for word in (member, score)]

    command(-2, writes=True, name=name)(run)


_register_pop("ZPOPMIN", False)
_register_pop("ZPOPMAX", True)
