"""Collections, with vector and keyword search (docs/search.md)."""

from __future__ import annotations

import asyncio
import copy
import dataclasses
import logging
from array import array
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from math import inf
from typing import Any, TypeVar

import msgspec

from agi.core.dht.client.api.base import CallGroup, KeyValueClient, core_of
from agi.core.dht.client.api.scan import ScanCursor
from agi.core.dht.client.api.search.definitions import Definitions
from agi.core.dht.client.api.search.dropping import drop
from agi.core.dht.client.api.search.lease import CONCURRENT_UPDATES, CollectionLease
from agi.core.dht.client.api.search.requests import SearchRequests, full_key
from agi.core.dht.client.api.search.rewriting import Rewriter
from agi.core.dht.client.arguments import keys_of
from agi.core.dht.client.batching.write_lease import writing_under_lease
from agi.core.dht.client.core.turns import Kind
from agi.core.dht.errors import (
    AccessDenied,
    BatchError,
    DHTError,
    InvalidKey,
    InvalidRequest,
    InvalidValue,
    NotFound,
    ProtocolMismatch,
)
from agi.core.dht.parts.large import inline_part
from agi.core.dht.protocol.entry import entry_of
from agi.core.dht.protocol.formats.metadata import Field, pack_fields, unpack_fields
from agi.core.dht.protocol.formats.vectors import (
    COSINE,
    HITS_MAX,
    Definition,
    Vector,
    check_definition,
    checked_k,
    has_terms,
    item_of,
    pack_item,
)
from agi.core.dht.protocol.wire.search_messages import NearestReply
from agi.core.dht.runtime.retry import exempt_from_load_shedding
from agi.core.dht.search.definitions import check_named
from agi.core.dht.search.filters import MISSING, Filter, update_at
from agi.core.dht.search.queries import encode_text, encode_texts, encode_vectors, set_query
from agi.core.dht.types import (
    NOWHERE,
    Consistency,
    Entry,
    check_value,
    encode_key,
    encode_keys,
    whole_number,
)

T = TypeVar("T")

_log = logging.getLogger("agi.core.dht.client.api.search")

SLICE_KEYS = 8192
SLICE_BYTES = 32 << 20
"""A long write checks the definition again after this many keys or bytes."""
SAMPLE_KEYS = 16
"""How many keys are read to find the dimensions of items that have no definition."""


