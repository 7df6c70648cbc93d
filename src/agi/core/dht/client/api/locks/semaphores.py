"""Distributed semaphores, made of one lock per slot (L7 in design/protocol.md).

The locks alone enforce the limit, and give each holder its lease and fencing token. One more lock, the waiter lock,
makes the semaphore fair (client/api/locks/semaphore_waiters.py). While it has no waiters, callers take free slots
without it.
The callers of one client that arrive together wait as one group.

The slots are read by name, so a semaphore needs only their replicas, and passes over a slot that has no quorum.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
import math
from collections import OrderedDict
from datetime import timedelta
from typing import Generic, TypeVar, cast

from agi.core.dht.client.api.base import CallGroup, KeyValueClient
from agi.core.dht.client.api.locks import Lock, LockManager, lock_timeout_of
from agi.core.dht.client.api.locks.semaphore_holders import SIZE_SEPARATOR, Survey, Surveyor
from agi.core.dht.client.api.locks.semaphore_slots import LOW_SLOTS, SLOTS_MAX, SlotRecords
from agi.core.dht.client.api.locks.semaphore_waiters import WAITER_LOCK_LEASE_MS, WaiterLock, has_waiters
from agi.core.dht.errors import ClientClosed, DHTError, InvalidKey, InvalidRequest, LockHeld, Unavailable
from agi.core.dht.locks.acquisition import pause
from agi.core.dht.protocol.registers.locks import holder_of, lease_ms_of
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.runtime.retry import is_transient
from agi.core.dht.runtime.tasks import all_of, resolve
from agi.core.dht.types import Consistency, lock_key, whole_number

P = TypeVar("P")

CONTENDED_CHOICES = 32
"""After losing a slot, a caller chooses at random among at least this many of the lowest free ones."""
POLL_S = 1.0
"""How often the first waiter looks for the slots of dead holders, and for releases that its watch has missed."""
TOGETHER_S = 0.01
"""The callers of one client that arrive within this time share one place among the waiters."""
AFTER_PASSING_S = 1.0
"""How long a group that has passed its turn on competes for slots. It then queues again, and does not pass."""


class Permit(Lock):
    """One slot of a semaphore. It is a lock named `NAME:slot:NUMBER`, with a lease and a fencing token of its own.

    Attributes:
        name: the name of that lock.
        slot: a number below the semaphore's `n` that no other holder has, such as the index of a GPU.
    """

    def __init__(self, manager: LockManager, name: str, lease_ms: int, slot: int, size: int) -> None:
        super().__init__(manager, f"{name}:slot:{slot}", lease_ms, None)
        self.slot = slot
        self._size = size

    def _new_holder(self) -> str:
        return f"{super()._new_holder()}{SIZE_SEPARATOR}{self._size}"

    def _own(self, task: asyncio.Task[None]) -> None:
        """Cancels `task` when this permit is released or lost."""
        assert self._renewals is not None
        self._renewals.add_done_callback(lambda _: task.cancel())


class _CallerGroup:
    """Callers that arrived together and have the same arguments. One task finds their permits.

    Attributes:
        until: when the last of them times out.
        arrivals: how many have joined.
    """

    def __init__(self, manager: LockManager) -> None:
        self.began = manager.clock.monotonic()
        self.until = 0.0
        self.arrivals = 0
        self.task: asyncio.Task[None] | None = None
        self._manager = manager
        self._callers: OrderedDict[asyncio.Future[Permit | None], None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._callers)

    async def wait(self, seconds: float) -> Permit | None:
        caller: asyncio.Future[Permit | None] = asyncio.get_running_loop().create_future()
        self._callers[caller] = None
        self.until = self._manager.clock.monotonic() + seconds
        self.arrivals = self.arrivals + 1
        try:
            return await caller
        except asyncio.CancelledError:
            self._callers.pop(caller, None)
            has_result = not caller.cancelled() and caller.exception() is None
            permit = caller.result() if has_result else None
            if permit is not None:
                self.hand_out(permit)
            elif not self._callers and self.task is not None:
                self.task.cancel()
            raise

    def hand_out(self, permit: Permit) -> None:
        """Gives a permit to the first caller, or releases it if all have left."""
        while self._callers:
            caller, _ = self._callers.popitem(last=False)
            if not caller.done():
                caller.set_result(permit)
                return
        self._manager.spawn(_release(permit), f"release {permit.name}")

    def keep_first(self, count: int, error: DHTError | None = None) -> None:
        """Lets the other callers time out, or fail with this error."""
        while len(self._callers) > max(count, 0):
            resolve(self._callers.popitem()[0], None, error and copy.copy(error))
        if not self._callers and self.task is not None:
            self.task.cancel()

    def end(self, error: DHTError | None) -> None:
        """Lets the remaining callers time out, or fail with this error."""
        while self._callers:
            resolve(self._callers.popitem(last=False)[0], None, error and copy.copy(error))


class PermitsByOwner(Generic[P]):
    """Tracks the permit of each open `with` block of one semaphore object, by task or thread. Python does not tell the
    object which block is ending, so a task or thread may have only one block open."""

    def __init__(self) -> None:
        self._permits: dict[object, P] = {}

    def check_has_no_permit(self, owner: object) -> None:
        if owner in self._permits:
            raise InvalidRequest(
                "a task or thread can be in only one block of a semaphore object: call semaphore() for each block"
            )

    def begin(self, owner: object, permit: P) -> None:
        self._permits[owner] = permit

    def end(self, owner: object) -> P:
        if owner in self._permits:
            return self._permits.pop(owner)
        if len(self._permits) == 1:  # A generator may end its block elsewhere.
            return self._permits.popitem()[1]
        raise InvalidRequest(
            "a block of a shared semaphore object must end in the task or thread that began it: in a generator, call "
            "semaphore() for each block"
        )


class Semaphore(Unsendable):
    """A distributed semaphore, returned by `client.semaphore`. Each `async with` block holds one `Permit`, and any
    number of tasks may share the object.

    A generator needs an object of its own.

    Attributes:
        name: the semaphore's name.
        n: how many permits it has.
    """

    _instead = "a semaphore cannot be copied or sent to another process: call semaphore() on a client in that process"

    def __init__(
        self, client: KeyValueClient, manager: LockManager, name: str, n: int, lease_ms: int, timeout: float | None
    ) -> None:
        self.name = name
        self.n = n
        self._client = client
        self._manager = manager
        self._lease_ms = lease_ms
        self._timeout = timeout
        self._slots = SlotRecords(client, manager.core, name, n)
        self._blocks = PermitsByOwner[Permit]()
        self._surveyor = Surveyor(manager.core, self._slots, n)
        self._waiter_lock_name = f"{name}:gate"

    def __repr__(self) -> str:
        return f"<Semaphore {self.name!r} of {self.n}>"

    async def acquire(self) -> Permit:
        """Waits for a permit. Release it with `release`, or use it as a context manager.

        Raises LockHeld after the semaphore's timeout, and InvalidRequest if a holder has another `n`.
        """
        if (permit := await self._acquire(math.inf if self._timeout is None else self._timeout)) is None:
            raise LockHeld(f"all {self.n} permits of the semaphore {self.name!r} were held for {self._timeout:g} s")
        return permit

    async def try_acquire(self) -> Permit | None:
        """Returns a permit, or None if all are held or promised to earlier waiters. Raises Unavailable, and
        InvalidRequest if a holder has another `n`."""
        return await self._acquire(0)

    async def __aenter__(self) -> Permit:
        task = asyncio.current_task()
        self._blocks.check_has_no_permit(task)
        acquired = await self.acquire()
        permit = await acquired.__aenter__()
        self._blocks.begin(task, permit)
        return permit

    async def __aexit__(self, kind: type[BaseException] | None, error: BaseException | None, trace: object) -> None:
        await self._blocks.end(asyncio.current_task()).__aexit__(kind, error, trace)

    async def _acquire(self, seconds: float) -> Permit | None:
        manager = self._manager
        key = (self.name, self.n, self._lease_ms, seconds)
        manager.core.live()
        group = manager.caller_groups.get(key)
        if not group or manager.clock.monotonic() > group.began + TOGETHER_S:
            group = manager.caller_groups[key] = _CallerGroup(manager)
            group.task = manager.spawn(self._serve(group), f"acquire {self.name}", is_release=False)
            group.task.add_done_callback(lambda _: group.end(ClientClosed("the client is closed")))
        return await group.wait(seconds)

    async def _serve(self, group: _CallerGroup) -> None:
        try:
            with contextlib.suppress(Unavailable, TimeoutError):  # The wait below retries.
                async with asyncio.timeout(max(POLL_S, self._slow_s())):
                    await self._try_as_newcomer(group)
            if group:
                await self._queue(group, may_pass=self.n > LOW_SLOTS)
        except DHTError as error:
            group.end(error)
        group.end(None)

    def _slow_s(self) -> float:
        """Returns enough time for several writes, however slow the nodes are."""
        return 8 * self._manager.core.live().cluster.step_s

    async def _try_as_newcomer(self, group: _CallerGroup) -> None:
        """Gives a group free slots, unless others are waiting."""
        if self.n <= LOW_SLOTS:
            await self._try_slots(group, has_turn=False)
            return
        # Reading all slots of a large semaphore is expensive, so the waiter lock comes first.
        entry, is_busy = await self._slots.read_with_probes(lock_key(self._waiter_lock_name).decode())
        if await has_waiters(self._manager, entry):
            await self._check_size(await self._survey(0, may_sample=is_busy))
        else:
            await self._try_slots(group, has_turn=False, first=await self._survey(len(group), may_sample=is_busy))

    async def _queue(self, group: _CallerGroup, *, may_pass: bool) -> None:
        """Waits for the group's turn, and then for its slots."""
        manager = self._manager
        slow_s = self._slow_s()
        lease_ms = min(self._lease_ms, max(WAITER_LOCK_LEASE_MS, int(1000 * slow_s)))
        lock = WaiterLock(manager, self._waiter_lock_name, lease_ms, slow_s, self._surveyor, group)
        if await lock.wait_for_turn(may_pass=may_pass):
            try:
                await self._await_slots(group, math.inf)
            finally:
                manager.spawn(_release(lock), f"release {lock.name}")
        elif lock.passed is not None:
            sample = lock.passed if lock.passed.has_witnesses() else None
            await self._await_slots(group, manager.clock.monotonic() + AFTER_PASSING_S, sample)
            if group:  # Later waiters got the slots.
                await self._queue(group, may_pass=False)

    async def _await_slots(self, group: _CallerGroup, until: float, survey: Survey | None = None) -> None:
        """Gives a group slots as they become free, until it times out or `until`. It starts with those of `survey`."""
        clock = self._manager.clock
        freed = asyncio.Event()
        watching: list[asyncio.Task[None]] = []
        try:
            while True:
                freed.clear()
                arrivals = group.arrivals
                first = survey
                survey = None
                try:
                    await self._try_slots(group, has_turn=True, first=first, until=until)
                except DHTError as error:
                    if not is_transient(error) or clock.monotonic() >= group.until:
                        raise
                    await pause(self._lease_ms)
                    continue
                if group.arrivals != arrivals:  # A newcomer may have seen a release that the last look has missed.
                    continue
                if not group:
                    return
                left_s = min(group.until, until) - clock.monotonic()
                if left_s <= 0:
                    return
                watching = watching or [asyncio.create_task(self._watch(key, freed)) for key in self._watched_keys()]
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(left_s, POLL_S, self._lease_ms / 4000)):
                        await freed.wait()
        finally:
            for task in watching:
                task.cancel()

    async def _survey(self, wanted: int, *, may_sample: bool) -> Survey:
        """Reads all slots, unless a sample has witnesses and `wanted` candidates."""
        sample = await self._surveyor.sample(wanted) if may_sample else None
        return sample if sample is not None and sample.has_witnesses() else await self._surveyor.all_slots()

    async def _try_slots(
        self, group: _CallerGroup, *, has_turn: bool, first: Survey | None = None, until: float = math.inf
    ) -> None:
        """Gives a group the slots that are free, or whose holders are dead. Unless it has the turn, it gets none while
        others are waiting.

        Args:
            first: a survey that was made when nobody was ahead of the group.
            until: when to stop competing for slots.
        """
        lost: set[int] = set()
        may_sample = False
        while group and self._manager.clock.monotonic() < until:
            survey = first or await self._survey(len(group), may_sample=may_sample)
            await self._check_size(survey)
            slots = [slot for slot in survey.candidates() if slot not in lost]
            if not (slots or survey.is_sample):
                if error := survey.error():
                    raise error
                return
            if not (first or has_turn or await self._has_no_waiters()):
                return

            first = None
            may_sample = bool(slots) and survey.has_witnesses()
            if lost and not survey.is_sample:  # High slots make every read longer.
                del slots[(CONTENDED_CHOICES + len(group)) * len(lost) :]
            if lost or survey.is_sample:  # Other clients are choosing from the same slots.
                self._manager.core.rng.shuffle(slots)
            lost |= await self._take_slots(slots[: len(group)], group, survey)

    async def _take_slots(self, slots: list[int], group: _CallerGroup, survey: Survey) -> set[int]:
        """Gives a group these slots, and returns those that it did not get. Callers that disagree on `n` may take slots
        at the same moment, so each looks at the holders again before it keeps its own."""
        permits: dict[int, Permit] = {}
        look_again = self._surveyor.low_slots if survey.has_witnesses() else self._surveyor.all_slots

        async def take(slot: int) -> None:
            if (permit := await self._try_slot(slot)) is not None:
                permits[slot] = permit

        try:
            await self._slots.cover(max([*slots, self._surveyor.highest_held]))
            await all_of(map(take, slots))
            lost = {*slots} - {*permits}
            if permits and (await look_again()).is_unanimous():
                for slot in sorted(permits):
                    group.hand_out(permits.pop(slot))
            return lost | {*permits}
        finally:
            for permit in permits.values():
                self._manager.spawn(_release(permit), f"release {permit.name}")

    async def _has_no_waiters(self) -> bool:
        key = lock_key(self._waiter_lock_name).decode()
        return not await has_waiters(self._manager, await self._manager.core.read_entry(key, Consistency.QUORUM, None))

    async def _check_size(self, survey: Survey) -> None:
        """Raises InvalidRequest if a live holder uses a different `n`, so `n` can change only while no permit is
        held."""
        for slot, holder in survey.holders.items():
            if holder.size == self.n:
                continue
            permit = await self._try_slot(slot) if holder.is_overdue else None
            if permit is not None:
                await permit.release()
                continue
            # Another caller may have replaced the dead holder first.
            current = (await self._surveyor.all_slots()).holders.get(slot)
            if current is not None and current.size != self.n:
                raise InvalidRequest(
                    f"the semaphore {self.name!r} is held with n={current.size}, and all its users must agree; "
                    f"got n={self.n}"
                )

    async def _try_slot(self, slot: int) -> Permit | None:
        permit = Permit(self._manager, self.name, self._lease_ms, slot, self.n)
        if not await permit._acquire(wait=False):  # noqa: SLF001  # Its class is in this module.
            return None
        covering = self._manager.spawn(self._slots.keep_covered(slot), f"cover {permit.name}", is_release=False)
        permit._own(covering)  # noqa: SLF001  # Its class is in this module.
        return permit

    def _watched_keys(self) -> list[str | None]:
        """Returns the slots' keys, or None for their prefix if a watch at every node is cheaper."""
        cluster = self._manager.core.live().cluster
        if self.n * cluster.replica_count >= len(cluster.nodes):
            return [None]
        return [f"{self._slots.prefix}{slot}" for slot in range(self.n)]

    async def _watch(self, key: str | None, freed: asyncio.Event) -> None:
        with contextlib.suppress(DHTError):  # Polling covers for it.
            async with self._client.watch(key) if key else self._client.watch(prefix=self._slots.prefix) as watch:
                async for event in watch:
                    if not holder_of(event.value):
                        freed.set()


