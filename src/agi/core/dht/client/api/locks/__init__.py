"""Distributed locks with leases and fencing tokens, stored under `lock:{name}` (rules L1 to L4 in design/protocol.md).

The holder renews its lease with writes that are conditional on the last version it knows. It treats the lease as
expired before any other client may take the lock. protocol/registers/locks.py defines the record and the timing, and
locks/acquisition.py acquires the lock.

A holder that was paused may resume and briefly act as if it still had the lock, which no lease can prevent. Each
acquisition therefore gets a fencing token higher than all earlier ones. A write that carries the token (`fence=`) is
refused once a later holder has accessed that key.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import secrets
import socket
from collections import OrderedDict
from collections.abc import Coroutine
from contextvars import Context, copy_context
from datetime import timedelta
from functools import partial
from typing import Any, Self
from weakref import WeakValueDictionary

from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.api.locks.waits import LockWaits
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.errors import (
    ClientClosed,
    DHTError,
    InvalidRequest,
    LockHeld,
    LockLost,
    OutcomeUnknown,
    VersionConflict,
)
from agi.core.dht.locks.acquisition import (
    WAIT_S_MAX,
    Acquisition,
    Grant,
    ObservedLock,
    observe_lock,
    pause,
    step_s_max,
    write_released_record,
)
from agi.core.dht.protocol.registers.locks import (
    RENEW_AFTER,
    LockRecord,
    holder_s,
    lease_ms_of,
    pack_lock,
    unpack_lock,
)
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.protocol.wire.messages import LockWait, LockWaitReply
from agi.core.dht.runtime.loop_affinity import LOCK_STAYS, Unsendable
from agi.core.dht.runtime.retry import exempt_context, exempt_from_load_shedding, is_transient
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.types import Consistency, Fence, LockStatus, lock_key, real_number

_log = logging.getLogger("agi.core.dht.client")

SLICE_S = 0.5
"""Timers stop while the machine is suspended, so a holder checks its clock at least this often."""
SEEN_MAX = 1024
"""The number of lock records that a client caches."""
CLOSE_WAIT_S = 1.0
"""How long `close` waits for releases that are in progress."""
REACH_S = 1.0
"""How long an acquisition waits for a connection to the lock's coordinator before it uses another node."""
RELEASED = "was released"


