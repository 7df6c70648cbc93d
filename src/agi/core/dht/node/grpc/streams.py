"""Streams values of any size over gRPC, in the layout of parts/large.py and with a few chunks in memory at a time.

Like a Python client's `ValueWriter`, an upload writes a work record that marks it as in progress, then the chunks, and
finally the manifest. Every attempt has its own chunks, so a retry cannot damage the value of an earlier attempt. Only
the chunks that the manifest references are kept.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from itertools import islice
from typing import Any, cast

import msgspec
import xxhash
from google.protobuf.message import DecodeError
from grpc import aio

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.coordinator.coordinator import replied
from agi.core.dht.errors import DHTError, InvalidRequest, InvalidTTL, OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import Context, ServiceCall, Stage, record_of
from agi.core.dht.node.grpc.parts import parts_reader
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.parts import large
from agi.core.dht.parts.large import LargeHead
from agi.core.dht.parts.reassembly import MANIFESTS, UNCHUNKED_BYTES_MAX, reassemble_record
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.formats import vectors
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import EDIT, IF_VERSION, NAME_BYTES, PUT
from agi.core.dht.protocol.wire.messages import Get, GetReply, Op, Update
from agi.core.dht.types import TTL_MS_MAX, Consistency

STREAMS_MAX = 64
"""How many values a node streams at a time. Further calls fail with Overloaded."""
CHUNK_BYTES = UNCHUNKED_BYTES_MAX
GROUP = 4
"""The number of chunks that a stream reads or stores at a time."""
IDLE_S = 60.0
"""How long a caller may take to send or accept a message."""
WORK_RENEWAL_S = 900.0
"""How often an upload renews its work record. Python clients consider the record abandoned after an hour."""
UPLOAD_LEASE_MS = 2_700_000
"""How long after its work record was last written an upload may still write its manifest, even if this node stalls."""
OUTLIVE_S = 60.0
"""Chunks expire this much later than their manifest, which a reader may have read just before it expired."""
DRAIN_S = 1.0
"""How long the node discards a failed upload's remaining messages before it sends the error."""
CHUNKS_PER_DELETE = 1000
"""How many chunks one request deletes."""
DELETE_CHUNKS_MAX = 100_000
"""The most chunks of one value that an upload deletes, because a manifest may list any number. Garbage collection
removes the rest (node/chunk_gc.py)."""


async def get_stream(gateway: Gateway, message: Get | Update, call: ServiceCall) -> None:
    with gateway.admit_long_call("streaming values", STREAMS_MAX):
        await _send_value(gateway.node, call, await gateway.stored(message, call))


async def put_stream(gateway: Gateway, message: Update, call: ServiceCall) -> pb.PutResponse:
    async def write(content: bytes) -> pb.PutResponse:
        return pb.PutResponse(version=(await gateway.update(message, call, content)).version)

    async def commit(content: bytes) -> int:
        now = gateway.new_call(call.request, call.context)  # Recompute the timeouts after the upload.
        call.stage = Stage.WRITING
        message.timeout_ms = call.timeout_ms = now.timeout_ms
        call.budget_s = now.budget_s
        if not call.request.idempotency_key:
            return (await write(content)).version
        return cast(pb.PutResponse, await gateway.once(call, content, partial(write, content))).version

    gateway.node.ready_coordinator()
    with gateway.admit_long_call("streaming values", STREAMS_MAX):
        return pb.PutResponse(version=await Upload(gateway.node, call, message.ops[0]).run(commit))


