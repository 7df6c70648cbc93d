"""A node's implementation of the gRPC service in dht.proto.

This thin layer validates a request, passes the equivalent native message to the node's coordinator or scanner, and
converts the reply to protobuf. Each call costs one future. The internal deadline is slightly before the gRPC deadline,
so our more detailed error arrives before gRPC's own.

A write with an idempotency key runs under a receipt that every node can read (node/grpc/receipts.py).

Any other write has an id in the coordinator's deduplication table (protocol/replication/dedup.py): the caller's
(client_id, sequence), or a locally generated number. gRPC callers do not flag retries, so a call with a known id joins
the in-flight write or receives its result. The write runs again only if it failed entirely and stored nothing.

Conditional writes, fenced writes and counters go to the coordinator as consensus operations, whose ids every node
recognizes. This service also caches the results of those that succeeded, and marks an attempt as a retry if the
previous outcome is unknown. Fenced reads are consensus operations too, but do not use the caller's id, because they are
idempotent.

If a caller cancels a call, its write continues and may still take effect.
"""

from __future__ import annotations

import asyncio
import contextlib
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, NamedTuple, NoReturn, TypeVar, cast, get_type_hints

import msgspec
import structlog
import xxhash
from google.protobuf.message import DecodeError, Message
from grpc import aio
from grpc_health.v1 import health
from grpc_health.v1.health_pb2_grpc import add_HealthServicer_to_server
from grpc_reflection.v1alpha import reflection

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.coordinator.reads import TRUNCATED
from agi.core.dht.coordinator.requests import TIMEOUT_MS_MAX, ReplyTo
from agi.core.dht.errors import (
    DHTError,
    FenceRejected,
    IdentityRefused,
    InvalidRequest,
    NotACounter,
    NotFound,
    NotReady,
    OutcomeUnknown,
    Overloaded,
    Unavailable,
    VersionConflict,
    WrongFence,
    from_wire,
)
from agi.core.dht.node.auth.audit import texts_of
from agi.core.dht.node.auth.guard import Guard
from agi.core.dht.node.grpc import cluster_info, locks, queues, requests, search, streams
from agi.core.dht.node.grpc.health import Health
from agi.core.dht.node.grpc.messages import (
    CLIENT_BYTES_MAX,
    REPLY_BYTES_MAX,
    Context,
    ServiceCall,
    TolerantServer,
    client_name,
    cursor_of,
    may_be_resent,
    parent_of,
    raise_first,
    range_of,
    record_of,
    reported,
    rest_of,
    result_of,
    trace_of,
)
from agi.core.dht.node.grpc.parts import parts_reader
from agi.core.dht.node.grpc.receipts import Claim
from agi.core.dht.node.grpc.transactions import NodeSteps, transact
from agi.core.dht.node.handlers.client_requests import keys_in
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.observability.metrics import ANSWERS
from agi.core.dht.observability.tracing import Parent
from agi.core.dht.parts.reassembly import MANIFESTS, reassemble_page, reassemble_record, stored_form
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTServicer, add_DHTServicer_to_server
from agi.core.dht.protocol.access import Permissions, Principal, before_reserved
from agi.core.dht.protocol.catalog import ALL, WRITES, deleted_by, refused
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.registers.consensus import LOOK, NAME_BYTES, PUT, REMOVE, name_of
from agi.core.dht.protocol.replication.dedup import RequestTable
from agi.core.dht.protocol.wire import messages, search_messages
from agi.core.dht.runtime.tasks import resolve
from agi.core.dht.runtime.transfer_window import TransferWindow
from agi.core.dht.security.admissions import Admission
from agi.core.dht.transport.grpc import SERVICE_NAME, caller_of
from agi.core.dht.transport.grpc_proxy import caller_address, connection_of
from agi.core.dht.transport.grpc_status import abort
from agi.core.dht.transport.legacy_grpc_tunnel import serve_exchange
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.transport.sessions import author_of
from agi.core.dht.types import LOCK_PREFIX
from agi.core.dht.watch.inbox import Events
from agi.core.dht.watch.reassembly import OmittedValue, Reassembler

_log = structlog.get_logger("agi.core.dht.node.grpc.service")

CALLS_MAX = 1024
"""The maximum number of in-flight calls, excluding Exchange. Further ones fail with Overloaded."""
WATCHED_BYTES_MAX = CLIENT_BYTES_MAX - 2048
"""The default size limit for a value in a watch event. A larger value is omitted, because it would exceed gRPC's
default message limit of 4 MiB and break the stream each time it is reopened. The 2 KiB to spare are for the key."""
ENTRY_BYTES = 24
"""The per-record overhead in a response, in addition to the encoded record and its key."""
_DECIDED = frozenset((VersionConflict.code, NotACounter.code, WrongFence.code, FenceRejected.code))
"""The codes of errors with a definite outcome, such as a failed condition. After one of them, a retried write is known
not to have been applied by any earlier attempt either."""

Response = TypeVar("Response")


class OperationState:
    """What the gRPC service remembers about a conditional write or counter update, so that a retry does not apply it
    twice.

    It holds a hash of the request, the calls that wait for it and, on success, its result. `unknown` is set if an
    attempt may have been applied, so that the next attempt checks first.
    """

    __slots__ = ("content", "in_flight", "result", "unknown", "waiting")

    def __init__(self, content: bytes) -> None:
        self.content = content
        self.result: messages.OpResult | None = None
        self.in_flight = False
        self.unknown = False
        self.waiting: list[asyncio.Future[messages.OpResult]] = []


