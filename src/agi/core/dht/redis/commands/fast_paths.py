"""Fast paths for commands that map to a native store operation, which avoids a read and a conditional write."""

from __future__ import annotations

from typing import Any

from agi.core.dht.errors import NotACounter, VersionConflict
from agi.core.dht.parts.large import MARK as LARGE
from agi.core.dht.parts.redis_lists import MARK
from agi.core.dht.redis.engine.command_table import Handler
from agi.core.dht.redis.engine.executor import TTL_MS_MAX, Executor
from agi.core.dht.redis.model.item import INT_MAX, integer
from agi.core.dht.redis.resp.replies import OK, RedisError

NONE = object()
"""The sentinel that a fast path returns if it cannot handle these arguments or this value. The command then runs
through its general implementation."""


def _ttl_seconds(keys: Executor, word: bytes, unit_ms: int) -> float:
    """Parses a TTL and converts it to seconds. Returns 0 if it is invalid or not positive."""
    try:
        ms = integer(word) * unit_ms
    except RedisError:
        return 0
    if ms > TTL_MS_MAX:
        return TTL_MS_MAX / 1000 if keys.now_ms() + ms <= INT_MAX else 0
    return max(0, ms) / 1000


async def _get(keys: Executor, name: str, words: list[bytes]) -> Any:
    value = await keys.client.get(name)
    return NONE if value is not None and value.startswith((MARK, LARGE)) else value


async def _set(keys: Executor, name: str, words: list[bytes]) -> Any:
    value = words[0]
    more = [word.upper() for word in words[1:]]
    if value.startswith((MARK, LARGE)):
        return NONE
    ttl: float | None = None
    for unit, unit_ms in ((b"EX", 1000), (b"PX", 1)):
        if unit not in more[:-1]:
            continue
        at = more.index(unit)
        if seconds := _ttl_seconds(keys, more[at + 1], unit_ms):
            ttl = seconds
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
    seconds = _ttl_seconds(keys, words[0], 1000)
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
