"""The `cjson` and `cmsgpack` libraries for Lua scripts.

Lua strings are arbitrary bytes, which both libraries pass through unchanged, as in Redis. A table's keys determine
whether it is an array or an object, and the two libraries use different rules for that.
"""

from __future__ import annotations

import json
import re
import struct
from collections.abc import Callable
from functools import cache
from typing import Any

from agi.core.dht.redis.resp.replies import RedisError

MakeTable = Callable[[Any], Any]
"""Builds a Lua table from a list or a dict."""

NULL = object()
"""Represents JSON null, because a Lua table cannot hold nil."""


@cache
def _table_class() -> type:
    from lupa import lua51  # type: ignore[import-untyped]  # an optional dependency

    return type(lua51.LuaRuntime().table())


def is_table(value: object) -> bool:
    return isinstance(value, _table_class())


# --- JSON

_SPECIAL = re.compile(rb'["\\/\x00-\x1f\x7f]')
_SHORT = dict(zip(b'"\\/\b\t\n\f\r', b'"\\/btnfr', strict=True))


def _escaped(found: re.Match[bytes]) -> bytes:
    (sign,) = found.group()
    return b"\\%c" % _SHORT[sign] if sign in _SHORT else b"\\u%04x" % sign


class Cjson:
    """The `cjson` library for Lua scripts, which encodes and decodes JSON. Each of its options, such as
    `encode_max_depth`, is a function that scripts can call."""

    def __init__(self, table: MakeTable) -> None:
        self._table = table
        self.settings: dict[str, list[Any]] = {
            "encode_sparse_array": [False, 2, 10],
            "encode_max_depth": [1000],
            "decode_max_depth": [1000],
            "encode_number_precision": [14],
            "encode_keep_buffer": [True],
            "encode_invalid_numbers": [False],
            "decode_invalid_numbers": [True],
        }

    def configure(self, name: str, *values: Any) -> Any:
        """Sets a `cjson` option such as `encode_max_depth` to the given values, if any, and returns its current
        values."""
        setting = self.settings[name]
        for place, value in enumerate(values[: len(setting)]):
            if value is not None:
                setting[place] = value
        return tuple(setting)

    def encode(self, value: Any, depth: int = 0) -> bytes:
        if is_table(value):
            if depth >= self.settings["encode_max_depth"][0]:
                raise RedisError(f"ERR Cannot serialise, excessive depth ({depth + 1})")
            pairs = dict(value.items())
            if length := self._length(pairs):
                return b"[%b]" % b",".join(self.encode(pairs.get(at), depth + 1) for at in range(1, length + 1))
            return b"{%b}" % b",".join(
                b"%b:%b" % (self._name(name), self.encode(each, depth + 1)) for name, each in pairs.items()
            )
        if isinstance(value, bytes):
            return b'"%b"' % _SPECIAL.sub(_escaped, value)
        if value is None or value is NULL:
            return b"null"
        if isinstance(value, bool):
            return b"true" if value else b"false"
        if isinstance(value, int | float):
            return self._number(value)
        raise RedisError("ERR Cannot serialise function: type not supported")

    def _length(self, pairs: dict[Any, Any]) -> int:
        """Returns a table's array length including gaps, or 0 if it must be encoded as an object."""
        if not all(type(name) is int and name > 0 for name in pairs):
            return 0
        length = max(pairs, default=0)
        as_object, ratio, safe = self.settings["encode_sparse_array"]
        if ratio and length > len(pairs) * ratio and length > safe:
            if not as_object:
                raise RedisError("ERR Cannot serialise table: excessively sparse array")
            return 0
        return length

    def _name(self, name: Any) -> bytes:
        if isinstance(name, bytes):
            return self.encode(name)
        if isinstance(name, int | float) and not isinstance(name, bool):
            return b'"%b"' % self._number(name)
        raise RedisError("ERR Cannot serialise table: table key must be a number or string")

    def _number(self, number: float) -> bytes:
        if number - number != 0 and not self.settings["encode_invalid_numbers"][0]:
            raise RedisError("ERR Cannot serialise number: must not be NaN or Inf")
        return b"%.*g" % (int(self.settings["encode_number_precision"][0]), number)

    def decode(self, text: Any) -> Any:
        given = text if isinstance(text, bytes) else self._number(text)
        return self._from(json.loads(given.decode("utf-8", "surrogateescape"), parse_int=float, strict=False), 1)

    def _from(self, value: Any, depth: int) -> Any:
        if isinstance(value, str):
            return value.encode("utf-8", "surrogateescape")
        if isinstance(value, dict | list) and depth > self.settings["decode_max_depth"][0]:
            raise RedisError(f"ERR Found too many nested data structures ({depth})")
        if isinstance(value, dict):
            return self._table({self._from(name, 0): self._from(each, depth + 1) for name, each in value.items()})
        if isinstance(value, list):
            return self._table([self._from(each, depth + 1) for each in value])
        return NULL if value is None else value