@dataclass(frozen=True, slots=True)
class CollectionItem:
    """An item stored in a collection.

    Attributes:
        key: the item's key, without the collection's prefix.
        value: the item's payload.
        fields: the item's metadata.
        vectors: its embeddings, as float sequences that numpy can wrap without copying.
        entry: its version and timestamps. `entry.value` is the serialized item.
    """

    key: str
    value: bytes
    fields: dict[str, Field]
    vectors: tuple[Sequence[float], ...] = field(repr=False)
    entry: Entry = field(repr=False)

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickles the vectors as arrays, because a memoryview cannot be pickled."""
        state = {each.name: getattr(self, each.name) for each in dataclasses.fields(self)}
        state["vectors"] = tuple(array("f", each) if isinstance(each, memoryview) else each for each in self.vectors)
        return type(self), tuple(state.values())


@dataclass(frozen=True, slots=True)
class Hit(CollectionItem):
    """A search result. A higher `score` means a better match."""

    score: float
    _weights: bytes = field(default=b"", repr=False, compare=False)
    """The weights of a keyword search, which its next page reuses, so that writes do not shift the scores."""


@dataclass(frozen=True, slots=True)
class NewItem:
    """An item to store with `Collection.put_many`: its embedding or embeddings, payload, metadata and text."""

    vector: Vector | Sequence[Vector] | None = None
    value: bytes = b""
    fields: Mapping[str, Field] = field(default_factory=dict)
    text: str | None = None


# Pickles from before 0.11.0 lack `text`. Python 3.11 would replace a `__setstate__` in the body of the class.
NewItem.__setstate__ = lambda self, state: self.__init__(*state)  # type: ignore[attr-defined]  # dataclass adds it


class Collection:
    """The items under one key prefix, with vector and keyword search. Returned by `DHTClient.collection`.

    Attributes:
        prefix: the prefix of its items' keys.
    """

    def __init__(self, client: KeyValueClient, prefix: str, definition: Definition) -> None:
        self._client = client
        self._core = core_of(client)
        self.prefix = prefix
        self._lease = CollectionLease(client, prefix, definition)
        self._requests = SearchRequests(client, self._lease)
        self._weights = b""

    @property
    def definition(self) -> Definition:
        """The number of dimensions, the distance metric, the name of the embedding model and the language."""
        return self._lease.definition

    def __repr__(self) -> str:
        dims = self.definition.dims
        metric = self.definition.metric
        language = self.definition.language
        parts = dims and f"{dims} dimensions, {metric}", language
        return f"<Collection {self.prefix!r}: {', '.join(str(part) for part in parts if part)}>"

    def _name(self, key: str) -> str:
        """Returns an item's full key. Raises InvalidKey, also if that belongs to another collection."""
        name = full_key(self.prefix, key)
        if owner := self._requests.nested.owner_of(name.encode(errors="replace")):
            raise InvalidKey(f"the key {name!r:.80} belongs to the collection {owner.decode()!r:.80}")
        return name

    async def put(
        self,
        key: str,
        vector: Vector | Sequence[Vector] | None = None,
        value: bytes = b"",
        *,
        text: str | None = None,
        fields: Mapping[str, Field] | None = None,
        ttl_seconds: float | timedelta | None = None,
        timeout: float | None = None,
    ) -> int:
        """Stores an item and returns its version. The item is searchable as soon as the call returns.

        `vector` is one embedding or a list of them; with several, a search scores the closest. `text` is indexed for
        keyword search but not stored, so put it in `value` too if you want it back. `fields` is the metadata that
        searches can filter on.

        Raises InvalidRequest if the vector or the text does not suit the collection, or if the encoded metadata,
        vectors and terms exceed 8 MiB. Also raises the errors of `DHTClient.put`.
        """
        name = self._name(key)
        if text is not None:
            await self._lease.learn_language(timeout)
        packed = await encode_texts([text], partial(self.packed, vector, value, fields, text=text))
        await self._lease.verify(timeout)
        with writing_under_lease(self._lease, self._core):
            version = await self._client.put(name, packed, ttl_seconds=ttl_seconds, timeout=self._core.seconds(timeout))
        await self._lease.confirm({name: version}, timeout)
        return version

    async def put_many(
        self,
        items: Mapping[str, NewItem],
        *,
        ttl_seconds: float | timedelta | None = None,
        timeout: float | None = None,
    ) -> dict[str, int]:
        """Stores any number of items and returns their versions.

        If any vector or text is invalid, nothing is written. Otherwise the call is not atomic: it raises BatchError
        with the keys that failed.
        """
        if not isinstance(items, Mapping) or any(not isinstance(new, NewItem) for new in items.values()):
            raise InvalidRequest("items must be a dict of keys to NewItem(vector, value, fields)")
        given = [*items.items()]
        if any(new.text is not None for _, new in given):
            await self._lease.learn_language(timeout)
        packed = await encode_texts(
            (new.text for _, new in given),
            lambda: {
                self._name(key): self.packed(new.vector, new.value, new.fields, text=new.text) for key, new in given
            },
        )

        async def put(some: dict[str, bytes]) -> dict[str, int]:
            call = partial(self._client.put_many, some, ttl_seconds=ttl_seconds, timeout=timeout)
            return await self._lease.write_items(some, call, timeout)

        return await self._call_in_slices(packed, put, timeout)

    async def _call_in_slices(
        self,
        items: dict[str, bytes],
        call: Callable[[dict[str, bytes]], Awaitable[dict[str, T]]],
        timeout: float | None,
    ) -> dict[str, T]:
        """Passes the items to `call` in slices, and checks before each that the lease on the collection's definition is
        valid (M13). The keys in the results and errors are without the collection's prefix."""
        encode_keys([*items])  # An invalid key must fail the call before it writes anything.
        await self._lease.verify(timeout)
        done: dict[str, T] = {}
        failed: dict[str, DHTError] = {}
        slices = slices_of(items)
        for number, some in enumerate(slices):
            try:
                if number:
                    await self._lease.verify(timeout)
                done |= await call(some)
            except BatchError as error:
                failed |= error.failed
            except DHTError as error:
                if not number or isinstance(error, NotFound | InvalidRequest):
                    raise
                failed |= {key: error for rest in (some, *slices) for key in rest}
        if failed:
            raise BatchError(self._without_prefix(failed))
        return self._without_prefix(done)

    def _without_prefix(self, by_key: Mapping[str, T]) -> dict[str, T]:
        return {key[len(self.prefix) :]: each for key, each in by_key.items()}

    def packed(
        self,
        vector: Vector | Sequence[Vector] | None = None,
        value: bytes = b"",
        fields: Mapping[str, Field] | None = None,
        *,
        text: str | None = None,
    ) -> bytes:
        """Serializes an item, for client methods such as `put(..., if_absent=True)` and `open_writer`."""
        definition = self.definition
        payload = value if isinstance(value, bytes) else check_value(value)
        vectors = encode_vectors(definition, vector)
        terms = encode_text(definition, text)
        return pack_item(fields or {}, vectors, definition.dims, payload, terms)

    async def get(self, key: str, *, timeout: float | None = None) -> CollectionItem | None:
        """Returns an item, or None if it does not exist."""
        try:
            return (await self.get_many([key], timeout=timeout))[key]
        except BatchError as error:
            raise error.failed[key] from None

    async def get_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, CollectionItem | None]:
        """Returns the item for each key, or None where it does not exist. Raises BatchError if some reads fail."""
        names = keys_of(keys)
        await self._lease.verify(timeout)
        try:
            found = await self._client.get_entries([self._name(name) for name in names], timeout=timeout)
        except BatchError as error:
            raise BatchError(self._without_prefix(error.failed)) from None
        return {name: _item(self.prefix, found[self.prefix + name]) for name in names}

    async def delete(self, key: str, *, timeout: float | None = None) -> bool:
        """Deletes an item and returns whether it existed. No search finds it after the call returns."""
        name = self._name(key)
        await self._lease.verify(timeout)
        return await self._client.delete(name, timeout=timeout)

    async def delete_many(self, keys: Iterable[str], *, timeout: float | None = None) -> dict[str, bool]:
        """Deletes any number of items and returns whether each existed. Raises BatchError if some deletes fail."""
        names = dict.fromkeys(map(self._name, keys_of(keys)), b"")
        return await self._call_in_slices(names, lambda some: self._client.delete_many(some, timeout=timeout), timeout)

    async def update_fields(
        self,
        key: str,
        fields: Mapping[str, Field],
        *,
        remove: Iterable[str] = (),
        timeout: float | None = None,
        nested: bool = True,
    ) -> bool:
        """Atomically sets some of an item's metadata fields and removes others, and returns whether the item exists.
        Its other fields, vectors, text, payload and expiry stay. As in filters, `author.name` is a nested field, unless
        the value of `author` is not a dict. With `nested=False`, it is always one field with a dot in its name.

        Raises InvalidRequest for invalid metadata, and the errors of `DHTClient.update`.
        """
        new = pack_fields(fields)
        removed = keys_of(remove)

        def change(stored: bytes | None) -> bytes | None:
            if stored is None:
                return None
            item = item_of(stored)
            if item is None:
                raise InvalidValue(
                    f"{self._name(key)!r:.80} must be an item stored by the collection; got a plain value"
                )
            # Outer fields come first, so that they do not replace inner ones.
            for name, value in sorted((dict.fromkeys(removed, MISSING) | unpack_fields(new)).items(), key=_field_depth):
                update_at(item.fields, name, value, nested=nested)
            return pack_item(item.fields, item.vectors, item.dims, item.value, item.terms, replaces=stored)

        name = self._name(key)
        with await self._core.turn(Kind.UPDATE, timeout) as turn:  # No wait may follow the lease's check (M13).
            await self._lease.verify(turn.timeout)
            return await self._client.update(name, change, timeout=turn.timeout, keep_ttl=True) is not None

    async def index_texts(
        self,
        text_of: Callable[[CollectionItem], str | None] | None = None,
        *,
        replace: bool = False,
        progress: Callable[[int], object] | None = None,
        timeout: float | None = None,
    ) -> int:
        """Indexes the items that were stored without a text, after the collection has gained a language. Returns the
        number of items that it has changed.

        Each item is updated atomically and keeps its expiry time, so applications may go on writing. If the call fails,
        repeat it. Both functions run in the client's event loop, and must neither block nor call the client.

        Args:
            text_of: returns an item's text, or None to leave the item as it is. The default is its payload, in UTF-8.
            replace: also indexes the items that have a text, and discards that text's terms.
            progress: is called with the number of items that have been examined so far.
            timeout: applies to each request.

        Raises InvalidRequest without a language, and the errors of `update`. If some texts are binary or too long, it
        indexes the others and then raises BatchError.
        """
        await self._lease.learn_language(timeout)
        await self._lease.verify(timeout)
        encode_text(self.definition, "")
        nested = tuple(await Definitions(self._client, timeout).nested_collections(self.prefix))
        request = self._requests.new(Filter(), "", CONCURRENT_UPDATES, Consistency.QUORUM)
        examined = 0
        had_terms = False
        rewriter = Rewriter(
            partial(self._with_terms, text_of=text_of, replace=replace),
            partial(self._client.get_entries, timeout=timeout),
            partial(self._client.update, timeout=timeout, keep_ttl=True),
        )
        async with aclosing(self._requests.pages(request, timeout)) as pages:
            async for page in pages:
                entries = [item.entry for item in self._items(page) if not item.entry.key.startswith(nested)]
                had_terms = had_terms or any(map(has_terms, entries))
                with exempt_from_load_shedding():  # No wait may follow the lease's check (M13).
                    await rewriter.rewrite(entries)
                examined += len(page.keys)
                if progress is not None:
                    progress(examined)
        changed = rewriter.finish(self.prefix)
        if not changed and not had_terms:
            reason = "no item has a text" if examined else "it has no items, and plain values are not indexed"
            warn_nothing_indexed(self.prefix, reason)
        return changed

    async def _with_terms(
        self, entry: Entry, text_of: Callable[[CollectionItem], str | None] | None, replace: bool
    ) -> bytes | None:
        """Returns a stored item with the terms of its text, or None if it needs no change."""
        packed = item_of(entry.value)
        item = _item(self.prefix, entry)
        if packed is None or item is None:
            return None
        if packed.terms and not replace:
            return None
        text = (text_of or _payload_as_text)(item)
        terms = await encode_texts([text], partial(encode_text, self.definition, text))
        await asyncio.sleep(0)  # Many short texts would also stall the event loop.
        if text is None or terms == packed.terms:
            return None
        return pack_item(packed.fields, packed.vectors, packed.dims, packed.value, terms)

    async def search(
        self,
        vector: Vector | None = None,
        k: int = 10,
        *,
        text: str | None = None,
        keyword_weight: float | None = None,
        where: Mapping[str, object] | None = None,
        under: str = "",
        after: Hit | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> list[Hit]:
        """Returns the `k` best matches for a vector, a text or both, best first. Equal scores are in key order.

        A vector finds its nearest neighbours. A text finds the items that have any of its words, ranked by BM25. It is
        plain text without any syntax. With both, the search is hybrid.

        The result is never partial: the call fails if a part of the collection cannot be searched. Unless `timeout` is
        given, it waits for nodes that are still loading the collection.

        Metadata filters are described in docs/search.md. A field that is itself named `author.name` takes precedence
        over the nested one.

        Keyword scores may be slightly off while a replica is catching up, but every item is found.

        Values compare as in Python, except that a boolean is not a number, and that values which Python cannot compare
        do not match. As in MongoDB, `{"tags": {"$nin": ["secret"]}}` excludes an item with the tags `["secret",
        "staff"]`. A list or dict in a condition is compared only with the whole field.

        Args:
            keyword_weight: the text's share of a hybrid score, from 0 to 1. The default is 0.5.
            where: a metadata filter, such as `{"kind": "taste", "year": {"$gte": 2025}}`.
            under: search only the items whose keys start with this prefix.
            after: the last hit of the same search's previous page.
            consistency: `"one"` costs about half as much, but may miss the most recent writes.

        Raises InvalidRequest for an invalid vector, text or filter, Unavailable, and ConfigError if the collection
        does not fit in the nodes' memory.
        """
        limit = checked_k(k)
        if not (after is None or isinstance(after, Hit)):
            raise InvalidRequest(f"after must be a hit of the previous page; got {after!r:.40}")
        with await self._requests.turn(timeout) as turn:  # First, because encoding many queries blocks the event loop.
            parsed = Filter(where)
            request = self._requests.new(parsed, under, limit, consistency)
            if text is not None:
                await self._lease.learn_language(turn.timeout)
            await set_query(request, self.definition, vector, text, keyword_weight)
            request.weights = self._weights
            if after is not None:
                request.after_score = after.score
                request.after_key = encode_key(full_key(self.prefix, after.key))
                request.weights = after._weights
            reply = await self._requests.ask(request, turn.timeout)
        return [
            Hit(item.key, item.value, item.fields, item.vectors, item.entry, score, reply.weights)
            for item, score in zip(self._items(reply), reply.scores, strict=True)
        ]

    async def list_items(
        self,
        limit: int = 100,
        *,
        where: Mapping[str, object] | None = None,
        under: str = "",
        after: str | None = None,
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> list[CollectionItem]:
        """Returns the first `limit` items that match a filter, in key order. Fewer mean that there are no more.

        For the next page, pass the last item's key as `after`. The other arguments and the errors are those of
        `search`.
        """
        count = whole_number(limit) or 0
        if count < 1:
            raise InvalidRequest(f"limit must be a positive integer; got {limit!r:.40}")
        request = self._requests.new(Filter(where), under, min(count, HITS_MAX), consistency)
        request.after_key = b"" if after is None else encode_key(full_key(self.prefix, after))
        items: list[CollectionItem] = []
        async with aclosing(self._requests.pages(request, timeout)) as pages:
            async for page in pages:
                items += self._items(page)
                request.limit = min(count - len(items), HITS_MAX)
                if not request.limit:
                    break
        return items

    async def count(
        self,
        *,
        where: Mapping[str, object] | None = None,
        under: str = "",
        consistency: Consistency | str | None = None,
        timeout: float | None = None,
    ) -> int:
        """Returns the number of items that match a filter. The arguments and errors are those of `search`.

        With `where`, it reads every matching item from a quorum. Without, the nodes read only the ranges that have
        changed since their last count. The call is not atomic, and `timeout` applies to each request.
        """
        request = self._requests.new(Filter(where), under, HITS_MAX, consistency)
        request.keys_only = True
        return await self._requests.count(request, timeout)

    async def delete_where(self, where: Mapping[str, object], *, under: str = "", timeout: float | None = None) -> int:
        """Deletes the items that match a filter, and returns their number.

        The call is not atomic. It lists and deletes a page at a time, so an item that is written meanwhile may remain,
        or be deleted although it has just stopped matching. `timeout` applies to each request.

        Raises InvalidRequest if there is neither a condition nor `under`, BatchError, and the errors of `search`.
        """
        request = self._requests.new(Filter(where), under, HITS_MAX, Consistency.QUORUM)
        if not request.where and not under:
            raise InvalidRequest(
                f"the filter must have a condition; got {where!r}. `drop_collection` deletes all items"
            )
        request.keys_only = True
        self._requests.forget_nested()
        count = 0
        async with aclosing(self._requests.pages(request, timeout)) as pages:
            async for page in pages:
                existed = await self.delete_many(
                    [key.decode()[len(self.prefix) :] for key in page.keys], timeout=timeout
                )
                count += sum(existed.values())
        return count

    def _items(self, reply: NearestReply) -> list[CollectionItem]:
        entries = (entry_of(key.decode(), record) for key, record in zip(reply.keys, reply.records, strict=True))
        return [item for entry in entries if (item := _item(self.prefix, entry)) is not None]


async def keyword_weights(
    collection: Collection, text: str, where: Mapping[str, object], under: str, timeout: float | None
) -> bytes:
    """Returns the weights of a text's terms among the items that match a filter (M14)."""
    request = collection._requests.new(Filter(where), under, 1, None)
    await set_query(request, collection.definition, None, text, None)
    return (await collection._requests.ask(request, timeout)).weights


def with_weights(collection: Collection, weights: bytes) -> Collection:
    """Returns a view of a collection whose searches use these weights instead of collecting statistics."""
    view = copy.copy(collection)
    view._weights = weights
    return view


def warn_nothing_indexed(prefix: str, reason: str) -> None:
    _log.warning("keyword searches of %r find nothing, because %s", prefix, reason)


def _payload_as_text(item: CollectionItem) -> str:
    try:
        return item.value.decode()
    except UnicodeDecodeError:
        raise InvalidValue(
            f"the payload of {item.key!r:.80} must be UTF-8 text, or else say what its text is"
        ) from None


def lease_of(collection: Collection) -> CollectionLease:
    return collection._lease


def slices_of(items: Mapping[str, bytes]) -> Iterator[dict[str, bytes]]:
    """Splits a write's items into slices, so that the collection's definition can be checked between them.

    Yields at least one slice.
    """
    some: dict[str, bytes] = {}
    size = 0
    for key, value in items.items():
        if len(some) >= SLICE_KEYS or size >= SLICE_BYTES:
            yield some
            some = {}
            size = 0
        some[key] = value
        size += len(value)
    yield some


def _field_depth(change: tuple[str, object]) -> int:
    return change[0].count(".")


def _item(prefix: str, entry: Entry | None) -> CollectionItem | None:
    """Decodes a stored value as an item. A value that was not written through a collection may have no vectors."""
    if entry is None:
        return None
    name = entry.key[len(prefix) :]
    packed = item_of(entry.value)
    if packed is None:
        return CollectionItem(name, entry.value, {}, (), entry)
    numbers = memoryview(packed.vectors).cast("f")
    dims = packed.dims
    vectors = tuple(numbers[at : at + dims] for at in range(0, len(numbers), dims or 1))
    return CollectionItem(name, packed.value, packed.fields, vectors, entry)


class CollectionCalls(CallGroup):
    """The vector search methods of `DHTClient`."""

    async def collection(
        self: KeyValueClient,
        prefix: str,
        *,
        dims: int | None = None,
        metric: str = COSINE,
        model: str = "",
        language: str = "",
        timeout: float | None = None,
    ) -> Collection:
        """Opens the collection under a prefix for vector or keyword search, creating it if necessary.

        The first call with `dims` or `language` defines the collection for all clients. Without both, it must exist.
        A new prefix must not overlap an existing one, as `user1` does `user10`, and `docs:` does `docs:images:`. If
        stored collections overlap, a key belongs to the one with the longer prefix.

        The first `model` that is passed with `dims` is recorded, if the user may write the whole prefix. Under a prefix
        that the store uses itself, such as `lock:`, a collection never lists or drops the store's keys, and an item
        must not have the name of one.

        Words match by their stems, ignoring case and diacritics. `C++` and `AT&T` are words. Identifiers, including
        camel-case ones, match whole and in parts, so `getUser` also finds `getUserName`, but ranks it below the whole
        name. Chinese, Japanese and Korean match by characters and pairs of characters.

        A collection that was defined without `dims` cannot gain vectors.

        Args:
            dims: the number of dimensions of each embedding.
            metric: the distance metric: `cosine`, `dot` or `euclid`. Without `dims`, `cosine` accepts any metric.
            model: the name of the embedding model. Clients that specify a different model are then refused.
            language: enables keyword search, also for an existing collection. It is a stemmer's name, such as `english`
                or `german`, or `simple`, which only splits words.

        Raises InvalidRequest if the collection exists with different dimensions, metric, model or language, or if its
        prefix overlaps. Also raises NotFound, and ProtocolMismatch if the nodes do not support search.
        """
        return await open_collection(self, prefix, dims, metric, model, timeout, language=language)

    async def drop_collection(self: KeyValueClient, prefix: str, *, timeout: float | None = None) -> bool:
        """Deletes a collection with all keys under its prefix, and returns whether it existed.

        The nodes free its memory, and it can be created again with another definition. Clients that still have it open
        get an error. If the call fails, repeat it to finish. `timeout` applies to each request.

        Collections with longer prefixes stay. A concurrent put fails, and deletes whatever it wrote after the drop. It
        can overwrite an item of the next collection only if it is delayed on its way to a coordinator and is also a
        retry, larger than 256 KiB, or a write to a key under consensus.

        Raises AccessDenied before anything is changed, BatchError, and the errors of `update`.
        """
        return await drop(self, prefix, lambda key: True, timeout)


async def open_collection(
    client: KeyValueClient,
    prefix: str,
    dims: int | None = None,
    metric: str = COSINE,
    model: str = "",
    timeout: float | None = None,
    *,
    language: str = "",
    nests: bool = False,
    writes: bool = True,
) -> Collection:
    """Implements `DHTClient.collection`. `nests` and `writes` are as in `DefinitionStore.open`."""
    core = core_of(client)
    session = core.live()
    encode_key(prefix)
    wanted = None
    if dims is not None or language:
        wanted = Definition(0 if dims is None else dims, metric, model, language=language or "")
        check_definition(wanted)
        encode_text(wanted, "" if language else None)
    if session.cluster.up and not any(node.searches for node in session.cluster.up):
        if all(node.address == NOWHERE for node in session.cluster.up):
            raise ProtocolMismatch(
                "vector search needs numpy: run `pip install 'agi-hpc[search]'` and reopen the directory"
            )
        raise ProtocolMismatch(
            "the nodes cannot search because they lack numpy: run `pip install 'agi-hpc[search]'` on them and "
            "restart them"
        )
    began = core.clock.monotonic()
    definitions = Definitions(client, timeout)
    if wanted is not None and not wanted.dims and not nests:
        is_new = await definitions.read([prefix]) == [None]
        if is_new:
            with suppress(AccessDenied):  # A definition without dimensions would hide the items of a loaded dump.
                await CollectionPrefix(client, prefix, timeout).check_dims(wanted)
    found = await definitions.open(prefix, wanted, nests=nests, writes=writes)
    check_named(prefix, found, metric, model)
    collection = Collection(client, prefix, found)
    collection._lease.expected = msgspec.structs.replace(found, model=found.model or model)
    collection._lease.confirmed_at = began
    collection._requests.nests = nests
    await collection._requests.start_loading(timeout)
    return collection


def reopen_collection(collection: Collection, client: KeyValueClient) -> Collection:
    """Returns the same collection for another client, which verifies its definition on first use."""
    reopened = Collection(client, collection.prefix, collection.definition)
    reopened._lease.expected = collection._lease.expected
    reopened._requests.nested = collection._requests.nested
    return reopened


class CollectionPrefix:
    """The prefix under which an adapter keeps items. It may have no definition yet, as after loading a dump of it, and
    other collections may be nested in it.

    Args:
        owns: whether a key under the prefix is the adapter's.
    """

    def __init__(
        self,
        client: KeyValueClient,
        prefix: str,
        timeout: float | None = None,
        owns: Callable[[str], bool] = lambda key: True,
    ) -> None:
        self._client = client
        self._prefix = prefix
        self._timeout = timeout
        self._owns = owns

    async def open(
        self, dims: int | None = None, metric: str = COSINE, model: str = "", *, language: str = "", writes: bool = True
    ) -> Collection:
        """Like `DHTClient.collection`. `writes` is as in `DefinitionStore.open`."""
        return await open_collection(
            self._client, self._prefix, dims, metric, model, self._timeout, language=language, nests=True, writes=writes
        )

    async def open_without_definition(self, wanted: Definition, under: str = "") -> Collection:
        """Opens the items for one read. No definition is stored, because the reader's embedding model may be the wrong
        one. Raises InvalidRequest if the first items have other dimensions than `wanted`."""
        await Definitions(self._client, self._timeout).check_no_overlap(self._prefix, nests=True)
        await self.check_dims(wanted, under)
        collection = Collection(self._client, self._prefix, wanted)
        collection._lease.confirmed_at = inf
        collection._requests.nests = True
        return collection

    async def check_no_overlap(self) -> None:
        """Raises InvalidRequest if the prefix has no collection, and an overlap with another forbids creating one."""
        definitions = Definitions(self._client, self._timeout)
        if await definitions.read([self._prefix]) == [None]:
            await definitions.check_no_overlap(self._prefix, nests=True)

    async def drop(self) -> bool:
        """Drops the collection with the adapter's keys, and returns whether it existed."""
        return await drop(self._client, self._prefix, self._owns, self._timeout)

    async def check_dims(self, wanted: Definition, under: str = "") -> None:
        """Raises InvalidRequest if the first items under the prefix have other dimensions than `wanted`."""
        prefix = self._prefix + under
        core = core_of(self._client)
        cursor = ScanCursor.start(core, prefix, page_size=SAMPLE_KEYS, timeout=self._timeout)
        cursor.wants_manifests = True
        values = [
            inline_part(entry.value, 0) or entry.value
            for entry in await cursor.next_entries(core)
            if self._owns(entry.key)
        ]
        dims = {item.dims for item in map(item_of, values) if item is not None}
        if dims and wanted.dims not in dims:
            raise InvalidRequest(
                f"the items under {prefix!r:.80} have vectors with {min(dims)} dimensions, not {wanted.dims}: "
                + ("use their model" if wanted.dims else "open them with their `dims`")
            )
