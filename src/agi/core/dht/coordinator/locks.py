"""FIFO wait queues for locks, kept at the key's coordinator.

Mutual exclusion does not depend on the queue: a waiter still acquires the lock with a conditional write, and one that
is never woken polls when its wait times out. The queue works because all clients send a key's operations to the same
node.

When a lock becomes available, the first waiter is *admitted*, and the coordinator refuses all other acquisitions. Every
WAKE_S it admits one more waiter, and finally everyone. A waiter keeps its position between its requests, until it gets
the lock or leaves.
"""

from __future__ import annotations

from collections.abc import Callable

from agi.core.dht.coordinator.lock_ages import LockAges
from agi.core.dht.coordinator.pending_ops import Answer
from agi.core.dht.coordinator.requests import ReplyTo
from agi.core.dht.errors import DHTError, InvalidRequest, Overloaded, VersionConflict
from agi.core.dht.protocol.registers.consensus import IF_ABSENT, IF_VERSION, LOOK, LOOK_NAME, PUT, State, state_of
from agi.core.dht.protocol.registers.locks import HOLDER_BYTES_MAX, LEAVE_QUEUE, holder_of, lock_record_or_none
from agi.core.dht.protocol.timers import TimerWheel
from agi.core.dht.protocol.wire.messages import LockWait, LockWaitReply, Op, OpResult
from agi.core.dht.runtime.clock import Clock
from agi.core.dht.transport.sessions import deliver
from agi.core.dht.types import KEY_BYTES_MAX, LOCK_PREFIX

PLACES_MAX = 16_384
"""Maximum number of waiters across all lock queues of one node."""
WAIT_MS_MAX = 60_000
WAKE_S = 0.5
"""How long an admitted waiter has to acquire the lock before the next waiter is admitted too."""
PLACE_S = 3.0
"""How long a waiter keeps its position in a lock's queue between two wait requests, while it tries to acquire the
lock."""
LOCK_AGE_TIMEOUT_S = 2.0
"""The time allowed for the round that finds a lock's age."""


class _LockWaiter:
    """A client's entry in a lock's wait queue. `reply` answers its current wait request, and is None between requests.
    `serial` identifies its current timer, so that older timers are ignored."""

    __slots__ = ("admitted", "id", "reply", "serial")

    def __init__(self) -> None:
        self.admitted = False
        self.id = 0
        self.reply: ReplyTo | None = None
        self.serial = 0

    def end_request(self, *, dismissed: bool) -> None:
        """Answers the current wait request, if any, with no lock version, as on a timeout. `dismissed` tells the client
        that the waiter itself ended the request, by leaving the queue or by sending a newer one."""
        reply = self.reply
        self.reply = None
        if reply is not None:
            deliver(reply, LockWaitReply(self.id, dismissed=dismissed))


class _LockQueue:
    """The wait queue of one key.

    Attributes:
        version: the lock's latest known version.
        free: whether the lock has no holder at that version.
        offered: whether waiters are being admitted, because the lock is free or a client found its lease expired.
        serial: identifies the timer that admits the next waiter, or is 0 if there is none.
    """

    __slots__ = ("free", "offered", "places", "serial", "version")

    def __init__(self) -> None:
        self.places: dict[str, _LockWaiter] = {}
        self.version = self.serial = 0
        self.free = self.offered = False


