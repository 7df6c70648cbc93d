"""A shared cache for the results of LangGraph nodes."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import timedelta
from typing import Any

import msgspec

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.cache_base import CachesValues, harmless
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.integrations.langgraph.writes import typed
from agi.core.dht.parts.escaping import part

with needs("langgraph"):
    from langgraph.cache.base import BaseCache, FullKey, Namespace
    from langgraph.checkpoint.serde.base import SerializerProtocol

READ_FAILED = "cached results of nodes cannot be read, so the nodes run"
WRITE_FAILED = "results of nodes were not cached"

_encode = msgspec.msgpack.Encoder().encode


class DHTNodeCache(CachesValues, BaseCache[Any]):
    """Caches the results of graph nodes that have a `CachePolicy`, so that no process reruns them for the same input.

        graph = builder.compile(cache=DHTNodeCache.connect("localhost:7000", prefix="reports:"))

    A cache error never fails a graph: a warning is logged and the node runs.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        prefix: identifies the application. LangGraph identifies a node only by its name and function, which other
            applications may share. Change the prefix to invalidate the cache after a code change.
        ttl_seconds: the TTL of results whose policy sets none. None means no expiry.
        serde: the serializer. Defaults to LangGraph's.
    """

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        *,
        prefix: str | None = None,
        ttl_seconds: float | timedelta | None = None,
        serde: SerializerProtocol | None = None,
    ) -> None:
        if not prefix:
            raise InvalidRequest(
                "prefix is required, because other applications may use the same node names; try prefix='reports:'"
            )
        CachesValues.__init__(self, client, prefix=prefix, ttl_seconds=ttl_seconds)
        BaseCache.__init__(self, serde=serde)

    def get(self, keys: Sequence[FullKey]) -> dict[FullKey, Any]:
        with harmless(READ_FAILED):
            return self._deserialize(keys, self._wait(self._keys.get_many(map(_name, keys))))
        return {}

    async def aget(self, keys: Sequence[FullKey]) -> dict[FullKey, Any]:
        with harmless(READ_FAILED):
            return self._deserialize(keys, await self._run(self._keys.get_many(map(_name, keys))))
        return {}

    def set(self, pairs: Mapping[FullKey, tuple[Any, int | None]]) -> None:
        with harmless(WRITE_FAILED):
            for ttl, items in self._serialize(pairs).items():
                self._wait(self._keys.put_many(items, ttl))

    async def aset(self, pairs: Mapping[FullKey, tuple[Any, int | None]]) -> None:
        with harmless(WRITE_FAILED):
            for ttl, items in self._serialize(pairs).items():
                await self._run(self._keys.put_many(items, ttl))

    def clear(self, namespaces: Sequence[Namespace] | None = None) -> None:
        for under in _under(namespaces):
            self._wait(self._keys.delete_prefix(under))

    async def aclear(self, namespaces: Sequence[Namespace] | None = None) -> None:
        for under in _under(namespaces):
            await self._run(self._keys.delete_prefix(under))

    def _serialize(self, pairs: Mapping[FullKey, tuple[Any, int | None]]) -> dict[float | None, dict[str, bytes]]:
        """Serializes the results and groups them by TTL."""
        by_ttl: dict[float | None, dict[str, bytes]] = {}
        for key, (value, ttl) in pairs.items():
            if ttl is None or ttl > 0:  # For LangGraph, a TTL of 0 has already passed.
                by_ttl.setdefault(ttl or self.ttl_seconds, {})[_name(key)] = _encode(self.serde.dumps_typed(value))
        return by_ttl

    def _deserialize(self, keys: Sequence[FullKey], stored: Mapping[str, bytes | None]) -> dict[FullKey, Any]:
        return {key: self.serde.loads_typed(typed(value)) for key in keys if (value := stored[_name(key)]) is not None}


def _name(key: FullKey) -> str:
    namespace, name = key
    return f"{part(json.dumps(namespace))}:{part(name)}"


def _under(namespaces: Sequence[Namespace] | None) -> list[str]:
    return [""] if namespaces is None else [f"{part(json.dumps(namespace))}:" for namespace in namespaces]
