"""Set commands."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agi.core.dht.redis.datatypes.hashes import picked
from agi.core.dht.redis.model.item import Item, Run, command, integer, register_query
from agi.core.dht.redis.model.large_collections import preload
from agi.core.dht.redis.resp.replies import NOT_POSITIVE, SYNTAX


def _register_update(name: str, change: Callable[[Any, tuple[bytes, ...]], None]) -> Run:
    def run(item: Item, now: int, *members: bytes) -> Any:
        value = item.get(set)
        before = len(value)
        change(value, members)
        if len(value) != before:
            item.put(value, members=members)
        return abs(len(value) - before)

    return command(-3, writes=True, name=name)(run)


_register_update("SADD", lambda held, members: held.update(members))
srem = _register_update("SREM", lambda held, members: held.difference_update(members))
register_query("SMEMBERS", 2, set, set)  # Copy, because later commands in a transaction may modify the set.
register_query("SCARD", 2, set, len)
register_query("SISMEMBER", 3, set, lambda held, member: int(member in held))


@command(-3)
def smismember(item: Item, now: int, *members: bytes) -> Any:
    value = preload(item.get(set), members)
    return [int(member in value) for member in members]


@command(-2)
def srandmember(item: Item, now: int, *words: bytes) -> Any:
    if len(words) > 1:
        raise SYNTAX
    count = integer(words[0]) if words else 1
    found = picked(item, set, count)
    if words:
        return found
    return found[0] if found else None


@command(-2, writes=True)
def spop(item: Item, now: int, *words: bytes) -> Any:
    if words and integer(words[0], NOT_POSITIVE) < 0:
        raise NOT_POSITIVE
    found = srandmember(item, now, *words)
    if found or found == b"":
        srem(item, now, *(found if words else [found]))
    return set(found) if words else found
