"""Keeps one worker within its queue's limits. queues/tickets.py has the rules."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Collection
from functools import partial

from agi.core.dht.client.queues.view import QueueView
from agi.core.dht.client.queues.worker import POLL_S, WATCH_RETRY_S, QueueManager, QueueWorker
from agi.core.dht.errors import DHTError
from agi.core.dht.queues.leases import LeaseObserver
from agi.core.dht.queues.tickets import TicketLine, line_of
from agi.core.dht.runtime.retry import retry_until_known

_log = logging.getLogger("agi.core.dht.client")

FIRST_WAITER_POLL_S = 1.0
"""How often the task that is next in line looks for the tickets of dead workers. The others do so every POLL_S."""


class Admission:
    """Keeps one worker within its queue's limits: each job needs a ticket, which waits in a line that all workers
    share. At most one ticket of a worker waits at a time, so workers take turns.

    A ticket's number comes from `QueueWorker.new_number`, which keeps the lease alive while the ticket exists.
    """

    def __init__(self, manager: QueueManager, view: QueueView, worker: QueueWorker) -> None:
        self.worker = worker
        self._manager = manager
        self._view = view
        self._store, self._keys = view.lanes.plain.store, view.lanes.plain.keys
        self._observer = LeaseObserver(self._store, self._keys)
        self._own: dict[int, bool] = {}
        """The tickets that this worker should have in the line, and whether each has started."""
        self._waiting: list[int] = []
        self._line = TicketLine()
        self._changed = asyncio.Event()
        worker.spawn(self._follow(), "tickets")

    def new_ticket(self) -> int:
        number = self.worker.new_number()
        self.worker.on_release(number, partial(self._leave, number))
        return number

    def interrupt(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait(self, ticket: int, until: float, is_halted: Callable[[], bool]) -> bool:
        """Waits until the ticket's holder may take a job, the limits are lifted or the worker ends. Returns False on
        timeout, or once `is_halted()` is true."""
        loop = asyncio.get_running_loop()
        polled_at = -math.inf if loop.time() >= until else loop.time()
        if ticket not in self._own:
            self._waiting.append(ticket)
        try:
            while (limits := self._view.settings.limits) and not self.worker.ended:
                changed, turns, wake_at = self._changed, self._line.turns_ahead(self.worker.name, ticket, limits), until
                if turns is None and (ticket in self._own or self._waiting[0] == ticket):
                    self._own[ticket] = False
                    await self._write()
                    continue
                if turns == 0:
                    if (early_s := (self._line.next_take_ms(limits) - self._now_ms()) / 1000) <= 0:
                        return True
                    wake_at = loop.time() + early_s
                elif turns is not None:
                    wake_at = polled_at + (FIRST_WAITER_POLL_S if turns == 1 else POLL_S)
                    if loop.time() >= wake_at:
                        await self._poll()
                        polled_at = loop.time()
                        continue
                if is_halted() or loop.time() >= until:
                    return False
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout_at(min(wake_at, until, loop.time() + POLL_S)):
                        await changed.wait()
            return True
        finally:
            if ticket in self._waiting:
                self._waiting.remove(ticket)
                self.interrupt()

    async def start(self, ticket: int) -> None:
        """Reserves a start time for the job that was taken with this ticket, and waits for it if there is a rate
        limit."""
        if (per_second := self._view.settings.limits.per_second) is None:
            return
        start_ms = 0.0

        def reserve(line: TicketLine) -> None:
            nonlocal start_ms
            start_ms = line.reserve_start(per_second, self._now_ms())

        if self._view.settings.limits.running is None:
            self._own.pop(ticket, None)
        else:
            self._own[ticket] = True
        await self._write(reserve)
        await asyncio.sleep(max(0.0, start_ms - self._now_ms()) / 1000)

    def _now_ms(self) -> int:
        return self._manager.now_ms()

    def _leave(self, ticket: int) -> None:
        if self._own.pop(ticket, None) is not None and not self.worker.lost:
            self._manager.later(self._write())

    async def _write(self, also: Callable[[TicketLine], None] = lambda _: None, dead: Collection[str] = ()) -> None:
        """Writes this worker's tickets to the stored line, drops those of the `dead` workers, and applies `also`."""

        def change(value: bytes | None) -> bytes | None:
            line = line_of(value)
            line.update(self.worker.name, self._own, dead)
            also(line)
            line.serial = max(line.serial, self._line.serial)
            return line.encode(self._now_ms()) if line.tickets or self._view.settings.limits else None

        update = partial(self._manager.client.update, self._keys.tickets, change)
        written = await retry_until_known(lambda timeout: update(timeout=timeout), math.inf)
        if written is None:
            self._line = TicketLine()
        self._adopt_if_newer(written)

    async def _poll(self) -> None:
        """Rereads the line of tickets, in case the watch is broken, and removes the tickets of dead workers."""
        self._adopt_if_newer((await self._store.get([self._keys.tickets]))[self._keys.tickets])
        others = dict.fromkeys(each.worker for each in self._line.tickets if each.worker != self.worker.name)
        if dead := await self._observer.find_dead_workers(others):
            await self._write(dead=dead)

    def _adopt_if_newer(self, value: bytes | None) -> None:
        if (line := line_of(value)).serial > self._line.serial:
            self._line = line
            self.interrupt()

    async def _follow(self) -> None:
        try:
            await self._watch()
        finally:
            self.interrupt()  # The worker has ended.

    async def _watch(self) -> None:
        while True:
            try:
                async with self._manager.client.watch(self._keys.tickets) as watch:
                    async for event in watch:
                        self._adopt_if_newer(event.value)
            except DHTError as error:
                _log.info("a worker cannot watch its queue's tickets: %s", error)
                await asyncio.sleep(WATCH_RETRY_S)
