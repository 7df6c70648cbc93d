"""Locks over gRPC. The node runs the client side of the lock protocol and keeps no state between calls: the caller
identifies its acquisition (`holder`), and every call starts from the lock's record. Any call can therefore be retried
at any node.

Unlike a Python client, a node therefore never withdraws an attempt whose outcome is unknown. A retry at
another node may already have told the caller that it has the lock. Only ReleaseLock says that the caller has given up.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import secrets
from collections.abc import AsyncIterator
from functools import partial
from typing import Any, TypeAlias

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.coordinator.coordinator import replied
from agi.core.dht.errors import (
    DHTError,
    InvalidRequest,
    InvalidTTL,
    LockHeld,
    LockLost,
    OutcomeUnknown,
    Overloaded,
    TransportError,
    Unavailable,
    VersionConflict,
    from_wire,
)
from agi.core.dht.locks.acquisition import (
    WAIT_S_MAX,
    Acquisition,
    Grant,
    ObservedLock,
    observe_lock,
    pause,
    write_released_record,
)
from agi.core.dht.node.grpc.gateway import Gateway
from agi.core.dht.node.grpc.messages import ServiceCall, result_of
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.formats.record import HEADER, hlc_of
from agi.core.dht.protocol.registers.consensus import IF_ABSENT, IF_VERSION, NAME_BYTES, PUT
from agi.core.dht.protocol.registers.locks import (
    HOLDER_BYTES_MAX,
    LEASE_MS_MAX,
    LEASE_MS_MIN,
    LEAVE_QUEUE,
    MARGIN,
    LockRecord,
    holder_s,
    pack_lock,
)
from agi.core.dht.protocol.wire.messages import Get, GetReply, LockWait, LockWaitReply, Op, Query, Update, UpdateReply
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.runtime.tasks import answered, cancel_all
from agi.core.dht.transport.codec import encode
from agi.core.dht.types import Consistency, lock_key

DEFAULT_LEASE_MS = 10_000
"""The lease of a request that specifies none."""
WAITERS_MAX = 4096
"""How many AcquireLock calls a node serves at a time. Further ones fail with Overloaded."""
HOLDER_BYTES_MIN = 16
"""Rejects ids such as "worker-1", which may not be unique. Two callers with the same `holder` would both get the
lock."""
FORWARD_TIMEOUT_S = 1.0
"""How long a node waits for the key's coordinator to write a record before it tries the next node. It waits five
times as long for one that still answers queries."""
AVOID_COORDINATOR_S = 5.0
"""How long a call avoids a coordinator that was not serving or did not answer."""
LAST_ATTEMPT_MARGIN_S = 1.0
"""A wait ends this long before the call's deadline, so that a last attempt can finish."""

LockRequest: TypeAlias = "pb.AcquireLockRequest | pb.RenewLockRequest | pb.ReleaseLockRequest"


def checked(request: LockRequest, call: ServiceCall) -> Update:
    """Validates a lock request, and returns an equivalent write of the lock's record for the permission check."""
    key = lock_key(request.lock)
    if not HOLDER_BYTES_MIN <= len(request.holder.encode()) <= HOLDER_BYTES_MAX:
        raise InvalidRequest(
            f"holder must be a random id of {HOLDER_BYTES_MIN} to {HOLDER_BYTES_MAX} bytes, such as a UUID; "
            f"got {request.holder!r:.40}"
        )
    if isinstance(request, pb.AcquireLockRequest):
        if not LEASE_MS_MIN <= (request.lease_ms or DEFAULT_LEASE_MS) <= LEASE_MS_MAX:
            raise InvalidTTL(f"lease_ms must be between {LEASE_MS_MIN} and {LEASE_MS_MAX}; got {request.lease_ms}")
        if request.wait_ms > WAIT_S_MAX * 1000:
            raise InvalidRequest(f"wait_ms must be at most {WAIT_S_MAX * 1000:.0f}; got {request.wait_ms}")
    return Update(call.number, call.timeout_ms, [Op(b"", key, PUT, IF_VERSION)])


