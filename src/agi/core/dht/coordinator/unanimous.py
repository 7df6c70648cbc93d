"""Holds back the result of a write at ALL under consensus until every replica has accepted it.

A majority chooses the value as usual, so the key's other operations do not wait for the rest.
"""

from __future__ import annotations

from collections.abc import Callable

from agi.core.dht.coordinator.pending_ops import PendingOp, PendingOps
from agi.core.dht.errors import OutcomeUnknown, to_wire
from agi.core.dht.protocol.registers.rounds import Round
from agi.core.dht.protocol.wire.messages import OpResult


class UnanimousWrites:
    """The chosen writes of one coordinator that some replica has yet to accept.

    Args:
        requeue: runs a key's operations in another round. They find their results in its history (R4).
    """

    def __init__(self, pending_ops: PendingOps, requeue: Callable[[bytes, list[PendingOp]], None]) -> None:
        self._pending_ops = pending_ops
        self._requeue = requeue
        self.held: dict[Round, list[tuple[PendingOp, OpResult]]] = {}

    def hold(self, round_: Round, pending: PendingOp, result: OpResult) -> None:
        self.held.setdefault(round_, []).append((pending, result))
        self.settle(round_)

    def settle(self, round_: Round) -> None:
        """Reports a round's results if all replicas have accepted it, or if one has failed."""
        needed, accepted, failed = round_.votes()
        if accepted == needed or failed:
            error = OutcomeUnknown("the write took effect, but not on all replicas", needed=needed, answered=accepted)
            for pending, result in self.held.pop(round_, ()):
                self._pending_ops.answer(pending, result if accepted == needed else OpResult(error=to_wire(error)))

    def retry(self, round_: Round) -> None:
        """Tries a new round, because a replica will not accept this one."""
        waiting = [pending for pending, _ in self.held.pop(round_, ()) if not pending.answered]
        if waiting:
            self._requeue(waiting[0].op.key, waiting)
