"""Expiry (TTL) commands, and TYPE."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agi.core.dht.redis.model.item import INT_MAX, INT_MIN, Item, Until, command, integer
from agi.core.dht.redis.model.values import kind_of
from agi.core.dht.redis.resp.replies import SYNTAX, RedisError, Status, format_argument


def _invalid(name: str) -> RedisError:
    return RedisError(f"ERR invalid expire time in '{name.lower()}' command")


def deadline(found: dict[str, bytes], now: int, name: str) -> int | None:
    """Returns the expiry time in milliseconds set by the EX, PX, EXAT or PXAT option, or None. Raises RedisError."""
    given = [option for option in ("EX", "PX", "EXAT", "PXAT") if option in found]
    if not given:
        return None
    if len(given) > 1:
        raise SYNTAX
    number = integer(found[given[0]])
    number *= 1000 if given[0].startswith("EX") else 1
    at = Until(number) if given[0].endswith("AT") else now + number
    if number <= 0 or at > INT_MAX:
        raise _invalid(name)
    return at


@command(2, name="TYPE")
def type_(item: Item, now: int) -> Any:
    return Status(kind_of(item.value))


def _expire(item: Item, now: int, at: int, words: tuple[bytes, ...]) -> int:
    found = {word.upper().decode("latin-1"): word for word in words}
    for option, word in found.items():
        if option not in ("NX", "XX", "GT", "LT"):
            raise RedisError(f"ERR Unsupported option {format_argument(word)}")
    if "NX" in found and len(found) > 1:
        raise RedisError("ERR NX and XX, GT or LT options at the same time are not compatible")
    if {"GT", "LT"} <= found.keys():
        raise RedisError("ERR GT and LT options at the same time are not compatible")
    old = item.expires
    if item.value is None:
        return 0
    if "NX" in found and old:
        return 0
    if "XX" in found and not old:
        return 0
    if "GT" in found and (not old or at <= old):
        return 0
    if "LT" in found and old and at >= old:
        return 0
    if at > now:
        item.expire(at)
    else:
        item.put(None)
    return 1


def _register_expire(name: str, factor: int, since_now: bool) -> None:
    def run(item: Item, now: int, amount: bytes, *words: bytes) -> Any:
        number = integer(amount) * factor
        at = number + now if since_now else Until(number)
        if number < INT_MIN or at > INT_MAX:
            raise _invalid(name)
        return _expire(item, now, at, words)

    command(-3, writes=True, uses_ttl=True, name=name)(run)


_register_expire("EXPIRE", 1000, True)
_register_expire("PEXPIRE", 1, True)
_register_expire("EXPIREAT", 1000, False)
_register_expire("PEXPIREAT", 1, False)


@command(2, writes=True, uses_ttl=True)
def persist(item: Item, now: int) -> Any:
    if item.value is None or not item.expires:
        return 0
    item.expire(0)
    return 1


def _register_ttl_query(name: str, find: Callable[[Item, int], int]) -> None:
    """Registers TTL or EXPIRETIME, which reply in seconds, together with PTTL or PEXPIRETIME, which reply in
    milliseconds."""

    def run(item: Item, now: int) -> int:
        if item.value is None:
            return -2
        return find(item, now) if item.expires else -1

    def run_in_seconds(item: Item, now: int) -> int:
        ms = run(item, now)
        return ms if ms < 0 else (ms + 500) // 1000

    command(2, uses_ttl=True, name=f"P{name}")(run)
    command(2, uses_ttl=True, name=name)(run_in_seconds)


_register_ttl_query("TTL", lambda item, now: max(0, item.expires - now))
_register_ttl_query("EXPIRETIME", lambda item, now: int(item.expires))
