"""Reads and writes the definitions of collections through a client. search/definitions.py has their rules."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.scan import ScanCursor
from agi.core.dht.errors import BatchError
from agi.core.dht.protocol.formats.vectors import DEFINITIONS, definition_key
from agi.core.dht.search.definitions import DefinitionStore
from agi.core.dht.types import Consistency


class Definitions(DefinitionStore):
    """The definitions, as one client call reads and writes them. Only a search may lower the `level` of its reads."""

    def __init__(self, client: KeyValueClient, timeout: float | None, level: Consistency = Consistency.QUORUM) -> None:
        self._level = level
        self._client = client
        self._timeout = timeout

    async def read(self, prefixes: Sequence[str]) -> list[bytes | None]:
        keys = [*map(definition_key, prefixes)]
        try:
            found = await self._client.get_many(keys, consistency=self._level, timeout=self._timeout)
        except BatchError as error:
            raise next(iter(error.failed.values())) from None
        return [found[key] for key in keys]

    async def scan(self, prefix: str) -> AsyncIterator[tuple[str, bytes]]:
        core = core_of(self._client)
        cursor = ScanCursor.start(core, definition_key(prefix), consistency=self._level, timeout=self._timeout)
        while not cursor.over:
            for entry in await cursor.next_entries(core):
                yield entry.key[len(DEFINITIONS) :], entry.value

    async def create(self, prefix: str, value: bytes) -> int:
        return await self._client.put(definition_key(prefix), value, if_absent=True, timeout=self._timeout)

    async def withdraw(self, prefix: str, version: int) -> None:
        await self._client.delete(definition_key(prefix), if_version=version, timeout=self._timeout)

    async def swap(self, prefix: str, old: bytes, new: bytes) -> None:
        await self._client.compare_and_set(definition_key(prefix), old, new, timeout=self._timeout)