class _NodeLockStore:
    """The `LockStore` of one gRPC call. Forwards writes and waits to the coordinator that Python clients choose for the
    key, because that node has the lock's wait queue.

    Attributes:
        is_unsure: whether a write had an unknown outcome.
    """

    def __init__(self, node: ClusterNode, trace: str) -> None:
        self.clock: Clock = node.clock
        self.is_unsure = False
        self._node = node
        self._trace = trace
        self._seen: ObservedLock | None = None
        self._avoided: dict[str, float] = {}
        self._queued_at = ""

    async def read_record(self, key: str, timeout: float) -> ObservedLock:
        message = Get(0, Consistency.LINEARIZABLE, math.ceil(timeout * 1000), [key.encode()])
        reply: GetReply = await replied(self._node.start_get, message, self._trace)
        (record,) = reply.records
        version, value = (0, None) if record is None else (hlc_of(record), record[HEADER:])
        self._seen = observe_lock(self._seen, version, value, self.clock.boottime())
        return self._seen

    def remember(self, key: str, seen: ObservedLock) -> None:
        self._seen = seen

    async def write_record(self, key: str, value: bytes, ttl_ms: int, version: int, timeout: float) -> int:
        condition = IF_VERSION if version else IF_ABSENT
        op = Op(secrets.token_bytes(NAME_BYTES), key.encode(), PUT, condition, value, version, ttl_ms=ttl_ms)
        op.trace = self._trace
        was_unsure = self.is_unsure
        self.is_unsure = True
        try:
            if (name := self._coordinator(op.key)) == self._node.node_id:
                result = await self._node.ready_coordinator().proposer.operate(op, timeout)
            else:
                request = Update(0, math.ceil(timeout * 1000), [op])
                reply = await self._forward_write(name, request, timeout)
                if not isinstance(reply, UpdateReply):
                    raise OutcomeUnknown(f"{name} did not confirm the write of {key}")
                result = result_of(reply)
            return decided(result).version
        except DHTError as error:
            self.is_unsure = was_unsure or isinstance(error, OutcomeUnknown)
            raise

    async def ask(self, request: LockWait, timeout: float) -> LockWaitReply:
        name = self._coordinator(request.key)
        if request.timeout_ms:
            self._queued_at = name
        reply: LockWaitReply
        if name != self._node.node_id:
            reply = await self._forward(name, request, timeout) or LockWaitReply(0)  # The waiter then reads again.
        else:
            reply = await answered(partial(self._node.ready_coordinator().proposer.lock_queues.start, request))
        if reply.error is not None:
            raise from_wire(*reply.error)
        if reply.dismissed:  # The caller has probably gone, and would never release the lock.
            raise Unavailable("another call with this holder has ended the wait")
        return reply

    def leave_queue(self, key: str, holder: str, *, any_attempt: bool = False) -> None:
        """Removes the holder from the lock's wait queue if this call has waited there. With `any_attempt`, also if an
        earlier call has."""
        request = LockWait(0, LEAVE_QUEUE, key.encode(), 0, holder)
        name = self._coordinator(request.key) if any_attempt else self._queued_at
        if name == self._node.node_id and self._node.coordinator is not None:
            self._node.coordinator.proposer.lock_queues.start(request, lambda reply: None)
        elif (peer := self._node.peers.usable.get(name)) is not None:
            with contextlib.suppress(TransportError, Overloaded):  # The waiter is then skipped when its turn comes.
                peer.send(encode(request))

    def _coordinator(self, key: bytes) -> str:
        node = self._node
        now = self.clock.monotonic()
        for name in node.known_topology.deciders(key):
            if name == node.node_id or (name in node.peers.usable and self._avoided.get(name, now) <= now):
                return name
        return node.node_id

    async def _forward_write(self, name: str, request: Update, timeout: float) -> Any:
        """Like `_forward`, but gives up early on a silent peer. If only the disks are slow, a second coordinator would
        just preempt the first."""

        async def until_silent() -> None:
            while True:
                await asyncio.sleep(FORWARD_TIMEOUT_S / 2)
                if await self._forward(name, Query(0, "topology", 0, b""), FORWARD_TIMEOUT_S / 2) is None:
                    return

        write = asyncio.create_task(self._forward(name, request, min(timeout, 5 * FORWARD_TIMEOUT_S)))
        tasks = [write, asyncio.create_task(until_silent())]
        try:
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            return write.result() if write.done() else None
        finally:
            await cancel_all(tasks)

    async def _forward(self, name: str, request: Update | LockWait | Query, timeout: float) -> Any:
        """Sends a request to a peer. Returns its reply, or None if the peer is not serving or does not answer."""
        try:
            async with asyncio.timeout(timeout):
                return await self._node.calls.call(name, request, deduplicated=True)
        except Overloaded:
            raise
        except (TimeoutError, Unavailable, TransportError):
            self._avoided[name] = self.clock.monotonic() + AVOID_COORDINATOR_S
            return None


