"""Vector search over gRPC. The node performs the client-side steps on the caller's behalf."""

from __future__ import annotations

import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from functools import partial
from typing import Any, TypeAlias

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.errors import InvalidRequest, from_wire
from agi.core.dht.node.grpc.messages import REPLY_BYTES_MAX, ServiceCall, record_of
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.parts.large import head_of
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.consensus import IF_ABSENT, NAME_BYTES, PUT
from agi.core.dht.protocol.messages import Get, GetReply, Op, Put
from agi.core.dht.protocol.metadata import from_json, to_json
from agi.core.dht.protocol.record import HEADER
from agi.core.dht.protocol.search_messages import Nearest, NearestReply
from agi.core.dht.protocol.vectors import COSINE, DEFINITIONS, HITS_MAX, Definition, item_of, pack_item, vectors_of
from agi.core.dht.search.definitions import check_named, defined
from agi.core.dht.search.filters import Filter
from agi.core.dht.types import Consistency, check_value, encode_key

Read: TypeAlias = Callable[[Get, ServiceCall], Awaitable[GetReply]]
"""A function that reads keys through the coordinator on behalf of a gRPC call, within that call's deadline."""
Find: TypeAlias = Callable[[Nearest, ServiceCall], Awaitable[NearestReply]]
"""Like `Read`, for a search."""
Filtered: TypeAlias = "pb.SearchRequest | pb.ListItemsRequest | pb.CountItemsRequest | pb.DeleteItemsRequest"


async def define(node: ClusterNode, call: ServiceCall, read: Read) -> pb.CollectionResponse:
    """Creates or reads a vector collection's definition: its dimensions, distance metric and embedding model. Raises
    InvalidRequest, NotFound, Unavailable, OutcomeUnknown."""
    request: pb.CollectionRequest = call.request
    wanted = Definition(request.dims, request.metric or COSINE, request.model) if request.dims else None
    key = DEFINITIONS + encode_key(request.collection)

    async def create(value: bytes) -> None:
        op = Op(secrets.token_bytes(NAME_BYTES), key, PUT, IF_ABSENT, value)
        decided(await node.ready_coordinator().registers.operate(op, call.timeout_ms / 1000))

    found = await defined(request.collection, wanted, partial(_read, key, call, read), create)
    check_named(request.collection, found, request.metric or COSINE, request.model)
    return pb.CollectionResponse(dims=found.dims, metric=found.metric, model=found.model)


async def pack_items(asked: Put, call: ServiceCall, read: Read) -> None:
    """Encodes each item of a PutItems request (its vector, metadata and value) for storage, and sets the results as the
    values of the write `asked`. Raises InvalidRequest before anything is written."""
    request: pb.PutItemsRequest = call.request
    dims = (await definition_for(call, read)).dims
    packed = [
        pack_item(_object(item.fields, "fields"), _vectors(item.vector, dims), dims, check_value(item.value))
        for item in request.items
    ]
    asked.values = [check_value(packed[place]) for place in call.batch.places]


async def definition_for(call: ServiceCall, read: Read) -> Definition:
    """Returns the dimensions, distance metric and embedding model of the vector collection that the request names.
    Raises NotFound, Unavailable."""
    key = DEFINITIONS + encode_key(call.request.collection)

    async def create(value: bytes) -> None:
        raise AssertionError("unreachable: looking up a collection's definition never creates it")

    return await defined(call.request.collection, None, partial(_read, key, call, read), create)


async def _read(key: bytes, call: ServiceCall, read: Read) -> bytes | None:
    reply = await read(Get(call.number, Consistency.QUORUM, call.timeout_ms, [key]), call)
    for _, error in reply.errors or ():
        raise from_wire(*error)
    record = reply.records[0]
    return None if record is None else record[HEADER:]


async def search(asked: Nearest, call: ServiceCall, read: Read, find: Find) -> pb.SearchResponse:
    """Raises InvalidRequest if the hits do not fit in one response, NotFound, Unavailable."""
    await _set_definition(asked, call, read)
    asked.vector = vectors_of(call.request.vector, asked.dims)
    answer = await find(asked, call)
    hits = _hits(answer, asked.collection)
    if len(hits) < len(answer.keys):
        raise InvalidRequest("the search results do not fit in one gRPC response: lower the request's `limit`")
    return pb.SearchResponse(hits=hits)


async def list_items(asked: Nearest, call: ServiceCall, read: Read, find: Find) -> pb.ListItemsResponse:
    await _set_definition(asked, call, read)
    answer = await find(asked, call)
    items = _hits(answer, asked.collection)
    return pb.ListItemsResponse(items=items, more=answer.more or len(items) < len(answer.keys))


async def matching_keys(asked: Nearest, call: ServiceCall, read: Read, find: Find) -> AsyncIterator[list[bytes]]:
    """Yields the keys of all matching items, a page at a time. Raises NotFound, Unavailable."""
    await _set_definition(asked, call, read)
    asked.keys_only = more = True
    while more and (page := await find(asked, call)).keys:
        yield page.keys
        more, asked.after_key = page.more, page.keys[-1]


async def _set_definition(asked: Nearest, call: ServiceCall, read: Read) -> None:
    found = await definition_for(call, read)
    asked.dims, asked.metric = found.dims, found.metric


def _hits(answer: NearestReply, collection: bytes) -> list[pb.SearchResponse.Hit]:
    """Converts as many of the first items as fit in one response, and at least one."""
    hits: list[pb.SearchResponse.Hit] = []
    size = 0
    for key, packed, score in zip(answer.keys, answer.records, answer.scores, strict=True):
        manifest = head_of(packed[HEADER:])
        item = item_of(packed, HEADER) if manifest is None else item_of(manifest.small)
        assert item is not None
        record = record_of(packed, keys_only=True)
        record.value = item.value
        name, large = key[len(collection) :].decode(errors="replace"), manifest is not None and bool(manifest.id)
        hit = pb.SearchResponse.Hit(key=name, score=score, fields=to_json(item.fields), record=record, large=large)
        size += hit.ByteSize()
        if hits and size > REPLY_BYTES_MAX:
            break
        hits.append(hit)
    return hits


def nearest_of(request: Filtered, call: ServiceCall, level: int, limit: int = HITS_MAX) -> Nearest:
    """Converts a request with a filter to the native message, still without the collection's definition and the query
    vector. Raises InvalidRequest."""
    collection, start = encode_key(request.collection), encode_key(request.collection + request.under)
    end, where = prefix_end(start), Filter(_object(request.where, "where")).packed
    return Nearest(call.number, level, call.timeout_ms, collection, 0, "", start, end, b"", limit, where, large=True)


def _vectors(numbers: Iterable[float], dims: int) -> bytes:
    """Encodes one vector, or several that were concatenated. Raises InvalidRequest."""
    given = list(numbers)
    if not given or len(given) % dims:
        raise InvalidRequest(f"vectors in this collection must have {dims} dimensions; got {len(given)}")
    return vectors_of([given[at : at + dims] for at in range(0, len(given), dims)], dims)


def _object(text: str, name: str) -> dict[str, Any]:
    try:
        return from_json(text) if text else {}
    except ValueError as error:
        raise InvalidRequest(f"`{name}` must be a JSON object: {error}") from None
