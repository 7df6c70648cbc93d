"""`AddJobs` with an idempotency key, which adds its jobs once or reports an unknown outcome (Q2).

The receipt (node/grpc/receipts.py) names a slot, in which every attempt at every node sends the addition. The queue
therefore takes them all for retransmissions, for as long as it remembers the slot. Delayed jobs have the same keys in
each attempt, which makes them idempotent until they are due. A later attempt needs other proof that it is the first.
"""

from __future__ import annotations

import contextlib
import math
import secrets
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import TypeVar

from agi.core.dht.errors import OutcomeUnknown, Reason, with_reason
from agi.core.dht.node.grpc.messages import ServiceCall
from agi.core.dht.node.grpc.queue_store import CallQueueStore
from agi.core.dht.node.grpc.receipts import Claim
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import QUEUE
from agi.core.dht.protocol.registers.queues import (
    ADDED,
    AddJobs,
    JobsDue,
    QueueAnswer,
    QueueCommand,
    answer_of,
    head_of,
    pack,
)
from agi.core.dht.protocol.registers.slot_table import RESEND_S, Slot, has_seen
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runtime.retry import TRY_S

T = TypeVar("T")

JOBS_MAX = 100_000
"""How many jobs one call may add. An empty body takes two bytes in the request, but far more at the node."""


class ReceiptSlots:
    """The slots that a node puts into receipts. There are at most as many as it has had calls in flight."""

    def __init__(self) -> None:
        self._free: list[Slot] = []

    @contextlib.contextmanager
    def reserve(self) -> Iterator[Slot]:
        """Reserves a slot for one call, with a sequence number for each of its jobs. The slot of a call that fails is
        not reused, because a higher sequence number would tell its retry that the jobs were added."""
        slot = self._free.pop() if self._free else Slot(secrets.randbits(64), 1)
        yield slot
        self._free.append(Slot(slot.id, slot.sequence + JOBS_MAX))


class _Forgotten(Exception):
    """Nothing shows whether another attempt has added the jobs. Unlike OutcomeUnknown, this is not retried."""


class _ClaimedQueueStore(CallQueueStore):
    """A queue store that sends jobs only if no other attempt can have added them unnoticed."""

    def __init__(self, node: ClusterNode, call: ServiceCall, claim: Claim) -> None:
        super().__init__(node, call)
        self._claim = claim

    async def _send(self, head: str, command: QueueCommand) -> QueueAnswer:
        if not isinstance(command, AddJobs):
            return await super()._send(head, command)
        op = Op(b"", head.encode(), QUEUE, value=pack(command))
        return await super()._retry(partial(self._try_adding, head, command, op), RESEND_S)

    async def _try_adding(self, key: str, command: AddJobs, op: Op, timeout: float) -> QueueAnswer:
        if command.slot is None:  # Without one, as in a receipt of version 0.17.0, the queue recognizes no attempt.
            raise _Forgotten
        left_s = RESEND_S - self._claim.age_s
        if left_s < TRY_S:
            left_s = RESEND_S
            if not await self._claim.is_only_attempt() and (answer := await self._earlier_answer(key, command)):
                return answer
        result = await self._operate(op, min(timeout, left_s))
        assert result.record is not None, "a queue command returns a record even when it is retried"
        return answer_of(result.record)

    async def _earlier_answer(self, key: str, command: AddJobs) -> QueueAnswer | None:
        """Returns a reply if the head record shows that it has applied the command, and None if it shows that it has
        not. Raises _Forgotten otherwise."""
        head = head_of((await self.get([key]))[key])
        first = self._claim.receipt.slot
        assert first is not None
        assert command.slot is not None
        if command.name in head.added or has_seen(head.slots, command.slot):
            return QueueAnswer(wake=head.woken)  # Q9
        if len(head.added) < ADDED or has_seen(head.slots, first):
            return None
        raise _Forgotten

    async def _retry(self, attempt: Callable[[float], Awaitable[T]], resend_s: float = math.inf) -> T:
        """Only a write of delayed jobs has a `resend_s`, which is their delay."""

        async def before_due(timeout: float) -> T:
            if self._claim.age_s >= resend_s and not await self._claim.is_only_attempt():
                raise _Forgotten
            return await attempt(timeout)

        return await super()._retry(before_due, resend_s)


async def add_claimed(node: ClusterNode, call: ServiceCall, claim: Claim) -> None:
    """Adds a request's jobs, unless another attempt has. Raises OutcomeUnknown if it is too late to tell."""
    request: pb.AddJobsRequest = call.request
    steps = QueueSteps(_ClaimedQueueStore(node, call, claim), QueueKeys(request.queue), attempts=1)
    since_ms = physical_ms(claim.receipt.since)
    try:
        await steps.add(request.bodies, request.delay_ms / 1000, claim.name(0), since_ms, claim.receipt.slot)
    except _Forgotten:
        if request.delay_ms:  # The other attempt may have stored the jobs without announcing them (Q8).
            await steps.change(JobsDue(since_ms + request.delay_ms))
        error = OutcomeUnknown(
            "an earlier attempt may have added the jobs, and the queue no longer remembers it: "
            "give each job a `key` if it must be retried this late"
        )
        raise with_reason(Reason.OUTCOME_FORGOTTEN, error) from None
