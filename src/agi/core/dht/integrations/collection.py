"""The vector search collection over an integration's keys."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar

from agi.core.dht.client import Collection, CollectionItem, DHTClient, Hit
from agi.core.dht.client.api.search import drop, open_collection, verify
from agi.core.dht.errors import InvalidRequest, NotFound, ProtocolMismatch
from agi.core.dht.integrations.keyspace import OwnKeys
from agi.core.dht.parts.large import indexed_part
from agi.core.dht.protocol.formats.vectors import HITS_MAX, Definition, Vector, item_of, vectors_of
from agi.core.dht.search.filters import Filter
from agi.core.dht.types import VALUE_BYTES_MAX

log = logging.getLogger("agi.core.dht.integrations")

Item = TypeVar("Item", bound=CollectionItem)

MORE = 4
"""Factor by which each page is larger than the previous one, when the integration has rejected some items."""


def model_of(embedding: object) -> str:
    """Returns the name of a LangChain embedding model, or an empty string if it has none."""
    embedding = getattr(embedding, "underlying_embeddings", embedding)  # CacheBackedEmbeddings
    names = (getattr(embedding, attribute, None) for attribute in ("model", "model_name", "model_id"))
    return next((name for name in names if isinstance(name, str) and name), "")


def warn_if_unsearchable(name: str, item: bytes) -> None:
    if len(item) > VALUE_BYTES_MAX and not indexed_part(item):
        log.warning("%r is stored, but no search will find it: its metadata and vectors alone exceed 8 MiB", name)


class OwnCollection:
    """Searches and lists an integration's items, with retries.

    The nodes evaluate `where`, which may match too many items, and the integration's `fits` has the last word. Pages
    are read until enough items fit or none are left. Keys are relative to the integration's prefix.
    """

    def __init__(self, keys: OwnKeys) -> None:
        self._keys = keys
        self._opened: tuple[DHTClient, Collection] | None = None

    async def define(self, definition: Definition) -> None:
        """Creates the collection if necessary. Raises InvalidRequest if it has another definition."""
        await self._keys.call_with_retries(partial(self._open, definition))

    async def search(
        self,
        definition: Definition,
        vector: Vector,
        k: int,
        where: Mapping[str, Any],
        fits: Callable[[Hit], bool],
        under: str = "",
    ) -> list[Hit]:
        """Returns the `k` nearest items that fit."""
        vectors_of(vector, definition.dims)  # An invalid query must not define the collection.

        async def page(size: int, last: Hit | None, client: DHTClient, timeout: float | None) -> list[Hit]:
            search = partial((await self._open(definition, client, timeout)).search, under=under, timeout=timeout)
            try:
                return await search(vector, size, where=where, after=last)
            except ProtocolMismatch:  # Nodes of version 0.7 know only basic filters, and a search's first page.
                hits = await search(vector, HITS_MAX, where=Filter(where).basic_part())
                rest = [hit for hit in hits if last is None or (-hit.score, hit.key) > (-last.score, last.key)]
                if len(rest) < size and len(hits) == HITS_MAX:
                    raise
                return rest

        return await self._collect(page, k, fits)

    async def list_items(
        self,
        model: str,
        limit: float,
        where: Mapping[str, Any],
        fits: Callable[[CollectionItem], bool],
        after: str | None = None,
    ) -> list[CollectionItem]:
        """Returns the first `limit` items that fit, in key order. `model` is recorded if the items have no definition,
        as after loading a dump of their prefix."""

        async def page(
            size: int, last: CollectionItem | None, client: DHTClient, timeout: float | None
        ) -> list[CollectionItem]:
            collection = await self._open(None, client, timeout)
            return await collection.list_items(size, where=where, after=last.key if last else after, timeout=timeout)

        with suppress(NotFound):
            return await self._collect(page, limit, fits)
        async for entry in self._keys.iterate_entries(page_size=1):
            if (item := item_of(entry.value)) is not None:
                await self.define(Definition(item.dims, model=model))
                return await self._collect(page, limit, fits)
        return []

    async def drop(self) -> None:
        """Deletes the integration's keys and the collection's definition. Nested prefixes keep their keys."""
        start, keys = await self._keys.start(), self._keys
        if not await keys.call_with_retries(lambda client, timeout: drop(client, start, keys.owns_key, timeout)):
            await keys.delete_prefix()
        self._opened = None

    async def _collect(
        self,
        page: Callable[[int, Item | None, DHTClient, float | None], Awaitable[list[Item]]],
        limit: float,
        fits: Callable[[Item], bool],
    ) -> list[Item]:
        start, size = await self._keys.start(), int(min(limit, HITS_MAX))
        found: list[Item] = []
        last: Item | None = None
        while len(found) < limit:
            items = await self._keys.call_with_retries(partial(page, size, last))
            for item in items:
                if len(found) < limit and self._keys.owns_key(start + item.key) and fits(item):
                    found.append(replace(item, entry=replace(item.entry, key=item.key)))
            if len(items) < size:
                break
            last, size = items[-1], min(MORE * size, HITS_MAX)
        return found

    async def _open(self, wanted: Definition | None, client: DHTClient, timeout: float | None) -> Collection:
        if self._opened is not None and self._opened[0] is client:
            collection = self._opened[1]
            if wanted is None or collection.definition.fits(wanted):
                with suppress(NotFound, InvalidRequest):  # It was dropped, so it is opened again.
                    await verify(collection, timeout)
                    return collection
        opening = partial(open_collection, client, await self._keys.start(), timeout=timeout, nests=True)
        if wanted is None:
            collection = await opening()
        else:
            collection = await opening(dims=wanted.dims, metric=wanted.metric, model=wanted.model)
        self._opened = client, collection
        return collection
