"""Drops a collection while other clients may still write to it (M13)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.parts import PartsStore
from agi.core.dht.client.api.scan import ScanCursor
from agi.core.dht.client.api.search.definitions import Definitions
from agi.core.dht.client.api.search.lease import CONCURRENT_UPDATES, for_each, outlast_leases
from agi.core.dht.parts.large import inline_part
from agi.core.dht.parts.reserved import RESERVED_PREFIXES, is_internal
from agi.core.dht.protocol.formats.vectors import MARK, definition_key, definition_of, pack_definition
from agi.core.dht.runtime.retry import exempt_from_load_shedding
from agi.core.dht.types import Consistency, Entry

PERMISSION_PROBE_ITEM = "\0\0drop"
"""The name of an item that never exists. Deleting it tests whether a user may write the whole collection."""


async def drop(client: KeyValueClient, prefix: str, chosen: Callable[[str], bool], timeout: float | None) -> bool:
    """Drops a collection with the `chosen` keys under its prefix, and returns whether it existed."""
    key = definition_key(prefix)
    definitions = Definitions(client, timeout)
    if await definitions.read([prefix]) == [None]:
        return False
    # Check the permissions first, because marking the definition hides the collection from all users.
    await ScanCursor.start(core_of(client), prefix, page_size=1, timeout=timeout).next_keys(core_of(client))
    await client.delete(prefix + PERMISSION_PROBE_ITEM, timeout=timeout)
    nested = tuple(await definitions.nested_collections(prefix))
    drop_id = 1 + core_of(client).rng.getrandbits(48)

    def mark(stored: bytes | None) -> bytes | None:
        if stored is None:
            return None
        found = definition_of(stored)
        if found.drop_id:  # Overlapping drops share a mark.
            return stored
        return pack_definition(msgspec.structs.replace(found, dropping=True, drop_id=drop_id))

    def is_own(entry: Entry) -> bool:
        """Whether a key belongs to the collection that is being dropped. Its prefix may overlap other collections and
        the store's own keys, which must stay."""
        is_item = (inline_part(entry.value, 0) or entry.value).startswith(MARK)
        is_foreign = entry.key.startswith(RESERVED_PREFIXES) and not is_item
        if is_foreign or is_internal(entry.key, entry.value) or entry.key.startswith(nested):
            return False
        return chosen(entry.key)

    marked = await client.update(key, mark, timeout=timeout)
    if marked is None:
        return False

    async def is_marked() -> bool:
        return await client.get(key, consistency=Consistency.LINEARIZABLE, timeout=timeout) == marked

    await outlast_leases()
    from agi.core.dht.parts.memories import ENTRY_PREFIX  # It imports protobuf, which most clients never need.

    if prefix.startswith(ENTRY_PREFIX):
        await _strip_vectors(client, prefix, is_marked, timeout)
    else:
        await PartsStore(client, needs_quorum=True).delete_prefix(prefix, is_own, timeout, is_marked)
    emptied = pack_definition(msgspec.structs.replace(definition_of(marked), emptied=True))
    if await client.update(key, lambda stored: emptied if stored == marked else stored, timeout=timeout) == emptied:
        await outlast_leases()  # An overlapping drop may still be deleting a page (M13).
        await client.update(key, lambda stored: None if stored == emptied else stored, timeout=timeout)
    return True


async def _strip_vectors(
    client: KeyValueClient, prefix: str, proceeds: Callable[[], Awaitable[bool]], timeout: float | None
) -> None:
    """Replaces the search items of a memory type with empty values. Their keys stay, because `MemoryIndex.newest` lists
    memories by these keys."""
    core = core_of(client)
    items = dict[str, bytes]()

    async def strip(key: str) -> None:
        await client.update(key, lambda value: b"" if value == items[key] else value, timeout=timeout, keep_ttl=True)

    cursor = ScanCursor.start(
        core, prefix, page_size=CONCURRENT_UPDATES, consistency=Consistency.QUORUM, timeout=timeout
    )
    while not cursor.over:
        items = {entry.key: entry.value for entry in await cursor.next_entries(core) if entry.value.startswith(MARK)}
        if items and not await proceeds():
            return
        with exempt_from_load_shedding():  # No wait may follow that check (M13).
            await for_each([*items], strip)
