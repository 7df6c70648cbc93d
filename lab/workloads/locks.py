"""Simulated clients that contend for locks, and the checks on their calls (L1 to L3).

Each contender has its own host, whose clock is skewed, drifts and jumps, and which may be paused for longer than a
lease. A holder writes to the protected key with its fencing token, sometimes long after it lost or released the lock.
It never checks whether it still holds the lock.

The linearizability checker verifies that tokens increase, that no client releases another's lock, and that no former
holder's write follows a later holder's. This module checks what the history cannot show: two clients must never believe
that they hold a lock at the same time, and every lock must be available at the end.
"""

from __future__ import annotations

import asyncio
import random
from collections import defaultdict
from collections.abc import Callable

from agi.core.dht.client import DHTClient
from agi.core.dht.client.api.locks import Lock
from agi.core.dht.errors import DHTError, FenceRejected, LockHeld, LockLost
from agi.core.dht.testing.history import Completion, Function, OpenOperation, OperationHistory, Value
from agi.core.dht.testing.host import Host
from agi.core.dht.testing.workload import Locking
from agi.core.dht.types import Fence, lock_key
from lab.workloads.conditional import record_failure
from lab.workloads.plain_keys import HostProgram, connected

SKEW_MS_MAX = 3_600_000
DRIFT = 0.045
"""Two clock rates may differ by 10%, which each lease allows for."""
WRITES_MAX = 4
"""Maximum number of writes by one holder."""
BLOCK_SHARE = 0.3
"""Fraction of acquisitions that use a block, which is cancelled if the lock is lost. Other holders never notice."""
LATE_SHARE = 0.5
"""Fraction of holders that write once more, up to about one lease after releasing or losing the lock."""
END_S = 20.0
"""Time allowed after the faults for a contender to acquire and use its last lock."""


class Exclusion:
    """Checks mutual exclusion by tracking which clients believe that they hold each lock.

    Args:
        find: called with a message if two clients believe that they hold the same lock.
    """

    def __init__(self, find: Callable[[str], None]) -> None:
        self._find = find
        self._locks: defaultdict[str, list[Lock]] = defaultdict(list)
        self.entered = 0
        self.lost = 0
        self.late = 0
        """Number of fenced writes that were sent after the lock was lost or released."""

    def enter(self, lock: Lock) -> None:
        """Notes that this lock was acquired just now."""
        self.entered += 1
        self._locks[lock.name].append(lock)
        self.check(lock.name)

    def check(self, name: str) -> None:
        """Checks mutual exclusion now. Released and lost locks are included, because they must never be held again."""
        held = [lock for lock in self._locks[name] if lock.held]
        if len(held) > 1:
            self._find(f"{name} is held simultaneously with tokens {', '.join(str(lock.token) for lock in held)}")


