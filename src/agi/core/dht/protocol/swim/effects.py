"""The clock, timers and effect list that the parts of the failure detector share.

Each event starts with `begin(now)`, which returns the list that collects its effects. Timers are kept in a heap, and
each action checks on firing whether it is still needed. Frequent timers are also cancelled, to avoid needless wake-ups.
Time during which the process was stalled is subtracted (`stalled`), so a stall never causes a timeout.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any, TypeAlias

import msgspec

from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.types import MemberStatus

ROUNDING_S = 1e-6
"""A timer counts as due this much early, to tolerate floating-point rounding errors."""


class Send(msgspec.Struct, frozen=True):
    """Tells the caller to send a failure detector message to the member `to`; it may be lost. If `via` is set, the
    message is a reply, and goes out on that connection."""

    to: str
    message: Message
    via: object = None


class StatusChange(msgspec.Struct, frozen=True):
    """Tells the caller that a member's status (alive, suspected, dead or left) has changed from `was` to `status`."""

    node: str
    status: MemberStatus
    was: MemberStatus


Effect: TypeAlias = Send | StatusChange


class Agenda:
    """The failure detector's timers, and the messages and status changes that the current event has produced. `now` is
    the caller's time minus the time for which the process was stalled."""

    def __init__(self, now: float) -> None:
        self.now = now
        self._stalled_s = 0.0
        self._out: list[Effect] = []
        self._timers: list[tuple[float, int, Callable[[Any], None], Any]] = []
        self._cancelled: set[int] = set()
        self._count = 0

    def begin(self, now: float) -> list[Effect]:
        """Starts handling one failure detector event at the time `now`. Returns the list that will collect the
        resulting messages and status changes."""
        self.now = now - self._stalled_s
        self._out = []
        return self._out

    def stalled(self, seconds: float) -> None:
        """Postpones all timers by the time for which the process was stalled, so that the stall causes no timeout."""
        self._stalled_s += seconds

    @property
    def due(self) -> float:
        """When the first timer is due, by the caller's clock."""
        return self._timers[0][0] + self._stalled_s if self._timers else math.inf

    def after(self, delay_s: float, action: Callable[[Any], None], subject: object = None) -> int:
        return self.at(self.now + delay_s, action, subject)

    def at(self, when: float, action: Callable[[Any], None], subject: object = None) -> int:
        """Schedules `action(subject)` at this time on the agenda's clock. Returns a timer id for `cancel`."""
        self._count += 1
        heappush(self._timers, (when, self._count, action, subject))
        return self._count

    def cancel(self, number: int) -> None:
        """Cancels a timer that has not come due."""
        self._cancelled.add(number)
        self._skip_cancelled()

    def _skip_cancelled(self) -> None:
        while self._timers and self._timers[0][1] in self._cancelled:
            self._cancelled.remove(heappop(self._timers)[1])

    def run(self) -> None:
        """Runs all timers that are due."""
        timers = self._timers
        while timers and self.is_due(timers[0][0]):
            _, _, action, subject = heappop(timers)
            self._skip_cancelled()
            action(subject)

    def is_due(self, when: float) -> bool:
        return when <= self.now + ROUNDING_S

    def send(self, to: str, message: Message, via: object = None) -> None:
        self._out.append(Send(to, message, via))

    def report(self, node: str, status: MemberStatus, was: MemberStatus) -> None:
        self._out.append(StatusChange(node, status, was))