class LockWaitQueues:
    """All lock wait queues of one node.

    Args:
        known: returns a key's last chosen record, if it is cached.
        run: executes an operation by a deadline (coordinator/consensus.py).
    """

    def __init__(
        self,
        clock: Clock,
        known: Callable[[bytes], bytes | None],
        ages: LockAges,
        run: Callable[[Op, float, Answer], None],
    ) -> None:
        self._clock = clock
        self._known = known
        self._ages = ages
        self._run = run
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
        if request.timeout_ms == LEAVE_QUEUE:
            self._leave(request.key, request.waiter, dismissed=True)
        elif only_asks:
            self._report_age(request, reply)
        else:
            self._join(request, reply)

    def refusal_if_out_of_turn(self, op: Op) -> OpResult | None:
        """Returns a refusal if this attempt to acquire a lock would overtake a waiter, otherwise None. The refusal is a
        VersionConflict that reports the expected version. A retry passes, because its first attempt may have succeeded.
        """
        line = self._lines.get(op.key)
        if line is None or op.kind != PUT or op.retry or op.condition not in (IF_ABSENT, IF_VERSION):
            return None
        lock = lock_record_or_none(op.value)
        state = self._state(op.key)
        if lock is None or not lock.holder or lock.token or lock.holder == holder_of(state.value):
            return None  # It is a release, a renewal, or another attempt of the holder.
        if state.value is not None and op.version < state.version:
            return None  # The round reports the conflict.
        if not line.offered:
            self._admit_next(op.key, line)
        place = line.places.get(lock.holder)
        if not line.serial or (place is not None and place.admitted):
            return None
        return OpResult(op.version, error=VersionConflict("an earlier waiter is next in line for the lock").to_wire())

    def chose(self, key: bytes, record: bytes) -> None:
        """Updates a lock's wait queue after consensus has chosen a value for its key."""
        if (line := self._lines.get(key)) is not None:
            self._update(key, line, _decoded(record))

    def advance(self, now: float) -> None:
        """Fires the timers that are due: answers requests that have timed out, drops waiters that have not returned,
        and admits further waiters."""
        for key, waiter, serial in self._wheel.advance(now):
            line = self._lines.get(key)
            if line is None:
                continue
            if not waiter:
                if line.serial == serial:
                    self._admit_next(key, line)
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
        for key, line in list(self._lines.items()):
            line.offered = False
            for waiter in list(line.places):
                self._leave(key, waiter)

    # --- internals

    def _state(self, key: bytes) -> State:
        """Returns the lock's last state that this node knows, which has version 0 if there is none."""
        return _decoded(self._known(key))

    def _report_age(self, request: LockWait, reply: ReplyTo) -> None:
        """Replies with how long this node has known the lock version in the request. If that version is not cached, a
        consensus round first reads the lock, and records when this node saw it."""

        def report(_: OpResult | None = None) -> None:
            state = self._state(request.key)
            age_ms = self._ages.age_ms(state) if state.version == request.version else None
            is_wanted = request.key in self._lines or bool(holder_of(state.value))
            deliver(reply, LockWaitReply(request.id, known_ms=age_ms or 0, is_wanted=is_wanted))

        if request.key.startswith(LOCK_PREFIX) and self._state(request.key).version < request.version:
            self._run(Op(LOOK_NAME, request.key, LOOK), self._clock.monotonic() + LOCK_AGE_TIMEOUT_S, report)
        else:
            report()

    def _join(self, request: LockWait, reply: ReplyTo) -> None:
        key = request.key
        waiter = request.waiter
        line = self._lines.setdefault(key, _LockQueue())
        place = line.places.get(waiter)
        if place is None:
            place = line.places[waiter] = _LockWaiter()
            self._places += 1
        place.end_request(dismissed=True)
        place.id = request.id
        place.reply = reply
        place.serial = self._timer(key, waiter, min(request.timeout_ms, WAIT_MS_MAX) / 1000)
        if request.version <= (state := self._state(key)).version > 0:
            self._update(key, line, state)
        if line.offered and not line.serial and not place.admitted:
            self._admit_next(key, line)
        if place.reply is None:
            return
        if line.free and line.version >= request.version:
            if place.admitted:
                self._answer(key, waiter, place, line.version, free=True)
        elif line.version > request.version:
            self._answer(key, waiter, place, line.version, free=False)

    def _update(self, key: bytes, line: _LockQueue, state: State) -> None:
        """Applies a lock's new version to its wait queue. Earlier admissions are revoked, and if the lock is free, the
        first waiter is admitted."""
        if state.version == line.version:
            return
        holder = holder_of(state.value)
        line.version = state.version
        line.free = not holder
        line.offered = False
        line.serial = 0
        for place in line.places.values():
            if not place.admitted:  # Waiters are admitted from the front.
                break
            place.admitted = False
        if holder:
            self._leave(key, holder)
        else:
            self._admit_next(key, line)

    def _admit_next(self, key: bytes, line: _LockQueue) -> None:
        """Admits the first waiter that is not admitted yet and is reachable, and wakes it if it has an open request."""
        line.offered = True
        line.serial = 0
        for waiter, place in list(line.places.items()):
            if not place.admitted and (
                place.reply is None or self._answer(key, waiter, place, line.version, free=line.free)
            ):
                place.admitted, line.serial = True, self._timer(key, "", WAKE_S)
                return

    def _answer(self, key: bytes, waiter: str, place: _LockWaiter, version: int, *, free: bool) -> bool:
        """Replies to a waiter and keeps its position for PLACE_S. Returns whether the reply could be sent."""
        reply = place.reply
        place.reply = None
        assert reply is not None
        if not deliver(reply, LockWaitReply(place.id, version, None, free)):
            self._leave(key, waiter)
            return False
        place.serial = self._timer(key, waiter, PLACE_S)
        return True

    def _leave(self, key: bytes, waiter: str, *, dismissed: bool = False) -> None:
        line = self._lines.get(key)
        if line is None or (place := line.places.pop(waiter, None)) is None:
            return
        self._places -= 1
        place.end_request(dismissed=dismissed)
        if not line.places:
            del self._lines[key]
        elif place.admitted and line.offered:
            self._admit_next(key, line)

    def _timer(self, key: bytes, waiter: str, delay_s: float) -> int:
        self._serial += 1
        self._wheel.add(self._clock.monotonic() + delay_s, (key, waiter, self._serial))
        return self._serial


def _decoded(record: bytes | None) -> State:
    try:
        return state_of(record)
    except DHTError:
        return State()