async def _release(lock: Lock) -> None:
    with contextlib.suppress(DHTError):  # Its lease expires.
        await lock.release()


class SemaphoreCalls(CallGroup):
    """The semaphore method of `DHTClient`."""

    _locks: LockManager

    def semaphore(self, name: str, n: int, *, ttl: float | timedelta = 10.0, timeout: float | None = None) -> Semaphore:
        """Returns a distributed semaphore, which lets at most `n` holders into an `async with` statement at a time.

        Waiters are served in FIFO order, and together if several permits are free. Each holder gets a permit, which is
        a lock with a lease and a fencing token, and behaves like one if it is lost (docs/locks.md).

        Callers of one client that arrive within 10 ms of each other may be served in any order. With more than 16
        permits, waiters take their permits concurrently while at least eight more are free, so a later waiter may get
        its permit first. A waiter that keeps losing such races for a second goes to the back of the queue, but only
        once.

        A call fails within about half a second of its timeout if the holders and the earlier waiters account for all
        permits. Otherwise a permit is coming, so the call waits for it even with `timeout=0`, unless the queue makes no
        progress for 10 s or for twice the `ttl`.

        A caller gets InvalidRequest if a holder has another `n`, although that check can miss a holder (L7). A role
        needs the right to take the locks that start with the semaphore's name and a colon.

        Args:
            n: the number of permits. All users must pass the same number. It can change while no permit is held.
            ttl: the lease, in seconds. If a holder crashes, its permit becomes free this long after its last renewal.
            timeout: how long to wait for a permit, in seconds. None waits forever.

        Raises InvalidKey, InvalidTTL, InvalidRequest. The block raises the same errors as a lock's block.
        """
        if not isinstance(name, str) or not name:
            raise InvalidKey(f"a semaphore's name must be a non-empty str; got {name!r:.40}")
        count = whole_number(n)
        if count is None or not 1 <= count <= SLOTS_MAX:
            raise InvalidRequest(f"n must be between 1 and {SLOTS_MAX}; got {n!r:.40}")
        lock_key(f"{name}:slot:{count}")
        client = cast(KeyValueClient, self)
        return Semaphore(client, self._locks, name, count, lease_ms_of(ttl), lock_timeout_of(timeout))