# --- MessagePack

DEPTH_MAX = 16
"""Tables nested deeper than this are encoded as nil, as in Redis."""


_TEXT = (0xA0, 31, ((0xD9, "B"), (0xDA, "H"), (0xDB, "I")))
_ARRAY = (0x90, 15, ((0xDC, "H"), (0xDD, "I")))
_MAP = (0x80, 15, ((0xDE, "H"), (0xDF, "I")))
"""The MessagePack header format of a map, like those above for strings and arrays: the type byte of the short form, the
maximum length of the short form, and the (type byte, `struct` format of the length) of each longer form."""
_ABOVE = ((0xCC, "B"), (0xCD, "H"), (0xCE, "I"), (0xCF, "Q"))
_BELOW = ((0xD0, "b"), (0xD1, "h"), (0xD2, "i"), (0xD3, "q"))


def _number(number: int, forms: tuple[tuple[int, str], ...]) -> bytes:
    """Encodes an integer for MessagePack with the first of `forms` that can hold it. Each form is a type byte and a
    `struct` format."""
    for sign, form in forms:
        try:
            return bytes((sign,)) + struct.pack(f">{form}", number)
        except struct.error:
            continue
    raise RedisError("ERR the value is too large for cmsgpack")


def _head(size: int, kind: tuple[int, int, tuple[tuple[int, str], ...]]) -> bytes:
    first, most, forms = kind
    return bytes((first | size,)) if size <= most else _number(size, forms)


def pack(value: Any, depth: int = 0) -> bytes:
    if isinstance(value, bytes):
        return _head(len(value), _TEXT) + value
    if isinstance(value, bool):
        return b"\xc3" if value else b"\xc2"
    if isinstance(value, int):
        if -32 <= value < 128:
            return bytes((value & 0xFF,))
        return _number(value, _ABOVE if value > 0 else _BELOW)
    if isinstance(value, float):
        try:
            short = struct.pack(">f", value)
        except OverflowError:
            short = b""
        is_same = short and (struct.unpack(">f", short)[0] == value)
        return b"\xca" + short if is_same else b"\xcb" + struct.pack(">d", value)
    if not is_table(value) or depth >= DEPTH_MAX:
        return b"\xc0"
    pairs = dict(value.items())
    if all(type(name) is int and name > 0 for name in pairs) and max(pairs, default=0) == len(pairs):
        items = [pack(pairs[at], depth + 1) for at in range(1, len(pairs) + 1)]
        return _head(len(pairs), _ARRAY) + b"".join(items)
    items = [pack(each, depth + 1) for pair in pairs.items() for each in pair]
    return _head(len(pairs), _MAP) + b"".join(items)


_FIXED = {0xC0: None, 0xC2: False, 0xC3: True}
_NUMBERS = {0xCA: "f", 0xCB: "d", **dict(_ABOVE), **dict(_BELOW)}
_SIZES = dict(_TEXT[2] + _ARRAY[2] + _MAP[2])


class Unpacker:
    """Decodes MessagePack values, starting at offset `at`. Raises RedisError."""

    def __init__(self, data: bytes, at: int, table: MakeTable) -> None:
        self._data = data
        self.at = at
        self._table = table

    def _take(self, size: int) -> bytes:
        taken = self._data[self.at : self.at + size]
        if len(taken) < size:
            raise RedisError("ERR Missing bytes in input.")
        self.at += size
        return taken

    def _number(self, form: str) -> Any:
        return struct.unpack(f">{form}", self._take(struct.calcsize(f">{form}")))[0]

    def next(self) -> Any:
        (sign,) = self._take(1)
        if sign < 0x80 or sign >= 0xE0:
            return sign if sign < 0x80 else sign - 256
        if sign in _FIXED:
            return _FIXED[sign]
        if sign in _NUMBERS:
            return float(self._number(_NUMBERS[sign]))
        if sign in _SIZES:
            size = self._number(_SIZES[sign])
        elif sign < 0xC0:
            size = sign & (31 if sign >= 0xA0 else 15)
        else:
            raise RedisError("ERR Bad data format in input.")
        if 0xA0 <= sign < 0xC0 or 0xD9 <= sign <= 0xDB:
            return self._take(size)
        if 0x90 <= sign < 0xA0 or sign in (0xDC, 0xDD):
            return self._table([self.next() for _ in range(size)])
        return self._table({self.next(): self.next() for _ in range(size)})
