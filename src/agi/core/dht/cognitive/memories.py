"""An index of references to memories that may be stored anywhere, with vector search.

Index entries have their own keys (parts/memories.py), and are updated atomically with their reference. Earlier versions
wrote them one by one, so readers skip entries that do not match the reference. A reference's embedding, if any, is
stored in its per-type index entry; those entries form a collection.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from typing import Any

from agi.core.dht.client import Collection, DHTClient, Transaction
from agi.core.dht.client.extension import CollectionPrefix, lease_of
from agi.core.dht.cognitive.atomic import transact_with_retries
from agi.core.dht.cognitive.codec import Proto
from agi.core.dht.cognitive.common import checked_client, checked_id, now_ms, read_all
from agi.core.dht.errors import AccessDenied, InvalidRequest, InvalidValue, NotFound
from agi.core.dht.parts.escaping import part
from agi.core.dht.parts.memories import HEAD_PREFIX, TIME_DIGITS, TIME_MAX, descending, entries, entries_under, labels
from agi.core.dht.proto.dht_cognitive_pb2 import MemoryRef
from agi.core.dht.protocol.formats.vectors import (
    Definition,
    Vector,
    check_definition,
    checked_k,
    definition_key,
    dims_of,
    pack_definition,
    pack_item,
    vectors_of,
)
from agi.core.dht.search.definitions import check_current
from agi.core.dht.types import SCAN_LIMIT_MAX, check_value, whole_number

TAGS_MAX = 32
PAGE_MIN = 20
TIES_MAX = 1000
"""How many extra results `newest` may return beyond `limit`, so that a page never splits memories that were created in
the same millisecond."""

_REF = Proto(MemoryRef)


class MemoryIndex:
    """Finds memories by id, by vector search, or by recency within a session, task type, scenario or tag.

    Args:
        client: a connected client. `SyncMemoryIndex` takes a `SyncDHTClient`.

    >>> async def example(client: DHTClient) -> None:
    ...     memories = MemoryIndex(client)
    ...     await memories.put({"memory_type": "episode", "key": "e1", "uri": "s3://e/1", "session_id": "s1"})
    ...     found = await memories.get_many("episode", ["e1", "e2"])
    ...     assert found["e1"].uri == "s3://e/1" and found["e2"] is None
    ...     print(await memories.newest("episode", session_id="s1", limit=3))
    """

    def __init__(self, client: DHTClient) -> None:
        self._client = checked_client(client, self)
        self._collections: dict[str, Collection] = {}

    async def put(
        self,
        ref: MemoryRef | Mapping[str, Any],
        *,
        vector: Vector | None = None,
        ttl_seconds: float | timedelta | None = None,
    ) -> MemoryRef:
        """Stores and returns a memory reference (a record of a memory's location and metadata), replacing any with the
        same type and key.

        `created_ms` defaults to the current time. Pass the memory's embedding as `vector` to let `nearest` find it.
        Raises InvalidKey, InvalidValue, and the errors of `DHTClient.put`.
        """
        made = _REF.message(ref)
        made.created_ms = made.created_ms or now_ms()
        if not 0 < made.created_ms <= TIME_MAX:
            raise InvalidValue(f"created_ms must be a Unix time in milliseconds; got {made.created_ms}")
        if len(made.tags) > TAGS_MAX:
            raise InvalidValue(f"a reference must have at most {TAGS_MAX} tags; got {len(made.tags)}")
        key = _key(made.memory_type, made.key)
        values = dict.fromkeys(entries(made), b"")
        values[key] = check_value(made.SerializeToString(deterministic=True))
        prefix = _prefix(made.memory_type)
        new = None
        if vector is not None:
            try:
                definition = (await self._collection(prefix)).definition
            except NotFound:
                definition = new = _collection_definition(vector)
                await CollectionPrefix(self._client, prefix).check_no_overlap()
                with suppress(AccessDenied):  # Other dimensions would hide the embeddings of a loaded dump.
                    await CollectionPrefix(self._client, prefix).check_dims(new)
            fields = {f"{field}={value}": True for field, value in labels(made) if field}
            name = next(name for name in values if name.startswith(prefix))
            values[name] = pack_item(fields, vectors_of(vector, definition.dims), definition.dims, b"")

        async def store(tx: Transaction) -> None:
            if new is not None:  # Part of the transaction, so that a refused reference does not fix the dimensions.
                if (stored := await tx.get(definition_key(prefix))) is None:
                    tx.put(definition_key(prefix), pack_definition(new))
                else:
                    check_current(prefix, stored, new)
            await _delete(tx, key)
            for name, value in values.items():
                tx.put(name, value, ttl_seconds)

        await transact_with_retries(self._client, store)
        return made

    async def get(self, memory_type: str, key: str) -> MemoryRef | None:
        """Returns the reference to the memory with this type and key, or None if there is none."""
        data = await self._client.get(_key(memory_type, key))
        return None if data is None else _REF.decode(data)

    async def get_many(self, memory_type: str, keys: Iterable[str]) -> dict[str, MemoryRef | None]:
        """Returns the memory reference for each key, or None where there is none. Use it to resolve the results of an
        external vector search."""
        if isinstance(keys, str) or not isinstance(keys, Iterable):
            raise InvalidRequest(f"keys must be a list of strings; got {keys!r:.40}")
        names = {key: _key(memory_type, key) for key in keys}
        found = await read_all(self._client, names.values())
        values = {key: found[name] for key, name in names.items()}
        return {key: None if data is None else _REF.decode(data) for key, data in values.items()}

    async def newest(
        self,
        memory_type: str,
        *,
        session_id: str | None = None,
        task_type: str | None = None,
        scenario_id: str | None = None,
        tag: str | None = None,
        success: bool | None = None,
        before_ms: int | None = None,
        limit: int = 10,
        after: MemoryRef | Mapping[str, Any] | None = None,
    ) -> list[MemoryRef]:
        """Returns the references that match all given filters, newest first.

        To get the next page, pass the last result as `after`; that page has at most `limit` references. `before_ms`
        returns only references older than that time. So that `before_ms` can be used for paging too, a page without
        `after` includes all references from its last millisecond, and may exceed `limit` by up to 1,000.

        This scans the cluster, so it is slower than `get_many`.
        """
        count = whole_number(limit)
        if count is None or count < 1:
            raise InvalidRequest(f"limit must be a positive integer; got {limit!r:.40}")
        before = TIME_MAX + 1 if before_ms is None else whole_number(before_ms)
        if before is None or not 0 < before <= TIME_MAX + 1:
            raise InvalidRequest(f"before_ms must be a Unix time in milliseconds; got {before_ms!r:.40}")
        given = _filter_labels(session_id, task_type, scenario_id, tag, success)
        # The first of these filters is the most selective.
        prefix = entries_under(checked_id("memory_type", memory_type), *next(iter(given.items()), ("", "")))
        start = f"{prefix}{descending(before - 1)}"
        if after is not None:
            if before_ms is not None:
                raise InvalidRequest("before_ms cannot be combined with after")
            mark = _REF.message(after)
            if not 0 < mark.created_ms <= TIME_MAX:
                raise InvalidRequest("after must be a reference returned by newest(); got one without created_ms")
            start = f"{prefix}{descending(mark.created_ms)}:{mark.key}\0"
        last = ""
        refs: list[MemoryRef] = []
        while True:
            size = min(SCAN_LIMIT_MAX, max(PAGE_MIN, 2 * abs(count - len(refs))))
            page = [name for name, _ in await self._client.scan(prefix, size, start=start)]
            keys = [name[len(prefix) + TIME_DIGITS + 1 :] for name in page]
            found = await self.get_many(memory_type, keys)
            for key, name in zip(keys, page, strict=True):
                if last and not name.startswith(last):
                    return refs
                ref = found[key]
                if ref is not None and name in entries(ref) and labels(ref).issuperset(given.items()):
                    refs.append(ref)
                    if len(refs) == count + (TIES_MAX if after is None else 0):
                        return refs
                    if len(refs) == count:
                        last = name[: len(prefix) + TIME_DIGITS + 1]
            if len(page) < size:
                return refs
            start = page[-1] + "\0"

    async def nearest(
        self,
        memory_type: str,
        vector: Vector,
        *,
        session_id: str | None = None,
        task_type: str | None = None,
        scenario_id: str | None = None,
        tag: str | None = None,
        success: bool | None = None,
        limit: int = 10,
    ) -> list[tuple[MemoryRef, float]]:
        """Returns the references that match all given filters and are nearest to `vector`, best first, each with its
        cosine similarity. Raises InvalidRequest if the vector's dimensions differ from the stored ones.

        All embeddings of one memory type must come from the same model. To change the model, drop the type's
        collection, which `agi-dht search` lists. That deletes only the embeddings.
        """
        given = _filter_labels(session_id, task_type, scenario_id, tag, success)
        limit = checked_k(limit)
        prefix = _prefix(memory_type)
        try:
            collection = await self._collection(prefix)
        except NotFound:
            collection = await CollectionPrefix(self._client, prefix).open_without_definition(
                _collection_definition(vector)
            )
        where = {f"{field}={value}": True for field, value in given.items()}
        hits = {hit.key[TIME_DIGITS + 1 :]: hit for hit in await collection.search(vector, limit, where=where)}
        refs = await self.get_many(memory_type, hits)
        return [
            (ref, hits[key].score)
            for key, ref in refs.items()
            if ref is not None and f"{collection.prefix}{hits[key].key}" in entries(ref)
        ]

    async def _collection(self, prefix: str) -> Collection:
        """Returns the collection of a memory type's embeddings. Raises NotFound."""
        known = self._collections.get(prefix)
        if known is not None:
            with suppress(NotFound, InvalidRequest):  # It was dropped, so it is opened again.
                await lease_of(known).verify()
                return known
        known = self._collections[prefix] = await self._client.collection(prefix)
        return known

    async def delete(self, memory_type: str, key: str) -> bool:
        """Deletes a memory's reference from the index, but not the memory that it points to. Returns whether the
        reference existed."""
        name = _key(memory_type, key)
        existed = False

        async def gone(tx: Transaction) -> None:
            nonlocal existed
            existed = await _delete(tx, name) or existed  # An earlier attempt may have deleted it.

        await transact_with_retries(self._client, gone)
        return existed


def _prefix(memory_type: str) -> str:
    """Returns the prefix of the index entries that hold the embeddings of a memory type."""
    return entries_under(checked_id("memory_type", memory_type), "", "")


def _collection_definition(vector: Vector) -> Definition:
    """Returns the definition of a collection whose vectors have the dimensions of this one. Raises InvalidRequest if
    the vector is invalid."""
    definition = Definition(dims_of(vector))
    check_definition(definition)
    vectors_of(vector, definition.dims)
    return definition


def _filter_labels(
    session_id: str | None, task_type: str | None, scenario_id: str | None, tag: str | None, success: bool | None
) -> dict[str, str]:
    """Converts the filter arguments of a query into the field values that a memory reference must have to match."""
    wanted = {"session_id": session_id, "task_type": task_type, "scenario_id": scenario_id, "tag": tag}
    wanted["success"] = None if success is None else str(bool(success))
    return {field: value for field, value in wanted.items() if value is not None}


async def _delete(tx: Transaction, key: str) -> bool:
    """Deletes a reference and its index entries. Returns whether it existed."""
    if (before := await tx.get(key)) is None:
        return False
    for name in (key, *entries(_REF.decode(before))):
        tx.delete(name)
    return True


def _key(memory_type: str, key: str) -> str:
    return f"{HEAD_PREFIX}{part(checked_id('memory_type', memory_type))}:{checked_id('key', key)}"
