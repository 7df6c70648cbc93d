"""FIFO wait queues for locks, kept at the key's coordinator. Each release wakes the first waiter.

Correctness does not depend on the queue: a woken waiter still acquires the lock with a conditional write, and a waiter
that is never woken polls when its wait times out. The queue works because all clients send a key's operations to the
same node.

A waiter keeps its position while it checks the lock, so it is still first if another process got there before it. If a
woken waiter does nothing, the next waiter is woken.

One field does affect safety: `known_ms`, the time for which this node has known the exact version of the lock record
that a client saw. Its clock keeps running during suspend. No node knows a version before it is written, the holder
counts its lease from before that write, and each chosen version identifies one write. The record is therefore at least
that old, and a waiter may count the lease from then. This lets processes that try only once take over from a dead
holder.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from typing import NamedTuple

import structlog

from agi.core.dht.coordinator.requests import ReplyTo
from agi.core.dht.errors import DHTError, InvalidRequest, Overloaded
from agi.core.dht.protocol.consensus import state_of
from agi.core.dht.protocol.locks import HOLDER_BYTES_MAX, unpack_lock
from agi.core.dht.protocol.messages import LockWait, LockWaitReply
from agi.core.dht.protocol.timers import TimerWheel
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.sessions import deliver
from agi.core.dht.types import KEY_BYTES_MAX, LOCK_PREFIX

_log = structlog.get_logger("agi.core.dht.coordinator.locks")

PLACES_MAX = 16_384
"""Maximum number of waiters across all lock queues of one node."""
WAIT_MS_MAX = 60_000
WAKE_S = 0.5
"""How long a woken waiter has to acquire a free lock before the next waiter is woken too."""
PLACE_S = 3.0
"""How long a waiter keeps its position in a lock's queue between two wait requests, while it tries to acquire the
lock."""
KNOWN_MAX = 4096
"""Maximum number of locks for which this node remembers the version and when it first saw it."""


class _KnownVersion(NamedTuple):
    """A lock record's version and when this node first saw it, by `Clock.boottime`. `chosen` is true if this node wrote
    it through consensus, and false if a client only reported it."""

    version: int
    since: float
    chosen: bool


class _LockWaiter:
    """A client's entry in a lock's wait queue. `reply` answers its current wait request, and is None between requests.
    `serial` identifies its current timer, so that older timers are ignored."""

    __slots__ = ("id", "reply", "serial")

    def __init__(self) -> None:
        self.id = 0
        self.reply: ReplyTo | None = None
        self.serial = 0


class _LockQueue:
    """The wait queue of one key. `free_at` is the version at which the lock is free, or 0 if it is held or unknown.
    `serial` identifies the timer that wakes the next waiter."""

    __slots__ = ("free_at", "places", "serial")

    def __init__(self) -> None:
        self.places: dict[str, _LockWaiter] = {}
        self.free_at = 0
        self.serial = 0


class LockWaitQueues:
    """All lock wait queues of one node.

    Args:
        known: returns a key's last chosen record, if it is cached.
    """

    def __init__(self, clock: Clock, known: Callable[[bytes], bytes | None], *_: object) -> None:
        self._clock = clock
        self._known = known
        self._since: OrderedDict[bytes, _KnownVersion] = OrderedDict()
        self._lines: dict[bytes, _LockQueue] = {}
        self._places = 0
        self._serial = 0
        self._wheel: TimerWheel[tuple[bytes, str, int]] = TimerWheel(clock.monotonic())

    @property
    def places(self) -> int:
        return self._places

    def waiting(self) -> dict[bytes, list[str]]:
        """Returns the waiters for each key, in queue order."""
        return {key: list(line.places) for key, line in self._lines.items() if line.places}

    def start(self, request: LockWait, reply: ReplyTo) -> None:
        """Enqueues a waiter. `reply` gets one LockWaitReply: when the waiter is woken, when it times out, or
        immediately if the key has changed and the lock is not being handed to an earlier waiter."""
        error: DHTError | None = None
        if not 1 <= len(request.key) <= KEY_BYTES_MAX or not 1 <= len(request.waiter.encode()) <= HOLDER_BYTES_MAX:
            error = InvalidRequest("a lock wait request must have a valid key and waiter name")
        only_asks = request.timeout_ms <= 0
        line = self._lines.get(request.key)
        place = None if line is None else line.places.get(request.waiter)
        if not only_asks and place is None and self._places >= PLACES_MAX:
            error = Overloaded(f"{PLACES_MAX} clients are already waiting for locks at this node")
        if error is not None:
            reply(LockWaitReply(request.id, error=error.to_wire()))
            return
        known_ms = self._known_ms(request.key, request.version)
        if only_asks:
            reply(LockWaitReply(request.id, known_ms=known_ms))
            return
        if line is None:
            line = self._lines[request.key] = _LockQueue()
        if place is None:
            place = line.places[request.waiter] = _LockWaiter()
            self._places += 1
        place.id, place.reply = request.id, reply
        version, free = self._state(request.key)
        first = next(iter(line.places.values())) is place
        if version > request.version and not (free and not first and line.serial):
            self._answer(request.key, request.waiter, place, version, free=free)
            return
        timeout_ms = min(max(1, request.timeout_ms), WAIT_MS_MAX)
        place.serial = self._timer(request.key, request.waiter, timeout_ms / 1000)

    def out_of_turn(self, op: object) -> None:
        """Acquisitions are not ordered here."""

    def chose(self, key: bytes, record: bytes) -> None:
        """Updates a lock's wait queue after consensus has committed a new value for its key. Wakes the first waiter if
        the lock is now free."""
        line = self._lines.get(key)
        is_lock = key.startswith(LOCK_PREFIX)
        if line is None and not is_lock:
            return
        version, holder = _holder(record)
        known = self._since.get(key)
        if is_lock and (known is None or known.version != version or not known.chosen):
            self._remember(key, version, chosen=True)
        if line is None:
            return
        line.serial = 0
        if holder:
            line.free_at = 0
            self._leave(key, holder)
        else:
            line.free_at = version
            self._wake(key, line)

    def advance(self, now: float) -> None:
        """Replies to waiters that have timed out."""
        for key, waiter, serial in self._wheel.advance(now):
            line = self._lines.get(key)
            if line is None:
                continue
            if not waiter:
                if line.serial == serial:
                    self._wake(key, line)
                continue
            place = line.places.get(waiter)
            if place is None or place.serial != serial:
                continue
            if place.reply is None:
                self._leave(key, waiter)
            else:
                self._answer(key, waiter, place, 0, free=False)

    def sleep(self, until: float, wake: Callable[[], object]) -> float:
        return self._wheel.sleep(until, wake)

    def dismiss_all(self) -> None:
        """Releases all waiters to poll on their own, because this node is stopping or the keys' coordinator may
        change."""
        self._since.clear()
        for key, line in list(self._lines.items()):
            for waiter, place in list(line.places.items()):
                if place.reply is not None:
                    self._answer(key, waiter, place, 0, free=False)
                self._leave(key, waiter)

    # --- internals

    def _known_ms(self, key: bytes, version: int) -> int:
        """Returns for how many milliseconds this node has known this version of a lock record, and starts counting if
        the version is new. A waiter uses that age to tell that a dead holder's lease has expired, even at a node that
        did not write the version.

        The version comes from the client, but the time counts only from now, so its age is never overestimated. A
        forged version gains nothing: it counts only for clients that see that exact version, and any version written
        here replaces it. A client that could guess another node's next version could just as well delete the lock.
        """
        known = self._since.get(key)
        if known is not None and known.version == version:
            self._since.move_to_end(key)
            return max(0, int((self._clock.boottime() - known.since) * 1000))
        if key.startswith(LOCK_PREFIX) and version > (0 if known is None else known.version):
            self._remember(key, version, chosen=False)
        return 0

    def _remember(self, key: bytes, version: int, *, chosen: bool) -> None:
        self._since.pop(key, None)
        self._since[key] = _KnownVersion(version, self._clock.boottime(), chosen)
        if len(self._since) > KNOWN_MAX:
            self._since.popitem(last=False)

    def _state(self, key: bytes) -> tuple[int, bool]:
        """Returns the lock's last version known to this node (0 if none), and whether the lock is free at that
        version."""
        record = self._known(key)
        if record is None:
            return 0, False
        version, holder = _holder(record)
        return version, not holder

    def _wake(self, key: bytes, line: _LockQueue) -> None:
        """Wakes the first waiter that has an open request and is reachable."""
        for waiter, place in list(line.places.items()):
            if place.reply is not None and self._answer(key, waiter, place, line.free_at, free=True):
                line.serial = self._timer(key, "", WAKE_S)
                return
        line.serial = 0

    def _answer(self, key: bytes, waiter: str, place: _LockWaiter, version: int, *, free: bool) -> bool:
        """Replies to a waiter and keeps its position for PLACE_S. Returns whether the reply could be sent."""
        reply, place.reply = place.reply, None
        assert reply is not None
        if not deliver(reply, LockWaitReply(place.id, version, None, free)):
            self._leave(key, waiter)
            return False
        place.serial = self._timer(key, waiter, PLACE_S)
        return True

    def _leave(self, key: bytes, waiter: str) -> None:
        line = self._lines.get(key)
        if line is not None and line.places.pop(waiter, None) is not None:
            self._places -= 1
            if not line.places:
                del self._lines[key]

    def _timer(self, key: bytes, waiter: str, delay_s: float) -> int:
        self._serial += 1
        self._wheel.add(self._clock.monotonic() + delay_s, (key, waiter, self._serial))
        return self._serial


def _holder(record: bytes) -> tuple[int, str]:
    """Returns a lock record's version and holder. The holder is empty if the lock is free or the record is not a
    lock."""
    try:
        state = state_of(record)
        return state.version, "" if state.value is None else unpack_lock(state.value).holder
    except DHTError:
        return 0, ""