class _RepeatableAcquisition(Acquisition):
    """An attempt to acquire a lock that may be a retry of a call to another node, so the caller may already hold it."""

    def _earlier_grant(self, seen: ObservedLock) -> Grant | None:
        if seen.record.holder != self._holder:
            return super()._earlier_grant(seen)
        if seen.record.lease_ms != self._lease_ms:
            raise InvalidRequest(
                f"this holder has the lock with a lease_ms of {seen.record.lease_ms}; got {self._lease_ms}"
            )
        return Grant(seen.token, -math.inf)  # The record may be older than this call, so it needs a renewal.

    def _step_s(self, until: float | None) -> float:
        return super()._step_s(None)  # The call's deadline limits the steps, however short its wait is.

    def _should_retry(self, error: DHTError) -> bool:
        """Whether to keep waiting after this error. If this node is stopping or has no quorum, the caller should wait
        at another node instead."""
        return isinstance(error, OutcomeUnknown)


async def acquire(gateway: Gateway, message: Update, call: ServiceCall) -> pb.LockLease:
    with gateway.admit_long_call("acquiring locks", WAITERS_MAX):
        return await LockCall(gateway.node, call).acquire()


async def renew(gateway: Gateway, message: Update, call: ServiceCall) -> pb.LockLease:
    return await LockCall(gateway.node, call).renew()


async def release(gateway: Gateway, message: Update, call: ServiceCall) -> pb.ReleaseLockResponse:
    return await LockCall(gateway.node, call).release()


