"""Rate limits that all processes share (U1 to U6 in design/protocol.md).

A reservation is one operation on the limit's register (protocol/registers/rate_limits.py), whose result is the time to
sleep. A client reserves only a short time ahead, and its other callers wait in a queue (`_Line`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Generator
from typing import Any, NamedTuple, Self
from weakref import WeakValueDictionary

from agi.core.dht.client.api.base import CallGroup
from agi.core.dht.client.api.features import require
from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.core.operations import new_op
from agi.core.dht.errors import DHTError, InvalidKey, InvalidRequest, RateLimited, Reason, Unavailable, reason_of
from agi.core.dht.protocol.features import RATE_LIMITS
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.hlc import physical_ms
from agi.core.dht.protocol.registers.consensus import RATE_LIMIT
from agi.core.dht.protocol.registers.rate_limits import (
    AMOUNT_MAX,
    PREFIX,
    RATE_MIN,
    US_PER_S,
    WAIT_US_MAX,
    Command,
    Correct,
    Pause,
    Reserve,
    bucket_of,
    encode,
)
from agi.core.dht.protocol.wire.messages import OpResult
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.types import encode_key, real_number

_log = logging.getLogger(__name__)

AHEAD_S = 1.0
"""A reservation is distant until this long before it is due. A client makes no further one while its distant
reservations add up to this many seconds of the rate (U5)."""
WAIT_S_MAX = WAIT_US_MAX / US_PER_S
USED_ONCE = "a reservation can be used only once: call reserve() again"


class _Slot(NamedTuple):
    """A granted reservation. Its time is on the client's monotonic clock."""

    due_at: float
    amount: float
    needs_check: bool
    """Whether its caller must look for a later pause (U3)."""


class _Line:
    """The callers of one client that wait for one limit.

    Attributes:
        last_due_at: when the client's latest reservation is due.
    """

    def __init__(self) -> None:
        self.last_due_at = -math.inf
        self._first = asyncio.Lock()
        self._has_room = asyncio.Event()
        self._closed = asyncio.Event()
        self._distant_us = 0
        self._waiting = 0
        self._abandoned: list[_Slot] = []

    async def enter(self, cost_us: int, timeout_s: float) -> int:
        """Waits, in order of arrival, until the client may make another reservation. Returns the cost to pass to
        `leave`. Raises TimeoutError."""
        if self._waiting or self._is_full():
            self._waiting += 1
            try:
                async with asyncio.timeout(timeout_s), self._first:
                    while self._is_full():
                        self._has_room.clear()
                        await self._has_room.wait()
            finally:
                self._waiting -= 1
        self._distant_us += cost_us
        return cost_us

    def _is_full(self) -> bool:
        return self._distant_us >= AHEAD_S * US_PER_S

    def leave(self, cost_us: int) -> None:
        self._distant_us -= cost_us
        self._has_room.set()

    async def sleep(self, seconds: float) -> None:
        """Ends early if the client is closed."""
        if seconds > 0:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(seconds):
                    await self._closed.wait()

    def close(self) -> None:
        self._closed.set()

    def abandon(self, slot: _Slot, now: float) -> None:
        """Keeps a cancelled caller's slot until it is due, or else callers that keep giving up would book the limit
        ever further ahead."""
        slot = slot._replace(needs_check=True)  # Its next caller may come after a pause.
        self._abandoned.append(slot)
        asyncio.get_running_loop().call_later(slot.due_at - now, self._forget, slot)

    def adopt(self, amount: float, now: float, deadline: float) -> _Slot | None:
        """Takes the earliest abandoned slot that suits a caller, if there is one."""
        if not self._abandoned:
            return None
        suitable = (slot for slot in self._abandoned if amount <= slot.amount and now <= slot.due_at <= deadline)
        if (slot := min(suitable, default=None)) is not None:
            self._forget(slot)
        return slot

    def drop_abandoned(self) -> None:
        self._abandoned.clear()

    def _forget(self, slot: _Slot) -> None:
        with contextlib.suppress(ValueError):
            self._abandoned.remove(slot)


class Lines:
    """A client's lines, by the name of the limit. A line exists only while it is in use."""

    def __init__(self) -> None:
        self._lines: WeakValueDictionary[str, _Line] = WeakValueDictionary()

    def of(self, name: str) -> _Line:
        if (line := self._lines.get(name)) is None:
            line = self._lines[name] = _Line()
        return line

    def close(self) -> None:
        for line in self._lines.values():
            line.close()


