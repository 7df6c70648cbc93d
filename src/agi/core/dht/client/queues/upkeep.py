"""What a worker does besides running jobs: it follows its queue's settings, notices cancellations and handles ticks."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable
from functools import partial

from agi.core.dht.client.queues.attempts import Attempt, interrupt_cancelled
from agi.core.dht.client.queues.view import QueueView
from agi.core.dht.client.queues.worker import POLL_S, QueueManager, QueueWorker
from agi.core.dht.errors import DHTError
from agi.core.dht.queues.submitted import JobRecords

_log = logging.getLogger("agi.core.dht.client")

CANCEL_POLL_S = 2.0
"""How often a worker reads the records of its running jobs, in case it has missed the notice of a cancellation."""
TICK_RETRY_S = 5.0
TICK_JITTER_S = 0.05
"""Jitter, so that most workers find a tick already handled."""


class WorkerMaintenance:
    """The background work of one `Queue` object's worker.

    Args:
        tick: called with the name of a schedule that is due, to submit its job.
    """

    def __init__(self, manager: QueueManager, view: QueueView, tick: Callable[[str], Awaitable[None]]) -> None:
        self._manager = manager
        self._view = view
        self._tick = tick
        self._attempts: dict[Attempt, None] = {}
        self._pauses: dict[QueueWorker, asyncio.Timeout] = {}
        self._ticks_from = -math.inf
        """No tick is handled before this monotonic time, because the last one has failed."""

    def follow(self, worker: QueueWorker, attempt: Attempt) -> None:
        """Watches for the cancellation of a job for as long as the worker has it."""
        self._attempts[attempt] = None
        worker.on_release(attempt.job.claim.number, partial(self._attempts.pop, attempt, None))
        if (pause := self._pauses.get(worker)) is not None and not pause.expired():
            poll_at = asyncio.get_running_loop().time() + CANCEL_POLL_S
            if poll_at < (pause.when() or math.inf):
                pause.reschedule(poll_at)

    async def run(self, worker: QueueWorker) -> None:
        try:
            await self._run(worker)
        finally:  # A worker that has lost its lease releases no job.
            for attempt in [each for each in self._attempts if each.job.worker == worker.name]:
                del self._attempts[attempt]

    async def _run(self, worker: QueueWorker) -> None:
        view, plain = self._view, self._view.lanes.plain
        while True:
            await self._pause(worker)
            is_noticed, is_due = worker.noticed.is_set(), self._seconds_to_next_tick(worker) <= TICK_JITTER_S
            worker.noticed.clear()
            try:
                if is_noticed or is_due or view.age_s > 1.5 * POLL_S:  # An idle worker's polls keep the view fresh.
                    await view.read()
                await interrupt_cancelled(JobRecords(plain.store, plain.keys), self._attempts)
            except DHTError as error:  # The error is permanent, so this worker's next call raises it too.
                _log.info("a worker cannot read its queue: %s", error)
                await asyncio.sleep(POLL_S)
            if worker.is_used:
                await self.submit_scheduled_jobs()

    async def _pause(self, worker: QueueWorker) -> None:
        """Sleeps until the worker is notified of a change, a schedule is due, or it is time to poll. `follow` may
        shorten the sleep."""
        seconds = min(CANCEL_POLL_S if self._attempts else POLL_S, self._seconds_to_next_tick(worker))
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds) as self._pauses[worker]:
                try:
                    await worker.noticed.wait()
                finally:
                    del self._pauses[worker]

    async def submit_scheduled_jobs(self) -> None:
        """Submits the jobs of the schedules that are due."""
        clock = self._manager.core.clock
        due = [name for name, tick_ms in self._view.settings.ticks.items() if tick_ms <= self._manager.now_ms()]
        if not due or clock.monotonic() < self._ticks_from:
            return
        for name in due:
            try:
                await self._tick(name)
            except DHTError as error:
                self._ticks_from = clock.monotonic() + TICK_RETRY_S
                _log.warning("the schedule %r of %r is due, but has no job yet: %s", name, self._name, error)
        with contextlib.suppress(DHTError):
            await self._view.read()

    @property
    def _name(self) -> str:
        return self._view.lanes.plain.keys.name

    def _seconds_to_next_tick(self, worker: QueueWorker) -> float:
        """Returns the seconds until this worker should submit the next scheduled job. A worker that has no jobs and
        wants none waits longer, so that other workers go first."""
        if not (ticks := self._view.settings.ticks):
            return math.inf
        core = self._manager.core
        due_s = max((min(ticks.values()) - self._manager.now_ms()) / 1000, self._ticks_from - core.clock.monotonic())
        return max(due_s, 0 if worker.is_used else CANCEL_POLL_S) + TICK_JITTER_S * core.rng.random()
