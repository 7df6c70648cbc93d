"""`DHTEntry`: a key with its value and metadata, as returned by scans and kept by application-defined stores."""

from __future__ import annotations

from operator import itemgetter
from typing import Any, Self

from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.record import HEADER, created_ms_of, expires_ms_of, hlc_of


class DHTEntry(tuple[str, bytes]):
    """A (key, value) tuple with metadata attributes. Times are seconds since the Unix epoch.

    Attributes:
        version: as in `Entry`.
        ttl_seconds: the time to live, counted from the last write, or 0 if the key does not expire.
        created_at: when the key was created.
        updated_at: when this value was written.
    """

    version: int
    ttl_seconds: float
    created_at: float
    updated_at: float

    key = property(itemgetter(0))
    value = property(itemgetter(1))

    def __new__(
        cls,
        key: str,
        value: bytes,
        version: int = 0,
        ttl_seconds: float = 0,
        created_at: float = 0,
        updated_at: float = 0,
    ) -> Self:
        entry = tuple.__new__(cls, (key, value))
        entry.version, entry.ttl_seconds = version, ttl_seconds
        entry.created_at, entry.updated_at = created_at, updated_at
        return entry

    def __eq__(self, other: object) -> bool:
        """Compares all fields with another entry, and key and value with any other pair."""
        if isinstance(other, DHTEntry):
            return tuple.__eq__(self, other) and self._facts == other._facts
        return tuple.__eq__(self, other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = tuple.__hash__

    def __repr__(self) -> str:
        names = "version", "ttl_seconds", "created_at", "updated_at"
        facts = "".join(f", {name}={fact!r}" for name, fact in zip(names, self._facts, strict=True))
        return f"DHTEntry(key={self.key!r}, value={self.value!r}{facts})"

    @property
    def _facts(self) -> tuple[float, ...]:
        return self.version, self.ttl_seconds, self.created_at, self.updated_at

    def __getnewargs__(self) -> tuple[Any, ...]:
        return tuple(self)

    def __getattr__(self, name: str) -> Any:
        """Decodes a scanned entry's metadata on first access, because most callers never use it."""
        header = self.__dict__.pop("_header", None)
        if header is None:
            raise AttributeError(f"a DHTEntry has no attribute {name!r}", name=name, obj=self)
        self.version = hlc_of(header)
        written_ms, expires_ms = physical_ms(self.version), expires_ms_of(header)
        self.ttl_seconds = (expires_ms - written_ms) / 1000 if expires_ms else 0
        self.created_at, self.updated_at = created_ms_of(header) / 1000, written_ms / 1000
        return getattr(self, name)


def found(key: bytes, record: bytes, new: Any = tuple.__new__) -> DHTEntry:
    """Builds an entry from a scanned key and its record."""
    entry: DHTEntry = new(DHTEntry, (key.decode(), record[HEADER:]))
    entry._header = record[:HEADER]  # type: ignore[attr-defined]  # `__getattr__` replaces it
    return entry
