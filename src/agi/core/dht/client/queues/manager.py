"""What the queues of one client share: their workers, and the operations that run in the background."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Callable, Coroutine, Iterator
from functools import partial
from typing import Any, Protocol, TypeVar

from agi.core.dht.client.api.base import KeyValueClient, core_of
from agi.core.dht.client.api.queue_store import QueueTraffic
from agi.core.dht.client.queues.hooks import JobHooks
from agi.core.dht.client.queues.isolation import PROCESS_ISOLATION, CrashIsolation
from agi.core.dht.client.queues.lease_keeper import LeaseKeeper
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.registers.queues import NextJobs
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.runtime.tasks import cancel_all

_log = logging.getLogger("agi.core.dht.client")

T = TypeVar("T")

WAKE_CHECK_S = 1.0
"""A client that has woken a worker checks after this time that the job was taken, in case it is blocked or dead."""
CLOSE_WAIT_S = 1.0
"""How long `close` waits to requeue this client's jobs. Any that remain are redelivered when the lease expires."""
MAP_END_WAIT_S = 3.0
"""How long the end of a `map`, or of its client, waits for the outstanding jobs to be cancelled."""
CONCURRENT_RELAYS = 256
"""How many of its transactions a client relays at a time. The others wait, because relays bypass admission control."""


class Worker(Protocol):
    """A worker, as its client sees it (client/queues/worker.py)."""

    name: str
    manual: set[int]
    must_register: bool

    def wake(self) -> bool: ...

    def end(self) -> None: ...

    async def close(self) -> None: ...


class QueueManager(JobHooks):
    """The state that a client's queues share: their workers and background operations.

    Args:
        settings: the arguments with which another process can create a client like this one, or None if it cannot.

    Attributes:
        workers: the running workers, by name.
        closed: whether the client is closing, so that no new worker may start.
        simulated: whether the client runs on a simulated clock, and therefore leaves signals and processes alone.
        relays: the background operations that move outbox entries into their queues.
        relay_turns: limits the relays of this client's own transactions to CONCURRENT_RELAYS.
        isolation: the suspects of this process. A simulated client counts as a process of its own.
        maps: the task that cleans up after each unfinished `Queue.map`, and the function that ends that call.
    """

    def __init__(self, client: KeyValueClient, settings: dict[str, Any] | None) -> None:
        self.client = client
        self.core = core_of(client)
        self.workers: dict[str, Worker] = {}
        self.traffic = QueueTraffic(self.core)
        self.closed = False
        self.simulated = type(self.core.clock) is not SystemClock
        self.isolation = CrashIsolation() if self.simulated else PROCESS_ISOLATION
        self.keeper = LeaseKeeper(self.core, None if self.simulated else settings)
        self.relays: dict[asyncio.Task[None], None] = {}
        self.relay_turns = asyncio.Semaphore(CONCURRENT_RELAYS)
        self.maps: dict[asyncio.Task[None], Callable[[], None]] = {}
        self._wake_checks: dict[str, asyncio.TimerHandle] = {}
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def now_ms(self) -> int:
        """Returns the nodes' time, or this machine's while no node is connected."""
        return self.traffic.now_ms()

    def later(self, steps: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs a queue operation in the background."""
        task = asyncio.get_running_loop().create_task(steps, name="queue")
        self._tasks[task] = None
        task.add_done_callback(self._finished)
        return task

    def relay(self, steps: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Runs a relay, which moves outbox entries into their queue, in the background."""
        task = self.later(steps)
        self.relays[task] = None
        task.add_done_callback(self.relays.pop)
        return task

    def has_relay_backlog(self) -> bool:
        return len(self.relays) > CONCURRENT_RELAYS

    async def end_relays(self) -> None:
        """Stops the relays. Each finishes its current outbox entry, and leaves the rest to other processes (Q12)."""
        if self.relays:
            await cancel_all(self.relays)
            await self.flush()  # Those entries may have workers to wake.

    def _finished(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled():
            with errors_logged():
                task.result()

    def prepare(self, steps: QueueSteps) -> None:
        """Connects the operations of a queue or lane to this client."""
        steps.guard = self.keeper.guard
        steps.woke = partial(self._check_wake_later, steps)

    def _check_wake_later(self, steps: QueueSteps) -> None:
        async def wake_another() -> None:
            try:
                head = await steps.head()
            finally:
                del self._wake_checks[steps.keys.head]
            if head.startable and head.waiting:
                await steps.change(NextJobs(""))  # This wakes the next idle worker (Q9).

        if steps.keys.head not in self._wake_checks and not self.closed:
            timer = asyncio.get_running_loop().call_later(WAKE_CHECK_S, lambda: self.later(wake_another()))
            self._wake_checks[steps.keys.head] = timer

    def is_closed(self) -> bool:
        return self.closed

    def register_again(self, name: str) -> None:
        """Makes one idle task of a worker ask for a job again, which puts the worker back on the list of idle workers.
        All of its tasks share one entry in that list, so any task's command removes the entry for all (Q9)."""
        worker = self.workers.get(name)
        if worker is not None and not worker.wake():
            worker.must_register = True

    async def flush(self) -> None:
        """Waits briefly for the background operations, and for those that they start."""
        until = self.core.clock.monotonic() + CLOSE_WAIT_S
        while self._tasks:
            left_s = until - self.core.clock.monotonic()
            if left_s <= 0:
                break
            await asyncio.wait([*self._tasks], timeout=left_s)

    @property
    def has_unfinished_work(self) -> bool:
        return bool(self.maps or self._tasks)

    async def prepare_for_exit(self) -> None:
        """Does what the process must not leave undone, and keeps the client usable."""
        await self._end_maps()
        await self.flush()

    async def _end_maps(self) -> None:
        for end in self.maps.values():
            end()
        if self.maps:
            await asyncio.wait(list(self.maps), timeout=MAP_END_WAIT_S)

    async def close(self) -> None:
        """Cancels the jobs of unfinished `map` calls, and stops all workers and requeues their jobs."""
        await self._end_maps()
        self.closed = True
        self.keeper.close()
        for timer in self._wake_checks.values():
            timer.cancel()
        await self.stop_following()
        for worker in self.workers.values():
            worker.end()
        closing = [asyncio.create_task(worker.close()) for worker in self.workers.values()]
        if pending := [*closing, *self._tasks]:
            await asyncio.wait(pending, timeout=CLOSE_WAIT_S)
        try:
            await self.end_relays()
        finally:
            await cancel_all([*self.maps, *closing, *self._tasks])


@contextlib.contextmanager
def errors_logged() -> Iterator[None]:
    try:
        yield
    except DHTError as error:  # Other workers finish the work, and the next call raises a permanent error too.
        _log.info("a background queue operation failed: %s", error)
