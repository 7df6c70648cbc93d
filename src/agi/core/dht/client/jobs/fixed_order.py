"""Encodes equal `Json` and `MessagePack` values alike, whatever the order of their sets and dicts (J16)."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Mapping, Set
from contextlib import suppress
from typing import Any

import msgspec

from agi.core.dht.client.codecs import plain_encoder
from agi.core.dht.errors import UNREADABLE, InvalidValue

_SCALARS = frozenset((str, bytes, int, float, bool, type(None)))
_encode_sorted = msgspec.msgpack.Encoder(order="deterministic").encode
_decode = msgspec.msgpack.Decoder().decode


def in_fixed_order(codec: object, value: object) -> bytes | None:
    """Returns bytes that serve only for a comparison, or None if the codec is of another kind."""
    if (encode := plain_encoder(codec)) is None:
        return None
    with suppress(TypeError, OverflowError, *UNREADABLE):
        # A value that survives the round trip has no sets, and msgspec sorts its dicts much faster.
        if _decode(encoded := _encode_sorted(value)) == value:
            return b"\xc1\xc1" + encoded
    try:
        return _encoded(value, encode)
    except (InvalidValue, RecursionError):
        return None


def _encoded(value: Any, encode: Callable[[Any], bytes]) -> bytes:
    if type(value) in _SCALARS:
        return encode(value)
    if isinstance(value, list | tuple):
        if _SCALARS.issuperset(map(type, value)):
            return encode(value)
        return _joined("list", [_encoded(each, encode) for each in value])
    if isinstance(value, Set):
        return _joined("set", sorted(_encoded(each, encode) for each in value))
    if (fields := _fields_of(value)) is None:
        return encode(value)
    stored = ((name, each) for name, each in fields.items() if each is not msgspec.UNSET)
    pairs = (_joined("pair", [_encoded(name, encode), _encoded(each, encode)]) for name, each in stored)
    return _joined("dict", sorted(pairs))


def _joined(kind: str, parts: list[bytes]) -> bytes:
    return b"\xc1" + msgspec.msgpack.encode((kind, parts))  # Neither format has that first byte.


def _fields_of(value: Any) -> Mapping[Any, Any] | None:
    """Returns the content of a value that is encoded as a map."""
    if isinstance(value, Mapping):
        return value
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value) | {None: value.__struct_config__.tag}
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name, None) for field in dataclasses.fields(value)}
    if hasattr(value, "__attrs_attrs__"):
        names = [*(field.name for field in value.__attrs_attrs__), *getattr(value, "__dict__", ())]
        return {name: getattr(value, name, None) for name in names if not name.startswith("_")}  # As msgspec does.
    if hasattr(value, "model_dump"):
        return {None: value.model_dump()}  # It keeps sets, and a root model need not be a map.
    return None