class LockManager:
    """The state that a client's locks share: cached lock records and background tasks. It is their `LockStore`."""

    def __init__(self, core: ClientCore) -> None:
        self.core = core
        self.clock = core.clock
        self._seen: OrderedDict[str, ObservedLock] = OrderedDict()
        self.freed: dict[str, int] = {}
        """The locks that this client released most recently, each with the version written by the release."""
        self._waits = LockWaits(core, partial(self.spawn, is_release=False))
        self._lock_tasks: dict[asyncio.Task[None], bool] = {}
        """The background tasks of all locks: True for a release, False for a renewal."""
        self.caller_groups: WeakValueDictionary[object, Any] = WeakValueDictionary()
        """The latest group of callers of each semaphore (client/api/locks/semaphores.py)."""
        self.closed_by: asyncio.Task[Any] | None = None
        """The task that is closing the client. Closing a client cancels the tasks that hold its locks, except for this
        one."""

    async def reach_coordinator(self, key: str) -> None:
        """Connects to the lock's coordinator, the only node that has its wait queue and knows the age of its record."""
        session = self.core.live()
        cluster = session.cluster
        connections = session.connections
        until = self.clock.monotonic() + REACH_S
        while self.clock.monotonic() < until:
            missing = cluster.missing_deciders([key.encode()], cluster.up, ())
            if not missing:
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(TICK_S):  # The node may be found to be gone meanwhile.
                    cluster.need(missing.values())
                    connections.link_needed()
                    connections.changed.clear()
                    await connections.changed.wait()

    async def read_record(self, key: str, timeout: float) -> ObservedLock:
        """Reads a lock's record linearizably. An absent record has version 0."""
        entry = await self.core.read_entry(key, Consistency.LINEARIZABLE, timeout)
        version, value = (0, None) if entry is None else (entry.version, entry.value)
        seen = observe_lock(self._seen.get(key), version, value, self.clock.boottime())
        self.remember(key, seen)
        return seen

    def remember(self, key: str, seen: ObservedLock) -> None:
        self._seen.pop(key, None)
        self._seen[key] = seen
        if len(self._seen) > SEEN_MAX:
            self._seen.popitem(last=False)

    async def write_record(self, key: str, value: bytes, ttl_ms: int, version: int, timeout: float) -> int:
        with exempt_from_load_shedding():  # A lease counts from now, so its write must not wait behind a burst.
            return (await self.core.write(key, value, ttl_ms / 1000 or None, version, timeout)).version

    async def ask(self, request: LockWait, timeout: float) -> LockWaitReply:
        return await self._waits.ask(request, timeout)

    def stop_waiting(self, key: str, holder: str, *, is_held: bool) -> None:
        if is_held:
            self._waits.forget(holder)
        else:
            self._waits.leave(key.encode(), holder)

    def note_release(self, key: str, version: int) -> None:
        if len(self.freed) >= SEEN_MAX:
            del self.freed[next(iter(self.freed))]
        self.freed[key] = version

    def spawn(
        self, coroutine: Coroutine[Any, Any, None], name: str, *, is_release: bool = True, is_renewal: bool = False
    ) -> asyncio.Task[None]:
        """Runs a task in the background. A busy client refuses no request of a release or a renewal."""
        # Renewals continue long after the acquiring call, so keep them out of that call's trace.
        context = copy_context() if self.core.tracing is None else Context()
        if is_release or is_renewal:
            exempt_context(context)
        task = asyncio.get_running_loop().create_task(coroutine, name=name, context=context)
        self._lock_tasks[task] = is_release
        task.add_done_callback(self._lock_task_ended)
        return task

    def _lock_task_ended(self, task: asyncio.Task[None]) -> None:
        self._lock_tasks.pop(task, None)
        if task.cancelled():
            return
        error = task.exception()
        if error is not None and not isinstance(error, DHTError):
            _log.critical("the task %s failed", task.get_name(), exc_info=error)

    async def close(self) -> None:
        """Stops all renewals, and waits briefly for the releases that are in progress."""
        self.closed_by = asyncio.current_task()
        await cancel_all([task for task, is_release in self._lock_tasks.items() if not is_release])
        if self._lock_tasks:
            await asyncio.wait(self._lock_tasks, timeout=CLOSE_WAIT_S)
        await cancel_all(self._lock_tasks)


class LockCalls(CallGroup):
    """The lock methods of `DHTClient`."""

    _locks: LockManager

    def lock(self, name: str, *, ttl: float | timedelta = 10.0, timeout: float | None = None) -> Lock:
        """Returns a distributed lock, which is held for the duration of an `async with` statement.

        The client renews the lease while the block runs. If renewal fails, the block's task is cancelled before any
        other client can acquire the lock, and the block raises LockLost. To stay safe even if the process is paused,
        pass the lock as `fence=` to the writes inside the block (docs/locks.md).

        Args:
            ttl: the lease, in seconds. If the holder crashes, the lock becomes free this long after its last renewal.
            timeout: how long to wait for the lock, in seconds. None waits forever. Waiters are served in FIFO order.

        Raises InvalidKey, InvalidTTL, InvalidRequest. The block raises LockHeld after `timeout`, Unavailable,
        OutcomeUnknown, LockLost.
        """
        return Lock(self._locks, name, lease_ms_of(ttl), lock_timeout_of(timeout))

    async def try_lock(self, name: str, *, ttl: float | timedelta = 10.0) -> Lock | None:
        """Acquires a lock without waiting. Returns the held lock, or None if another client holds it or is next.

        Release the lock with `release`, or use it as a context manager. If a holder crashes, its lock becomes free
        `ttl` seconds after its last renewal (docs/locks.md).

        Raises InvalidKey, InvalidTTL, Unavailable, OutcomeUnknown.
        """
        lock = Lock(self._locks, name, lease_ms_of(ttl), None)
        return lock if await lock._acquire(wait=False) else None

    async def lock_status(self, name: str, *, timeout: float | None = None) -> LockStatus | None:
        """Returns a lock's holder, fencing token and lease, or None if it was not held in the last day.

        A holder that crashed is still reported until another client acquires the lock, or for a day.

        Raises InvalidKey, InvalidRequest, Unavailable.
        """
        entry = await self._core.read_entry(lock_key(name).decode(), Consistency.LINEARIZABLE, timeout)
        if entry is None:
            return None
        record = unpack_lock(entry.value)
        return LockStatus(name, record.holder, record.token or entry.version, record.lease_ms / 1000, entry.version)


