"""Rewrites stored values while applications go on writing them, which is how existing items gain their terms."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field

from agi.core.dht.client.api.search.lease import CONCURRENT_UPDATES
from agi.core.dht.errors import BatchError, DHTError, InvalidRequest, InvalidValue
from agi.core.dht.parts.reassembly import read_attempts
from agi.core.dht.runtime.iterators import next_of
from agi.core.dht.runtime.tasks import all_of
from agi.core.dht.types import Entry


@dataclass(slots=True)
class Rewriter:
    """Replaces each value atomically, and starts again from the new value if another writer came first.

    Attributes:
        convert: returns an entry's new value, or None to leave it. If it refuses one, the others are still rewritten.
        read, update: the store's `get_entries`, and its `update` with the key's expiry time kept.
    """

    convert: Callable[[Entry], Awaitable[bytes | None]]
    read: Callable[[list[str]], Awaitable[Mapping[str, Entry | None]]]
    update: Callable[[str, Callable[[bytes | None], bytes | None]], Awaitable[bytes | None]]
    _changed: int = 0
    _refused: dict[str, DHTError] = field(default_factory=dict)

    async def rewrite(self, entries: list[Entry]) -> None:
        """Rewrites these entries concurrently."""
        for _ in read_attempts("an item"):
            changes = [(entry, new) for entry in entries if (new := await self._converted(entry))]
            swapped = await all_of(self._swap(entry, new) for entry, new in changes)
            self._changed += sum(swapped)
            if not (raced := [entry.key for (entry, _), won in zip(changes, swapped, strict=True) if not won]):
                return
            entries = [*filter(None, (await self.read(raced)).values())]

    async def rewrite_all(self, entries: AsyncIterator[Entry]) -> None:
        """Rewrites any number of entries, a page at a time."""
        while page := await next_of(entries, CONCURRENT_UPDATES):
            await self.rewrite(page)

    def finish(self, prefix: str = "") -> int:
        """Returns the number of changed values, or raises BatchError with the refused keys, without their prefix."""
        if self._refused:
            raise BatchError({key.removeprefix(prefix): error for key, error in self._refused.items()})
        return self._changed

    async def _converted(self, entry: Entry) -> bytes | None:
        try:
            return await self.convert(entry)
        except (InvalidRequest, InvalidValue) as error:
            self._refused[entry.key] = error
            return None

    async def _swap(self, entry: Entry, new: bytes) -> bool:
        return await self.update(entry.key, lambda stored: new if stored == entry.value else stored) == new