async def _send_value(node: ClusterNode, call: ServiceCall, record: bytes | None) -> None:
    """Streams the requested byte range of a key's value, reading its chunks if `record` is a manifest."""
    request: pb.GetStreamRequest = call.request
    key = request.key
    read = parts_reader(node, call)
    head = None if record is None or key.startswith(large.CHUNK_PREFIX) else large.head_of(record[HEADER:])
    if head is None:  # A Redis collection can only be reassembled whole, so Get's size limit applies.
        record = await reassemble_record(read, key, record, limited=True)

    version = 0 if record is None else hlc_of(record)
    if request.HasField("if_version") and version != request.if_version:
        found = f"the key is at version {version}" if version else "the key is absent"
        raise VersionConflict(f"{found}, not at {request.if_version}", version=version)
    if record is None:
        await _send(call, pb.GetStreamResponse())
        return

    head = head or LargeHead(len(record) - HEADER, CHUNK_BYTES, small=record[HEADER:])
    await _send(call, pb.GetStreamResponse(found=True, record=record_of(record, keys_only=True), size=head.size))

    at = request.offset
    end = head.size
    if request.HasField("length"):
        end = min(end, at + request.length)
    while at < end:
        size = min(end, (at // CHUNK_BYTES + GROUP) * CHUNK_BYTES) - at
        data = await large.read_range(read, key, head, at, size)
        if data is None:
            current = await _record(node, call, key)
            if current is not None and large.head_of(current[HEADER:]) == head:
                raise large.missing_chunks_error(key)
            what = "deleted or has expired" if current is None else "replaced"
            raise VersionConflict(f"{key[:64]!r} was {what} during the read", version=hlc_of(current) if current else 0)

        for start in range(0, size, CHUNK_BYTES):
            await _send(call, pb.GetStreamResponse(data=data[start : start + CHUNK_BYTES]))
        at += size


async def _send(call: ServiceCall, response: pb.GetStreamResponse) -> None:
    try:
        async with asyncio.timeout(IDLE_S):
            await call.context.write(response)
    except TimeoutError:
        raise Unavailable(f"the caller read nothing for {IDLE_S:g} s") from None


async def _record(node: ClusterNode, call: ServiceCall, key: str) -> bytes | None:
    message = Get(0, Consistency.LINEARIZABLE, call.timeout_ms, [key.encode()])
    reply: GetReply = await replied(node.held.prefetching(node.ready_coordinator().get), message, call.trace)
    return reply.records[0]


async def receive(context: Context, *parts: str) -> pb.PutStreamRequest:
    """Returns an upload's next message, which must have one of these fields. Raises InvalidRequest, Unavailable."""
    try:
        async with asyncio.timeout(IDLE_S):
            message = await context.read()
    except TimeoutError:
        raise Unavailable(f"the caller sent nothing for {IDLE_S:g} s; nothing was written") from None
    if isinstance(message, DecodeError):
        raise InvalidRequest(f"the request cannot be decoded: {message}")
    # A cancelled call may look like the end of its stream, so only a `size` message completes an upload.
    found = "the end of the stream" if message is aio.EOF else message.WhichOneof("part") or "an empty message"
    if found not in parts:
        raise InvalidRequest(f"the next message must have `{'` or `'.join(parts)}`; got {found}. Nothing was written")
    assert isinstance(message, pb.PutStreamRequest)
    return message


class UploadContext:
    """The gRPC context of an upload. It lets the caller finish sending before it aborts, because Python's asyncio
    client replaces a status that arrives during a write with INTERNAL."""

    def __init__(self, context: Context) -> None:
        self._context = context
        self._is_reading = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self._context, name)

    async def read(self) -> Any:
        self._is_reading = True  # Stays set after a timeout, because gRPC then allows no further read.
        message = await self._context.read()
        self._is_reading = False
        return message

    async def abort(self, *status: Any) -> None:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_S):
                while not self._is_reading and await self.read() is not aio.EOF:
                    pass
        await self._context.abort(*status)


