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
from agi.core.dht.errors import DHTError, Unavailable, from_wire
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import LOOK, LOOK_NAME, State
from agi.core.dht.protocol.registers.fences import TOKEN_RETENTION_MS, ReadFence, may_be_forgotten
from agi.core.dht.protocol.registers.locks import fence_refusal, refusal_if_superseded
from agi.core.dht.protocol.wire.messages import Op, OpResult
from agi.core.dht.replica.node_state import NodeBase

UNVERIFIED = OpResult(error=Unavailable("the fencing token has not been verified").to_wire())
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
        again: requeues a key's operations.
        fail: ends an operation with an error.
    """

    def __init__(
        self,
        node: NodeBase,
        run: Callable[[Op, float, Answer], None],
        again: Callable[[bytes, list[PendingOp]], None],
        fail: Callable[[PendingOp, DHTError], None],
    ) -> None:
        self._clock = node.clock
        self._ledger = node.ledger
        self._metrics = node.metrics
        self._refusal = refusal_if_superseded if node.config.reclaim.trust_unknown_locks else fence_refusal
        self._run = run
        self._again = again
        self._fail = fail
        self._verdicts: OrderedDict[tuple[bytes, int], _Verdict] = OrderedDict()
        self._waiting: dict[tuple[bytes, int], list[PendingOp]] = {}
        self._now_ms = 0
        """The highest time seen so far, because a clock that is set back does not bring tombstones back."""

    def check_fence(self, fence: tuple[bytes, int], state: State, floor: int) -> OpResult | None:
        """Returns None if a fenced operation may be applied to this state, and otherwise its refusal or UNVERIFIED.
        `floor` is the version up to which the key may have been reclaimed."""
        self._metrics.fence_checks += 1
        if state.fence is not None and (state.fence[0] == fence[0] or not isinstance(state.fence, ReadFence)):
            return None  # The key's own fence decides.
        self._now_ms = max(self._now_ms, self._clock.wall_ms(), self._ledger.stored_ms, physical_ms(floor))
        dropped = isinstance(state.fence, ReadFence) and state.fence.may_have_dropped_token(fence)
        if not dropped and not may_be_forgotten(fence[1], self._now_ms):
            return None
        verdict = self._verdicts.get(fence)
        if verdict is None or self._clock.boottime() > verdict.at + (LOCK_READ_TIMEOUT_S if dropped else VERDICT_TTL_S):
            return UNVERIFIED
        return verdict.refusal if self._now_ms < verdict.at_ms + TOKEN_RETENTION_MS // 2 else UNVERIFIED

    def verify(self, waiting: PendingOp) -> None:
        """Reads the lock of an UNVERIFIED operation, and then runs the operation again."""
        fence = waiting.op.fence
        assert fence is not None
        others = self._waiting.setdefault(fence, [])
        others.append(waiting)
        if len(others) == 1:
            read = partial(self._read, fence, self._now_ms, self._clock.boottime())
            self._run(
                Op(LOOK_NAME, fence[0], LOOK),
                max(self._clock.monotonic() + LOCK_READ_TIMEOUT_S, waiting.deadline),
                read,
            )

    def _read(self, fence: tuple[bytes, int], at_ms: int, at: float, result: OpResult) -> None:
        if result.error is None:
            error = self._refusal(fence, result.record)
            self._verdicts.pop(fence, None)
            self._verdicts[fence] = _Verdict(None if error is None else OpResult(error=error.to_wire()), at_ms, at)
            if len(self._verdicts) > VERDICTS_MAX:
                self._verdicts.popitem(last=False)
        for waiting in self._waiting.pop(fence):
            if result.error is not None:
                self._fail(waiting, from_wire(*result.error))
            elif not waiting.answered:
                self._again(waiting.op.key, [waiting])
