"""Streams values of any size over gRPC, in the layout of parts/large.py and with a few chunks in memory at a time.

An upload takes the same steps as a Python client's (uploads/upload.py). Every attempt has its own chunks, so a retry
cannot damage the value of an earlier attempt. Only the chunks that the manifest references are kept.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping
from contextlib import AbstractAsyncContextManager
from functools import partial
from itertools import islice
from typing import Any, cast

import msgspec
import xxhash
from google.protobuf.message import DecodeError
from grpc import aio

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.coordinator.coordinator import replied
from agi.core.dht.errors import InvalidRequest, InvalidTTL, OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import Context, ServiceCall, Stage, record_of
from agi.core.dht.node.grpc.parts import parts_reader
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.parts import large
from agi.core.dht.parts.large import LargeHead
from agi.core.dht.parts.reassembly import UNCHUNKED_BYTES_MAX, reassemble_record
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.registers.consensus import EDIT, IF_VERSION, NAME_BYTES, PUT
from agi.core.dht.protocol.wire.messages import Get, GetReply, Op, Update
from agi.core.dht.types import Consistency
from agi.core.dht.uploads.upload import ChunkUpload, remove_chunks, unchunked

STREAMS_MAX = 64
"""How many values a node streams at a time. Further calls fail with Overloaded."""
CHUNK_BYTES = UNCHUNKED_BYTES_MAX
GROUP = 4
"""The number of chunks that a stream reads or stores at a time."""
IDLE_S = 60.0
"""How long a caller may take to send or accept a message."""
DRAIN_S = 1.0
"""How long the node discards a failed upload's remaining messages before it sends the error."""
CHUNKS_PER_DELETE = 1000
"""How many chunks one request deletes."""
DELETE_CHUNKS_MAX = 100_000
"""The most chunks of one value that an upload deletes, because a manifest may list any number. Garbage collection
removes the rest (node/garbage/chunk_gc.py)."""


async def get_stream(gateway: Gateway, message: Get | Update, call: ServiceCall) -> None:
    with gateway.admit_long_call("streaming values", STREAMS_MAX):
        await _send_value(gateway.node, call, await gateway.stored(message, call))


async def put_stream(gateway: Gateway, message: Update, call: ServiceCall) -> pb.PutResponse:
    async def write(content: bytes) -> pb.PutResponse:
        return pb.PutResponse(version=(await gateway.update(message, call, content)).version)

    async def commit(content: bytes) -> int:
        now = gateway.new_call(call.request, call.context)  # Recompute the timeouts after the upload.
        call.stage = max(call.stage, Stage.WRITING)
        message.id = now.number  # The coordinator would answer a second commit with the reply to the first.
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
    reply: GetReply = await replied(node.start_get, message, call.trace)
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


