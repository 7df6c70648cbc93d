"""The FIFO line in which workers wait to take a job, when a queue has a concurrency or rate limit (J4).

A task joins the line with a ticket before it takes a job, so jobs wait in the queue, where priorities and cancellation
apply to them, and not in the workers. A ticket is valid for as long as its worker's lease is.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from typing import NamedTuple

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.queues.settings import QueueLimits
from agi.core.dht.runtime.decoders import msgpack_decoder

PREFETCH_MS = 100
"""How long before its permitted start a job may be taken, so that the time to fetch it does not lower the rate."""


class Ticket(NamedTuple):
    """A worker's place in the wait queue (the line) of a job queue with limits. `started` is set once its job has a
    start time."""

    worker: str
    number: int
    started: bool


class TicketLine(msgspec.Struct, array_like=True):
    """The tickets of all workers, oldest first.

    Attributes:
        last_start_ms: the latest start time that a job has been given under a rate limit.
        serial: increases with each write, so that a reader can tell which of two copies is newer.
    """

    tickets: list[Ticket] = []
    last_start_ms: float = 0
    serial: int = 0

    def update(self, worker: str, own: Mapping[int, bool], dead: Collection[str] = ()) -> None:
        """Replaces a worker's tickets with `own`, which maps each ticket's number to `started`, and removes the tickets
        of dead workers. Existing tickets keep their places, and new ones join at the back."""
        new, kept = dict(own), []
        for ticket in self.tickets:
            if ticket.worker == worker and ticket.number in new:
                kept.append(Ticket(worker, ticket.number, new.pop(ticket.number)))
            elif ticket.worker != worker and ticket.worker not in dead:
                kept.append(ticket)
        self.tickets = kept + [Ticket(worker, number, started) for number, started in new.items()]

    def turns_ahead(self, worker: str, number: int, limits: QueueLimits) -> int | None:
        """Returns how many tickets must leave or start before a job may be taken with this ticket, or None if the
        ticket is not in the line."""
        if (ticket := Ticket(worker, number, False)) not in self.tickets:
            return None
        ahead = self.tickets[: self.tickets.index(ticket)]
        turns = 0 if limits.running is None else len(ahead) + 1 - limits.running
        if limits.per_second is not None:
            takers = math.ceil(limits.per_second * PREFETCH_MS / 1000)
            turns = max(turns, sum(not each.started for each in ahead) + 1 - takers)
        return max(turns, 0)

    def next_take_ms(self, limits: QueueLimits) -> float:
        """Returns the earliest time at which the rate limit allows the next job to be taken."""
        return 0 if limits.per_second is None else self.last_start_ms + 1000 / limits.per_second - PREFETCH_MS

    def reserve_start(self, per_second: float, now_ms: int) -> float:
        """Reserves and returns the time at which a job may start. Starts are evenly spaced, so no burst follows an idle
        period."""
        self.last_start_ms = max(self.last_start_ms + 1000 / per_second, now_ms)
        return self.last_start_ms

    def encode(self, now_ms: int) -> bytes:
        """Advances `serial` and encodes the line. The serial is based on the time, so it keeps increasing even if the
        key is deleted."""
        self.serial = max(self.serial + 1, 1000 * now_ms)
        return msgspec.msgpack.encode(self)


_decode = msgpack_decoder(TicketLine)


def line_of(value: bytes | None) -> TicketLine:
    """Decodes a line. Raises InvalidRequest if the value is not one."""
    try:
        return TicketLine() if value is None else _decode(value)
    except UNREADABLE:
        raise InvalidRequest("the queue's tickets key contains a value that is not a line of tickets") from None
