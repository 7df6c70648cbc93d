"""The entry that applications create for the standalone storage backends. Pickled entries refer to this module."""

from __future__ import annotations

from typing import Self

from agi.core.dht.protocol.entry import DHTEntry
from agi.core.dht.runtime.clock import SystemClock


class NewEntry(DHTEntry):
    """The class behind `storage.DHTEntry(...)`: an entry whose timestamps default to the current time.

    A custom backend can therefore compute when the entry expires.
    """

    def __new__(
        cls,
        key: str,
        value: bytes,
        version: int = 1,
        ttl_seconds: float = 0,
        created_at: float = 0,
        updated_at: float = 0,
    ) -> Self:
        now = SystemClock().wall_ms() / 1000
        return super().__new__(cls, key, value, version, ttl_seconds, created_at or now, updated_at or now)
