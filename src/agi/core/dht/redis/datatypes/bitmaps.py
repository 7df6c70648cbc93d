"""Bitmap commands, which operate on the bits of a string."""

from __future__ import annotations

from collections import deque
from typing import Any, NamedTuple

from agi.core.dht.redis.datatypes.strings import part_of
from agi.core.dht.redis.model.item import Item, command, integer
from agi.core.dht.redis.resp.replies import SYNTAX, RedisError, error_of
from agi.core.dht.types import VALUE_BYTES_MAX

_OFFSET = error_of("ERR bit offset is not an integer or out of range")
_BIT = error_of("ERR bit is not an integer or out of range")
_KIND = error_of("ERR Invalid bitfield type. Use something like i16 u8. Note that u64 is not supported but i64 is.")
_READ_BITS_MAX = 1 << 32
"""Redis's limit on bit offsets. The limit for writes is lower, because they cannot store a chunked string."""


def _checked(place: int, bits: int, *, writes: bool) -> int:
    """Validates the offset of a field with this many bits. Raises RedisError."""
    if place < 0 or (place + bits > 8 * VALUE_BYTES_MAX if writes else place >= _READ_BITS_MAX):
        raise _OFFSET
    return place


def _bits(value: bytes | bytearray, place: int, count: int) -> int:
    """Returns `count` bits at offset `place` as an integer. Bits past the end of the string are 0."""
    end = (place + count + 7) // 8
    whole = int.from_bytes(value[place // 8 : end].ljust(end - place // 8, b"\0"))
    return whole >> 8 * end - place - count & (1 << count) - 1


def _set_bits(value: bytearray, place: int, count: int, number: int) -> None:
    """Sets the `count` bits at offset `place` to `number`."""
    begin = place // 8
    end = (place + count + 7) // 8
    shift = 8 * end - place - count
    whole = int.from_bytes(value[begin:end]) & ~((1 << count) - 1 << shift) | number << shift
    value[begin:end] = whole.to_bytes(end - begin)


@command(4, writes=True)
def setbit(item: Item, now: int, at: bytes, bit: bytes) -> Any:
    place = _checked(integer(at, _OFFSET), 1, writes=True)
    if bit not in (b"0", b"1"):
        raise _BIT
    value = item.mutable_string(place // 8 + 1)
    old = _bits(value, place, 1)
    _set_bits(value, place, 1, int(bit))
    return old


@command(3)
def getbit(item: Item, now: int, at: bytes) -> Any:
    place = _checked(integer(at, _OFFSET), 1, writes=False)
    return _bits(item.string(), place, 1)


@command(-2)
def bitcount(item: Item, now: int, *words: bytes) -> Any:
    if len(words) not in (0, 2, 3):
        raise SYNTAX
    value = item.string()
    first, end = _range(value, words)
    return _bits(value, first, max(0, end - first)).bit_count()


def _range(value: bytes | bytearray, words: tuple[bytes, ...], *, searches: bool = False) -> tuple[int, int]:
    """Converts the arguments `START END UNIT` to a half-open range of bit offsets."""
    first, last, unit = words + (b"0", b"-1", b"BYTE")[len(words) :]
    if unit.upper() not in (b"BIT", b"BYTE"):
        raise SYNTAX
    size = 1 if unit.upper() == b"BIT" else 8
    length = 8 * len(value) // size
    begin = integer(first)
    if searches and begin < 0:  # Unlike BITCOUNT, BITPOS clamps negative offsets before it compares them.
        begin = max(0, begin + length)
    part = part_of(length, begin, integer(last))
    return size * part.start, size * part.stop


@command(-3)
def bitpos(item: Item, now: int, bit: bytes, *words: bytes) -> Any:
    if bit not in (b"0", b"1"):
        integer(bit)
        raise RedisError("ERR The bit argument must be 1 or 0.")
    if len(words) > 3:
        raise SYNTAX
    value = item.string()
    if item.value is None:
        return -1 if bit == b"1" else 0
    first, end = _range(value, words, searches=True)
    count = max(0, end - first)
    found = _bits(value, first, count)
    wanted = found if bit == b"1" else found ^ (1 << count) - 1
    if wanted:
        return end - wanted.bit_length()
    return end if bit == b"0" and len(words) < 2 and count else -1


class _Field(NamedTuple):
    """One BITFIELD operation. `number` is the value for SET, or the increment for INCRBY."""

    title: bytes
    signed: bool
    bits: int
    place: int
    number: int
    overflow: bytes


def _fields(words: tuple[bytes, ...]) -> list[_Field]:
    fields: list[_Field] = []
    overflow = b"WRAP"
    rest = deque(words)
    while rest:
        title = rest.popleft().upper()
        if title == b"OVERFLOW" and rest:
            overflow = rest.popleft().upper()
            if overflow not in (b"WRAP", b"SAT", b"FAIL"):
                raise RedisError("ERR Invalid OVERFLOW type specified")
            continue
        count = {b"GET": 2, b"SET": 3, b"INCRBY": 3}.get(title, 0)
        if not count or len(rest) < count:
            raise SYNTAX
        kind, at, *number = (rest.popleft() for _ in range(count))
        signed = kind[:1] == b"i"
        bits = integer(kind[1:], _KIND)
        if kind[:1] not in (b"i", b"u") or not 1 <= bits <= 63 + signed:
            raise _KIND
        place = integer(at.removeprefix(b"#"), _OFFSET) * (bits if at[:1] == b"#" else 1)
        _checked(place, bits, writes=title != b"GET")
        fields.append(_Field(title, signed, bits, place, integer(number[0]) if number else 0, overflow))
    return fields


def _bitfield(name: str, *, writes: bool) -> None:
    def run(item: Item, now: int, *words: bytes) -> Any:
        fields = _fields(words)
        changing = [field for field in fields if field.title != b"GET"]
        if changing and not writes:
            raise RedisError("ERR BITFIELD_RO only supports the GET subcommand")
        length = max(((field.place + field.bits + 7) // 8 for field in changing), default=0)
        value: Any = item.mutable_string(length) if changing else item.string()
        replies: list[int | None] = []
        for title, signed, bits, place, number, overflow in fields:
            old = _bits(value, place, bits)
            old -= (old >> bits - 1) << bits if signed else 0
            if title == b"GET":
                replies.append(old)
                continue
            new = number + old if title == b"INCRBY" else number
            least, most = (-(1 << bits - 1), (1 << bits - 1) - 1) if signed else (0, (1 << bits) - 1)
            if not least <= new <= most:
                if overflow == b"FAIL":
                    replies.append(None)
                    continue
                new = max(least, min(most, new)) if overflow == b"SAT" else new
            new &= (1 << bits) - 1
            _set_bits(value, place, bits, new)
            if signed:
                new -= (new >> bits - 1) << bits
            replies.append(old if title == b"SET" else new)
        return replies

    command(-2, writes=writes, name=name)(run)


_bitfield("BITFIELD", writes=True)
_bitfield("BITFIELD_RO", writes=False)