class Service:
    """Serves one node's gRPC calls. Call `register` first, `start` once the node has started, and `stop` once it has
    stopped.

    Args:
        on_failed: called if the background task that reports the node's health fails.
    """

    def __init__(self, node: ClusterNode, on_failed: Callable[[DHTError], None]) -> None:
        vars(self).update({name: partial(self._serve, row) for name, row in CALLS.items()})
        self.PutStream = self._serve_upload
        self._node = node
        self._on_failed = on_failed
        self._started_at_ms = node.clock.wall_ms()
        self._name = f"grpc-{secrets.token_hex(8)}"
        """A random client name, under which the writes of callers that send no `client_id` are identified."""
        self._tunnels = NativeTransport(identity=None if node.guard is None else node.guard.identity)
        """Serves clients that tunnel the native protocol through the streaming gRPC call `Exchange`."""
        self._in_flight = 0
        self._lasting: Counter[str] = Counter()
        share = node.config.bytes_max("dht.requests.pending_bytes_max_mb") // 8  # A read is charged for each replica.
        self._downloads, self._uploads = (TransferWindow(node.clock.monotonic, share) for _ in range(2))
        self._numbers = 0
        self._waiting: dict[asyncio.Future[Any], type[DHTError]] = {}
        self._writes: dict[tuple[str, int], list[asyncio.Future[Any]]] = {}
        """The calls waiting for each write, by write id. Retries add further calls."""
        self._tried: RequestTable[OperationState] = RequestTable(node.config.requests.dedup_entries)
        self._health = Health(("", SERVICE_NAME), lambda: not node.waiting_for, self._identify)
        self._poll: asyncio.Task[None] | None = None
        self._debug = node.config.observability.log_level == "debug"
        """Whether the log level is debug, in which case every request is logged with its correlation id."""

    # --- lifecycle

    def register(self, server: aio.Server) -> None:
        """Adds this service, health and reflection to a server that has not started yet."""
        add_DHTServicer_to_server(cast(DHTServicer, self), cast(aio.Server, TolerantServer(server)))
        add_HealthServicer_to_server(self._health, server)
        reflection.enable_server_reflection((SERVICE_NAME, health.SERVICE_NAME, reflection.SERVICE_NAME), server)

    def start(self) -> None:
        """Starts reporting the node's readiness to health watchers."""
        self._poll = asyncio.get_running_loop().create_task(self._health.follow(), name="health")
        self._poll.add_done_callback(self._poll_ended)

    def withdraw(self) -> None:
        """Reports NOT_SERVING to health checks and ends all watches, so that callers move to other nodes before this
        one shuts down."""
        self._health.close()
        self._node.relayed_watches.end()

    async def stop(self) -> None:
        """Fails all pending calls. Call it after the node has stopped, when they can no longer get a reply."""
        self._health.close()
        self._node.relayed_watches.end()
        if self._poll is not None:
            self._poll.cancel()
            await asyncio.gather(self._poll, return_exceptions=True)
        for future, kind in list(self._waiting.items()):
            if not future.done():
                future.set_exception(kind(f"{self._node.node_id} stopped before the call completed"))

    def _poll_ended(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._on_failed(DHTError(f"{task.get_name()} failed: {error!r}"))
            _log.critical("background_task_failed", task=task.get_name(), error=repr(error), exc_info=error)

    # --- RPC entry points

    async def Exchange(self, request_iterator: AsyncIterator[pb.Frame], context: Context) -> None:
        if self._node.stopping:
            await abort(context, NotReady(f"{self._node.node_id} is stopping"))
        await serve_exchange(self._tunnels, self._node, request_iterator, context)

    async def _serve(self, row: CallRow, request: Any, context: Context) -> Any:
        """Runs a call and returns its response, or aborts it with a typed error."""
        if self._in_flight >= CALLS_MAX:
            busy = Overloaded(f"{CALLS_MAX} calls are already in flight at {self._node.node_id}")
            await _fail(context, busy, request)
        operation = "" if isinstance(request, DecodeError) else row.counted
        calls, began, parent = self._node.client_calls, self._node.clock.monotonic(), parent_of(context)
        own, failure = None if parent is None else Parent.new(parent.trace_id), ""
        call = None
        try:
            self._in_flight += 1
            try:
                if isinstance(request, DecodeError):
                    raise InvalidRequest(f"the request cannot be decoded: {request}")
                call = self._call(request, context)
                if own is not None:
                    call.trace = f"{call.trace or f'{self._name}:{call.number}'} {own}"
                self._audit(call, row.level, row.event, lambda: row.keys(request))
                message = row.to_message(request, call)
                self._authorize(message, call)
                if row.event != "delete" and type(message) is messages.Update and (deleted := deleted_by(message)):
                    self._audit(call, WRITES, "delete", partial(texts_of, deleted))
                if self._node.guard is None:
                    return await self._execute(row, message, call)
                return await self._execute_while_allowed(self._node.guard, row, message, call)
            finally:
                self._in_flight -= 1  # Before the abort, which can block if the caller has stopped reading.
        except DHTError as error:
            failure = "" if isinstance(error, ANSWERS) else type(error).__name__
            if operation:
                calls.failed(operation, error)
            await _fail(context, error, request, call)
        finally:
            if operation:
                batch = getattr(request, "keys", None) or getattr(request, "entries", None) or (request,)
                took_s = self._node.clock.monotonic() - began
                calls.ended(operation, took_s, keys=len(batch))
                if parent is not None and own is not None:
                    name = f"coordinate {operation}"
                    self._node.spans.ended(parent, name, took_s, len(batch), own.span_id, error=failure)

    def _execute(self, row: CallRow, message: messages.Message, call: ServiceCall) -> Awaitable[Any]:
        request = call.request
        if getattr(request, "idempotency_key", "") and not row.uploads and self._changes_keys(message, call):
            content = request.DESCRIPTOR.name.encode() + request.SerializeToString(deterministic=True)
            return self._once(call, xxhash.xxh3_128_digest(content), partial(row.answer, self, message, call))
        return row.answer(self, message, call)

    async def _execute_while_allowed(
        self, guard: Guard, row: CallRow, message: messages.Message, call: ServiceCall
    ) -> Any:
        """Executes a call, and interrupts it if its caller loses the permission (W13)."""
        scope, reasons = asyncio.timeout(None), list[DHTError]()

        def end(error: DHTError) -> None:
            reasons.append(error)
            scope.reschedule(0)

        def permit(permissions: Permissions | None) -> None:
            call.permissions = permissions
            if permissions is not None and refused(permissions, message):
                self._node.deny(caller_address(call.peer()), call.who, message)
                raise guard.denial(call.who, permissions)

        call.writes = not row.uploads and (row.level == WRITES or type(message) is messages.Update)
        guard.admissions.add(admission := Admission(end, call.who, permit=permit))
        try:
            async with scope:
                return await self._execute(row, message, call)
        except TimeoutError:
            if not reasons:
                raise
            call.wrote |= call.writes
            raise reasons.pop() from None
        finally:
            guard.admissions.discard(admission)

    async def _serve_upload(self, messages: object, context: Context) -> Any:
        """Runs a PutStream call, whose first message is its request."""
        context = cast(Context, streams.UploadContext(context))
        try:
            first = await streams.receive(context, "put")
        except DHTError as error:
            await abort(context, error)
        return await self._serve(CALLS["PutStream"], first.put, context)

    @contextlib.contextmanager
    def _long_call(self, what: str, most: int) -> Iterator[None]:
        """Counts a long-running call towards the limit `most` instead of CALLS_MAX, so that it cannot crowd out short
        calls. Raises Overloaded."""
        if self._lasting[what] >= most:
            raise Overloaded(f"{most} calls are already {what} at {self._node.node_id}")
        self._lasting[what] += 1
        self._in_flight -= 1
        try:
            yield
        finally:
            self._lasting[what] -= 1
            self._in_flight += 1

    def _call(self, request: Any, context: Context) -> ServiceCall:
        left_s = context.time_remaining()
        left_ms = self._node.config.network.timeout_ms if left_s is None else min(left_s * 1000, TIMEOUT_MS_MAX)
        self._numbers += 1
        call = ServiceCall(request, self._numbers, left_ms, trace_of(context), self._node.config.replication)
        call.context, call.write, call.peer = context, context.write, context.peer
        call.downloads, call.uploads = self._downloads, self._uploads
        guard = self._node.guard
        if guard is not None:
            call.who = caller_of(context)
            call.permissions = guard.permissions_of(call.who)
        if guard is not None or self._node.auditor is not None:
            self._admit(call.who, context.peer())
        return call

    def _identify(self, context: Context) -> None:
        """Records a connection's user on a health check, which may be its only kind of call, so that the connection is
        closed when the user loses access."""
        if self._node.guard is not None and (admission := connection_of(context.peer()).admission) is not None:
            admission.who = caller_of(context)

    def _admit(self, who: Principal | None, peer: str) -> None:
        """Authenticates a call, and logs a connection's first call as its login. Raises IdentityRefused.

        gRPC performs the TLS handshake, so a connection's user is known only from its calls.
        """
        node, connection = self._node, connection_of(peer)
        admission = connection.admission
        if node.guard is not None:
            try:
                node.guard.check(who)
                if admission is not None:
                    admission.who = who
                    node.guard.identity.recheck(who, admission.distrusts)
            except IdentityRefused as error:
                node.refusals.add("call_refused", str(error), peer=connection.address, name=author_of(who, "gRPC"))
                if admission is not None:
                    admission.end(error)
                raise
        if node.auditor is not None and not connection.has_called:
            connection.has_called = True
            node.auditor.greeted(author_of(who, "gRPC"), connection.address)

    def _audit(self, call: ServiceCall, level: int, event: str, keys: Callable[[], Iterable[str]]) -> None:
        """Audits a call if the audit level requires it. Raises StorageError, in which case the call must not run."""
        auditor = self._node.auditor
        if auditor is not None and level <= auditor.level:
            who = author_of(call.who, getattr(call.request, "client_id", "") or "gRPC")
            auditor.write(event, who, caller_address(call.peer()), list(keys()), call.trace)

    def _authorize(self, message: messages.Message, call: ServiceCall) -> None:
        """Checks the caller's permissions for a message. Raises AccessDenied, unless only some keys of a batch are
        denied: those keys then fail individually."""
        if call.permissions is not None and (denials := refused(call.permissions, message)):
            self._node.deny(caller_address(call.peer()), call.who, message)
            assert self._node.guard is not None
            denial, batch = self._node.guard.denial(call.who, call.permissions), getattr(call, "batch", None)
            if batch is None or isinstance(denials, bool) or len(denials) == len(batch.keys):
                raise denial
            batch.refuse(denials, denial.to_wire())

    # --- idempotency keys

    def _changes_keys(self, message: messages.Message, call: ServiceCall) -> bool:
        """Whether a call writes any key, and so needs a receipt. A caller without write permission must not be able to
        make the cluster store receipts."""
        if isinstance(message, messages.Put | messages.Delete):
            return bool(message.keys)
        if isinstance(message, messages.Update):
            return any(op.kind != LOOK for op in message.ops)
        assert isinstance(message, search_messages.Nearest)
        self._authorize_delete(message, call)
        return True

    async def _once(self, call: ServiceCall, digest: bytes, write: Callable[[], Awaitable[Message]]) -> Message:
        """Runs a write under its idempotency key, or returns the result of an earlier attempt. `digest` identifies the
        request."""
        request = call.request
        if getattr(request, "sequence", 0) or getattr(request, "retry", False):
            raise InvalidRequest("a write with an idempotency_key must not set `sequence` or `retry`")
        user = author_of(call.who, "")
        deletes = isinstance(request, pb.DeleteRequest | pb.BatchDeleteRequest | pb.DeleteItemsRequest)
        claim = Claim(self._node, user, request.idempotency_key, digest, call.timeout_ms, deletes=deletes)
        await claim.take()
        if claim.receipt.is_final:
            self._node.metrics.retries_deduplicated += 1
            return claim.receipt.replay()
        call.budget_s -= (call.timeout_ms - claim.left_ms) / 1000
        call.claim, call.timeout_ms, call.wrote = claim, claim.left_ms, claim.resumed
        try:
            response = await write()
        except DHTError as error:
            is_invalid = isinstance(error, InvalidRequest | NotFound) and not isinstance(error, Unavailable)
            # A refusal is final only once it is in the receipt. Until then, another attempt may succeed, or assume that
            # this one has written.
            if error.code in _DECIDED or (is_invalid and not call.wrote):
                if not await claim.finish(claim.refused(error)):
                    raise OutcomeUnknown(f"this attempt was refused, but another may succeed: {error}") from None
                call.wrote = False
            raise
        if not any(result.error.retryable for result in getattr(response, "results", ())):
            # If this fails, a retry finds the result in the keys' histories.
            await claim.finish(claim.succeeded(response))
        return response

    async def _run(self, call: ServiceCall, ops: list[messages.Op]) -> list[messages.OpResult]:
        """Runs consensus operations of a call that has claimed its idempotency key."""
        assert call.claim is not None
        self._numbers += 1
        message = messages.Update(self._numbers, call.claim.left_ms, ops, asked_us=call.claim.began_us)
        for op in ops:
            op.trace = call.trace or f"{self._name}:{call.number}"
        future: asyncio.Future[messages.UpdateReply] = asyncio.get_running_loop().create_future()
        self._node.ready_coordinator().update(message, partial(resolve, future, error=None), self._name)
        reply = await self._answer(future, OutcomeUnknown, call)
        if reply.error is not None:
            raise from_wire(*reply.error)
        return reply.results

    async def _write_once(
        self, write: messages.Put | messages.Delete, call: ServiceCall, claim: Claim
    ) -> tuple[Sequence[int], list[messages.KeyError_] | None]:
        """Runs puts or deletes through consensus, because only a register remembers which writes it has applied."""
        if isinstance(write, messages.Put):
            pairs = zip(write.keys, write.values, strict=True)
            ops = [messages.Op(b"", key, PUT, value=value, ttl_ms=write.ttl_ms) for key, value in pairs]
        else:
            ops = [messages.Op(b"", key, REMOVE) for key in write.keys]
        if hasattr(call, "batch"):
            call.batch.repeatable = True
        results = await claim.apply(ops, partial(self._run, call))
        errors = [(place, result.error) for place, result in enumerate(results) if result.error is not None]
        return [each.version if isinstance(write, messages.Put) else each.number for each in results], errors

    # --- single keys

    async def _stored(self, message: messages.Get | messages.Update, call: ServiceCall) -> bytes | None:
        """Returns a key's record, which may be a manifest."""
        if isinstance(message, messages.Update):
            message.ops[0].name = secrets.token_bytes(NAME_BYTES)
            trace = call.trace or f"{self._name}:{call.number}"
            return (await self._operate(message, OperationState(b""), trace, call)).record
        reply = await self._read(message, call)
        raise_first(reply.errors)
        return reply.records[0]

    async def _get(self, message: messages.Get | messages.Update, call: ServiceCall) -> pb.GetResponse:
        record = await self._stored(message, call)
        # A fenced read advances the key's fencing token, even if the value cannot be returned.
        call.wrote = call.repeatable = isinstance(message, messages.Update)
        record = await reassemble_record(parts_reader(self._node, call), call.request.key, record, limited=True)
        return pb.GetResponse() if record is None else pb.GetResponse(found=True, record=record_of(record))

    async def _put(self, message: messages.Put | messages.Update, call: ServiceCall) -> pb.PutResponse:
        if isinstance(message, messages.Update):
            return pb.PutResponse(version=(await self._update(message, call)).version)
        versions, errors = await self._write(message, call)
        raise_first(errors)
        return pb.PutResponse(version=versions[0])

    async def _delete(self, message: messages.Delete | messages.Update, call: ServiceCall) -> pb.DeleteResponse:
        if isinstance(message, messages.Update):
            return pb.DeleteResponse(existed=bool((await self._update(message, call)).number))
        existed, errors = await self._write(message, call)
        raise_first(errors)
        return pb.DeleteResponse(existed=bool(existed[0]))

    async def _compare_and_set(self, message: messages.Update, call: ServiceCall) -> pb.CompareAndSetResponse:
        return pb.CompareAndSetResponse(version=(await self._update(message, call)).version)

    async def _increment(self, message: messages.Update, call: ServiceCall) -> pb.IncrementResponse:
        result = await self._update(message, call)
        return pb.IncrementResponse(value=result.number, version=result.version)

    async def _touch(self, message: messages.Update, call: ServiceCall) -> pb.TouchResponse:
        result = await self._update(message, call)
        return pb.TouchResponse(found=bool(result.number), version=result.version if result.number else 0)

    async def _transact(self, message: messages.Update, call: ServiceCall) -> pb.TransactResponse:
        node = self._node
        message.timeout_ms = call.timeout_ms
        await transact(NodeSteps(node, call.claim), message, node.hlc.tick(node.clock.wall_ms()), call.claim)
        return pb.TransactResponse()

    async def _add_jobs(self, message: messages.Update, call: ServiceCall) -> pb.AddJobsResponse:
        call.repeatable = bool(call.request.key)
        self._node.ready_coordinator()
        await queues.add(self._node, call)
        return pb.AddJobsResponse()

    async def _next_job(self, message: messages.Update, call: ServiceCall) -> pb.NextJobResponse:
        call.repeatable = True
        self._node.ready_coordinator()
        return await queues.next_job(self._node, call, partial(self._long_call, "waiting for jobs", queues.WAITERS_MAX))

    # --- locks and streams

    async def _acquire_lock(self, message: messages.Update, call: ServiceCall) -> pb.LockLease:
        with self._long_call("acquiring locks", locks.WAITERS_MAX):
            return await locks.LockCall(self._node, call).acquire()

    async def _renew_lock(self, message: messages.Update, call: ServiceCall) -> pb.LockLease:
        return await locks.LockCall(self._node, call).renew()

    async def _release_lock(self, message: messages.Update, call: ServiceCall) -> pb.ReleaseLockResponse:
        return await locks.LockCall(self._node, call).release()

    async def _get_stream(self, message: messages.Get | messages.Update, call: ServiceCall) -> None:
        with self._long_call("streaming values", streams.STREAMS_MAX):
            await streams.send(self._node, call, await self._stored(message, call))

    async def _put_stream(self, message: messages.Update, call: ServiceCall) -> pb.PutResponse:
        async def write(content: bytes) -> pb.PutResponse:
            return pb.PutResponse(version=(await self._update(message, call, content)).version)

        async def commit(content: bytes) -> int:
            now, call.writes = self._call(call.request, call.context), True  # Recompute the timeouts after the upload.
            message.timeout_ms = call.timeout_ms = min(now.timeout_ms, int(streams.STEP_S * 1000))
            call.budget_s = now.budget_s
            if not call.request.idempotency_key:
                return (await write(content)).version
            return cast(pb.PutResponse, await self._once(call, content, partial(write, content))).version

        self._node.ready_coordinator()
        with self._long_call("streaming values", streams.STREAMS_MAX):
            return pb.PutResponse(version=await streams.Upload(self._node, call, message.ops[0]).run(commit))

    # --- batches

    async def _batch_get(self, message: messages.Get, call: ServiceCall) -> pb.BatchGetResponse:
        batch = call.batch
        records: Sequence[bytes | None] = ()
        if batch.keys:
            reply = await self._read(message, call)
            batch.failed(reply.errors)
            records = reply.records
        found = dict(zip(batch.places, records, strict=True))
        results = []
        size, cut, read = 0, False, parts_reader(self._node, call)
        for place in range(batch.size):
            detail, record = batch.details.get(place), found.get(place)
            if record is not None and not cut and record.startswith(MANIFESTS, HEADER):
                try:
                    record = await reassemble_record(read, call.request.keys[place], record, limited=True)
                except DHTError as error:
                    detail = batch.detail(error.to_wire())
            if detail is None and record is not None:
                cut = cut or (size > 0 and size + len(record) + ENTRY_BYTES > REPLY_BYTES_MAX)
                if cut:
                    detail = batch.detail(TRUNCATED.to_wire())
            if detail is not None:
                results.append(pb.BatchGetResponse.Result(error=detail))
            elif record is None:
                results.append(pb.BatchGetResponse.Result())
            else:
                size += len(record) + ENTRY_BYTES
                results.append(pb.BatchGetResponse.Result(found=True, record=record_of(record)))
        response = pb.BatchGetResponse(results=results)
        if batch.has_errors and response.ByteSize() > CLIENT_BYTES_MAX:
            _omit_repeated_messages(response)
        return response

    async def _batch_put(self, message: messages.Put, call: ServiceCall) -> pb.BatchPutResponse:
        result, written = pb.BatchPutResponse.Result, await self._write_batch(message, call)
        return pb.BatchPutResponse(results=[result(error=e) if e else result(version=v) for v, e in written])

    async def _batch_delete(self, message: messages.Delete, call: ServiceCall) -> pb.BatchDeleteResponse:
        result, written = pb.BatchDeleteResponse.Result, await self._write_batch(message, call)
        return pb.BatchDeleteResponse(results=[result(error=e) if e else result(existed=bool(v)) for v, e in written])

    async def _write_batch(
        self, message: messages.Put | messages.Delete, call: ServiceCall
    ) -> list[tuple[int, pb.ErrorDetail | None]]:
        """Executes a batch of puts or deletes. Returns a pair for each key in request order: the new version (for a
        delete, whether the key existed), and the key's error or None."""
        batch = call.batch
        done: dict[int, int] = {}
        if batch.keys:
            results, errors = await self._write(message, call)
            batch.failed(errors)
            done = dict(zip(batch.places, results, strict=True))
        return [(done.get(place, 0), batch.details.get(place)) for place in range(batch.size)]

    # --- scans

    async def _scan(self, message: messages.Scan, call: ServiceCall) -> pb.ScanResponse:
        (low, high), reverse = range_of(call.request), message.reverse
        message.end = before_reserved(message.end)
        page: messages.ScanReply = await self._request(self._node.ready_coordinator().scan, message, call)
        omitted: set[bytes] = set()
        if not call.request.keys_only:
            omitted = await reassemble_page(parts_reader(self._node, call), page, limited=True)
        response = pb.ScanResponse(reverse=reverse)
        size, following = 0, page.next
        for key, record in zip(page.keys, page.records, strict=True):
            size += ENTRY_BYTES + len(key) + (HEADER if call.request.keys_only else len(record))
            if size > REPLY_BYTES_MAX and response.entries:
                following = key + b"\0" if reverse else key
                break
            # A native client may have stored a key that is not UTF-8.
            text = key.decode(errors="replace")
            response.entries.add(
                key=text, record=record_of(record, keys_only=call.request.keys_only), large=key in omitted
            )
        if following:
            response.next_cursor = cursor_of(following, low, high, reverse=reverse)
        return response

    def _definitions(self, call: ServiceCall) -> search.Definitions:
        return search.Definitions(self._node, call, self._request)

    async def _collection(self, message: messages.Message, call: ServiceCall) -> pb.CollectionResponse:
        call.repeatable = True
        try:
            return await search.define(call, self._definitions(call), writes=isinstance(message, messages.Put))
        except NotFound:
            if call.request.dims:  # The caller wanted to create it.
                self._authorize(requests.definition_write(call.request, call), call)
            raise

    async def _put_items(self, message: messages.Put, call: ServiceCall) -> pb.BatchPutResponse:
        await search.pack_items(message, call, self._definitions(call))
        return await self._batch_put(message, call)

    async def _search(self, message: search_messages.Nearest, call: ServiceCall) -> pb.SearchResponse:
        return await search.search(message, call, self._definitions(call), self._find)

    async def _list_items(self, message: search_messages.Nearest, call: ServiceCall) -> pb.ListItemsResponse:
        return await search.list_items(message, call, self._definitions(call), self._find)

    async def _count_items(self, message: search_messages.Nearest, call: ServiceCall) -> pb.CountItemsResponse:
        pages = search.matching_pages(message, call, self._definitions(call), self._find)
        return pb.CountItemsResponse(count=sum([len(page.keys) async for page in pages]))

    async def _delete_items(self, message: search_messages.Nearest, call: ServiceCall) -> pb.DeleteItemsResponse:
        level, deleted, call.repeatable = call.levels.write_consistency, 0, True
        self._authorize_delete(message, call)
        async for page in search.matching_pages(message, call, self._definitions(call), self._find):
            keys = page.keys
            self._authorize(write := messages.Delete(0, level, call.timeout_ms, keys), call)
            self._audit(call, WRITES, "delete", partial(texts_of, keys))
            if call.claim is not None:
                call.wrote = True
                versions = dict(zip(keys, map(hlc_of, page.records), strict=True))
                deleted += await call.claim.remove(versions, call.timeout_ms)
                continue
            call.number = self._numbers = self._numbers + 1  # Otherwise the page would count as a retry of the last.
            existed, errors = await self._write_plain(write, call)
            call.wrote |= len(errors or ()) < len(keys) or any(e[0] == OutcomeUnknown.code for _, e in errors or ())
            raise_first(errors)
            deleted += sum(map(bool, existed))
        return pb.DeleteItemsResponse(deleted=deleted)

    def _authorize_delete(self, message: search_messages.Nearest, call: ServiceCall) -> None:
        """Raises AccessDenied unless the caller may delete the collection's items, even if none match."""
        self._authorize(messages.Delete(0, call.levels.write_consistency, call.timeout_ms, [message.start]), call)

    # --- watches

    async def _watch(self, native: messages.Follow, call: ServiceCall) -> None:
        """Streams changes until the caller cancels. Watches have their own limit and do not count towards CALLS_MAX."""
        self._node.ready_coordinator()
        events, watches = Events(), self._node.relayed_watches
        listener = Reassembler(
            watches.watch_manager, events, parts_reader(self._node, call), call.budget_s, limited=True
        )
        value_bytes_max = call.request.value_bytes_max or WATCHED_BYTES_MAX
        self._in_flight -= 1
        try:
            watches.open(native.start, native.end, listener, call.budget_s)
            while True:
                await events.wait(lambda: len(events) > 0, None)
                event = events.take()
                if events.has_room():
                    listener.resume()
                message = pb.WatchEvent(key=event.key, version=event.version, complete=event.complete)
                if isinstance(event.value, OmittedValue) or len(event.value or b"") > value_bytes_max:
                    message = pb.WatchEvent(left_out=event.key, version=event.version)
                elif event.value is not None:
                    message.value = event.value
                else:
                    message.gone = not event.complete
                await call.write(message)
        finally:
            self._in_flight += 1
            listener.close()

    # --- the cluster

    async def _topology(self, message: messages.Query, call: ServiceCall) -> pb.GetTopologyResponse:
        self._node.ready_coordinator()
        return cluster_info.topology(self._node)

    async def _locate(self, message: messages.Query, call: ServiceCall) -> pb.LocateResponse:
        self._node.ready_coordinator()
        return cluster_info.place_of(self._node, message.key)

    async def _status(self, message: messages.Query, call: ServiceCall) -> pb.StatusResponse:
        return await cluster_info.status(self._node, self._started_at_ms)

    # --- coordinator calls

    async def _read(self, message: messages.Get, call: ServiceCall) -> messages.GetReply:
        answer: messages.GetReply = await self._request(self._node.ready_coordinator().get, message, call)
        return answer

    async def _find(self, message: search_messages.Nearest, call: ServiceCall) -> Any:
        return await self._request(self._node.ready_coordinator().search, message, call)

    async def _request(
        self,
        start: Callable[[Any, ReplyTo, str], None],
        message: messages.Get | messages.Scan | search_messages.Nearest,
        call: ServiceCall,
    ) -> Any:
        """Runs a read-only request and returns its reply, or raises its error."""
        reply: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        trace = call.trace or f"{self._name}:{call.number}"
        if self._debug:
            _log.debug(type(message).__name__.lower(), trace=trace, keys=keys_in(message))
        start(message, partial(resolve, reply, error=None), trace)
        answer = await self._answer(reply, Unavailable, call)
        if answer.error is not None:
            raise from_wire(*answer.error)
        return answer

    async def _write(
        self, write: messages.Put | messages.Delete, call: ServiceCall
    ) -> tuple[Sequence[int], list[messages.KeyError_] | None]:
        """Runs an unconditional put or delete, and returns the per-key results and errors."""
        if call.claim is not None:
            return await self._write_once(write, call, call.claim)
        return await self._write_plain(write, call)

    async def _write_plain(
        self, write: messages.Put | messages.Delete, call: ServiceCall
    ) -> tuple[Sequence[int], list[messages.KeyError_] | None]:
        """Runs a quorum write under an id that deduplicates retries at this node."""
        if getattr(call.request, "retry", False):
            raise InvalidRequest("retry is only for writes with a condition or a fence: omit it from a plain write")
        client, write.id = self._write_id(call)
        name = (client, write.id)
        coordinator = self._node.coordinator
        if coordinator is not None:
            coordinator.try_again(*name)
        # Never refuse a known write, because it may already be stored.
        if coordinator is None or not coordinator.knows(*name):
            coordinator = self._node.ready_coordinator()
        future: asyncio.Future[messages.PutReply | messages.DeleteReply] = asyncio.get_running_loop().create_future()
        same = self._writes.get(name)
        if same is not None:
            same.append(future)
            self._node.metrics.retries_deduplicated += 1
        else:
            same = self._writes[name] = [future]
            trace = call.trace or f"{client}:{write.id}"
            if self._debug:
                _log.debug(type(write).__name__.lower(), trace=trace, keys=len(write.keys))
            coordinator.write(write, partial(self._written, name), client, trace)
        try:
            reply = await self._answer(future, OutcomeUnknown, call)
        finally:
            same.remove(future)
        if reply.error is not None:
            raise from_wire(*reply.error)
        results = reply.versions if isinstance(reply, messages.PutReply) else reply.existed
        if isinstance(reply, messages.PutReply) != isinstance(write, messages.Put) or len(results) != len(write.keys):
            raise InvalidRequest("this client_id and sequence belong to another write: use a new sequence")
        return results, reply.errors

    def _write_id(self, call: ServiceCall) -> tuple[str, int]:
        """Returns a write's id as (client, sequence), from the caller or generated locally."""
        request = call.request
        if not getattr(request, "client_id", ""):
            return self._name, call.number
        if not request.sequence:
            raise InvalidRequest("a write with a client_id needs a unique sequence of at least 1; got 0")
        return author_of(call.who, client_name(request.client_id)), request.sequence

    async def _update(self, message: messages.Update, call: ServiceCall, content: bytes = b"") -> messages.OpResult:
        """Runs a conditional write or counter update through consensus, under an id that deduplicates retries. Returns
        its result or raises its error."""
        op = message.ops[0]
        if call.claim is not None:
            op.expected = await stored_form(parts_reader(self._node, call), op.key, op.expected)
            return decided((await call.claim.apply([op], partial(self._run, call)))[0])
        client, number = self._write_id(call)
        # Some request types lack these fields, and so cannot be retried under the same id.
        retry = getattr(call.request, "retry", False)
        client_id = getattr(call.request, "client_id", "")
        if retry and not client_id:
            raise InvalidRequest("a retry needs the client_id and the sequence of the first call")
        tried = OperationState(b"")
        if client_id:
            tried = self._known(client, number, content or xxhash.xxh3_128_digest(msgspec.msgpack.encode(op)))
            op.name = name_of(client, number)
            op.retry = retry or tried.unknown
        else:
            op.name = secrets.token_bytes(NAME_BYTES)
        if tried.result is not None:
            return tried.result
        call.wrote = call.repeatable = tried.unknown or tried.in_flight
        op.expected = await stored_form(parts_reader(self._node, call), op.key, op.expected)
        try:
            return await self._operate(message, tried, call.trace or f"{client}:{number}", call)
        finally:
            call.wrote &= tried.unknown or tried.in_flight

    async def _operate(
        self, message: messages.Update, tried: OperationState, trace: str, call: ServiceCall
    ) -> messages.OpResult:
        """Runs one operation through consensus, and returns its result or raises its error. If an attempt of the same
        operation is still in flight, waits for that one instead."""
        coordinator = self._node.ready_coordinator()
        future: asyncio.Future[messages.OpResult] = asyncio.get_running_loop().create_future()
        tried.waiting.append(future)
        if not tried.in_flight:
            tried.in_flight = True
            op = message.ops[0]
            if self._debug:
                _log.debug("update", trace=trace, operation=op.name.hex(), retry=op.retry)
            op.trace = trace
            # If this node is slow, the caller may retry the same operation id at another node.
            message.asked_us = int(self._node.clock.boottime() * 1e6) if tried.content else 0
            coordinator.update(message, partial(self._updated, tried), self._name)
        try:
            return decided(await self._answer(future, OutcomeUnknown, call))
        finally:
            tried.waiting.remove(future)

    def _known(self, client: str, number: int, content: bytes) -> OperationState:
        """Returns what is known about earlier attempts of the write with this client name and sequence number, or a new
        record if there were none. Raises InvalidRequest if they identify a different write."""
        tried = self._tried.get(client, number)
        if tried is None:
            tried = OperationState(content)
            self._tried.add(client, number, tried, 1)
        elif tried.content != content:
            raise InvalidRequest("this client_id and sequence belong to another write: use a new sequence")
        elif tried.result is not None or tried.in_flight:
            self._node.metrics.retries_deduplicated += 1
        return tried

    def _updated(self, tried: OperationState, reply: messages.Message) -> None:
        assert isinstance(reply, messages.UpdateReply)
        result = result_of(reply)
        tried.in_flight = False
        if result.error is None:
            tried.result = result
        elif result.error[0] == OutcomeUnknown.code:
            tried.unknown = True
        elif result.error[0] in _DECIDED:
            tried.unknown = False
        for future in tried.waiting:
            resolve(future, result, None)

    def _written(self, name: tuple[str, int], reply: messages.Message) -> None:
        for future in self._writes.pop(name):
            resolve(future, reply, None)

    async def _answer(self, future: asyncio.Future[Response], otherwise: type[DHTError], call: ServiceCall) -> Response:
        """Waits for the coordinator's reply to a gRPC call. If none has arrived shortly before the call's deadline,
        raises the error class `otherwise`."""
        late = asyncio.get_running_loop().call_later(call.budget_s, self._time_out, future, otherwise)
        self._waiting[future] = otherwise
        try:
            return await future
        finally:
            late.cancel()
            del self._waiting[future]

    def _time_out(self, future: asyncio.Future[Any], kind: type[DHTError]) -> None:
        """Fails a call that timed out. The coordinator's own timeout error is preferred, as it has replica counts."""
        try:
            if self._node.coordinator is not None and not self._node.stopping:
                self._node.coordinator.advance(self._node.clock.monotonic())
        finally:
            if not future.done():
                effect = ": the operation may have taken effect" if kind is OutcomeUnknown else ""
                future.set_exception(kind(f"the replicas did not answer by the deadline{effect}"))


def _omit_repeated_messages(response: pb.BatchGetResponse) -> None:
    """Shrinks a response by keeping only the first error message of each code."""
    seen = set()
    for result in response.results:
        if result.HasField("error"):
            if result.error.code in seen:
                result.error.ClearField("message")
            seen.add(result.error.code)


async def _fail(context: Context, error: DHTError, request: Any, call: ServiceCall | None = None) -> NoReturn:
    """Aborts a call with this error, or with OutcomeUnknown if an earlier step or attempt may have written."""
    resent = may_be_resent(request)
    wrote, repeatable = (False, False) if call is None else (call.wrote, call.repeatable)
    # An attempt that has claimed its idempotency key knows whether it is the first.
    unsure = resent and (call is None or call.claim is None)
    error, retryable = reported(error, wrote=wrote, resent=unsure, repeatable=repeatable or resent)
    await abort(context, error, retryable=retryable)


class CallRow(NamedTuple):
    """One entry of the RPC table: how a gRPC method is validated, authorized, executed, counted and audited.

    Attributes:
        to_message: validates the request and returns the equivalent native message. A caller without permission to send
            that message gets AccessDenied.
        answer: executes that message.
        counted: the operation label in metrics and traces, or empty if the call is not counted.
        level, event, keys: the lowest audit level that logs the call, and the content of its audit entry.
        uploads: whether more messages follow the request. `answer` then claims the idempotency key, once it has them.
    """

    to_message: Callable[[Any, ServiceCall], messages.Message]
    answer: Callable[[Service, Any, ServiceCall], Awaitable[Any]]
    counted: str
    level: int
    event: str
    keys: Callable[[Any], Iterable[str]]
    uploads: bool = False


def _key(request: Any) -> list[str]:
    return [request.key]


def _lock(request: Any) -> list[str]:
    return [LOCK_PREFIX.decode() + request.lock]


def _collection(request: Any) -> list[str]:
    return [request.collection]


def _items(request: pb.PutItemsRequest) -> list[str]:
    return [request.collection + item.key for item in request.items]


def _entries(request: pb.BatchPutRequest) -> list[str]:
    return [entry.key for entry in request.entries]


def check_calls(rows: Mapping[str, CallRow]) -> None:
    """Raises ImportError unless the RPC table matches dht.proto, so that a mistake shows before any call is made."""
    methods = pb.DESCRIPTOR.pool.FindServiceByName(SERVICE_NAME).methods_by_name
    if missing := set(methods) - set(rows) - {"Exchange"}:
        raise ImportError(f"calls of dht.proto without a row in CALLS: {', '.join(sorted(missing))}")
    if unknown := set(rows) - set(methods):
        raise ImportError(f"rows in CALLS without a call in dht.proto (run `make proto`): {', '.join(sorted(unknown))}")
    for name, row in rows.items():
        kind = pb.PutRequest if row.uploads else getattr(pb, methods[name].input_type.name)
        accepted = get_type_hints(row.to_message).get("request", object)
        if not issubclass(kind, accepted):
            raise ImportError(f"{name}: {row.to_message.__name__}() must accept a {kind.__name__}; it takes {accepted}")
        id_fields = {"client_id", "sequence", "retry"} & set(kind.DESCRIPTOR.fields_by_name)
        if id_fields and not id_fields >= {"client_id", "sequence"}:
            raise ImportError(f"{name}: a write id needs the fields client_id and sequence; got {sorted(id_fields)}")
        try:
            row.keys(kind())
        except AttributeError as error:
            raise ImportError(f"{name}: the row's `keys` must read fields of {kind.__name__}; got {error}") from None


CALLS = {
    "Get": CallRow(requests.get, Service._get, "get", ALL, "get", _key),
    "Put": CallRow(requests.put, Service._put, "put", WRITES, "put", _key),
    "Delete": CallRow(requests.delete, Service._delete, "delete", WRITES, "delete", _key),
    "CompareAndSet": CallRow(requests.update, Service._compare_and_set, "update", WRITES, "put", _key),
    "Increment": CallRow(requests.update, Service._increment, "update", WRITES, "add", _key),
    "Transact": CallRow(
        requests.transact,
        Service._transact,
        "update",
        WRITES,
        "transact",
        lambda asked: [each.key for each in (*asked.reads, *asked.writes)],
    ),
    "AddJobs": CallRow(requests.queue, Service._add_jobs, "update", WRITES, "queue", lambda asked: [asked.queue]),
    "NextJob": CallRow(requests.queue, Service._next_job, "", WRITES, "queue", lambda asked: [asked.queue]),
    "AcquireLock": CallRow(locks.checked, Service._acquire_lock, "", WRITES, "put", _lock),
    "RenewLock": CallRow(locks.checked, Service._renew_lock, "update", WRITES, "put", _lock),
    "ReleaseLock": CallRow(locks.checked, Service._release_lock, "update", WRITES, "put", _lock),
    "GetStream": CallRow(requests.get_stream, Service._get_stream, "get", ALL, "get", _key),
    "PutStream": CallRow(requests.update, Service._put_stream, "put", WRITES, "put", _key, uploads=True),
    "Touch": CallRow(requests.update, Service._touch, "update", WRITES, "touch", _key),
    "Scan": CallRow(requests.scan, Service._scan, "scan", ALL, "scan", lambda asked: texts_of(rest_of(asked))),
    "Collection": CallRow(requests.collection, Service._collection, "", WRITES, "collection", _collection),
    "PutItems": CallRow(requests.put_items, Service._put_items, "put_many", WRITES, "put", _items),
    "Search": CallRow(requests.search, Service._search, "search", ALL, "search", _collection),
    "ListItems": CallRow(requests.list_items, Service._list_items, "search", ALL, "search", _collection),
    "CountItems": CallRow(requests.count_items, Service._count_items, "search", ALL, "search", _collection),
    "DeleteItems": CallRow(requests.delete_items, Service._delete_items, "delete_many", WRITES, "delete", _collection),
    "Watch": CallRow(requests.watch, Service._watch, "", ALL, "watch", lambda asked: [asked.key or asked.prefix]),
    "BatchGet": CallRow(requests.batch_get, Service._batch_get, "get_many", ALL, "get", attrgetter("keys")),
    "BatchPut": CallRow(requests.batch_put, Service._batch_put, "put_many", WRITES, "put", _entries),
    "BatchDelete": CallRow(
        requests.batch_delete, Service._batch_delete, "delete_many", WRITES, "delete", attrgetter("keys")
    ),
    "GetTopology": CallRow(requests.query("topology"), Service._topology, "", ALL, "topology", lambda asked: []),
    "Locate": CallRow(requests.query("locate"), Service._locate, "", ALL, "locate", _key),
    "Status": CallRow(requests.query("status"), Service._status, "", ALL, "status", lambda asked: []),
}
"""How each gRPC method is handled, by method name. Only `Exchange`, which tunnels the native protocol, is handled
elsewhere."""
check_calls(CALLS)
