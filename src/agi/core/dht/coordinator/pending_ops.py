"""The coordinator's state for consensus operations that are waiting for their results."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import TypeAlias

from agi.core.dht.protocol.registers.consensus import Done, Round
from agi.core.dht.protocol.registers.fair_queue import WaitQueue
from agi.core.dht.protocol.registers.transactions import Blocked
from agi.core.dht.protocol.wire.messages import Op, OpResult

Answer: TypeAlias = Callable[[OpResult], None]


class PendingOp:
    """An operation on a consensus key that is waiting for its Paxos round to finish.

    Attributes:
        planned_version: the version that the current round would give the key by applying it, or 0 if it changes
            nothing.
        first_sent_version: its `planned_version` when it was first sent in an Accept request, or 0 if it never was.
            From then on it may take effect even if its round fails.
        newest_seen: the newest entry in the key's history when this operation was last found not to be in it, or None
            before the first check (`outcome` in protocol/registers/consensus.py).
        stale_after: the time, in `Clock.boottime`, after which another node may have executed it.
        answered: whether `answer` has been called. The operation stays in its queues, which skip it.
    """

    __slots__ = (
        "answer",
        "answered",
        "first_sent_version",
        "newest_seen",
        "number",
        "op",
        "planned_version",
        "stale_after",
    )

    def __init__(self, number: int, op: Op, answer: Answer, stale_after: float) -> None:
        self.number = number
        self.op = op
        self.answer = answer
        self.stale_after = stale_after
        self.newest_seen: Done | None = None
        self.first_sent_version = 0
        self.planned_version = 0
        self.answered = False


class KeyRounds:
    """A coordinator's state for one register: the Paxos round in progress, and the operations queued for the next.

    Attributes:
        queue: the operations that wait for a round.
        round_ops: the operations of the current round. They stay here while it is restarted.
        results: for each of `round_ops`, the result to report once the proposal is chosen.
        attempts: how often the round has been restarted.
        backoff_timer: starts the next round. No other round begins while it is set.
        wait_queue: the clients that wait for their turn to update a contended key. Created on first use.
        wait_queue_timer: fires at the next deadline of `wait_queue`.
    """

    __slots__ = (
        "attempts",
        "backoff_timer",
        "key",
        "queue",
        "results",
        "round",
        "round_ops",
        "wait_queue",
        "wait_queue_timer",
    )

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.queue: deque[PendingOp] = deque()
        self.round_ops: list[PendingOp] = []
        self.results: list[OpResult | Blocked] = []
        self.round: Round | None = None
        self.attempts = 0
        self.backoff_timer: asyncio.TimerHandle | None = None
        self.wait_queue: WaitQueue[PendingOp] | None = None
        self.wait_queue_timer: asyncio.TimerHandle | None = None


def ignore(result: OpResult) -> None:
    """Discards the result of an operation that ran only for its effect."""
