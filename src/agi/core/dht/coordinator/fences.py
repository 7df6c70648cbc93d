"""Checks an old fencing token against its lock's record, for a key that has no fence of that lock (L5).

The key may have had a higher token in a tombstone that was garbage-collected, or may have dropped it because
many other locks read the key. That is impossible if the lock has had no later holder, so the operation waits while the
coordinator reads the lock.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from agi.core.dht.coordinator.pending_ops import Answer, PendingOp
from agi.core.dht.errors import DHTError, Unavailable, from_wire, to_wire
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import READ_NAME, READ_VALUE, State
from agi.core.dht.protocol.registers.fences import TOKEN_RETENTION_MS, ReadFence, may_be_forgotten
from agi.core.dht.protocol.registers.locks import fence_refusal, refusal_if_superseded
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.replica.node_state import NodeBase

UNVERIFIED = OpResult(error=to_wire(Unavailable("the fencing token has not been verified")))
"""Stands in for the result of an operation that must run again after `TokenChecks.verify`."""
LOCK_READ_TIMEOUT_S = 2.0
VERDICT_TTL_S = 60.0
"""How long a verdict is reused. Any later holder's token is new, and keys keep those for far longer. A key with many
readers may not, so it accepts only a verdict that is no older than LOCK_READ_TIMEOUT_S."""
VERDICTS_MAX = 4096


class _Verdict(NamedTuple):
    """The result of checking a fencing token against its lock. `refusal` is None if it is valid. `at_ms` (cluster time)
    and `at` (`Clock.boottime`) are when the read of the lock began."""

    refusal: OpResult | None
    at_ms: int
    at: float


class TokenChecks:
    """Verifies the old tokens of one coordinator's operations.

    Args:
        run: executes an operation by a deadline (coordinator/consensus.py).
        requeue: requeues a key's operations.
        fail: ends an operation with an error.
    """

    def __init__(
        self,
        node: NodeBase,
        run: Callable[[Op, float, Answer], None],
        requeue: Callable[[bytes, list[PendingOp]], None],
        fail: Callable[[PendingOp, DHTError], None],
    ) -> None:
        self._clock = node.clock
        self._ledger = node.ledger
        self._metrics = node.metrics
        self._refusal = refusal_if_superseded if node.config.reclaim.trust_unknown_locks else fence_refusal
        self._run = run
        self._requeue = requeue
        self._fail = fail
        self._verdicts: OrderedDict[tuple[bytes, int], _Verdict] = OrderedDict()
        self._waiting: dict[tuple[bytes, int], list[PendingOp]] = {}
        self._now_ms = 0
        """The highest time seen so far, because a clock that is set back does not bring tombstones back."""

    def check_fence(self, fence: tuple[bytes, int], state: State, floor: int) -> OpResult | None:
        """Returns None if a fenced operation may be applied to this state, and otherwise its refusal or UNVERIFIED.
        `floor` is the version up to which the key may have been reclaimed."""
        self._metrics.fence_checks += 1
        lock, token = fence
        stored = state.fence
        if stored is not None and (stored[0] == lock or not isinstance(stored, ReadFence)):
            return None  # The key's own fence decides.
        self._now_ms = max(self._now_ms, self._clock.wall_ms(), self._ledger.stored_ms, physical_ms(floor))
        may_be_dropped = isinstance(stored, ReadFence) and stored.may_have_dropped_token(fence)
        if not may_be_dropped and not may_be_forgotten(token, self._now_ms):
            return None
        verdict = self._verdicts.get(fence)
        if verdict is None:
            return UNVERIFIED
        ttl_s = LOCK_READ_TIMEOUT_S if may_be_dropped else VERDICT_TTL_S
        if self._clock.boottime() > verdict.at + ttl_s:
            return UNVERIFIED
        if self._now_ms >= verdict.at_ms + TOKEN_RETENTION_MS // 2:
            return UNVERIFIED
        return verdict.refusal

    def verify(self, waiting: PendingOp) -> None:
        """Reads the lock of an UNVERIFIED operation, and then runs the operation again."""
        fence = waiting.op.fence
        assert fence is not None
        others = self._waiting.setdefault(fence, [])
        others.append(waiting)
        if len(others) == 1:
            on_read = partial(self._on_lock_read, fence, self._now_ms, self._clock.boottime())
            deadline = max(self._clock.monotonic() + LOCK_READ_TIMEOUT_S, waiting.deadline)
            self._run(Op(READ_NAME, fence[0], READ_VALUE), deadline, on_read)

    def _on_lock_read(self, fence: tuple[bytes, int], at_ms: int, at: float, result: OpResult) -> None:
        if result.error is None:
            error = self._refusal(fence, result.record)
            self._verdicts.pop(fence, None)
            refusal = None if error is None else OpResult(error=to_wire(error))
            self._verdicts[fence] = _Verdict(refusal, at_ms, at)
            if len(self._verdicts) > VERDICTS_MAX:
                self._verdicts.popitem(last=False)
        for waiting in self._waiting.pop(fence):
            if result.error is not None:
                self._fail(waiting, from_wire(*result.error))
            elif not waiting.answered:
                self._requeue(waiting.op.key, [waiting])