class NodeUploadStore:
    """The store of one call's upload, through this node's own coordinator."""

    def __init__(self, node: ClusterNode, call: ServiceCall) -> None:
        self._node = node
        self._call = call
        self._step_s = call.timeout_ms / 1000
        self._keys = NodeQueueStore(node, self._step_s)

    @property
    def is_open(self) -> bool:
        return not self._node.stopping

    def version_ms(self) -> int:
        return self._node.clock.wall_ms()

    def transfer(self, size: int) -> AbstractAsyncContextManager[None]:
        return self._call.uploads.reserve_bytes(size, self._step_s)

    async def put(self, items: dict[str, bytes], ttl_s: float | None, level: Consistency) -> Mapping[str, int]:
        return await self._keys.put(items, ttl_s, level)

    async def put_if_version(self, key: str, value: bytes, version: int) -> int:
        op = Op(secrets.token_bytes(NAME_BYTES), key.encode(), PUT, IF_VERSION, value, version)
        return decided(await self._node.ready_coordinator().proposer.operate(op, self._step_s)).version

    async def version_of(self, key: str) -> int:
        record = await _record(self._node, self._call, key)
        return 0 if record is None else hlc_of(record)

    async def delete(self, keys: Iterable[str]) -> None:
        left = islice(keys, DELETE_CHUNKS_MAX)
        while batch := list(islice(left, CHUNKS_PER_DELETE)):
            await self._keys.delete(batch)

    def later(self, steps: Coroutine[Any, Any, object]) -> None:
        """Runs a cleanup in the background. If it fails, garbage collection completes it."""
        self._keys.later(steps)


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
        self._store = NodeUploadStore(node, call)
        self._until = node.clock.monotonic() + op.ttl_ms / 1000 if op.ttl_ms else None
        left_s = partial(_left_s, node, self._until, call.request.ttl_ms)
        self._chunks = ChunkUpload(
            self._store, self._key, CHUNK_BYTES, left_s, needs_all=op.needs_all, has_expiry_time=True
        )

    async def run(self, commit: Callable[[bytes], Awaitable[int]]) -> int:
        """Receives the value, and returns its version.

        Args:
            commit: executes `op`, given a digest of the request that is the same for all attempts.
        """

        async def write(deadline_ms: int = 0, expires_ms: int = 0) -> int:
            self._op.deadline_ms = deadline_ms
            if expires_ms:  # It is earlier if the machine was suspended, which the monotonic clock does not count.
                self._op.expires_ms = min(self._op.expires_ms, expires_ms)
            return await commit(digest)

        try:
            digest, before = await self._prepare()
            version = await (self._chunks.commit(write) if self._chunks.has_lease else write())
        except (Exception, asyncio.CancelledError):
            self._store.later(self._chunks.discard())
            raise
        self._store.later(self._delete_unused_chunks(_head_in(before)))
        return version

    async def _prepare(self) -> tuple[bytes, bytes | None]:
        """Stores the chunks, and puts the manifest or a small value into `op`. Returns the request's digest, and the
        record that the value replaces."""
        op = self._op
        clock = self._node.clock
        try:
            digest = await self._receive()
            before = await _record(self._node, self._call, self._key)
            if self._chunks.has_lease:
                op.value = await self._chunks.finish()
        except OutcomeUnknown as error:
            raise Unavailable(f"a chunk could not be stored, so the key is unchanged: {error.message}") from None
        if self._until is not None:
            # An absolute time, so that a delayed manifest cannot outlive its chunks.
            op.expires_ms = clock.wall_ms() + max(1, int((self._until - clock.monotonic()) * 1000))
        return digest, before

    async def _receive(self) -> bytes:
        """Stores the chunks, or puts a small value into `op`. Returns the request's digest."""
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
            data = message.data
            content.update(data)
            rest += data
            while len(rest) > group:
                await self._store_chunks(rest, 0)
                del rest[:group]

        if (size := self._chunks.head.size + len(rest)) != message.size:
            raise InvalidRequest(f"size must be the {size} bytes that were sent; got {message.size}")
        if size > CHUNK_BYTES:
            for at in range(0, len(rest), group):
                await self._store_chunks(rest, at)
        else:
            op.value = unchunked(bytes(rest), CHUNK_BYTES)

        return xxhash.xxh3_128_digest(terms + content.digest())

    async def _store_chunks(self, data: bytearray, start: int) -> None:
        """Stores the group of chunks that begins at offset `start` of `data`."""
        if self._op.kind == EDIT and not large.is_collectable(self._key):
            raise InvalidRequest("this key is too long for keep_ttl with a value over 1 MiB: set ttl_ms instead")
        offsets = range(start, len(data), CHUNK_BYTES)[:GROUP]
        await self._chunks.add([bytes(data[at : at + CHUNK_BYTES]) for at in offsets])

    async def _delete_unused_chunks(self, old: LargeHead | None) -> None:
        """Deletes the chunks of the previous value (`old`) and of this upload, except those that the key refers to now,
        and then the work record. This upload's are unused if an earlier attempt or a later write has set the key."""
        heads = [head for head in (old, self._chunks.head) if head is not None and head.id]
        if heads:
            current = _head_in(await _record(self._node, self._call, self._key))
            for head in heads:
                if current is None or head.id != current.id:
                    await self._store.delete(large.ChunkNames(self._key, head))
            await remove_chunks(self._store, [], self._chunks.work)


def _left_s(node: ClusterNode, until: float | None, ttl_ms: int) -> float | None:
    """Returns the seconds left of a TTL that ends at `until`, or None without one. Raises InvalidTTL if none are."""
    if until is None:
        return None
    left_s = until - node.clock.monotonic()
    if left_s <= 0:
        raise InvalidTTL(f"ttl_ms must be longer than the upload; got {ttl_ms}")
    return left_s


def _head_in(record: bytes | None) -> LargeHead | None:
    return None if record is None else large.head_of(record[HEADER:])
