"""Locks an attempt's keys with lock-only intents (X8), and keeps them with heartbeats (X14).

The attempt (transactions/attempt.py) commits or rolls back the locks together with its other intents.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Collection

from agi.core.dht.errors import AccessDenied, OutcomeUnknown, Unavailable
from agi.core.dht.protocol.registers import step_ops
from agi.core.dht.protocol.registers.transaction_terms import ReadValue
from agi.core.dht.protocol.wire.messages import OpResult
from agi.core.dht.transactions.attempt_state import Deadline, Intents
from agi.core.dht.transactions.heartbeats import Heartbeats, TransferHeartbeats
from agi.core.dht.transactions.read_set import ReadSet
from agi.core.dht.transactions.steps import Conflict, StepRunner, new_op_id, run_step
from agi.core.dht.types import LOCK_PREFIX

WIDE_KEYS = 16
"""After its first conflict, a transaction with more keys than this requests all locks at once. Later attempts lock in
key order (X8)."""
LOCK_ATTEMPTS_MAX = 8
"""How many times an attempt tries to lock a key while the outcome stays unknown."""


class KeyLocks:
    """The locks of one attempt. Each lock is added to `intents`, and its key's value to `reads`."""

    def __init__(
        self, steps: StepRunner, intents: Intents, reads: ReadSet, deadline: Deadline, fence: tuple[bytes, int] | None
    ) -> None:
        self._steps = steps
        self._intents = intents
        self._reads = reads
        self._deadline = deadline
        self._fence = fence
        self._heartbeats = Heartbeats(steps, LOCK_ATTEMPTS_MAX)  # `_wait_for_lock` uses the lower numbers.

    def make_bulk(self) -> None:
        """Tells waiters that these are the locks of a bulk transaction. None may have been requested yet."""
        self._heartbeats.make_bulk()

    @property
    def are_lost(self) -> bool:
        """Whether a heartbeat has found that a waiter aborted the attempt."""
        return self._heartbeats.found_abort

    @property
    def silent_s(self) -> float:
        """The longest gap between heartbeats so far, or 0 if none was needed."""
        return self._heartbeats.silent_s

    # --- locking

    async def acquire(
        self,
        keys: Collection[bytes],
        split: Callable[[list[bytes]], list[list[bytes]]],
        stalled_s: float,
        *,
        first_retry: bool,
    ) -> None:
        """Locks and reads keys. Transactions lock in key order, so they cannot deadlock (X8). Skips keys that this
        client may not write, and the records of locks, whose holders must be able to renew them.

        Args:
            split: splits keys into the groups whose requests may be in flight together.
            stalled_s: how long to wait for the next lock after requesting many at once.
            first_retry: whether to request the locks at once if there are more than WIDE_KEYS.
        """
        ordered = sorted(key for key in keys if not key.startswith(LOCK_PREFIX))
        locks_at_once = first_retry and len(ordered) > WIDE_KEYS
        for index, key in enumerate(ordered):
            if locks_at_once and self._intents.keys:
                # The anchor is locked. One round trip for each further key would keep the first ones for too long.
                for window in split(ordered[index:]):
                    await self._lock_at_once(window, stalled_s)
                break
            await self._lock(key)

    async def _lock_at_once(self, keys: list[bytes], stalled_s: float) -> None:
        tasks = [asyncio.ensure_future(self._lock(key)) for key in keys]
        pending = set(tasks)
        try:
            while pending:
                done, pending = await asyncio.wait(pending, timeout=stalled_s)
                if not done:  # Probably a deadlock, since these locks were not requested in key order.
                    raise Conflict
                for task in tasks:
                    if task in done:
                        task.result()
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _lock(self, key: bytes) -> None:
        if not self._intents.anchor:  # The anchor is locked first, since aborts are decided there.
            self._intents.anchor = key
        download = self.transfer_heartbeats()
        if key == self._intents.anchor:
            download.start()
        try:
            result = await self._wait_for_lock(key)
        except AccessDenied:  # The key is not locked, so a read of it must be validated like any other (X7).
            if self._intents.anchor == key:
                self._intents.anchor = b""
            return
        except BaseException:
            self._intents.keys[key] = None  # The intent may have been written anyway.
            raise
        finally:
            download.stop()
        if not self._intents.keys:  # This is the first lock.
            self.schedule_heartbeat()
        self._intents.keys[key] = None
        self._reads.values[key] = ReadValue.of(result.record)
        self._reads.unused.add(key)
        if self._heartbeats.found_abort:
            raise Conflict

    async def _wait_for_lock(self, key: bytes) -> OpResult:
        """Waits in a key's queue for the lock, and returns the key's value.

        A contended key may no longer record whether the request succeeded. A heartbeat then finds out, without
        restoring an intent that was already rolled back (X8).
        """
        for beat in range(LOCK_ATTEMPTS_MAX):
            with contextlib.suppress(OutcomeUnknown):
                op = step_ops.lock(new_op_id(), key, self._intents.ref(), self._fence, beat=beat)
                result = await run_step(self._steps, op, self._deadline.left_s)
                if step_ops.includes_value(result):
                    return result
        raise Conflict

    # --- heartbeats

    async def extend_heartbeat_timeout(self, seconds: float) -> None:
        """Asks waiters not to abort this attempt for `seconds` after each heartbeat (X14). Raises Conflict or a
        DHTError."""
        if self._intents.keys:
            self._heartbeats.announce_timeout(seconds)
            if not await self.are_held():
                raise Conflict

    def transfer_heartbeats(self) -> TransferHeartbeats:
        """Returns the heartbeats for a step that carries the anchor's value. The caller starts and stops them."""
        return TransferHeartbeats(self._steps, self._deadline.paused_s, self._beat)

    def schedule_heartbeat(self) -> None:
        self._heartbeats.schedule(self._keep_locks)

    async def _keep_locks(self) -> None:
        """Sends a heartbeat, and schedules the next one until the attempt ends or times out (X14)."""
        try:
            with contextlib.suppress(Unavailable, OutcomeUnknown):  # The next heartbeat may still be in time.
                if self._intents.held_keys:
                    await self._beat()
        except Conflict:
            self._heartbeats.note_abort()
        if self._intents.held_keys and not self._heartbeats.found_abort and self._deadline.left_s > 0:
            self.schedule_heartbeat()

    async def _beat(self) -> None:
        self._heartbeats.number += 1
        ref = self._intents.ref()
        has_read = self._intents.anchor in self._reads.values  # The reply to its lock request may still be in transit.
        op = step_ops.heartbeat(new_op_id(), ref, self._fence, beat=self._heartbeats.number, has_read=has_read)
        await run_step(self._steps, op, self._deadline.left_s)

    async def are_held(self) -> bool:
        """Checks the locks with a heartbeat. An abort starts at the anchor, so if its intent still exists, so do the
        others."""
        try:
            await self._beat()
        except (Conflict, OutcomeUnknown):
            return False
        return True

    def stop_heartbeats(self) -> None:
        self._heartbeats.stop()
