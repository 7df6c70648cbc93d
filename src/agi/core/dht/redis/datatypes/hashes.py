"""Hash commands, and random sampling of members."""

from __future__ import annotations

import random
from typing import Any

from agi.core.dht.redis.datatypes.strings import summed
from agi.core.dht.redis.model.item import (
    INT_MAX,
    INT_MIN,
    Item,
    Run,
    SamplingPool,
    command,
    floating,
    integer,
    options,
    register_query,
)
from agi.core.dht.redis.model.large_collections import SAMPLING_RNG, LargeCollection, preload
from agi.core.dht.redis.resp.replies import OK, OVERFLOW, Pairs, RedisError, wrong_arity

POOL_MEMBERS_MIN = 2048
"""Below this size, random members are drawn from a copy of the collection. That covers every collection that is stored
as one value."""
PICKED_MAX = 1_000_000
"""The maximum number of members that HRANDFIELD, SRANDMEMBER or ZRANDMEMBER returns for a negative count, which allows
repeats."""


@command(-4, writes=True)
def hset(item: Item, now: int, *words: bytes) -> Any:
    if len(words) % 2:
        raise wrong_arity("hset")
    fields = item.get(dict)
    before = len(fields)
    fields.update(zip(words[::2], words[1::2], strict=True))
    item.put(fields, members=words[::2])
    return len(fields) - before


@command(-4, writes=True)
def hmset(item: Item, now: int, *words: bytes) -> Any:
    if len(words) % 2:
        raise wrong_arity("hmset")
    hset(item, now, *words)
    return OK


@command(4, writes=True)
def hsetnx(item: Item, now: int, field: bytes, value: bytes) -> Any:
    return 0 if field in item.get(dict) else hset(item, now, field, value)


def of_mapping(kind: type[dict[bytes, Any]], one: str, many: str, length: str, some: str) -> Run:
    """Registers four commands that work alike for hashes and sorted sets, such as HGET, HMGET, HLEN and HRANDFIELD.
    Returns the handler of a fifth, which removes members."""

    def pick(item: Item, now: int, *words: bytes) -> Any:
        count = integer(words[0]) if words else 1
        with_values = options(words[1:], "WITHVALUES" if kind is dict else "WITHSCORES")
        value = item.get(kind)
        found = picked(item, kind, count)
        if not words:
            return found[0] if found else None
        return Pairs((member, value[member]) for member in found) if with_values else found

    def run(item: Item, now: int, *members: bytes) -> Any:
        value = preload(item.get(kind), members)
        gone = sum(value.pop(member, None) is not None for member in members)
        if gone:
            item.put(value, members=members)
        return gone

    register_query(one, 3, kind, lambda value, member: value.get(member))
    register_query(many, -3, kind, lambda value, *members: list(map(preload(value, members).get, members)))
    register_query(length, 2, kind, len)
    command(-2, name=some)(pick)
    return run


command(-3, writes=True, name="HDEL")(of_mapping(dict, "HGET", "HMGET", "HLEN", "HRANDFIELD"))


# Copy, because later commands in a transaction may modify the hash.
register_query("HGETALL", 2, dict, lambda held: dict(held.items()))
register_query("HKEYS", 2, dict, list)
register_query("HVALS", 2, dict, lambda held: list(held.values()))
register_query("HEXISTS", 3, dict, lambda held, field: int(field in held))
register_query("HSTRLEN", 3, dict, lambda held, field: len(held.get(field, b"")))


@command(4, writes=True)
def hincrby(item: Item, now: int, field: bytes, by: bytes) -> Any:
    delta = integer(by)
    number = integer(item.get(dict).get(field, b"0"), RedisError("ERR hash value is not an integer")) + delta
    if not INT_MIN <= number <= INT_MAX:
        raise OVERFLOW
    hset(item, now, field, b"%d" % number)
    return number


@command(4, writes=True)
def hincrbyfloat(item: Item, now: int, field: bytes, by: bytes) -> Any:
    if abs(floating(by)) == float("inf"):
        raise RedisError("ERR value is NaN or Infinity")
    value = item.get(dict).get(field, b"0")
    floating(value, RedisError("ERR hash value is not a float"))
    text = summed(value, by)
    hset(item, now, field, text)
    return text


def picked(item: Item, kind: type, count: int) -> list[bytes]:
    """Samples random members of a collection: distinct ones, or with replacement if `count` is negative."""
    value = item.get(kind)
    if not INT_MIN // 2 <= count <= INT_MAX // 2:
        raise RedisError("ERR value is out of range")
    if not value:
        return []
    if -count > PICKED_MAX:
        raise RedisError(f"ERR value is out of range: a negative count must be at least -{PICKED_MAX}")

    def draw(rng: random.Random) -> list[int]:
        ranks = range(len(value))
        return rng.sample(ranks, min(count, len(value))) if count >= 0 else rng.choices(ranks, k=-count)

    if isinstance(value, LargeCollection):
        return value.sample(draw)
    if item.pool is None and len(value) > POOL_MEMBERS_MIN:
        item.pool = SamplingPool(value)
    members = list(value) if item.pool is None else item.pool.members
    return [members[rank] for rank in draw(SAMPLING_RNG)]