class Reservation(Unsendable):
    """A share of a rate limit, returned by `RateLimit.reserve`. Use it once, with `async with` or `await`."""

    _instead = "a reservation cannot be copied or sent to another process: reserve there"

    def __init__(self, limit: RateLimit, amount: float, timeout_s: float) -> None:
        self._limit = limit
        self._amount = self._charged = amount
        self._timeout_s = timeout_s
        self._is_requested = False
        self._is_granted = False

    @property
    def amount(self) -> float:
        """The reserved amount. Set it to the real one, and the end of the block returns or charges the difference,
        also if the block raises. If that fails, a warning is logged, so that the block's result is not lost."""
        return self._amount

    @amount.setter
    def amount(self, amount: float) -> None:
        self._amount = _checked("amount", amount, 0, AMOUNT_MAX)

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._is_granted:
            if self._is_requested:
                raise InvalidRequest(USED_ONCE)
            self._is_requested = True
            await self._limit._wait_for_turn(self._charged, self._timeout_s)
            self._is_granted = True
        return self

    async def __aexit__(self, *_: object) -> None:
        self._is_granted = False
        if difference := self._amount - self._charged:
            try:
                await self._limit._send(Correct(self._limit.per_second, difference))
            except DHTError as error:
                _log.warning("the rate limit %r may lack a correction of %+g: %s", self._limit.name, difference, error)


class RateLimit(Unsendable):
    """A rate limit that all processes share, returned by `DHTClient.rate_limit`.

    Attributes:
        name: the limit's name.
        per_second: its rate.
        burst: the most that passes at once.
    """

    _instead = "a rate limit cannot be copied or sent to another process: call rate_limit() there"

    def __init__(self, core: ClientCore, lines: Lines, name: str, per_second: float, burst: float) -> None:
        self.name = name
        self.per_second = per_second
        self.burst = burst
        self._core = core
        self._lines = lines

    def __repr__(self) -> str:
        return f"<RateLimit {self.name!r} per_second={self.per_second:g} burst={self.burst:g}>"

    def reserve(self, amount: float = 1, *, timeout: float | None = None) -> Reservation:
        """Waits until `amount` fits within the limit. Use it with `async with` to correct the amount afterwards.

        Reservations become due in the order in which they are made. A client makes them in the order of its calls, but
        only a few seconds' worth at a time, so busy processes take turns. If the call is cancelled, its reservation
        goes to the client's next caller, or is lost.

        Args:
            timeout: the longest wait for a turn, in seconds. 0 never waits, and None waits for as long as it takes.
                The request to the cluster has the client's default timeout.

        Raises RateLimited as soon as the wait is known to exceed `timeout`, and InvalidRequest if `amount` exceeds the
        burst. Also raises Unavailable, and OutcomeUnknown, after which the amount may be spent.
        """
        amount = _checked("amount", amount, 0, AMOUNT_MAX)
        if amount > self.burst:
            raise InvalidRequest(
                f"amount must be at most the burst of the rate limit {self.name!r}, which is {self.burst:g}; "
                f"got {amount:g}. Pass rate_limit() a larger `burst`"
            )
        timeout_s = WAIT_S_MAX if timeout is None else _checked("timeout", timeout, 0, WAIT_S_MAX)
        return Reservation(self, amount, timeout_s)

    async def pause(self, seconds: float, *, timeout: float | None = None) -> None:
        """Lets no caller in any process through for this long, as after an HTTP 429. It never shortens a pause.

        A caller that already waits, and would be due during the pause, reserves again. One that is due within two
        seconds may still pass.

        Raises InvalidRequest, Unavailable, OutcomeUnknown. A retry is safe.
        """
        duration_us = round(_checked("seconds", seconds, 0, WAIT_S_MAX) * US_PER_S)
        await self._send(Pause(self.per_second, duration_us), timeout)

    async def _wait_for_turn(self, amount: float, timeout_s: float) -> None:
        self._core.live()
        now = self._core.clock.monotonic
        deadline = now() + timeout_s
        line = self._lines.of(self.name)
        cost_us = 0
        # A caller skips the line if it cannot get a distant reservation, or would time out in the line. Only the
        # register knows whether the limit has room for such a caller, or how long it would have to wait.
        if timeout_s > AHEAD_S and deadline >= line.last_due_at:
            with contextlib.suppress(TimeoutError):
                cost_us = await line.enter(round(amount / self.per_second * US_PER_S), timeout_s)
        slot = None
        try:
            while slot is None:
                slot = line.adopt(amount, now(), deadline) or await self._book(amount, deadline)
                line.last_due_at = max(line.last_due_at, slot.due_at)
                await line.sleep(slot.due_at - AHEAD_S - now())
                if slot.needs_check and await self._is_paused_at(slot):
                    line.drop_abandoned()
                    slot = None
            line.leave(cost_us)
            cost_us = 0
            await line.sleep(slot.due_at - now())
        except asyncio.CancelledError:
            if slot is not None:
                line.abandon(slot, now())
            raise
        finally:
            line.leave(cost_us)
        self._core.live()

    async def _book(self, amount: float, deadline: float) -> _Slot:
        core = self._core
        sent_at = core.clock.monotonic()
        timeout_us = min(round(max(0.0, deadline - sent_at) * US_PER_S), WAIT_US_MAX)
        result = await self._send(Reserve(self.per_second, self.burst, amount, timeout_us))
        wait_s = result.number / US_PER_S
        if wait_s < 0:
            raise self._refusal(-wait_s)
        made_at = self._time_of(result, sent_at) if wait_s else sent_at
        return _Slot(made_at + wait_s, amount, needs_check=wait_s > 2 * AHEAD_S)  # A near one is not worth the read.

    def _time_of(self, result: OpResult, sent_at: float) -> float:
        """Estimates when the coordinator applied an operation, because a failover delays the reply (U6)."""
        age_s = (self._core.time.version_ms() - physical_ms(result.version)) / 1000
        return max(sent_at, self._core.clock.monotonic() - max(0.0, age_s))

    async def _is_paused_at(self, slot: _Slot) -> bool:
        """Whether a later pause covers a slot. An outage does not delay the slot."""
        core = self._core
        try:
            (record,) = await core.read_quorum_many([(PREFIX + self.name).encode()], AHEAD_S)
        except Unavailable:
            return False
        bucket = bucket_of(None if record is None else record[HEADER:])
        pause_s = bucket.paused_until_us / US_PER_S - core.time.expiry_ms() / 1000
        # A slot at the very end of the pause is not within it, although the two clocks may differ a little.
        return pause_s > max(0.0, slot.due_at - core.clock.monotonic()) + AHEAD_S / 10

    async def _send(self, command: Command, timeout: float | None = None) -> OpResult:
        await require(self._core, RATE_LIMITS)
        op = new_op(PREFIX + self.name, RATE_LIMIT, None)
        op.value = encode(command)
        try:
            return await self._core.execute(op, timeout)
        except DHTError as error:
            if reason_of(error) is Reason.UNKNOWN_OPERATION:  # An older node was down during the check.
                raise RATE_LIMITS.error() from None
            raise

    def _refusal(self, wait_s: float) -> RateLimited:
        error = RateLimited(f"the rate limit {self.name!r} has no room for at least {wait_s:.3f} s")
        error.retry_after = wait_s
        return error


