"""The waiter lock, whose wait queue orders the callers of a semaphore (L7 in design/protocol.md).

Only its holder waits for a slot. Taking and releasing it costs two writes, so a waiter whose turn comes while several
slots are free passes the turn on instead.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from typing import Protocol

from agi.core.dht.client.api.locks import Lock, LockManager
from agi.core.dht.client.api.locks.semaphore_holders import Survey, Surveyor
from agi.core.dht.errors import DHTError
from agi.core.dht.locks.acquisition import Acquisition, Grant
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.locks import group_name, holder_of
from agi.core.dht.protocol.wire.messages import LockWait
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.types import Entry

WAITER_LOCK_LEASE_MS = 5000
"""The longest that a waiter which has crashed at the front of the queue holds up the others. Newcomers also take a
waiter lock that has been free for this long to have no waiters."""
SPARE_SLOTS = 8
"""A waiter passes its turn on if this many more slots are free than it needs, because others are about to take some."""
SAMPLE_S = 0.15
"""How long it may look for those slots. The coordinator admits the next waiter too after half a second."""
GRACE_S = 0.1
GRACE_S_MAX = 1.0
"""After its timeout, a caller checks whether a slot is left for it, at intervals that grow from GRACE_S to this."""
ASK_S = 1.0
"""The shortest timeout of a question to the wait queue."""


class Callers(Protocol):
    """The callers that share a place in the queue. `until` is when the last of them times out."""

    until: float

    def __len__(self) -> int: ...

    def keep_first(self, count: int, error: DHTError | None = None) -> None:
        """Lets the others time out, or fail with this error. If none is left, this cancels their wait."""


async def has_waiters(manager: LockManager, entry: Entry | None) -> bool:
    """Returns whether a newcomer must queue, given the record of the waiter lock."""
    if entry is None:
        return False
    if holder_of(entry.value):
        return True
    if manager.core.time.version_ms() - entry.updated_ms > WAITER_LOCK_LEASE_MS:
        return False
    with contextlib.suppress(DHTError):  # The lock is also free while it passes from one waiter to the next.
        return (await manager.ask(LockWait(0, 0, entry.key.encode(), 0, "newcomer"), ASK_S)).is_wanted
    return True


class WaiterLock(Lock):
    """One wait of a group of callers. It ends with the lock or a passed turn, or is cancelled once all have timed out.

    Args:
        slow_s: enough time for several writes.

    Attributes:
        passed: the sample that made it pass its turn on, if it has.
    """

    def __init__(
        self, manager: LockManager, name: str, lease_ms: int, slow_s: float, surveyor: Surveyor, callers: Callers
    ) -> None:
        super().__init__(manager, name, lease_ms, None)
        self.passed: Survey | None = None
        self._ask_s = max(ASK_S, slow_s)
        self._surveyor = surveyor
        self._callers = callers
        self._may_pass = False

    async def wait_for_turn(self, *, may_pass: bool) -> bool:
        """Returns whether the lock is held."""
        self._may_pass = may_pass
        return await self._acquire(wait=True)

    def _new_holder(self) -> str:
        return group_name(super()._new_holder(), len(self._callers))

    async def _compete(self, acquisition: Acquisition, *, wait: bool) -> Grant | None:
        """Keeps its place beyond the timeout while a slot is left for it, because the queue then moves quickly."""
        free_at = self._manager.freed.pop(self._key, 0)
        if self._may_pass:
            free_at = 0  # Only the coordinator can tell that it has the turn.
        until = self._callers.until
        wait_s = None if until == math.inf else max(until - self._clock.monotonic(), GRACE_S)
        grant = await acquisition.compete(wait_s, wait=wait, free_at=free_at, passes=self._passes)
        if grant is not None or self.passed is not None:
            return grant

        # On a slow link, it would miss its turn if it checked between two waits.
        checks = self._manager.spawn(self._time_out_surplus(), f"time out {self.name}", is_release=False)
        try:
            return await acquisition.compete(None, wait=wait, passes=self._passes)
        finally:
            checks.cancel()

    async def _time_out_surplus(self) -> None:
        """Lets the callers time out for which no slot is left, and all of them if the queue is stuck."""
        pauses = Backoff(GRACE_S, GRACE_S_MAX)
        were_ahead = None
        stalled_at = math.inf
        while self._clock.monotonic() < stalled_at:
            # In this order, a waiter that becomes a holder in between is missed, and not counted twice.
            try:
                free = len((await self._surveyor.all_slots()).candidates())
            except DHTError as error:
                self._callers.keep_first(0, error)
                return
            ahead = await self._callers_ahead() if free else 0
            self._callers.keep_first(free - ahead)

            if ahead != were_ahead:
                were_ahead = ahead
                stalled_at = self._clock.monotonic() + 2 * self._lease_s
            await asyncio.sleep(pauses.next_s())
        self._callers.keep_first(0)

    async def _passes(self, version: int) -> bool:
        age_ms = self._core.time.version_ms() - physical_ms(version)
        is_fresh = age_ms < WAITER_LOCK_LEASE_MS / 2  # Otherwise a write must show newcomers that there are waiters.
        if self._may_pass and is_fresh:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(SAMPLE_S):
                    self.passed = await self._surveyor.sample(len(self._callers) + SPARE_SLOTS)
        self._may_pass = False
        return self.passed is not None

    async def _callers_ahead(self) -> int:
        """Returns 0 if that is unknown, as at a node that is too old to count them."""
        with contextlib.suppress(DHTError):
            return (await self._manager.ask(LockWait(0, 0, self._key.encode(), 0, self._holder), self._ask_s)).ahead
        return 0
