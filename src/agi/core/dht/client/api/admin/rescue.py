"""Exports what is intact on a single node with damaged data, where no other replica can answer for a key.

A scan fails at the first damaged key. The client then asks the node for the names of the next keys, reads each of them,
and continues the scan after them.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from dataclasses import replace

import msgspec

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.parts import EntryWithParts, PartsScan, PartsStore
from agi.core.dht.client.api.scan import ScanCursor
from agi.core.dht.errors import DHTError, StorageCorrupt, Unavailable
from agi.core.dht.jobs.backup import EntryStore
from agi.core.dht.protocol.access import before_reserved
from agi.core.dht.types import Consistency, Entry

LIST_S = 60.0
_DAMAGE_ERRORS = (Unavailable, StorageCorrupt)
"""The exact types of the errors that damage causes. The subclasses of Unavailable are transient."""


async def is_single_node(client: KeyValueClient) -> bool:
    return len(core_of(client).live().cluster.nodes) == 1


class RescuingPartsStore(PartsStore):
    """Reads a cluster of one node, and skips the keys that it cannot read.

    Args:
        on_damaged: called with each such key and the reason, perhaps more than once.
        on_unnamed: called with the start and end of a key range in which even the names of some keys may be lost.
    """

    def __init__(
        self,
        client: KeyValueClient,
        on_damaged: Callable[[str, str], None],
        on_unnamed: Callable[[str, str], None],
    ) -> None:
        super().__init__(client)
        self._on_damaged = on_damaged
        self._on_unnamed = on_unnamed

    def _is_damage(self, error: BaseException) -> bool:
        return type(error) in _DAMAGE_ERRORS and bool(self._core.live().cluster.up)

    async def _next_entries(self, span: ScanCursor) -> list[Entry]:
        try:
            return await super()._next_entries(span)
        except DHTError as error:
            if not self._is_damage(error):
                raise
            session = self._core.live()
            end = before_reserved(span.high)
            try:
                keys, following, has_gaps = await session.query(
                    min(session.cluster.nodes), "surviving_keys", msgspec.msgpack.encode((span.low, end)), LIST_S
                )
            except DHTError as refusal:
                raise type(error)(f"{error.message}; skipping the damaged keys failed: {refusal.message}") from None
        if has_gaps:
            self._on_unnamed(span.low.decode(errors="ignore").rstrip("\0"), following.decode(errors="ignore"))
        names = [key.decode() for key in keys]
        found = await self._intact(names, lambda key: self._core.read_entry(key, None, span.timeout_s))
        span.low = following
        span.over = following >= end
        return [entry for entry in found.values() if entry is not None]

    async def _next_key_ranges(self, span: ScanCursor) -> list[ScanCursor]:
        try:
            return await super()._next_key_ranges(span)
        except DHTError as error:
            if not self._is_damage(error):
                raise
        rest = replace(span)  # Only `_next_entries` gets past the damage.
        span.over = True
        return [rest]

    async def _parts(
        self, names: list[str], timeout: float | None, level: Consistency | None = None
    ) -> dict[str, Entry | None]:
        async def read(name: str) -> Entry | None:
            return await self._core.reassembled_entry(name, await self._core.read_one(name, level, timeout), timeout)

        return await self._intact(names, read)

    async def _intact(
        self, names: list[str], read: Callable[[str], Awaitable[Entry | None]]
    ) -> dict[str, Entry | None]:
        found: dict[str, Entry | None] = {}
        for name, result in zip(names, await asyncio.gather(*map(read, names), return_exceptions=True), strict=True):
            if isinstance(result, BaseException):
                if not self._is_damage(result):
                    raise result
                self._on_damaged(name, str(result).removeprefix("too few replicas: "))
            found[name] = None if isinstance(result, BaseException) else result
        return found

    async def _reassemble(self, entry: Entry, timeout: float | None) -> list[EntryWithParts]:
        try:
            return await super()._reassemble(entry, timeout)
        except DHTError as error:
            if not self._is_damage(error):
                raise
            self._on_damaged(entry.key, error.message)
            return []

    def _queue_store(self, cursor: PartsScan) -> EntryStore:
        return self  # A queue's dump then treats damaged keys as absent.

    def boottime(self) -> float:
        return self._core.clock.boottime()

    async def get_entries(self, keys: Collection[str]) -> dict[str, Entry | None]:
        return await self._parts(list(keys), None)

    async def iterate_entries(self, prefix: str) -> AsyncIterator[Entry]:
        span = replace(ScanCursor.start(self._core, prefix), wants_manifests=True)
        while not span.over:
            for entry in await self._next_entries(span):
                yield entry
