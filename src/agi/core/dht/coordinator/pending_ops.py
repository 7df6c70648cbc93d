"""The coordinator's state for consensus operations that are waiting for their results.

Each operation is answered exactly once. A write that fails after it may have reached an acceptor is answered with
OutcomeUnknown, because a later round may still choose it (D3).
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Protocol, TypeAlias

from agi.core.dht.errors import DHTError, OutcomeUnknown, to_wire
from agi.core.dht.protocol.registers.consensus import READ_VALUE, State
from agi.core.dht.protocol.registers.exactly_once import Attempt
from agi.core.dht.protocol.registers.fair_queue import LONG_QUEUE, WaitQueue
from agi.core.dht.protocol.registers.linked import InDoubt
from agi.core.dht.protocol.registers.rounds import Round
from agi.core.dht.protocol.registers.sole_writer import SoleWriter
from agi.core.dht.protocol.registers.transactions import Blocked
from agi.core.dht.protocol.timers import TimerWheel
from agi.core.dht.protocol.wire.messages import Op, OpResult

Answer: TypeAlias = Callable[[OpResult], None]
_ABSENT = State()
LAST_START_S = 0.5
"""The time that an operation needs to have left when it leaves a long queue (`PendingOp.has_queued_too_long`)."""


class PendingOp(Attempt):
    """An operation on a consensus key that is waiting for its Paxos round to finish.

    Attributes:
        planned_version: the version that the current round would give the key by applying it, or 0 if it changes
            nothing.
        queued_at: when it entered its key's queue.
        answered: whether `PendingOps.answer` has been called. The operation stays in its queues, which skip it.
    """

    __slots__ = ("answered", "deadline", "number", "on_answer", "planned_version", "queued_at")

    def __init__(self, number: int, op: Op, answer: Answer, stale_after: float, deadline: float = math.inf) -> None:
        super().__init__(op, stale_after)
        self.deadline = deadline
        self.queued_at = math.inf
        self.number = number
        self.on_answer = answer
        self.planned_version = 0
        self.answered = False

    def has_queued_too_long(self, now: float) -> bool:
        """Whether so little of its time is left that a round might end after the deadline, and so hide its outcome."""
        return self.deadline - now < min(LAST_START_S, (now - self.queued_at) / 3)

    def note_sent(self) -> None:
        """Notes that the current round's proposal may reach an acceptor. Only the first such version is kept."""
        if not self.first_sent_version:
            self.first_sent_version = self.planned_version

    def failed_result(self, error: DHTError) -> OpResult:
        """Returns the error as a result, or OutcomeUnknown if the operation may still take effect (D3)."""
        op = self.op
        is_read_only = op.kind == READ_VALUE and op.fence is None  # A fenced read may raise the key's token.
        may_be_accepted = self.first_sent_version or op.retry  # Another coordinator may have sent a retried one.
        if may_be_accepted and not is_read_only:
            message = f"{error.message}; some replica may have accepted it"
            error = OutcomeUnknown(message, needed=error.needed, answered=error.answered)
        return OpResult(error=to_wire(error))


class PendingOps:
    """The operations that a coordinator has yet to answer, and their deadlines."""

    def __init__(self, now: float) -> None:
        self._by_number: dict[int, PendingOp] = {}
        self._last_number = 0
        self.deadlines: TimerWheel[int] = TimerWheel(now)

    def __len__(self) -> int:
        return len(self._by_number)

    def add(self, op: Op, deadline: float, answer: Answer, stale_after: float = math.inf) -> PendingOp:
        self._last_number += 1
        number = self._last_number
        pending = PendingOp(number, op, answer, stale_after, deadline)
        self._by_number[number] = pending
        self.deadlines.add(deadline, number)
        return pending

    def answer(self, pending: PendingOp, result: OpResult) -> None:
        """Reports an operation's result, unless it already has one."""
        if not pending.answered:
            pending.answered = True
            del self._by_number[pending.number]
            pending.on_answer(result)

    def overdue(self, now: float) -> list[PendingOp]:
        return [self._by_number[number] for number in self.deadlines.advance(now) if number in self._by_number]


class KeyBorrower(Protocol):
    """Temporarily takes over a key's Paxos round from the proposer, for example to commit several keys together."""

    def promised(self, key: bytes, round_: Round) -> None:
        """Called when the key's prepare phase has a quorum, and for each later promise."""

    def on_interrupt(self) -> None:
        """Called when the key's promises have failed or become void. The borrower must give the key back."""

    def wanted(self) -> None:
        """Called when an operation is queued for the key. The borrower may give the key back, so that it can run."""


class KeyRounds:
    """A coordinator's state for one register: the Paxos round in progress, and the operations queued for the next.

    Attributes:
        queue: the operations that wait for a round.
        round_ops: the operations of the current round. They stay here while it is restarted.
        results: for each of `round_ops`, the result to report once the proposal is chosen.
        state: the proposal in decoded form.
        sole_writer: since when no other coordinator has applied an operation.
        unlinked_transaction: the transaction whose link the proposal drops, or empty.
        borrower: the one-round commit or early prepare that has the key. No other round begins while it is set.
        attempts: how often the round has been restarted.
        has_silent_source: whether a round has waited in vain for the one replica that sends a large value.
        abandoned_s: how long the last abandoned round had run.
        began, last_arrival: when the current round began, and when an operation last arrived.
        backoff_timer: starts the next round. No other round begins while it is set.
        wait_queue: the clients that wait for their turn to update a contended key. Created on first use.
        wait_queue_timer: fires at the next deadline of `wait_queue`.
    """

    __slots__ = (
        "abandoned_s",
        "attempts",
        "backoff_timer",
        "began",
        "borrower",
        "has_silent_source",
        "key",
        "last_arrival",
        "queue",
        "results",
        "round",
        "round_ops",
        "sole_writer",
        "state",
        "unlinked_transaction",
        "wait_queue",
        "wait_queue_timer",
    )

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.queue: deque[PendingOp] = deque()
        self.round_ops: list[PendingOp] = []
        self.results: list[OpResult | Blocked | InDoubt] = []
        self.state = _ABSENT
        self.sole_writer = SoleWriter()
        self.unlinked_transaction = b""
        self.borrower: KeyBorrower | None = None
        self.round: Round | None = None
        self.attempts = 0
        self.has_silent_source = False
        self.abandoned_s = 0.0
        self.began = 0.0
        self.last_arrival = 0.0
        self.backoff_timer: asyncio.TimerHandle | None = None
        self.wait_queue: WaitQueue[PendingOp] | None = None
        self.wait_queue_timer: asyncio.TimerHandle | None = None

    def deadline(self) -> float:
        """Returns until when any operation of the current round waits for it."""
        return max([pending.deadline for pending in self.round_ops], default=0.0)

    def crowded_since(self) -> float | None:
        """Returns when the longest-waiting operation arrived, or None if only a few are waiting."""
        wait_queue = self.wait_queue
        has_long_queue = len(self.round_ops) + len(self.queue) >= LONG_QUEUE
        is_crowded = has_long_queue or (wait_queue and wait_queue.has_long_waits)
        if not is_crowded:
            return None
        oldest = [*self.round_ops, *islice(self.queue, 1)]
        if wait_queue:
            oldest.extend(islice(wait_queue.writes(), 1))
        return min((pending.queued_at for pending in oldest), default=None)


def ignore(result: OpResult) -> None:
    """Discards the result of an operation that ran only for its effect."""