class _GuardedBlock:
    """The task that runs the `async with` block of a lock, which is cancelled if the lock is lost."""

    def __init__(self) -> None:
        task = asyncio.current_task()
        assert task is not None
        self.task = task
        self.is_cancelled = False
        self._cancelling = task.cancelling()

    def cancel(self) -> None:
        if not self.task.done():
            self.is_cancelled = True
            self.task.cancel()

    def uncancel(self) -> bool:
        """Withdraws the cancellation that the loss of the lock caused. Returns False if something else has also
        cancelled the task during the block."""
        return self.task.uncancel() <= self._cancelling


def lock_timeout_of(timeout: object) -> float | None:
    """Validates how long to wait for a lock. Raises InvalidRequest."""
    seconds = real_number(timeout)
    if timeout is not None and (seconds is None or not 0 <= seconds <= WAIT_S_MAX):
        raise InvalidRequest(f"timeout must be between 0 and {WAIT_S_MAX:g} seconds; got {timeout!r:.40}")
    return seconds


class Lock(Unsendable):
    """A single acquisition of a distributed lock, returned by `client.lock` and `client.try_lock`. Use it once, and
    from one task.

    It stays with the process that acquired it. In a forked child, `held` is False and `check` raises ClientClosed, but
    `fence=lock` works.

    Attributes:
        name: the lock's name.
    """

    _instead = LOCK_STAYS

    def __init__(self, manager: LockManager, name: str, lease_ms: int, timeout: float | None) -> None:
        self.name = name
        self._manager = manager
        self._core = manager.core
        self._clock = manager.core.clock
        self._key = lock_key(name).decode()
        self._lease_ms = lease_ms
        self._lease_s = lease_ms / 1000
        self._timeout = timeout
        self._holder = ""
        self._pid = 0
        """The process that acquires the lock. Only that one renews it and learns of its loss."""
        self._used = False
        self._entered = False
        self._over = ""
        """Why the lock is no longer held. `_lost` is True if the holder did not release it voluntarily."""
        self._lost = False
        self._token = 0
        self._version = 0
        self._deadline = 0.0
        self._renewals: asyncio.Task[None] | None = None
        self._block: _GuardedBlock | None = None

    def __repr__(self) -> str:
        return f"<Lock {self.name!r}: {f'held with token {self._token}' if self.held else self._why_not_held()}>"

    # --- public interface

    @property
    def token(self) -> int:
        """The fencing token, which is higher than that of every earlier holder. It stays readable after release. Raises
        InvalidRequest if the lock was never acquired."""
        if not self._token:
            raise InvalidRequest(f"the lock {self.name!r} was not acquired")
        return self._token

    @property
    def fence(self) -> Fence:
        """The lock's name and token, which other processes can pass as `fence` to `put`, `delete` and `get`. Raises
        InvalidRequest if the lock was never acquired, and LockLost if it was lost."""
        fence = Fence(self.name, self.token)
        # Report a lost lock even if it has no new holder yet. A forked child cannot tell, and relies on the store.
        if self._over != RELEASED and (self._lost or not self._is_inherited()):
            self.check()
        return fence

    @property
    def held(self) -> bool:
        """Whether the lock is held right now, so that no other client can have it."""
        is_current = bool(self._token) and not self._over and self._clock.boottime() < self._deadline
        return is_current and not self._is_inherited()

    def check(self) -> None:
        """Raises LockLost if the lock is not held."""
        if not self.held:
            kind = ClientClosed if self._is_inherited() and not self._over else LockLost
            raise kind(f"the lock {self.name!r} {self._why_not_held()}")

    def _is_inherited(self) -> bool:
        return bool(self._token) and self._pid != os.getpid()

    def _why_not_held(self) -> str:
        if self._is_inherited() and not self._over:
            return "belongs to the process from which this one was forked: use its `fence` for fenced writes"
        return self._over or ("was not renewed in time" if self._token else "was not acquired")

    async def release(self) -> None:
        """Releases the lock. The client that has waited longest acquires it next.

        Raises LockLost, or InvalidRequest if the lock was already released or never acquired; nothing changes in those
        cases. Raises OutcomeUnknown or Unavailable if the release could not be confirmed before the lease expired.
        """
        if not self._token or (self._over and not self._lost):
            raise InvalidRequest(f"the lock {self.name!r} {self._why_not_held()}")
        self.check()
        self._over = RELEASED
        # Finish the release even if the caller is cancelled.
        await asyncio.shield(self._manager.spawn(self._write_release(), f"release {self._key}"))

    async def __aenter__(self) -> Self:
        if self._begin_block():
            self.check()
        elif not await self._acquire(wait=True):
            raise LockHeld(self._timeout_message())
        self._block = _GuardedBlock()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, _: object) -> None:
        block = self._block
        self._block = None
        assert block is not None
        if block.is_cancelled:
            # If the task was also cancelled from elsewhere, let that cancellation propagate.
            ours_alone = block.uncancel()
            if kind is None or (ours_alone and kind is asyncio.CancelledError):
                raise LockLost(f"the lock {self.name!r} {self._why_not_held()}") from error
            return
        await self._end_block(failed=kind is not None)

    def _begin_block(self) -> bool:
        """Marks the block as entered, and returns whether `try_lock` has already acquired the lock. Raises
        InvalidRequest on a second entry, so that two tasks cannot both believe they hold it."""
        if self._entered:
            raise InvalidRequest(f"the lock {self.name!r} was already entered: call lock() for each block")
        self._entered = True
        return bool(self._token)

    async def _end_block(self, *, failed: bool) -> None:
        """Releases the lock at the end of a `with` block. If the block raised an exception (`failed`), LockLost is
        suppressed so that it does not hide that exception."""
        if self._over and not self._lost:
            return  # The block has already released the lock.
        try:
            await self.release()
        except LockLost:
            if not failed:
                raise
        except DHTError as error:  # The block's work is done, and the lease will expire anyway.
            _log.warning(
                "the lock %r could not be released and stays held until its lease expires: %s", self.name, error
            )

    def _timeout_message(self) -> str:
        return f"the lock {self.name!r} was held by another client for {self._timeout or 0:g} s"

    # --- acquiring

    async def _acquire(self, *, wait: bool) -> bool:
        """Tries to acquire the lock and returns whether it is held. With `wait`, transient errors are retried until the
        timeout; otherwise they are raised."""
        if self._used:
            raise InvalidRequest("a lock object can be acquired only once: call lock() again")
        self._used = True
        # Generate the holder id only now, because a lock object created before a fork exists in two processes.
        self._holder = self._new_holder()
        self._pid = os.getpid()
        await self._manager.reach_coordinator(self._key)
        acquisition = Acquisition(self._manager, self._key, self._holder, self._lease_ms)
        try:
            if (grant := await self._compete(acquisition, wait=wait)) is not None:
                self._start_holding(*grant)
            return grant is not None
        finally:
            self._manager.stop_waiting(self._key, self._holder, is_held=bool(self._token))
            if acquisition.attempt is not None:  # The caller gave up, but its attempt may still take effect.
                self._manager.spawn(acquisition.withdraw(), f"undo {self._key}")

    async def _compete(self, acquisition: Acquisition, *, wait: bool) -> Grant | None:
        # Skip the read in the common case that no other client has held the lock since this one released it.
        free_at = self._manager.freed.pop(self._key, 0)
        return await acquisition.compete(self._timeout, wait=wait, free_at=free_at)

    def _new_holder(self) -> str:
        return f"{socket.gethostname()[:64]}:{os.getpid()}:{secrets.token_hex(8)}"

    def _start_holding(self, version: int, sent: float) -> None:
        self._token = self._version = version
        self._deadline = sent + holder_s(self._lease_ms)
        self._renewals = self._manager.spawn(self._renew(sent), f"renew {self._key}", is_release=False, is_renewal=True)
        self._renewals.add_done_callback(self._renewals_ended)

    # --- renewing

    async def _renew(self, sent: float) -> None:
        clock = self._clock
        every_s = self._lease_s * RENEW_AFTER
        due = sent + every_s
        while not self._over:
            now = clock.boottime()
            if now >= self._deadline:
                self._lose("was not renewed in time")
                return
            if now < due:
                await asyncio.sleep(min(due - now, self._deadline - now, SLICE_S))
                continue
            within_s = min(self._deadline - now, every_s, step_s_max(self._lease_ms / 1000))
            value = pack_lock(LockRecord(self._holder, self._lease_ms, self._token))
            try:
                async with asyncio.timeout(within_s):
                    result = await self._core.write(self._key, value, None, self._version, within_s)
            except VersionConflict:
                if not await self._still_ours():
                    self._lose("was taken by another client")
                    return
            except (TimeoutError, DHTError) as error:
                if not is_transient(error):
                    self._lose(f"cannot be renewed: {error}")
                    return
                _log.debug("the lock %r could not be renewed: %s", self.name, error)
                await pause(self._lease_ms)
            else:
                if clock.boottime() < self._deadline:  # A lease that has expired stays expired.
                    self._version = result.version
                    self._deadline = now + holder_s(self._lease_ms)
                    due = now + every_s

    async def _still_ours(self) -> bool:
        """Returns whether this client still holds the lock after a lease renewal hit a version conflict. If it does,
        the next renewal uses the version just read. A transient read error counts as still held."""
        within_s = max(self._deadline - self._clock.boottime(), 0.001)
        try:
            async with asyncio.timeout(within_s):
                seen = await self._manager.read_record(self._key, min(within_s, step_s_max(self._lease_ms / 1000)))
        except (TimeoutError, DHTError) as error:
            return is_transient(error)  # Unknown, so let the lease deadline decide.
        if seen.record.holder == self._holder:
            self._version = seen.version
        return seen.record.holder == self._holder

    def _lose(self, why: str) -> None:
        if self._over:
            return
        self._over = why
        self._lost = True
        _log.warning("the lock %r %s", self.name, why)
        if self._block is not None and self._block.task is not self._manager.closed_by:
            self._block.cancel()

    def _renewals_ended(self, task: asyncio.Task[None]) -> None:
        self._lose("was given up: its client was closed" if task.cancelled() else "is no longer being renewed")

    # --- releasing

    async def _write_release(self) -> None:
        assert self._renewals is not None
        self._renewals.cancel()  # A renewal that is in flight may still take effect, and then causes a conflict below.
        outcome_unknown = False
        while True:
            left_s = self._deadline - self._clock.boottime()
            try:
                if left_s <= 0:
                    raise OutcomeUnknown(f"the lock {self.name!r} could not be released before its lease expired")
                within_s = min(left_s, step_s_max(self._lease_ms / 1000))
                try:
                    version = await write_released_record(
                        self._manager, self._key, self._token, self._version, within_s
                    )
                    self._manager.note_release(self._key, version)
                    return
                except VersionConflict:
                    seen = await self._manager.read_record(self._key, within_s)
                if seen.record.holder != self._holder:
                    if outcome_unknown:
                        return  # An earlier attempt released it.
                    self._over = "was taken by another client"
                    self._lost = True
                    raise LockLost(f"the lock {self.name!r} {self._over}")
                self._version = seen.version
            except DHTError as error:
                if left_s <= 0 or not is_transient(error):
                    raise
                outcome_unknown = outcome_unknown or isinstance(error, OutcomeUnknown)
                await pause(self._lease_ms)


class LockControl:
    """Drives a `Lock` step by step, for callers that cannot hold it with `async with` in one task."""

    def __init__(self, lock: Lock) -> None:
        self.acquire = lock._acquire
        self.begin_block = lock._begin_block
        self.end_block = lock._end_block
        self.timeout_message = lock._timeout_message
        self._lock = lock

    async def release_if_held(self) -> None:
        """Releases the lock if an interrupted acquisition turned out to succeed."""
        if self._lock.held:
            await self.end_block(failed=True)
