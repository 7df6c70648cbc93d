"""`DHTEntry`: a key with its value and metadata, as returned by scans and kept by application-defined stores."""

from __future__ import annotations

import operator
from collections.abc import Callable
from dataclasses import dataclass, fields
from functools import cached_property
from typing import Any, NoReturn, Self

from agi.core.dht.protocol.formats.record import HEADER, created_ms_of, expires_ms_of, hlc_of
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.types import Entry


def _delegate_to_pair(function: Callable[..., Any]) -> Any:
    """Returns a tuple method that sees an entry's current key and value, instead of those it was created with."""
    return lambda entry, *arguments: function((entry.key, entry.value), *arguments)


@dataclass(init=False, repr=False, eq=False)
class DHTEntry(tuple[str, bytes]):
    """A mutable dataclass that is also a (key, value) tuple. Times are seconds since the Unix epoch.

    Attributes:
        version: as in `Entry`.
        ttl_seconds: the time to live, counted from the last write, or 0 if the key does not expire.
        created_at: when the key was created.
        updated_at: when this value was written.
    """

    key: str
    value: bytes
    version: int = 0
    ttl_seconds: float = 0
    created_at: float = 0
    updated_at: float = 0

    def __new__(
        cls,
        key: str,
        value: bytes,
        version: int = 0,
        ttl_seconds: float = 0,
        created_at: float = 0,
        updated_at: float = 0,
        *more: object,
        **named: object,
    ) -> Self:
        if (more or named) and cls.__init__ is tuple.__init__:  # Otherwise they are the fields of a subclass.
            raise TypeError(f"a DHTEntry has the fields {', '.join(_FIELDS)}; got also {[*more, *named]!r:.80}")
        entry = tuple.__new__(cls, (key, value))
        vars(entry).update(zip(_FIELDS, (key, value, version, ttl_seconds, created_at, updated_at), strict=True))
        return entry

    def __eq__(self, other: object) -> bool:
        """Compares all fields with another entry, and key and value with any other pair."""
        if isinstance(other, DHTEntry):
            return bool(_fields_of(self) == _fields_of(other))
        return (self.key, self.value) == other

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __repr__(self) -> str:
        return f"DHTEntry({', '.join(f'{name}={getattr(self, name)!r}' for name in _FIELDS)})"

    def __getnewargs__(self) -> tuple[Any, ...]:
        return self.key, self.value


_FIELDS = tuple(field.name for field in fields(DHTEntry))
_fields_of = operator.attrgetter(*_FIELDS)
_PAIR_METHODS = {
    **{
        f"__{name}__": getattr(operator, name) for name in ("getitem", "contains", "add", "mul", "lt", "le", "gt", "ge")
    },
    "__iter__": iter,
    "__hash__": hash,
    "index": tuple.index,
    "count": tuple.count,
}


class _HiddenAttribute:
    """Hides an inherited class attribute."""

    def __get__(self, instance: object, owner: type) -> NoReturn:
        raise AttributeError("an entry from a client's scan is not a dataclass")


def _pair_property(index: int, name: str) -> Any:
    """Returns a property that reads a scanned entry's tuple, and turns the entry into a `DHTEntry` when assigned."""

    def assign(entry: Any, new: object) -> None:
        state = dict(zip(_FIELDS, _fields_of(entry), strict=True))
        del entry._header
        entry.__class__ = DHTEntry
        vars(entry).update(state, **{name: new})

    return property(operator.itemgetter(index), assign)


class ScannedEntry(DHTEntry):
    """An entry from a client's scan. It unpacks as fast as a tuple, and decodes its metadata on first use. Assigning
    its key or value turns it into a plain `DHTEntry`.

    It is not a dataclass, because libraries such as pandas 2 would then stop treating the results of a scan as pairs.
    """

    _header: bytes
    __dataclass_fields__: Any = _HiddenAttribute()  # type: ignore[misc]  # a class variable of every dataclass
    key = _pair_property(0, "key")
    value = _pair_property(1, "value")
    version: Any = cached_property(lambda entry: hlc_of(entry._header))
    created_at: Any = cached_property(lambda entry: created_ms_of(entry._header) / 1000)
    updated_at: Any = cached_property(lambda entry: physical_ms(hlc_of(entry._header)) / 1000)
    ttl_seconds: Any = cached_property(lambda entry: _ttl_seconds_of(entry._header))

    def __reduce__(self) -> tuple[Any, ...]:
        """Copies and pickles as a plain `DHTEntry`."""
        return DHTEntry, _fields_of(self)


for _name, _function in _PAIR_METHODS.items():
    setattr(DHTEntry, _name, _delegate_to_pair(_function))
    setattr(ScannedEntry, _name, getattr(tuple, _name))


def _ttl_seconds_of(header: bytes) -> float:
    expires_ms = expires_ms_of(header)
    return (expires_ms - physical_ms(hlc_of(header))) / 1000 if expires_ms else 0


def found(key: bytes, record: bytes, new: Any = tuple.__new__) -> DHTEntry:
    """Builds an entry from a scanned key and its record."""
    entry: ScannedEntry = new(ScannedEntry, (key.decode(), record[HEADER:]))
    entry._header = record[:HEADER]
    return entry


def entry_of(key: str, record: bytes) -> Entry:
    """Converts a stored record to a public `Entry`."""
    hlc = hlc_of(record)
    return Entry(key, record[HEADER:], hlc, expires_ms_of(record) or None, created_ms_of(record), physical_ms(hlc))
