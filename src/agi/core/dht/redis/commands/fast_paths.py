"""Fast paths for commands that map to a native store operation, which avoids a read and a conditional write."""

from __future__ import annotations

from typing import Any

from agi.core.dht.errors import NotACounter, VersionConflict
from agi.core.dht.parts.large import MARK as LARGE
from agi.core.dht.parts.redis_lists import MARK
from agi.core.dht.redis.engine.command_table import Handler
from agi.core.dht.redis.engine.executor import Executor
from agi.core.dht.redis.model.item import integer
from agi.core.dht.redis.resp.replies import OK

NONE = object()
"""The sentinel that a fast path returns if it cannot handle these arguments or this value. The command then runs
through its general implementation."""
_DIGITS_MAX = 10


def _positive(word: bytes) -> int:
    return int(word) if word.isdigit() and len(word) < _DIGITS_MAX and word[:1] != b"0" else 0


async def _get(keys: Executor, name: str, words: list[bytes]) -> Any:
    value = await keys.client.get(name)
    return NONE if value is not None and value.startswith((MARK, LARGE)) else value


async def _set(keys: Executor, name: str, words: list[bytes]) -> Any:
    value, more = words[0], [word.upper() for word in words[1:]]
    if value.startswith((MARK, LARGE)):
        return NONE
    ttl: float | None = None
    for unit, parts in ((b"EX", 1), (b"PX", 1000)):
        if unit in more[:-1] and (number := _positive(more[more.index(unit) + 1])):
            at = more.index(unit)
            ttl = number / parts
            del more[at : at + 2]
            break
    if more not in ([], [b"NX"]) and not (more == [b"KEEPTTL"] and ttl is None):
        return NONE
    try:
        if more == [b"KEEPTTL"]:
            await keys.client.put(name, value, keep_ttl=True)
        else:
            await keys.client.put(name, value, ttl, if_absent=bool(more))
    except VersionConflict:
        return None
    return OK


async def _setex(keys: Executor, name: str, words: list[bytes]) -> Any:
    return await _set(keys, name, [words[1], b"EX", words[0]])


async def _add(keys: Executor, name: str, delta: int) -> Any:
    try:
        return await keys.client.incr(name, delta)
    except NotACounter:
        return NONE  # The general path reports the error.


async def _incrby(keys: Executor, name: str, words: list[bytes]) -> Any:
    return await _add(keys, name, integer(words[0]) if words else 1)


async def _decr(keys: Executor, name: str, words: list[bytes]) -> Any:
    return await _add(keys, name, -1)


async def _expire(keys: Executor, name: str, words: list[bytes]) -> Any:
    seconds = _positive(words[0])
    return int(await keys.client.touch(name, seconds)) if seconds and len(words) == 1 else NONE


FAST_PATHS: dict[str, Handler] = {
    "GET": _get,
    "SET": _set,
    "SETEX": _setex,
    "INCR": _incrby,
    "INCRBY": _incrby,
    "DECR": _decr,
    "EXPIRE": _expire,
}
