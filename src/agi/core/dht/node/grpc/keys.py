"""Reads and writes of keys over gRPC: single keys, batches and scans."""

from __future__ import annotations

from collections.abc import Sequence

from agi.core.dht.coordinator.reads import TRUNCATED
from agi.core.dht.errors import DHTError, to_wire
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import (
    REPLY_BYTES_MAX,
    RESPONSE_BYTES_MAX,
    ServiceCall,
    Stage,
    cursor_of,
    raise_first,
    range_of,
    record_of,
)
from agi.core.dht.node.grpc.parts import parts_reader
from agi.core.dht.parts.reassembly import MANIFESTS, reassemble_page, reassemble_record
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.access import before_reserved
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.wire import messages

ENTRY_BYTES = 24
"""The per-record overhead in a response, in addition to the encoded record and its key."""


async def get(gateway: Gateway, message: messages.Get | messages.Update, call: ServiceCall) -> pb.GetResponse:
    record = await gateway.stored(message, call)
    if isinstance(message, messages.Update):
        # A fenced read advances the key's fencing token, even if the value cannot be returned.
        call.stage = Stage.REPEATABLE
    record = await reassemble_record(parts_reader(gateway.node, call), call.request.key, record, limited=True)
    return pb.GetResponse() if record is None else pb.GetResponse(found=True, record=record_of(record))


async def put(gateway: Gateway, message: messages.Put | messages.Update, call: ServiceCall) -> pb.PutResponse:
    if isinstance(message, messages.Update):
        return pb.PutResponse(version=(await gateway.update(message, call)).version)
    versions, errors = await gateway.write(message, call)
    raise_first(errors)
    return pb.PutResponse(version=versions[0])


async def delete(gateway: Gateway, message: messages.Delete | messages.Update, call: ServiceCall) -> pb.DeleteResponse:
    if isinstance(message, messages.Update):
        return pb.DeleteResponse(existed=bool((await gateway.update(message, call)).number))
    existed, errors = await gateway.write(message, call)
    raise_first(errors)
    return pb.DeleteResponse(existed=bool(existed[0]))


async def compare_and_set(gateway: Gateway, message: messages.Update, call: ServiceCall) -> pb.CompareAndSetResponse:
    return pb.CompareAndSetResponse(version=(await gateway.update(message, call)).version)


async def increment(gateway: Gateway, message: messages.Update, call: ServiceCall) -> pb.IncrementResponse:
    result = await gateway.update(message, call)
    return pb.IncrementResponse(value=result.number, version=result.version)


async def touch(gateway: Gateway, message: messages.Update, call: ServiceCall) -> pb.TouchResponse:
    result = await gateway.update(message, call)
    return pb.TouchResponse(found=bool(result.number), version=result.version if result.number else 0)


async def batch_get(gateway: Gateway, message: messages.Get, call: ServiceCall) -> pb.BatchGetResponse:
    batch = call.batch
    records: Sequence[bytes | None] = ()
    if batch.keys:
        reply = await gateway.read(message, call)
        batch.failed(reply.errors)
        records = reply.records
    found = dict(zip(batch.positions, records, strict=True))

    results = []
    size = 0
    cut = False
    read = parts_reader(gateway.node, call)
    for position in range(batch.size):
        detail = batch.details.get(position)
        record = found.get(position)
        if record is not None and not cut and record.startswith(MANIFESTS, HEADER):
            try:
                record = await reassemble_record(read, call.request.keys[position], record, limited=True)
            except DHTError as error:
                detail = batch.detail(to_wire(error))

        if detail is None and record is not None:
            cut = cut or (size > 0 and size + len(record) + ENTRY_BYTES > REPLY_BYTES_MAX)
            if cut:
                detail = batch.detail(to_wire(TRUNCATED))

        if detail is not None:
            results.append(pb.BatchGetResponse.Result(error=detail))
        elif record is None:
            results.append(pb.BatchGetResponse.Result())
        else:
            size += len(record) + ENTRY_BYTES
            results.append(pb.BatchGetResponse.Result(found=True, record=record_of(record)))

    response = pb.BatchGetResponse(results=results)
    if batch.has_errors and response.ByteSize() > RESPONSE_BYTES_MAX:
        _omit_repeated_messages(response)
    return response


def _omit_repeated_messages(response: pb.BatchGetResponse) -> None:
    """Shrinks a response by keeping only the first error message of each code."""
    seen = set()
    for result in response.results:
        if result.HasField("error"):
            if result.error.code in seen:
                result.error.ClearField("message")
            seen.add(result.error.code)


async def batch_put(gateway: Gateway, message: messages.Put, call: ServiceCall) -> pb.BatchPutResponse:
    result = pb.BatchPutResponse.Result
    written = await _write_batch(gateway, message, call)
    return pb.BatchPutResponse(results=[result(error=e) if e else result(version=v) for v, e in written])


async def batch_delete(gateway: Gateway, message: messages.Delete, call: ServiceCall) -> pb.BatchDeleteResponse:
    result = pb.BatchDeleteResponse.Result
    written = await _write_batch(gateway, message, call)
    return pb.BatchDeleteResponse(results=[result(error=e) if e else result(existed=bool(v)) for v, e in written])


async def _write_batch(
    gateway: Gateway, message: messages.Put | messages.Delete, call: ServiceCall
) -> list[tuple[int, pb.ErrorDetail | None]]:
    """Executes a batch of puts or deletes. Returns a pair for each key in request order: the new version (for a
    delete, whether the key existed), and the key's error or None."""
    batch = call.batch
    done: dict[int, int] = {}
    if batch.keys:
        results, errors = await gateway.write(message, call)
        batch.failed(errors)
        done = dict(zip(batch.positions, results, strict=True))
    return [(done.get(position, 0), batch.details.get(position)) for position in range(batch.size)]


async def scan(gateway: Gateway, message: messages.Scan, call: ServiceCall) -> pb.ScanResponse:
    (low, high) = range_of(call.request)
    reverse = message.reverse
    message.end = before_reserved(message.end)
    page: messages.ScanReply = await gateway.request(gateway.node.ready_coordinator().scan, message, call)
    omitted: set[bytes] = set()
    if not call.request.keys_only:
        omitted = await reassemble_page(parts_reader(gateway.node, call), page, limited=True)

    response = pb.ScanResponse(reverse=reverse)
    size = 0
    following = page.next
    for key, record in zip(page.keys, page.records, strict=True):
        size += ENTRY_BYTES + len(key) + (HEADER if call.request.keys_only else len(record))
        if size > REPLY_BYTES_MAX and response.entries:
            following = key + b"\0" if reverse else key
            break
        # A native client may have stored a key that is not UTF-8.
        text = key.decode(errors="replace")
        response.entries.add(key=text, record=record_of(record, keys_only=call.request.keys_only), large=key in omitted)

    if following:
        response.next_cursor = cursor_of(following, low, high, reverse=reverse)
    return response