class Upload:
    """Stores the value of one PutStream call.

    Args:
        op: the operation that writes the key. Initially it has the value's bytes from the first message.
    """

    def __init__(self, node: ClusterNode, call: ServiceCall, op: Op) -> None:
        self._node = node
        self._call = call
        self._op = op
        self._key: str = call.request.key
        self._step_s = call.timeout_ms / 1000
        self._store = NodeQueueStore(node, self._step_s)
        self._expires = node.clock.monotonic() + op.ttl_ms / 1000 if op.ttl_ms else None
        self._head = LargeHead(0, CHUNK_BYTES)
        """The manifest of the chunks that may have been stored so far. Its id is empty until the first chunk."""
        self._start = bytearray()
        """The start of the value if it is a collection's item, whose manifest repeats the metadata and vectors."""
        self._renew_at = 0.0

    async def run(self, commit: Callable[[bytes], Awaitable[int]]) -> int:
        """Receives the value, and returns its version.

        Args:
            commit: executes `op`, given a digest of the request that is the same for all attempts.
        """
        try:
            digest = await self._receive()
            before = await _record(self._node, self._call, self._key)
            if self._head.id:
                self._op.deadline_ms = physical_ms(await self._renew_work_record()) + UPLOAD_LEASE_MS
            if self._expires is not None:
                # An absolute time, so that a delayed manifest cannot outlive its chunks.
                self._op.expires_ms = self._node.clock.wall_ms() + max(1, int(self._left_s() * 1000))
        except BaseException as error:
            self._store.later(self._remove([self._head]))
            if isinstance(error, OutcomeUnknown):
                raise Unavailable(f"a chunk could not be stored, so the key is unchanged: {error.message}") from None
            raise

        try:
            version = await commit(digest)
        except OutcomeUnknown:
            raise  # The manifest may still be written, so leave the chunks to garbage collection.
        except DHTError:
            self._store.later(self._remove([self._head]))
            raise

        self._store.later(self._delete_unused_chunks(None if before is None else large.head_of(before[HEADER:])))
        return version

    async def _receive(self) -> bytes:
        """Stores the chunks, and puts the manifest or a small value into `op`. Returns the request's digest."""
        op = self._op
        group = GROUP * CHUNK_BYTES
        rest = bytearray(op.value)
        op.value = b""
        terms = msgspec.msgpack.encode(op)
        content = xxhash.xxh3_128(rest)

        while True:
            message = await receive(self._call.context, "data", "size")
            if not message.HasField("data"):
                break
            if self._head.id and self._node.clock.boottime() >= self._renew_at:
                await self._renew_work_record()

            data = message.data
            content.update(data)
            rest += data
            while len(rest) > group:
                await self._store_chunks(rest[:group])
                del rest[:group]

        if (size := self._head.size + len(rest)) != message.size:
            raise InvalidRequest(f"size must be the {size} bytes that were sent; got {message.size}")
        if size > CHUNK_BYTES:
            for at in range(0, len(rest), group):
                await self._store_chunks(rest[at : at + group])
            op.value = large.packed(LargeHead(size, CHUNK_BYTES, self._head.id, large.indexed_part(bytes(self._start))))
        elif rest.startswith(MANIFESTS):  # It would be mistaken for a manifest.
            op.value = large.packed(LargeHead(size, CHUNK_BYTES, small=bytes(rest)))
        else:
            op.value = bytes(rest)

        return xxhash.xxh3_128_digest(terms + content.digest())

    async def _store_chunks(self, data: bytearray) -> None:
        head = self._head
        if self._start or (not head.size and data.startswith(vectors.MARK)):
            self._start += data[: vectors.INDEXED_BYTES_MAX - len(self._start)]
        if not head.id:
            if self._op.kind == EDIT and not large.is_collectable(self._key):
                raise InvalidRequest("this key is too long for keep_ttl with a value over 1 MiB: set ttl_ms instead")
            head = self._head = LargeHead(0, CHUNK_BYTES, large.new_id(self._key, secrets.token_hex(8)))
            self._renew_at = self._node.clock.boottime() + WORK_RENEWAL_S
            await self._store.put({self._work: self._key.encode()})
        self._head = LargeHead(head.size + len(data), CHUNK_BYTES, head.id)
        chunks = (bytes(data[at : at + CHUNK_BYTES]) for at in range(0, len(data), CHUNK_BYTES))
        async with self._call.uploads.reserve_bytes(len(data), self._step_s):
            ttl_s = None if self._expires is None else min(TTL_MS_MAX / 1000, self._left_s() + OUTLIVE_S)
            named = dict(zip(self._head.chunk_names(self._key, head.size), chunks, strict=True))
            level = Consistency.ALL if self._op.needs_all else Consistency.QUORUM
            await self._store.put(named if head.size else named | large.owner_records(self._key, head.id), ttl_s, level)

    @property
    def _work(self) -> str:
        return large.work_under(self._key) + self._head.id

    def _left_s(self) -> float:
        assert self._expires is not None
        left_s = self._expires - self._node.clock.monotonic()
        if left_s <= 0 and self._head.id:
            raise InvalidTTL(f"ttl_ms must be longer than the upload; got {self._call.request.ttl_ms}")
        return left_s

    async def _renew_work_record(self) -> int:
        """Renews, if due, the work record that protects the upload's chunks from garbage collection. Returns the
        record's version. Raises Unavailable if the record is gone."""
        record = await _record(self._node, self._call, self._work)
        now = self._node.clock.boottime()
        if record is not None and now < self._renew_at:
            return hlc_of(record)
        if record is not None:
            op = Op(secrets.token_bytes(NAME_BYTES), self._work.encode(), PUT, IF_VERSION, record[HEADER:])
            op.version = hlc_of(record)
            self._renew_at = now + WORK_RENEWAL_S
            with contextlib.suppress(VersionConflict):
                return decided(await self._node.ready_coordinator().proposer.operate(op, self._step_s)).version
        raise Unavailable("the upload took so long that its chunks were garbage-collected: retry it")

    async def _delete_unused_chunks(self, old: LargeHead | None) -> None:
        """Deletes the chunks of the previous value (`old`) and of this upload, except those that the key refers to now.
        This upload's are unused if an earlier attempt or a later write has set the key."""
        heads = [head for head in (old, self._head) if head is not None and head.id]
        if heads:
            record = await _record(self._node, self._call, self._key)
            current = None if record is None else large.head_of(record[HEADER:])
            await self._remove(head for head in heads if current is None or head.id != current.id)

    async def _remove(self, heads: Iterable[LargeHead]) -> None:
        """Deletes the chunks of these values, and then the work record."""
        for head in heads:
            chunks = islice(large.ChunkNames(self._key, head), DELETE_CHUNKS_MAX)
            while batch := list(islice(chunks, CHUNKS_PER_DELETE)):
                await self._store.delete(batch)
        if self._head.id:
            await self._store.delete([self._work])
