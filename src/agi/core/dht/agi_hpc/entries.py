"""The entry that applications create for the standalone storage backends. Pickled entries refer to this module."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from agi.core.dht.protocol.entry import DHTEntry
from agi.core.dht.runtime.clock import SystemClock


@dataclass(init=False, repr=False, eq=False)
class NewEntry(DHTEntry):
    """The class behind `storage.DHTEntry(...)`: an entry whose timestamps default to the current time.

    A custom backend can therefore compute when the entry expires.
    """

    version: int = 1

    def __new__(
        cls,
        key: str,
        value: bytes,
        version: int = 1,
        ttl_seconds: float = 0,
        created_at: float = 0,
        updated_at: float = 0,
        *more: object,
        **named: object,
    ) -> Self:
        entry = super().__new__(cls, key, value, version, ttl_seconds, created_at, updated_at, *more, **named)
        NewEntry.__post_init__(entry)
        return entry

    def __post_init__(self) -> None:
        now = SystemClock().wall_ms() / 1000
        self.created_at = self.created_at or now
        self.updated_at = self.updated_at or now


def copy_of(entry: DHTEntry) -> NewEntry:
    """Returns a copy of any entry as a `storage.DHTEntry`."""
    return NewEntry(entry.key, entry.value, entry.version, entry.ttl_seconds, entry.created_at, entry.updated_at)
