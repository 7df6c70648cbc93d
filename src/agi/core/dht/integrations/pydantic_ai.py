"""A cluster-wide limit on concurrent model calls for Pydantic AI."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from agi.core.dht.client import DHTClient, SyncDHTClient
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.locks import Lock, LockControl
from agi.core.dht.errors import DHTError, InvalidRequest
from agi.core.dht.integrations.base import Integration
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.runtime.retry import retry_until_known
from agi.core.dht.types import whole_number

with needs("pydantic-ai"):
    from pydantic_ai.concurrency import AbstractConcurrencyLimiter

log = logging.getLogger("agi.core.dht.integrations")

SLOT_PROBES = 8
"""How many of the limiter's slots (one lock per allowed concurrent call) a caller tries before it waits for one."""
WAIT_S = 1.0
"""How long a caller queues for one slot before it tries another, which may have become free."""


@dataclass
class _Waiter:
    """The state of one `acquire` call: its lock once granted, and whether the caller has given up."""

    lock: Lock | None = None
    left: bool = False


class DHTConcurrencyLimiter(Integration, AbstractConcurrencyLimiter):
    """Limits model calls to `max_running` at a time across all processes, like a distributed semaphore.

        limiter = DHTConcurrencyLimiter.connect("localhost:7000", max_running=20, prefix="gpt-5:")
        model = ConcurrencyLimitedModel("openai:gpt-5", limiter=limiter)

    Each slot is a lock (docs/locks.md). If a process crashes, its slots are freed when their leases expire. A process
    that cannot reach the cluster for a whole lease loses its slots, although its calls continue.

    Args:
        client: a connected client, or None to use AGI_DHT_CONNECT (docs/integrations.md).
        max_running: the maximum number of concurrent calls. All processes must use the same value.
        lease: seconds until the slot of a crashed process is freed.
        prefix: identifies the limit. Use a different prefix for each model with its own limit. All applications without
            a prefix share one limit.
    """

    default_prefix = "pydantic-ai:"

    def __init__(
        self,
        client: DHTClient | SyncDHTClient | None = None,
        *,
        max_running: int,
        lease: float = 10.0,
        prefix: str | None = None,
    ) -> None:
        if (whole_number(max_running) or 0) < 1:
            raise InvalidRequest(f"max_running must be a positive integer; got {max_running!r:.40}")
        super().__init__(client, prefix=prefix)
        if prefix is None:
            log.warning("all applications without a prefix share this limit: set one, such as prefix='gpt-5:'")
        self.max_running = max_running
        self._lease = lease
        self._random = random.Random()
        self._held: list[Lock] = []
        self._releases: set[asyncio.Task[None]] = set()

    async def acquire(self, source: str) -> None:
        """Waits for a free slot. Raises DHTError if the cluster fails."""
        waiter = _Waiter()
        try:
            self._held.append(await self._run(self._take(waiter)))
        except BaseException:  # The caller may be cancelled just as its slot is granted.
            self._call_soon(partial(self._abandon, waiter))
            raise

    def release(self) -> None:
        """Releases a slot. May be called from any task or thread."""
        lock = self._held.pop()
        self._call_soon(partial(self._schedule_release, lock))

    def _call_soon(self, call: Callable[[], object]) -> None:
        with contextlib.suppress(RuntimeError):  # The client is closed and has already released its locks.
            core_of(self._dht).loop.call_soon_threadsafe(call)

    async def _take(self, waiter: _Waiter) -> Lock:
        waiter.lock = lock = await self._lock()
        if waiter.left:
            self._schedule_release(lock)
        return lock

    async def _lock(self) -> Lock:
        start = await self._keys.start()
        for number in self._random.sample(range(self.max_running), min(SLOT_PROBES, self.max_running)):
            if lock := await self._acquire_slot(f"{start}{number}", wait=False):
                return lock
        while True:
            number = self._random.randrange(self.max_running)
            if lock := await self._acquire_slot(f"{start}{number}", wait=True):
                return lock

    async def _acquire_slot(self, name: str, *, wait: bool) -> Lock | None:
        """Acquires a slot's lock, or returns None if it is taken. Retries during node failures."""

        async def attempt(_: float) -> Lock | None:
            lock = self._dht.lock(name, ttl=self._lease, timeout=WAIT_S if wait else None)
            return lock if await LockControl(lock).acquire(wait=wait) else None  # Another task may release the slot.

        return await retry_until_known(attempt, self.patience_s)

    def _abandon(self, waiter: _Waiter) -> None:
        waiter.left = True
        if waiter.lock is not None:
            self._schedule_release(waiter.lock)

    def _schedule_release(self, lock: Lock) -> None:
        task = asyncio.get_running_loop().create_task(self._release(lock))
        self._releases.add(task)
        task.add_done_callback(self._releases.discard)

    async def _release(self, lock: Lock) -> None:
        try:
            await lock.release()
        except DHTError as error:
            log.warning("failed to release a model call slot; it stays taken until its lease expires: %s", error)
