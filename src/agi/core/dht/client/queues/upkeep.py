"""What a worker does besides running jobs: it follows its queue's settings, notices cancellations and handles ticks."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import TypeAlias

from agi.core.dht.client.queues.hooks import AttemptSteps
from agi.core.dht.client.queues.manager import QueueManager
from agi.core.dht.client.queues.view import QueueView
from agi.core.dht.client.queues.worker import POLL_S, QueueWorker
from agi.core.dht.errors import DHTError
from agi.core.dht.runtime.retry import is_transient

_log = logging.getLogger("agi.core.dht.client")

CANCEL_POLL_S = 2.0
"""How often a worker reads the records of its running jobs, in case it has missed the notice of a cancellation."""
TICK_RETRY_S = 5.0
TRANSIENT_RETRY_S = 0.25
"""How long a worker leaves a schedule alone after its tick has failed, and if that error is transient."""
TICK_JITTER_S = 0.05
"""Jitter, so that most workers find a tick already handled."""
TICK_GAP_MS = 250
"""For this long after it has handled ticks, a worker takes waiting jobs without handling more. Otherwise schedules that
are always due would starve the jobs."""

Tick: TypeAlias = Callable[[list[str]], Awaitable[Mapping[str, DHTError | None]]]
"""Submits the jobs of some of the schedules that are due, and returns the error, if any, of each that it has tried."""


class WorkerMaintenance:
    """The background work of one `Queue` object's worker."""

    def __init__(self, manager: QueueManager, view: QueueView, tick: Tick) -> None:
        self._manager = manager
        self._view = view
        self._tick = tick
        self._attempts: dict[AttemptSteps, QueueWorker] = {}
        self._pauses: dict[QueueWorker, asyncio.Timeout] = {}
        self._ticking = asyncio.Lock()
        self._ticked_ms = -math.inf
        self._retry_ms: dict[str, float] = {}
        """The schedules whose last tick has failed, each with the time of the next try."""

    def follow(self, worker: QueueWorker, number: int, attempt: AttemptSteps) -> None:
        """Watches for the cancellation of a job for as long as the worker has it."""
        self._attempts[attempt] = worker
        worker.on_release(number, partial(self._attempts.pop, attempt, None))
        self._wake_within(worker, CANCEL_POLL_S)

    async def handle_ticks(self, worker: QueueWorker) -> None:
        """Submits the jobs of the schedules that are due, and sets the timer for the next. A worker does this before it
        chooses a job."""
        if self._view.settings.ticks:
            if self._due() and not self._may_postpone_ticks():
                async with self._ticking:
                    if not self._may_postpone_ticks():
                        await self._submit_scheduled_jobs()
            self.set_tick_timer(worker)

    def set_tick_timer(self, worker: QueueWorker) -> None:
        self._wake_within(worker, self._seconds_to_next_tick())

    def _may_postpone_ticks(self) -> bool:
        is_recent = 0 <= self._manager.now_ms() - self._ticked_ms < TICK_GAP_MS
        return is_recent and any(head.startable for head in self._view.state.heads.values())

    def _wake_within(self, worker: QueueWorker, seconds: float) -> None:
        pause = self._pauses.get(worker)
        if pause is not None and not pause.expired():
            wake_at = asyncio.get_running_loop().time() + seconds
            if wake_at < (pause.when() or math.inf):
                pause.reschedule(wake_at)

    async def run(self, worker: QueueWorker) -> None:
        try:
            await self._run(worker)
        finally:  # A worker that has lost its lease releases no job.
            for attempt in [each for each, owner in self._attempts.items() if owner is worker]:
                del self._attempts[attempt]

    async def _run(self, worker: QueueWorker) -> None:
        view = self._view
        plain = self._view.lanes.plain
        while True:
            await self._pause(worker)
            is_noticed = worker.noticed.is_set()
            is_due = worker.is_used and bool(self._due())
            worker.noticed.clear()
            try:
                if is_noticed or is_due or view.age_s > 1.5 * POLL_S:  # An idle worker's polls keep the view fresh.
                    await view.read()
                await self._manager.interrupt_cancelled(plain, self._attempts)
            except DHTError as error:  # The error is permanent, so this worker's next call raises it too.
                _log.info("a worker cannot read its queue: %s", error)
                await asyncio.sleep(POLL_S)
            if worker.is_used and self._due():
                async with self._ticking:
                    await self._submit_scheduled_jobs()

    async def _pause(self, worker: QueueWorker) -> None:
        """Sleeps until the worker is notified of a change, a schedule is due, or it is time to poll. A worker that
        has no jobs and wants none leaves the schedules to others."""
        tick_s = self._seconds_to_next_tick() if worker.is_used else math.inf
        seconds = min(CANCEL_POLL_S if self._attempts else POLL_S, tick_s)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(seconds) as self._pauses[worker]:
                try:
                    await worker.noticed.wait()
                finally:
                    del self._pauses[worker]

    async def _submit_scheduled_jobs(self) -> None:
        left = self._due()
        while left:
            outcomes = await self._tick(left)
            self._postpone_failed(outcomes)
            with contextlib.suppress(DHTError):
                await self._view.read()  # Other workers may have handled the rest.
            untried = set(left) - outcomes.keys()
            left = [name for name in self._due() if name in untried]
            self._ticked_ms = self._manager.now_ms()

    def _postpone_failed(self, outcomes: Mapping[str, DHTError | None]) -> None:
        self._retry_ms = {name: at for name, at in self._retry_ms.items() if name in self._view.settings.ticks}
        for name, error in outcomes.items():
            if error is not None:
                pause_s = TRANSIENT_RETRY_S if is_transient(error) else TICK_RETRY_S
                self._retry_ms[name] = self._manager.now_ms() + 1000 * pause_s
                queue = self._view.lanes.plain.keys.name
                _log.warning("the schedule %r of %r is due, but has no job yet: %s", name, queue, error)

    def _times_ms(self) -> dict[str, float]:
        """Returns when this worker should next handle each schedule. The ticks of a paused queue wait."""
        ticks = {} if self._view.state.is_paused else self._view.settings.ticks
        return {name: max(tick_ms, self._retry_ms.get(name, 0)) for name, tick_ms in ticks.items()}

    def _due(self) -> list[str]:
        now_ms = self._manager.now_ms()
        return [name for name, at_ms in self._times_ms().items() if at_ms <= now_ms]

    def _seconds_to_next_tick(self) -> float:
        if not (times_ms := self._times_ms()):
            return math.inf
        due_s = (min(times_ms.values()) - self._manager.now_ms()) / 1000
        return max(due_s, 0) + TICK_JITTER_S * self._manager.core.rng.random()
