"""Admits a client's batch of consensus operations, passes each to the proposer, and replies once with all results."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from functools import partial

import msgspec

from agi.core.dht.coordinator.consensus import RegisterProposer
from agi.core.dht.coordinator.reads import TRUNCATED
from agi.core.dht.coordinator.requests import ReplyTo, check_time_left, refusal
from agi.core.dht.errors import ClockSkew, DHTError, InvalidRequest, OutcomeUnknown, to_wire
from agi.core.dht.protocol.invariants import violated
from agi.core.dht.protocol.registers.consensus import LOOK_WITHIN_S, validate
from agi.core.dht.protocol.replication.dedup import RequestTable
from agi.core.dht.protocol.wire.messages import Op, OpResult, Update, UpdateReply
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.transport.sessions import deliver
from agi.core.dht.types import BATCH_BYTES_MAX

TIMEOUT_MS_MAX = 3_600_000
TRUNCATED_RESULT = OpResult(error=to_wire(TRUNCATED))
"""The result of a read whose record does not fit the reply."""
_UNANSWERED = OpResult(error=to_wire(OutcomeUnknown("the operation has no result")))


class _InFlightBatch:
    """An in-flight batch, its results so far, and the callback for its reply."""

    __slots__ = ("client", "cost", "deadline", "reply", "reply_bytes", "request", "results", "started", "unfinished")

    def __init__(self, request: Update, reply: ReplyTo, client: str, started: float, cost: int) -> None:
        self.request = request
        self.reply = reply
        self.client = client
        self.started = started
        self.deadline = started + min(request.timeout_ms, TIMEOUT_MS_MAX) / 1000
        self.cost = cost
        self.results = [_UNANSWERED] * len(request.ops)
        self.unfinished = len(request.ops)
        self.reply_bytes = 0

    def finished_results(self) -> dict[int, OpResult]:
        """Returns the results of the operations that have finished while others still wait."""
        if not self.unfinished:
            return {}
        return {index: result for index, result in enumerate(self.results) if result is not _UNANSWERED}


class Updates:
    """Runs the Update requests that one node coordinates.

    Attributes:
        delay_s: given a batch's operations and the longest allowed delay, returns how long to hold back the reply. This
            throttles writers while garbage collection is behind.
    """

    def __init__(self, proposer: RegisterProposer, node: NodeBase) -> None:
        self.requests = proposer.requests
        self._proposer = proposer
        self._hlc = node.hlc
        self._clock = node.clock
        self._dedup: RequestTable[_InFlightBatch | UpdateReply] = RequestTable(node.config.requests.dedup_entries)
        self.delay_s: Callable[[list[Op], float], float] = lambda ops, longest_s: 0.0

    def start(self, request: Update, reply: ReplyTo, client: str) -> _InFlightBatch | None:
        """Runs a batch of operations, and returns it unless it was answered at once. `reply` gets one UpdateReply by
        the deadline. A duplicate request gets the original reply, because a condition that failed the first time may be
        true by now."""
        known = self._dedup.get(client, request.id)
        if known is not None:
            self.requests.metrics.retries_deduplicated += 1
            if isinstance(known, UpdateReply):
                reply(known)
                return None
            if request.retry:  # The original frame may arrive after its retry, over a link that has closed.
                known.reply = reply
            return known

        started = self._clock.monotonic()
        try:
            cost = self._admit(request, client, started)
        except DHTError as error:
            answer = self._stamped(UpdateReply(request.id, [], to_wire(refusal(error))))
            self._dedup.add(client, request.id, answer, 1)  # Also refuses a first attempt that is still in flight.
            reply(answer)
            return None

        batch = _InFlightBatch(request, reply, client, started, cost)
        self._dedup.add(client, request.id, batch, len(request.ops))
        stale_after = math.inf
        if request.asked_us:  # The client may fail over, so limit how late the operations may start.
            stale_after = min(request.asked_us / 1e6, self._clock.boottime()) + LOOK_WITHIN_S
        for index, op in enumerate(request.ops):
            self._proposer.run(op, batch.deadline, partial(self._take_result, batch, index), stale_after)
        return batch

    def _admit(self, request: Update, client: str, now: float) -> int:
        """Returns the memory that admission control charges for a request. Raises a DHTError if it must not run."""
        requests = self.requests
        # The table is bounded and is lost in a restart, so an unknown retry may have run here all the same.
        if request.retry and not self._dedup.never_came(client, request.id):
            raise OutcomeUnknown(f"the request was resent, and {requests.me} cannot tell if it ran the first time")
        check_time_left(request)
        if not request.ops:
            raise InvalidRequest("a batch must contain at least one operation; got none")
        limit = requests.replica.limit()
        for op in request.ops:
            validate(op)
            # The new version must exceed `since`, so a wrong one would drag this node's clock ahead (V3).
            since = op.since if op.tx is None else max(op.since, op.tx.since)
            if since > limit:
                raise ClockSkew(f"the clock of {requests.me} is too far behind that of a previous coordinator")
        values = [value for op in request.ops for value in (op.value, op.expected) if value]
        return requests.admit(now, "update", [op.key for op in request.ops], values)

    def _take_result(self, batch: _InFlightBatch, index: int, result: OpResult) -> None:
        if batch.results[index] is not _UNANSWERED:
            violated("P5", f"an operation must be answered once; got a second result for number {index} of its batch")
        if result.record is not None:
            size = len(result.record)
            # The first record is always included, so a client that asks again for the rest makes progress.
            if batch.reply_bytes and batch.reply_bytes + size > BATCH_BYTES_MAX:
                result = TRUNCATED_RESULT
            else:
                batch.reply_bytes += size
        batch.results[index] = result
        batch.unfinished -= 1
        if not batch.unfinished:
            self._finish(batch)

    def _finish(self, batch: _InFlightBatch) -> None:
        requests = self.requests
        request = batch.request
        results = batch.results
        now = self._clock.monotonic()
        requests.release(now, batch.cost, len(results))
        requests.metrics.operations["update"] += len(results)
        requests.metrics.fail_keys("update", [(i, r.error) for i, r in enumerate(results) if r.error is not None])
        answer = self._stamped(UpdateReply(request.id, results))
        remembered = answer
        if batch.reply_bytes:  # Values are not cached for duplicates, because reads are safe to retry.
            without_values = [result if result.record is None else TRUNCATED_RESULT for result in results]
            remembered = msgspec.structs.replace(answer, results=without_values)
        self._dedup.update(batch.client, request.id, remembered)
        delay_s = self.delay_s(request.ops, (batch.deadline - now) / 2)
        if delay_s > 0:
            asyncio.get_running_loop().call_later(delay_s, deliver, batch.reply, answer)
        else:
            deliver(batch.reply, answer)

    def knows(self, client: str, number: int) -> bool:
        return self._dedup.get(client, number) is not None

    def never_had(self, client: str, number: int) -> bool:
        return self._dedup.never_came(client, number)

    def _stamped(self, reply: UpdateReply) -> UpdateReply:
        reply.boottime_us, reply.hlc = self.now()
        return reply

    def now(self) -> tuple[int, int]:
        """Returns this node's `boottime_us` and `hlc`, as reported to clients in an UpdateReply."""
        return int(self._clock.boottime() * 1e6), self._hlc.tick(self._clock.wall_ms())