class RateLimitCalls(CallGroup):
    """The rate limits of `DHTClient`."""

    _rate_limit_lines: Lines

    def rate_limit(
        self, name: str, *, per_second: float | None = None, per_minute: float | None = None, burst: float = 1
    ) -> RateLimit:
        """Returns the rate limit with this name, which all processes share (docs/locks.md#rate-limits).

        In any interval, the reservations that become due total at most `burst` plus the rate times its length, plus
        what corrections have returned. Each call applies its own rate and burst, so a change takes effect as processes
        adopt it. The key `rate-limit:NAME` expires once the limit is idle, and a role needs to read and write it.

        Args:
            per_second, per_minute: the rate, in any unit such as calls or tokens. Give one of them.
            burst: the most that passes at once, and so the largest reservation. It is at least 1.

        Raises InvalidKey, InvalidRequest. The limit's calls raise OlderNode until all nodes are upgraded.
        """
        return RateLimit(self._core, self._rate_limit_lines, name, *check_limit(name, per_second, per_minute, burst))


def check_limit(name: object, per_second: object, per_minute: object, burst: object) -> tuple[float, float]:
    """Validates a limit's arguments, and returns its rate per second and its burst."""
    if not isinstance(name, str) or not name:
        raise InvalidKey(f"a rate limit's name must be a non-empty str; got {name!r:.40}")
    encode_key(PREFIX + name)
    if (per_second is None) == (per_minute is None):
        raise InvalidRequest("a rate limit needs either per_second or per_minute")
    if per_minute is None:
        rate = _checked("per_second", per_second, RATE_MIN, AMOUNT_MAX)
    else:
        rate = max(RATE_MIN, _checked("per_minute", per_minute, 60 * RATE_MIN, AMOUNT_MAX) / 60)
    return rate, _checked("burst", burst, 1, AMOUNT_MAX)


def _checked(name: str, value: object, low: float, high: float) -> float:
    number = real_number(value)
    if number is None or not low <= number <= high:
        raise InvalidRequest(f"{name} must be a number from {low:g} to {high:g}; got {value!r:.40}")
    return float(number)
