"""Validates gRPC requests and converts each to the equivalent native message."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.jobs.records import checked_job_id
from agi.core.dht.node.grpc import search as grpc_search
from agi.core.dht.node.grpc.messages import (
    CheckedKeys,
    Conditional,
    ServiceCall,
    check_batch_size,
    fence_of,
    is_conditional,
    level_of,
    operation_of,
    remaining_range,
    ttl_ms_of,
)
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.registers.consensus import PUT, QUEUE, READ_VALUE, REMOVE
from agi.core.dht.protocol.registers.transaction_terms import KEYS_MAX
from agi.core.dht.protocol.wire import messages, search_messages
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.types import LOCK_PREFIX, SCAN_LIMIT_MAX, Consistency, check_value, encode_key
from agi.core.dht.watch.ranges import of_key, of_prefix


def get(request: pb.GetRequest, call: ServiceCall) -> messages.Get | messages.Update:
    keys = [encode_key(request.key)]
    level = level_of(request.consistency) or call.levels.read_consistency
    if request.HasField("fence"):
        return update(request, call)
    return messages.Get(call.number, level, call.timeout_ms, keys)


def get_stream(request: pb.GetStreamRequest, call: ServiceCall) -> messages.Get | messages.Update:
    if request.HasField("if_version") and not 0 < request.if_version < 1 << 63:
        raise InvalidRequest(f"if_version must be a version returned by a read or write; got {request.if_version}")
    fence = request.fence if request.HasField("fence") else None
    return get(pb.GetRequest(key=request.key, consistency=request.consistency, fence=fence), call)


def put(request: pb.PutRequest, call: ServiceCall) -> messages.Put | messages.Update:
    keys = [encode_key(request.key)]
    values = [check_value(request.value)]
    level = level_of(request.consistency) or call.levels.write_consistency
    ttl_ms = ttl_ms_of(request.ttl_ms)
    if is_conditional(request):
        return update(request, call)
    return messages.Put(0, level, call.timeout_ms, keys, values, ttl_ms)


def delete(request: pb.DeleteRequest, call: ServiceCall) -> messages.Delete | messages.Update:
    keys = [encode_key(request.key)]
    level = level_of(request.consistency) or call.levels.write_consistency
    return update(request, call) if is_conditional(request) else messages.Delete(0, level, call.timeout_ms, keys)


def update(request: Conditional | pb.GetRequest, call: ServiceCall) -> messages.Update:
    return messages.Update(call.number, call.timeout_ms, [operation_of(request)])


def batch_get(request: pb.BatchGetRequest, call: ServiceCall) -> messages.Get:
    level = level_of(request.consistency) or call.levels.read_consistency
    call.batch = CheckedKeys(request.keys)
    return messages.Get(call.number, level, call.timeout_ms, call.batch.keys)


def batch_put(request: pb.BatchPutRequest, call: ServiceCall) -> messages.Put:
    level = level_of(request.consistency) or call.levels.write_consistency
    ttl_ms = ttl_ms_of(request.ttl_ms)
    check_batch_size(request.entries)
    batch = call.batch = CheckedKeys(
        [entry.key for entry in request.entries], [entry.value for entry in request.entries]
    )
    return messages.Put(0, level, call.timeout_ms, batch.keys, batch.values, ttl_ms)


def batch_delete(request: pb.BatchDeleteRequest, call: ServiceCall) -> messages.Delete:
    level = level_of(request.consistency) or call.levels.write_consistency
    call.batch = CheckedKeys(request.keys)
    return messages.Delete(0, level, call.timeout_ms, call.batch.keys)


def scan(request: pb.ScanRequest, call: ServiceCall) -> messages.Scan:
    """Converts a gRPC scan request to the native message. It reads values even with `keys_only`, because the response
    includes their timestamps and versions."""
    low, high = remaining_range(request)
    level = level_of(request.consistency) or call.levels.read_consistency
    limit = request.limit or SCAN_LIMIT_MAX
    return messages.Scan(call.number, level, call.timeout_ms, low, high, limit, reverse=request.reverse)


def collection(request: pb.CollectionRequest, call: ServiceCall) -> messages.Get | messages.Put:
    """Returns the native message that stands for creating or describing a vector collection: a write or a read of the
    key that stores its definition. A caller who may not write that key gets a read, and so can still compare `dims`
    with an existing collection.

    The result is used only to check permissions. node/grpc/search.py executes the request.
    """
    write = grpc_search.definition_write(request, call)
    defines = request.dims or request.language
    if defines and (call.permissions is None or call.permissions.writes(write.keys[0])):
        return write
    return messages.Get(call.number, Consistency.QUORUM, call.timeout_ms, write.keys)


def put_items(request: pb.PutItemsRequest, call: ServiceCall) -> messages.Put:
    encode_key(request.collection)
    level = level_of(request.consistency) or call.levels.write_consistency
    ttl_ms = ttl_ms_of(request.ttl_ms)
    check_batch_size(request.items)
    batch = call.batch = CheckedKeys([request.collection + item.key for item in request.items])
    return messages.Put(0, level, call.timeout_ms, batch.keys, [], ttl_ms)


def search(request: pb.SearchRequest, call: ServiceCall) -> search_messages.Nearest:
    message = grpc_search.nearest_of(request, call, _read_level(request, call), request.limit or 10)
    if request.HasField("after"):
        message.after_score = request.after.score
        message.after_key = encode_key(request.collection + request.after.key)
    return message


def list_items(request: pb.ListItemsRequest, call: ServiceCall) -> search_messages.Nearest:
    message = grpc_search.nearest_of(request, call, _read_level(request, call), request.limit or 100)
    if request.HasField("after"):
        message.after_key = encode_key(request.collection + request.after)
    return message


def count_items(request: pb.CountItemsRequest, call: ServiceCall) -> search_messages.Nearest:
    return grpc_search.nearest_of(request, call, _read_level(request, call))


def delete_items(request: pb.DeleteItemsRequest, call: ServiceCall) -> search_messages.Nearest:
    """Returns the listing of the items to delete. The service checks the permission to delete them."""
    message = grpc_search.nearest_of(request, call, Consistency.QUORUM)
    if not message.where and not request.under:
        raise InvalidRequest(f"`where` must have a condition unless `under` is set; got {request.where!r:.40}")
    return message


def _read_level(request: pb.SearchRequest | pb.ListItemsRequest | pb.CountItemsRequest, call: ServiceCall) -> int:
    return level_of(request.consistency) or call.levels.read_consistency


def transact(request: pb.TransactRequest, call: ServiceCall) -> messages.Update:
    """Converts a gRPC transaction to a native message that lists the keys read and written, on which permissions are
    checked. node/grpc/transactions.py runs the transaction itself."""
    if (count := max(len(request.reads), len(request.writes))) > KEYS_MAX:
        raise InvalidRequest(f"a transaction may use at most {KEYS_MAX} keys; got {count}")
    fence = fence_of(request.fence) if request.HasField("fence") else None
    ops = [
        messages.Op(b"", encode_key(each.key), READ_VALUE, version=each.version, fence=fence) for each in request.reads
    ]
    for each in request.writes:
        key = encode_key(each.key)
        kind = PUT if each.HasField("value") else REMOVE
        if key.startswith(LOCK_PREFIX):
            raise InvalidRequest("a transaction cannot write lock keys, because that would block lease renewals")
        ttl_ms = ttl_ms_of(each.ttl_ms)
        ops.append(messages.Op(b"", key, kind, value=check_value(each.value), ttl_ms=ttl_ms, fence=fence))
    return messages.Update(call.number, call.timeout_ms, ops)


def queue(
    request: pb.AddJobsRequest
    | pb.NextJobRequest
    | pb.SubmitJobRequest
    | pb.CancelJobRequest
    | pb.ResolveJobRequest
    | pb.AnswerJobRequest,
    call: ServiceCall,
) -> messages.Update:
    """Returns a native message that writes to a job queue's key prefix. It is used only to check the caller's
    permissions; node/grpc/queues.py or node/grpc/jobs.py executes the request."""
    prefix = encode_key(QueueKeys(request.queue).prefix)
    return messages.Update(call.number, call.timeout_ms, [messages.Op(b"", prefix, QUEUE)])


def get_job(request: pb.GetJobRequest, call: ServiceCall) -> messages.Get:
    """Returns a native message that reads a job's record. It is used only to check the caller's permissions."""
    key = encode_key(QueueKeys(request.queue).record(checked_job_id(request.id)))
    return messages.Get(call.number, Consistency.QUORUM, call.timeout_ms, [key])


def list_questions(request: pb.ListQuestionsRequest, call: ServiceCall) -> messages.Scan:
    """Returns a native message that reads a job queue's keys. It is used only to check the caller's permissions."""
    span = of_prefix(encode_key(QueueKeys(request.queue).prefix))
    return messages.Scan(call.number, Consistency.QUORUM, call.timeout_ms, span[0], span[1], 1)


def query(what: str) -> Callable[[Any, ServiceCall], messages.Query]:
    return lambda request, call: messages.Query(0, what, 0, encode_key(request.key) if what == "locate" else b"")


def watch(request: pb.WatchRequest, call: ServiceCall) -> messages.Follow:
    if request.key and request.prefix:
        raise InvalidRequest("a watch takes either a key or a prefix, not both")
    prefix = encode_key(request.prefix) if request.prefix else b""
    span = of_key(encode_key(request.key)) if request.key else of_prefix(prefix)
    return messages.Follow(call.number, *span)
