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
        planned: the version that the current round would give the key by applying it.
        sent: the lowest version with which it was sent in an Accept request, or 0.
        seen: the last operation recorded in the key before this one was applied. It helps to determine whether this one
            took effect (`outcome` in protocol/registers/consensus.py).
        stale_after: the time, in `Clock.boottime`, after which another node may have executed it.
    """

    __slots__ = ("answer", "number", "op", "over", "planned", "seen", "sent", "stale_after")

    def __init__(self, number: int, op: Op, answer: Answer, stale_after: float) -> None:
        self.number = number
        self.op = op
        self.answer = answer
        self.stale_after = stale_after
        self.seen: Done | None = None
        self.sent = 0
        self.planned = 0
        self.over = False


class KeyRounds:
    """A coordinator's consensus state for one key: the Paxos round in progress, and the operations queued for the
    next."""

    __slots__ = ("alarm", "attempts", "key", "line", "queue", "resting", "results", "round", "taken")

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.queue: deque[PendingOp] = deque()
        self.taken: list[PendingOp] = []
        self.results: list[OpResult | Blocked] = []
        self.round: Round | None = None
        self.attempts = 0
        self.resting: asyncio.TimerHandle | None = None
        self.line: WaitQueue[PendingOp] | None = None
        """The FIFO queue in which clients wait for their turn to update this key when it is contended. Created on first
        use."""
        self.alarm: asyncio.TimerHandle | None = None


def ignore(result: OpResult) -> None:
    """Discards the result of an operation that ran only for its effect."""
