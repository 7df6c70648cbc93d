"""The one lease that covers all jobs of a worker (Q7)."""

from __future__ import annotations

import asyncio
import math

from agi.core.dht.client.queues.lease_keeper import RESTART_S, KeptLease, worker_place
from agi.core.dht.client.queues.manager import QueueManager
from agi.core.dht.protocol.registers.locks import MARGIN, RENEW_AFTER
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runtime.retry import exempt_from_load_shedding


class WorkerLease:
    """A worker's lease, as this process's clock measures it, and its protection by the lease keeper."""

    def __init__(self, manager: QueueManager, steps: QueueSteps, worker: str, seconds: float) -> None:
        self.seconds = seconds
        self.renewed = asyncio.Event()
        self._manager = manager
        self._steps = steps
        self._worker = worker
        self._clock = manager.core.clock
        self._until = self._renew_at = self._check_keeper_at = 0.0
        self._kept: KeptLease | None = None
        self._deadlines: dict[int, float] = {}

    async def renew(self) -> None:
        sent = self._clock.boottime()
        with exempt_from_load_shedding():
            await self._steps.renew(self._worker, worker_place(), self.seconds)
        self._extend(sent)
        if self._kept is not None:
            self._kept.renewed(sent)
        self._renew_at = sent + RENEW_AFTER * self.seconds * (0.8 + 0.2 * self._manager.core.rng.random())

    def _extend(self, renewed_at: float) -> None:
        self._until = max(self._until, renewed_at + (1 - MARGIN) * self.seconds)

    def start_renewal(self, now: float) -> bool:
        """Returns whether a renewal is due. If so, it schedules the next one, and the caller must renew the lease
        now."""
        if is_due := now >= self._renew_at:
            self._renew_at = now + RENEW_AFTER * self.seconds
        return is_due

    def has_expired(self) -> bool:
        """Returns whether the lease has expired, counting renewals by both the worker and the lease keeper."""
        now = self._clock.boottime()
        if now >= self._until and self._kept is not None:
            self._extend(self._kept.kept_at)
        return now >= self._until

    def register_with_keeper(self) -> None:
        """Registers the lease with the lease keeper, which renews it while a job blocks this process."""
        renewed_at = self._until - (1 - MARGIN) * self.seconds
        self._kept = self._manager.keeper.register(self._steps.keys.worker(self._worker), self.seconds, renewed_at)
        self._publish_deadline()

    def check_keeper(self, now: float) -> None:
        """Tells the keeper that this process is responsive, and registers the lease again if the keeper process was
        restarted and no longer knows it."""
        if self._kept is None:
            return
        self._kept.checked(now)
        if now >= self._check_keeper_at:
            self._check_keeper_at = now + RESTART_S
            if self._manager.keeper.needs_registration(self._kept, self.seconds):
                self.register_with_keeper()

    def unregister_from_keeper(self) -> None:
        if self._kept is not None:
            self._kept.release()
            self._kept = None

    def set_time_limit(self, number: int, seconds: float) -> None:
        self._deadlines[number] = self._clock.boottime() + seconds
        self._publish_deadline()

    def clear_time_limit(self, number: int) -> None:
        if self._deadlines.pop(number, None) is not None:
            self._publish_deadline()

    def _publish_deadline(self) -> None:
        if self._kept is not None:
            self._kept.set_deadline(max(self._deadlines.values(), default=math.inf))
