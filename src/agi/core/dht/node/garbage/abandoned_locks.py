"""Releases the locks of holders that crashed long ago, so that their records expire as other released ones do (L6)."""

from __future__ import annotations

import asyncio
import contextlib
import secrets

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.errors import StorageCorrupt, VersionConflict
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import IF_VERSION, NAME_BYTES, PUT, state_of
from agi.core.dht.protocol.registers.fences import TOKEN_RETENTION_MS
from agi.core.dht.protocol.registers.locks import LockRecord, lock_record_or_none, pack_lock
from agi.core.dht.protocol.wire.messages import LockWait, LockWaitReply, Op
from agi.core.dht.replica.chores import Chore
from agi.core.dht.runtime.tasks import answered
from agi.core.dht.types import LOCK_PREFIX

ABANDONED_MS = 86_400_000
"""A held lock is checked for abandonment once its last write is this old. Until then, its status names the crashed
holder."""
PERIOD_S = 6 * 3600.0
RETRY_S = 60.0
PAGE_KEYS = 256
ANSWER_S = 5.0


class AbandonedLocks:
    """Sweeps the locks for which this node is the first live replica."""

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._start = node.chores.place("locks")
        """The key at which an interrupted sweep continues."""

    def chore(self) -> Chore:
        return Chore(
            "locks", self._sweep, PERIOD_S, RETRY_S, jitter=0, place=lambda: self._start, survives_any_error=True
        )

    async def _sweep(self) -> float:
        """Releases the abandoned locks, and returns the pause before the next sweep. Raises DHTError kinds,
        TimeoutError."""
        node = self._node
        pause_s = PERIOD_S
        if not node.serving:
            return RETRY_S
        while page := await node.store.list_keys(self._start or LOCK_PREFIX, LOCK_PREFIX + b"\xff", PAGE_KEYS):
            for key in filter(node.leads, page):
                with contextlib.suppress(StorageCorrupt, VersionConflict):  # It is being restored, or is in use again.
                    if left_s := await self._release(key):
                        pause_s = min(pause_s, max(RETRY_S, left_s))
                self._start = key
            self._start = page[-1] + b"\0"
            await asyncio.sleep(0)
        self._start = b""
        return pause_s

    async def _release(self, key: bytes) -> float:
        """Releases a lock if it is abandoned. Returns for how many seconds its lease may still last."""
        node = self._node
        state = state_of(await node.store.get(key))
        lock = lock_record_or_none(state.value)
        if lock is None or not lock.holder or physical_ms(state.version) > node.clock.wall_ms() - ABANDONED_MS:
            return 0.0
        proposer = node.ready_coordinator().proposer
        # Wall clocks only select the candidates. The lease is counted as a waiter counts it (L2).
        async with asyncio.timeout(ANSWER_S):
            message = LockWait(0, 0, key, state.version, node.node_id)
            seen: LockWaitReply = await answered(lambda reply: proposer.lock_queues.start(message, reply))
        if seen.known_ms < lock.lease_ms:
            return (lock.lease_ms - seen.known_ms) / 1000
        free = pack_lock(LockRecord("", 0, lock.token or state.version))
        op = Op(secrets.token_bytes(NAME_BYTES), key, PUT, IF_VERSION, free, state.version, ttl_ms=TOKEN_RETENTION_MS)
        decided(await proposer.operate(op, ANSWER_S))
        return 0.0
