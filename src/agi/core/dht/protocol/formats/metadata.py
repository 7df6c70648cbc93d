"""The metadata of collection items: its value types, and their MessagePack and JSON encodings.

An item stores its metadata as a flat map of strings, numbers and booleans. Fields of other types are encoded together,
as the string under the reserved name NESTED.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from datetime import date, datetime
from typing import Any, TypeAlias

import msgspec

from agi.core.dht.errors import InvalidRequest

Field: TypeAlias = "str | int | float | bool | date | list[Any] | dict[str, Any] | None"

NESTED = "\0agi.dht.nested"
DEPTH_MAX = 16
"""Lists and dicts can be nested this deep, in metadata and in filters."""
JSON_DATE = "$date"
"""JSON has no dates, so gRPC and the shell write one as `{"$date": "2026-03-01"}`."""

_DATE = 1
"""The MessagePack extension type of a date or datetime, in ISO 8601."""
_SCALARS = (str, int, float)


def _date_of(text: str) -> date:
    return date.fromisoformat(text) if len(text) <= len("2026-03-01") else datetime.fromisoformat(text)


def _extension(code: int, data: memoryview) -> date:
    if code != _DATE:
        raise msgspec.DecodeError(f"unknown extension type {code}")
    try:
        return _date_of(str(data, "ascii"))
    except ValueError as error:
        raise msgspec.DecodeError(str(error)) from None


_encode = msgspec.msgpack.Encoder().encode
_decode_flat = msgspec.msgpack.Decoder(dict[str, str | int | float | bool]).decode
decode = msgspec.msgpack.Decoder(dict[str, Any], ext_hook=_extension).decode


def encode(values: Mapping[str, Any]) -> bytes:
    """Encodes a map of validated values, for `decode`."""
    return _encode(_with_extensions(values))


def _with_extensions(value: Any) -> Any:
    if isinstance(value, date):
        return msgspec.msgpack.Ext(_DATE, value.isoformat().encode())
    if isinstance(value, list):
        return [*map(_with_extensions, value)]
    if isinstance(value, dict):
        return {name: _with_extensions(each) for name, each in value.items()}
    return value


def from_numpy(value: Any) -> Any:
    """Converts a numpy scalar or array to Python values, and NaT to None. Returns anything else unchanged, and also
    durations, and times that no date or datetime holds exactly."""
    if not hasattr(value, "dtype") or not hasattr(value, "tolist"):
        return value
    if value.dtype.kind not in "mM":
        return value.tolist()
    if value.shape:
        return [*map(from_numpy, value)]
    if value != value:
        return None
    is_fine = value.dtype.str.endswith(("M8[ns]", "M8[ps]", "M8[fs]", "M8[as]"))  # These would become integers.
    time = value.astype("M8[us]") if is_fine else value
    return time.item() if isinstance(time.item(), date) and time == value else value


def field_of(value: Any, name: str, depth: int = 0) -> Field:
    """Validates a metadata value and converts it to built-in types. Raises InvalidRequest, naming the field."""
    if type(value) not in _SCALARS:
        value = from_numpy(value)

    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, str):
        if value.isascii() or _is_encodable(value):
            return str.__str__(value)
    elif isinstance(value, int):
        if -(1 << 63) <= value < 1 << 64:
            return int(value)
    elif isinstance(value, float):
        if math.isfinite(value):
            return float(value)
    elif isinstance(value, date):
        if value == value and not getattr(value, "nanosecond", 0):  # pandas' NaT and Timestamp are datetimes.
            return _date_of(value.isoformat())
    elif isinstance(value, list | tuple | Mapping):
        if depth >= DEPTH_MAX:
            raise InvalidRequest(f"the field {name!r:.40} must be nested at most {DEPTH_MAX} deep")
        if not isinstance(value, Mapping):
            return [field_of(each, name, depth + 1) for each in value]
        return {name_of(key): field_of(each, name, depth + 1) for key, each in value.items()}

    shown = "a larger integer" if isinstance(value, int) else f"{value!r:.40}"
    raise InvalidRequest(
        f"the field {name!r:.40} must be valid Unicode, a finite 64-bit number, a bool, a date, a time in whole "
        f"microseconds, None, or a list or dict of these; got {shown}"
    )


def name_of(name: object) -> str:
    """Validates the name of a field. Raises InvalidRequest."""
    if isinstance(name, str) and name != NESTED:
        is_valid_unicode = name.isascii() or _is_encodable(name)
        if is_valid_unicode:
            return str.__str__(name)
    raise InvalidRequest(f"the name of a field must be a str of valid Unicode; got {name!r:.40}")


def _is_encodable(text: str) -> bool:
    try:
        text.encode()
    except UnicodeEncodeError:
        return False
    return True


def is_scalar(value: object) -> bool:
    """Whether a value is a string, boolean or number that the flat map can hold."""
    if isinstance(value, int):
        return -(1 << 63) <= value < 1 << 63
    return isinstance(value, str) or (isinstance(value, float) and math.isfinite(value))


def pack_fields(fields: Mapping[str, Any]) -> bytes:
    """Encodes an item's metadata. Raises InvalidRequest."""
    if not isinstance(fields, Mapping):
        raise InvalidRequest(f"fields must be a dict of names to values; got {fields!r:.40}")
    flat: dict[str, Field] = {}
    nested: dict[str, Field] = {}
    for name, given in fields.items():
        value = field_of(given, name)
        if isinstance(value, _SCALARS):
            flat[name_of(name)] = value
        else:
            nested[name_of(name)] = value
    if nested:
        flat[NESTED] = encode(nested).decode("latin-1")
    return _encode(flat)


def unpack_fields(packed: bytes) -> dict[str, Field]:
    """Decodes an item's metadata. Raises one of UNREADABLE."""
    fields: dict[str, Any] = _decode_flat(packed)
    if NESTED in fields:
        fields |= decode(str(fields.pop(NESTED)).encode("latin-1"))
    return fields


def from_json(text: str | bytes) -> dict[str, Any]:
    """Parses metadata or a filter. Raises ValueError."""

    def dated(value: dict[str, Any]) -> Any:
        return _date_of(str(value[JSON_DATE])) if [*value] == [JSON_DATE] else value

    try:
        found = json.loads(text, object_hook=dated)
    except RecursionError:
        raise ValueError("it is nested too deeply") from None
    if not isinstance(found, dict):
        raise ValueError(f"got {found!r:.40}")  # like any other malformed input
    return found


def to_json(fields: Mapping[str, Field]) -> str:
    """Renders metadata, for `from_json`."""
    return json.dumps(
        fields, default=lambda day: {JSON_DATE: day.isoformat()}, ensure_ascii=False, separators=(",", ":")
    )