class Contender(HostProgram):
    """A client host that contends for locks.

    Args:
        value_of: returns a new unique value.
    """

    def __init__(
        self,
        host: Host,
        make: Callable[[], DHTClient],
        addresses: list[str],
        locking: Locking,
        history: OperationHistory,
        rng: random.Random,
        value_of: Callable[[], bytes],
        exclusion: Exclusion,
    ) -> None:
        super().__init__(host, make, addresses, rng)
        self._locking = locking
        self._history = history
        self._value_of = value_of
        self._exclusion = exclusion
        self._calls = 0

    async def _run(self, client: DHTClient) -> None:
        async with asyncio.TaskGroup() as group:
            for _ in range(self._locking.tasks):
                group.create_task(self._compete(client))

    async def _compete(self, client: DHTClient) -> None:
        rng = self._rng
        locking = self._locking
        while True:
            await asyncio.sleep(rng.expovariate(1.0 / locking.think_s))
            if self.stop:
                return
            name = rng.choice(locking.names)
            if rng.random() < BLOCK_SHARE:
                await self._in_block(client, name, rng.uniform(0.0, locking.wait_s))
            else:
                await self._by_hand(client, name)

    async def _in_block(self, client: DHTClient, name: str, wait_s: float) -> bool:
        """Waits for the lock, and uses it in a block that ends when the lock is lost. Returns whether the lock was
        acquired."""
        handle = self._invoke(Function.LOCK, name)
        lock = client.lock(name, ttl=self._locking.lease_s, timeout=wait_s)
        try:
            async with lock:
                handle.ok(lock.token)
                self._exclusion.enter(lock)
                await self._use(client, lock)
                await self._release(lock)
        except LockHeld:
            handle.fail()
        except LockLost:
            self._exclusion.lost += 1
        except DHTError:
            handle.info()  # Only the acquisition raises these errors.
        if handle.operation.outcome is not Completion.OK:
            return False
        await self._write_late(client, lock)
        return True

    async def _by_hand(self, client: DHTClient, name: str) -> None:
        """Takes the lock if it is free, and does not notice its loss."""
        handle = self._invoke(Function.LOCK, name)
        try:
            lock = await client.try_lock(name, ttl=self._locking.lease_s)
        except DHTError:
            handle.info()
            return
        if lock is None:
            handle.fail()
            return
        handle.ok(lock.token)
        self._exclusion.enter(lock)
        await self._use(client, lock)
        await self._release(lock)
        await self._write_late(client, lock)

    async def _write_late(self, client: DHTClient, lock: Lock) -> None:
        if self._rng.random() < LATE_SHARE:
            await asyncio.sleep(self._rng.expovariate(1.0 / self._locking.lease_s))
            await self._write(client, lock)

    async def _use(self, client: DHTClient, lock: Lock) -> None:
        for _ in range(self._rng.randint(1, WRITES_MAX)):
            await asyncio.sleep(self._rng.expovariate(1.0 / self._locking.hold_s))
            if self._rng.getrandbits(2) == 0:
                await self._read(client, lock)
            await self._write(client, lock)

    async def _release(self, lock: Lock) -> None:
        handle = self._invoke(Function.UNLOCK, lock.name, lock.token)
        try:
            await lock.release()
        except LockLost:
            self._exclusion.lost += 1
            handle.fail()
        except BaseException as error:
            handle.info()  # Attempts before the failed one may have had an effect.
            if not isinstance(error, DHTError):
                raise
        else:
            handle.ok()

    async def _write(self, client: DHTClient, lock: Lock) -> None:
        key = self._locking.resource_of(lock.name)
        value = self._value_of()
        self._exclusion.check(lock.name)
        handle = self._invoke(Function.FENCED_WRITE, key, [lock.token, value.decode()])
        self._exclusion.late += not lock.held
        try:
            await client.put(key, value, fence=Fence(lock.name, lock.token), timeout=self._locking.timeout_s)
        except FenceRejected:
            handle.ok(False)
        except BaseException as error:
            record_failure(handle, error)
            if not isinstance(error, DHTError):
                raise
        else:
            handle.ok()

    async def _read(self, client: DHTClient, lock: Lock) -> None:
        key = self._locking.resource_of(lock.name)
        handle = self._invoke(Function.READ, key)
        try:
            value = await client.get(key, timeout=self._locking.timeout_s)
        except BaseException as error:
            record_failure(handle, error)
            if not isinstance(error, DHTError):
                raise
        else:
            handle.ok(None if value is None else value.decode())

    async def locks_left(self) -> list[str]:
        """Acquires and uses each lock once, at rest. Returns those still unavailable after every lease should have
        expired."""
        client = await connected(self._make, self._addresses, lambda: False)
        assert client is not None  # This client is never told to stop.
        left = [name for name in self._locking.names if not await self._in_block(client, name, END_S)]
        await client.close()
        return left

    def _invoke(self, function: Function, name: str, value: Value = None) -> OpenOperation:
        # A call with an unknown outcome may still be running, so record each call as a separate process.
        self._calls += 1
        key = lock_key(name).decode() if function in (Function.LOCK, Function.UNLOCK) else name
        return self._history.invoke(f"{self.host.name}.{self._calls}", function, key, value)
