"""A py-key-value store, which FastMCP uses for sessions, events, tokens and cached responses.

An entry's name is COLLECTION:KEY. Names that are too long for a key are hashed, and the value holds them in full.
"""

from __future__ import annotations

import json
from collections.abc import Coroutine, Sequence
from typing import Any, TypeVar

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import DHTError, InvalidKey
from agi.core.dht.integrations.base import Integration
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.mcp_servers import ANSWERS, places
from agi.core.dht.parts.escaping import part
from agi.core.dht.types import TTL_MS_MAX

with needs("keyvalue"):
    from key_value.aio.errors import InvalidKeyError, StoreConnectionError
    from key_value.aio.stores.base import (
        BaseDestroyCollectionStore,
        BaseDestroyStore,
        BaseEnumerateCollectionsStore,
        BaseEnumerateKeysStore,
        ManagedEntry,
    )

__all__ = ["DHTKeyValue"]

T = TypeVar("T")

TTL_MIN_S = 0.001
TTL_MAX_S = TTL_MS_MAX / 1000


class DHTKeyValue(
    Integration, BaseDestroyStore, BaseDestroyCollectionStore, BaseEnumerateCollectionsStore, BaseEnumerateKeysStore
):
    """Stores dicts by collection and key, shared by all processes of a cluster.

        FastMCP("tools", session_state_store=DHTKeyValue.connect("localhost:7000"))

    Any client with read access to the cluster can read the entries. To store tokens, restrict that with roles
    (docs/security.md), or use py-key-value's `FernetEncryptionWrapper`.

    It also serves as `EventStore(storage=store)` for resumable streams, and as an OAuth provider's `client_storage`. A
    client's `OAuth(token_storage=store)` needs a prefix for each user, because tokens are keyed by the server's
    address.

    FastMCP servers with different names, functions, mounted servers, proxy targets or credentials for those targets
    have separate caches, unless you give them the same `prefix`. A user who logs in to a target through OAuth is not
    recognized, so give each such user a prefix.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: the prefix of all keys.
        default_collection: the collection for calls that do not specify one.
    """

    default_prefix = "keyvalue:"

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        *,
        prefix: str | None = None,
        default_collection: str | None = None,
    ) -> None:
        Integration.__init__(self, client, prefix=prefix)
        BaseEnumerateKeysStore.__init__(self, default_collection=default_collection, stable_api=True)

    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return (await self._get_managed_entries(collection=collection, keys=[key]))[0]

    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        entries = [await self._names(collection, key) for key in keys]
        found = await self._call_cluster(self._keys.get_many([name for names in entries for name in names]))
        values = [next((value for name in names if (value := found[name]) is not None), None) for names in entries]
        return [None if value is None else self._entry(value) for value in values]

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        await self._put_managed_entries(collection=collection, keys=[key], managed_entries=[managed_entry])

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None = None,
        created_at: object = None,
        expires_at: object = None,
    ) -> None:
        """Each entry carries the two timestamps too, and is stored with them."""
        items = {}
        for key, entry in zip(keys, managed_entries, strict=True):
            text = self._serialization_adapter.dump_json(entry=entry, key=key, collection=collection)
            items[(await self._names(collection, key))[0]] = text.encode()
        if items:
            ttl = ttl or managed_entries[0].ttl  # All entries of a call share one TTL.
            await self._call_cluster(self._keys.put_many(items, ttl and min(TTL_MAX_S, max(TTL_MIN_S, ttl))))

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return bool(await self._delete_managed_entries(keys=[key], collection=collection))

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        entries = [await self._names(collection, key) for key in keys]
        deleted = await self._call_cluster(self._keys.delete_many([name for names in entries for name in names]))
        return sum(any(deleted[name] for name in names) for names in entries)

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        return await self._call_cluster(self._distinct_components(self._name(collection, ""), 1, limit))

    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        return await self._call_cluster(self._distinct_components("", 0, limit))

    async def _delete_collection(self, *, collection: str) -> bool:
        starts = [self._name(collection, "")]
        # Each server has its own section of these collections.
        if collection in ANSWERS and self.prefix == self.default_prefix:
            starts.append(f"{collection}@")
        deleted = [await self._call_cluster(self._keys.delete_prefix(start)) for start in starts]
        return any(deleted)

    async def _delete_store(self) -> bool:
        return bool(await self._call_cluster(self._keys.delete_prefix("", self._is_own)))

    def _is_own(self, name: str, value: bytes) -> bool:
        try:
            stored = json.loads(value)
            return bool(name == self._name(stored["collection"], stored["key"]))
        except (ValueError, KeyError, TypeError):
            return False

    async def _distinct_components(self, under: str, component: int, limit: int | None) -> list[str]:
        """Lists the distinct collection names (`component=0`) or keys (`component=1`) of the stored entries whose
        `COLLECTION:KEY` name begins with `under`."""
        found: dict[str, None] = {}
        async for key in self._keys.iterate_keys(under):
            if limit is not None and len(found) >= limit:
                break
            name = key.split(":")[component]
            if name.startswith("~"):  # A hashed name; the value has the original.
                value = await self._keys.get(key)
                if value is None:
                    continue  # Deleted concurrently.
                found[json.loads(value)[("collection", "key")[component]]] = None
                continue
            found[name.replace("%3A", ":").replace("%25", "%")] = None
        return list(found)

    async def _names(self, collection: str, key: str) -> list[str]:
        """Returns the storage keys under which an entry may be found: the current one, which writes use, and possibly
        one used by versions before 0.7.0."""
        alone = self.prefix != self.default_prefix
        return [self._name(each, key) for each in ([collection] if alone else await places(collection, key))]

    def _name(self, collection: str, key: str) -> str:
        try:
            return f"{part(collection)}:{part(key)}"
        except UnicodeEncodeError as error:
            raise InvalidKeyError(f"names must be valid Unicode: {error.reason} at index {error.start}") from error

    def _entry(self, value: bytes) -> ManagedEntry:
        return self._serialization_adapter.load_json(json_str=value.decode(errors="replace"))

    async def _call_cluster(self, coroutine: Coroutine[Any, Any, T]) -> T:
        try:
            return await self._run(coroutine)
        except InvalidKey as error:
            raise InvalidKeyError(error.message) from error
        except DHTError as error:
            raise StoreConnectionError(f"the request to the cluster failed: {error}") from error
