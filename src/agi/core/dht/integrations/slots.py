"""A distributed semaphore, made of one lock per slot.

A caller first tries one slot at random. If that slot is taken, the caller joins its process's wait queue. While callers
are waiting, one task watches all slots and tries each as soon as it is released or its holder's lease expires. The
watch is only a hint: the locks alone enforce the limit. The fastest process would win every race for a released slot,
so each process also waits in the FIFO queue of one lock.

This is not `client.semaphore`, whose locks have other names and whose users must agree on their number. Applications
that run different versions, or change `max_running` in a rolling deploy, must go on sharing one limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections import deque

from agi.core.dht.client import DHTClient, Lock
from agi.core.dht.client.extension import LockControl, core_of
from agi.core.dht.errors import ClientClosed, DHTError
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.locks import lock_record_or_none
from agi.core.dht.runtime.retry import retry_until_known
from agi.core.dht.runtime.tasks import all_of, cancel_all
from agi.core.dht.types import LOCK_PREFIX

log = logging.getLogger("agi.core.dht.integrations")

RETRY_S = 1.0
"""A slot that could not be acquired is tried again after this time, unless it changes sooner."""
POLL_S = 0.2
"""The interval at which a client that cannot watch the slots reads them."""

_LOCKS = LOCK_PREFIX.decode()


class LockSlots:
    """One process's access to a semaphore whose slots are locks. Use it on the client's event loop.

    Args:
        start: the locks are named `start` followed by a number below `count`.
        lease_s: the slot of a crashed process is free after this time.
        retry_for_s: how long calls are retried during node failures.
    """

    def __init__(self, client: DHTClient, start: str, count: int, lease_s: float, retry_for_s: float) -> None:
        self.client = client
        self._start = start
        self._count = count
        self._lease_s = lease_s
        self._retry_for_s = retry_for_s
        self._random = random.Random()
        self._line: deque[asyncio.Future[Lock]] = deque()
        self._server: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def acquire(self) -> Lock:
        """Waits for a free slot, and returns its lock. Raises DHTError if the cluster fails."""
        if not self._line:
            lock = await self._try_lock(self._any_slot())
            if lock:
                return lock
        loop = asyncio.get_running_loop()
        turn: asyncio.Future[Lock] = loop.create_future()
        self._line.append(turn)
        if self._server is None:
            self._server = self._keep(loop.create_task(self._serve()))
        try:
            return await turn
        except asyncio.CancelledError:
            if turn in self._line:
                self._line.remove(turn)
            elif not turn.cancelled() and turn.exception() is None:
                self.release(turn.result())
            raise
        finally:
            if not self._line and self._server is not None:
                self._server.cancel()
                self._server = None

    def release(self, lock: Lock) -> None:
        """Releases a slot in the background."""
        self._keep(asyncio.get_running_loop().create_task(_release(lock)))

    def _keep(self, task: asyncio.Task[None]) -> asyncio.Task[None]:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    def _any_slot(self) -> str:
        return f"{self._start}{self._random.randrange(self._count)}"

    async def _try_lock(self, name: str) -> Lock | None:
        return await retry_until_known(lambda _: self.client.try_lock(name, ttl=self._lease_s), self._retry_for_s)

    def _next_waiter(self) -> asyncio.Future[Lock] | None:
        while self._line:
            turn = self._line.popleft()
            if not turn.done():
                return turn
        return None

    async def _serve(self) -> None:
        """Hands slots to the waiting callers until none is left. An error is passed to all of them."""
        states = _SlotStates(self.client, self._start, self._count, self._retry_for_s)
        follower: asyncio.Task[list[None]] | None = None
        try:
            await states.read()
            while self._line:
                states.changed.clear()
                ready = states.ready()
                if some := self._random.sample(ready, min(len(ready), len(self._line))):
                    states.postpone(some)
                    await all_of([self._try_slot_for_waiters(name) for name in some])
                    continue
                follower = follower or asyncio.get_running_loop().create_task(self._follow(states))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(RETRY_S, states.seconds_until_due())):
                        await states.changed.wait()
                if follower.done():
                    follower.result()
        except Exception as error:  # noqa: BLE001  # The callers raise it.
            while self._server is asyncio.current_task():
                turn = self._next_waiter()
                if turn is None:
                    break
                turn.set_exception(error)
        finally:
            if self._server is asyncio.current_task():
                self._server = None
            if follower is not None:
                await cancel_all([follower])

    async def _follow(self, states: _SlotStates) -> list[None]:
        return await all_of([states.follow(), self._wait_in_lock_queue()])

    async def _wait_in_lock_queue(self) -> None:
        while True:
            lock = self.client.lock(self._any_slot(), ttl=self._lease_s)
            await LockControl(lock).acquire(wait=True)
            self._hand_out(lock)

    async def _try_slot_for_waiters(self, name: str) -> None:
        if (lock := await self._try_lock(name)) is not None:
            self._hand_out(lock)

    def _hand_out(self, lock: Lock) -> None:
        if (turn := self._next_waiter()) is None:
            self.release(lock)
        else:
            turn.set_result(lock)


class _SlotStates:
    """Tracks when each slot is next worth trying.

    Attributes:
        changed: set whenever a slot becomes free.
    """

    def __init__(self, client: DHTClient, start: str, count: int, retry_for_s: float) -> None:
        self._client = client
        self._start = start
        self._retry_for_s = retry_for_s
        self._clock = core_of(client).clock
        self._due = {f"{start}{number}": 0.0 for number in range(count)}
        self._versions = dict.fromkeys(self._due, 0)
        self.changed = asyncio.Event()

    def ready(self) -> list[str]:
        now = self._clock.monotonic()
        return [name for name, due in self._due.items() if due <= now]

    def seconds_until_due(self) -> float:
        return min(self._due.values()) - self._clock.monotonic()

    def postpone(self, names: list[str]) -> None:
        self._due.update(dict.fromkeys(names, self._clock.monotonic() + RETRY_S))

    async def read(self) -> None:
        keys = [_LOCKS + name for name in self._due]
        found = await retry_until_known(
            lambda within: self._client.get_entries(keys, timeout=within), self._retry_for_s
        )
        for key, entry in found.items():
            if entry is not None:
                self._note(key, entry.value, entry.version)

    async def follow(self) -> None:
        """Keeps the states current until cancelled. Raises DHTError if the cluster fails."""
        try:
            async with self._client.watch(prefix=_LOCKS + self._start) as watch:
                async for event in watch:
                    self._note(event.key, event.value, event.version)
        except ClientClosed:
            raise
        except DHTError as error:
            log.debug("the slots of %r cannot be watched: %s", self._start, error)
        while True:
            await asyncio.sleep(POLL_S)
            await self.read()

    def _note(self, key: str, value: bytes | None, version: int) -> None:
        name = key.removeprefix(_LOCKS)
        if version <= self._versions.get(name, version):  # An outdated event, or another lock under the same prefix.
            return
        record = lock_record_or_none(value)
        left_s = 0.0
        if record is not None and record.holder:  # A wrong wall clock only makes the next try early or late.
            left_s = max(0, record.lease_ms - max(0, self._clock.wall_ms() - physical_ms(version))) / 1000
        self._versions[name] = version
        self._due[name] = self._clock.monotonic() + left_s
        if not left_s:
            self.changed.set()


async def _release(lock: Lock) -> None:
    try:
        await lock.release()
    except DHTError as error:
        log.warning("failed to release a slot; it stays taken until its lease expires: %s", error)
