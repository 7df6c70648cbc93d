"""String commands."""

from __future__ import annotations

import contextlib
from decimal import Decimal, InvalidOperation, localcontext
from typing import Any

from agi.core.dht.redis.datatypes.expiry import deadline
from agi.core.dht.redis.model.item import INT_MAX, INT_MIN, Item, command, floating, integer, options, part
from agi.core.dht.redis.resp.replies import OK, OVERFLOW, SYNTAX, RedisError, error_of
from agi.core.dht.types import VALUE_BYTES_MAX

TOO_LONG = error_of(f"ERR string exceeds maximum allowed size ({VALUE_BYTES_MAX >> 20} MiB by this command)")


@command(2)
def get(item: Item, now: int) -> Any:
    return item.get(bytes) if item.value is not None else None


@command(-3, writes=True, uses_ttl=True, name="SET")
def set_(item: Item, now: int, value: bytes, *words: bytes) -> Any:
    found = options(words, "NX XX GET KEEPTTL", "EX PX EXAT PXAT")
    expires = deadline(found, now, "set")
    if {"NX", "XX"} <= found.keys() or ("KEEPTTL" in found and expires is not None):
        raise SYNTAX
    old = get(item, now) if "GET" in found else None
    if "NX" in found and item.value is not None:
        return old
    if "XX" in found and item.value is None:
        return old
    item.put(value if expires is None or expires > now else None, item.expires if "KEEPTTL" in found else expires or 0)
    return old if "GET" in found else OK


def _register_setex(name: str, unit: str) -> None:
    def run(item: Item, now: int, amount: bytes, value: bytes) -> Any:
        item.put(value, deadline({unit: amount}, now, name))
        return OK

    command(4, writes=True, uses_ttl=True, name=name)(run)


_register_setex("SETEX", "EX")
_register_setex("PSETEX", "PX")


@command(3, writes=True, uses_ttl=True)
def setnx(item: Item, now: int, value: bytes) -> Any:
    if item.value is not None:
        return 0
    item.put(value, 0)
    return 1


@command(3, writes=True, uses_ttl=True)
def getset(item: Item, now: int, value: bytes) -> Any:
    old = get(item, now)
    item.put(value, 0)
    return old


@command(2, writes=True)
def getdel(item: Item, now: int) -> Any:
    old = get(item, now)
    if old is not None:
        item.put(None)
    return old


@command(-2, writes=True, uses_ttl=True)
def getex(item: Item, now: int, *words: bytes) -> Any:
    found = options(words, "PERSIST", "EX PX EXAT PXAT")
    expires = deadline(found, now, "getex")
    if "PERSIST" in found and expires is not None:
        raise SYNTAX
    value = get(item, now)
    removes_expiry = "PERSIST" in found and item.expires
    if value is not None and (expires is not None or removes_expiry):
        item.put(value if expires is None or expires > now else None, expires or 0)
    return value


command(2, name="STRLEN")(lambda item, now: len(item.string()))


@command(3, writes=True)
def append(item: Item, now: int, more: bytes) -> Any:
    return _write_at(item, len(item.string()), more)


def _write_at(item: Item, place: int, more: bytes) -> int:
    if place + len(more) > VALUE_BYTES_MAX:
        raise TOO_LONG
    value = item.mutable_string(place + len(more))
    value[place : place + len(more)] = more
    return len(value)


@command(3, writes=True)
def incrby(item: Item, now: int, by: bytes) -> Any:
    delta = integer(by)
    number = integer(item.get(bytes) if item.value is not None else b"0") + delta
    if not INT_MIN <= number <= INT_MAX:
        raise OVERFLOW
    item.put(b"%d" % number)
    return number


@command(3, writes=True)
def decrby(item: Item, now: int, by: bytes) -> Any:
    if integer(by) == INT_MIN:
        raise RedisError("ERR decrement would overflow")
    return incrby(item, now, b"%d" % -integer(by))


command(2, writes=True, name="INCR")(lambda item, now: incrby(item, now, b"1"))
command(2, writes=True, name="DECR")(lambda item, now: incrby(item, now, b"-1"))


@command(3, writes=True)
def incrbyfloat(item: Item, now: int, by: bytes) -> Any:
    value = item.get(bytes) if item.value is not None else b"0"
    total = summed(value, by)
    item.put(total)
    return total


def summed(value: bytes, by: bytes) -> bytes:
    """Adds two numbers in decimal arithmetic, so that 0.1 + 0.2 is exactly 0.3. Raises RedisError."""
    if abs(floating(value) + floating(by)) == float("inf"):
        raise RedisError("ERR increment would produce NaN or Infinity")
    with localcontext(prec=40):
        total = Decimal(value.decode()) + Decimal(by.decode())
        with contextlib.suppress(InvalidOperation):  # The number is too large for 17 decimals.
            total = total.quantize(Decimal("1e-17"))
    text = f"{total:f}"
    text = text.rstrip("0").rstrip(".") if "." in text else text
    return b"0" if text == "-0" else text.encode()


def part_of(length: int, first: int, last: int) -> slice:
    """Converts an inclusive Redis byte range, as in GETRANGE, to a slice. Negative offsets count from the end, and an
    end before the start of the string is clamped to its first byte."""
    if first < 0 and last < 0 and first > last:
        return slice(0, 0)
    return part(length, first, max(0, last + length) if last < 0 else last)


@command(4, name="SUBSTR")
@command(4)
def getrange(item: Item, now: int, first: bytes, last: bytes) -> Any:
    begin = integer(first)
    end = integer(last)
    value = item.string()
    return bytes(value[part_of(len(value), begin, end)])


@command(4, writes=True)
def setrange(item: Item, now: int, at: bytes, more: bytes) -> Any:
    place = integer(at)
    if place < 0:
        raise RedisError("ERR offset is out of range")
    length = len(item.string())
    return _write_at(item, place, more) if more else length