class LockCall:
    """Runs one lock RPC. A method that cannot finish raises Unavailable if it has written nothing, and OutcomeUnknown
    otherwise."""

    def __init__(self, node: ClusterNode, call: ServiceCall) -> None:
        node.ready_coordinator()
        self._call = call
        self._clock = node.clock
        self._store = _NodeLockStore(node, call.trace)
        self._name = call.request.lock
        self._holder = call.request.holder
        self._key = lock_key(self._name).decode()
        self._began = node.clock.boottime()

    async def acquire(self) -> pb.LockLease:
        """Acquires the lock, waiting for up to `wait_ms`. Raises LockHeld, or LockLost if an earlier attempt acquired
        the lock but has just lost it."""
        request: pb.AcquireLockRequest = self._call.request
        wait_s = request.wait_ms / 1000
        within_s = self._call.budget_s
        if (left_s := self._call.context.time_remaining()) is None:
            within_s += wait_s
        else:
            within_s = max(within_s, left_s - LAST_ATTEMPT_MARGIN_S)  # `budget_s` is at most an hour.
            wait_s = min(wait_s, max(within_s / 2, within_s - LAST_ATTEMPT_MARGIN_S))

        lease_ms = request.lease_ms or DEFAULT_LEASE_MS
        until = self._clock.monotonic() + wait_s
        acquisition = _RepeatableAcquisition(self._store, self._key, self._holder, lease_ms)
        try:
            async with self._within_timeout(within_s):
                if grant := await acquisition.compete(until - self._clock.monotonic(), wait=wait_s > 0):
                    return self._lease(grant, lease_ms) if grant.sent > -math.inf else await self._renew_lease()
        except asyncio.CancelledError:
            self._store.leave_queue(self._key, self._holder)
            raise

        # After an error, by contrast, the holder stays in the wait queue so that its retry keeps its place.
        self._store.leave_queue(self._key, self._holder)
        if acquisition.attempt is not None:
            raise OutcomeUnknown(f"an attempt to acquire the lock {self._name!r} may still take effect")
        raise LockHeld(f"the lock {self._name!r} was held by another client for {wait_s:.3g} s")

    async def renew(self) -> pb.LockLease:
        """Renews the holder's lease. Raises LockLost if the holder no longer has the lock."""
        async with self._within_timeout(self._call.budget_s):
            return await self._renew_lease()

    async def release(self) -> pb.ReleaseLockResponse:
        """Releases the lock and cancels the holder's attempts to acquire it. A lock that is already free gets a new
        version, so that an attempt's write that is still in flight fails."""
        was_held = False
        self._store.leave_queue(self._key, self._holder, any_attempt=True)
        async with self._within_timeout(self._call.budget_s):
            seen = first = await self._store.read_record(self._key, self._step_s)
            while seen.record.holder == self._holder or (not seen.record.holder and seen.version == first.version):
                was_held |= bool(seen.record.holder)
                async with _reread_on_conflict(seen):
                    await write_released_record(self._store, self._key, seen.token, seen.version, self._step_s)
                    break
                seen = await self._store.read_record(self._key, self._step_s)
        return pb.ReleaseLockResponse(was_held=was_held)

    async def _renew_lease(self) -> pb.LockLease:
        """Renews the lease. This is safe even after it has expired, as long as no other client has taken the lock."""
        while True:
            seen = await self._store.read_record(self._key, self._step_s)
            if seen.record.holder != self._holder:
                break
            lease_ms = seen.record.lease_ms
            sent = self._clock.boottime()
            value = pack_lock(LockRecord(self._holder, lease_ms, seen.token))
            async with _reread_on_conflict(seen):
                await self._store.write_record(self._key, value, 0, seen.version, self._step_s)
                return self._lease(Grant(seen.token, sent), lease_ms)
        why = "is held by another client" if seen.record.holder else "is not held"
        raise LockLost(f"the lock {self._name!r} {why}")

    @property
    def _step_s(self) -> float:
        return self._call.timeout_ms / 1000

    def _lease(self, grant: Grant, lease_ms: int) -> pb.LockLease:
        """Builds the response for a granted lock. The caller counts `held_ms` on its own clock from when it sent the
        call, so `held_ms` is the time spent waiting plus the lease, each reduced by the margin for clock drift."""
        held_s = (grant.sent - self._began) * (1 - MARGIN) + holder_s(lease_ms)
        return pb.LockLease(fence=pb.Fence(lock=self._name, token=grant.token), held_ms=int(held_s * 1000))

    @contextlib.asynccontextmanager
    async def _within_timeout(self, seconds: float) -> AsyncIterator[None]:
        """Limits the block to `seconds`. If it times out or raises Unavailable, raises OutcomeUnknown if a write may
        have taken effect, and Unavailable otherwise."""
        try:
            async with asyncio.timeout(seconds):
                yield
        except OutcomeUnknown:
            raise
        except (Unavailable, TimeoutError) as late:
            error = late if isinstance(late, Unavailable) else Unavailable("the replicas did not answer in time")
            if self._store.is_unsure:
                raise OutcomeUnknown(f"{error.message}: the operation may have taken effect") from None
            raise error from None


@contextlib.asynccontextmanager
async def _reread_on_conflict(seen: ObservedLock) -> AsyncIterator[None]:
    """Suppresses a write's VersionConflict or, after a backoff, its OutcomeUnknown, so that the surrounding loop
    rereads the lock's record."""
    try:
        yield
    except VersionConflict:
        return
    except OutcomeUnknown:
        await pause(seen.record.lease_ms)
