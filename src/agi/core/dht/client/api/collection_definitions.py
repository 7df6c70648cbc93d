"""Reads and writes the definitions of collections through a client. search/definitions.py has their rules."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.scan import next_entries, start_scan
from agi.core.dht.errors import BatchError
from agi.core.dht.protocol.formats.vectors import DEFINITIONS
from agi.core.dht.search.definitions import DefinitionStore
from agi.core.dht.types import Consistency, encode_key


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
        cursor = start_scan(core, definition_key(prefix), consistency=self._level, timeout=self._timeout)
        while not cursor.over:
            for entry in await next_entries(core, cursor):
                yield entry.key[len(DEFINITIONS) :], entry.value

    async def create(self, prefix: str, value: bytes) -> int:
        return await self._client.put(definition_key(prefix), value, if_absent=True, timeout=self._timeout)

    async def withdraw(self, prefix: str, version: int) -> None:
        await self._client.delete(definition_key(prefix), if_version=version, timeout=self._timeout)

    async def swap(self, prefix: str, old: bytes, new: bytes) -> None:
        await self._client.compare_and_set(definition_key(prefix), old, new, timeout=self._timeout)


def definition_key(prefix: str) -> str:
    return (DEFINITIONS + encode_key(prefix)).decode()


async def check_no_overlap(client: KeyValueClient, prefix: str, timeout: float | None = None) -> None:
    """Raises InvalidRequest if the prefix has no collection and an overlap with another collection forbids creating
    one, even with `nests` (see `DefinitionStore.open`)."""
    definitions = Definitions(client, timeout)
    if await definitions.read([prefix]) == [None]:
        await definitions.check_no_overlap(prefix, nests=True)
