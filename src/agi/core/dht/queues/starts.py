"""The state machine that decides whether one worker may start a job (J4). It does no I/O and reads no clock:
client/queues/admission.py feeds it, and stores the tickets that it proposes.

    no place --judge: START, or ASK and a committed proposal--> a place --release--> no place
    a place  --judge: START, for the next job-----------------> the same place
    a place  --judge_delayed, after its job has had to wait---> the same place with a new start, or a refusal
"""

from __future__ import annotations

import enum
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from agi.core.dht.queues.settings import QueueLimits, needs_tickets
from agi.core.dht.queues.tickets import PREFETCH_MS, Tickets

DELAYED_AHEAD_MS = 6000
"""How far ahead a job that has waited to run alone may reserve its start. Other jobs may have started during that wait,
so it can be up to as long again. Without a reservation it could lose every race."""


class Verdict(enum.Enum):
    START = enum.auto()
    ASK = enum.auto()
    """The job may start if a write of the tickets grants it."""
    PAUSED = enum.auto()
    FULL = enum.auto()
    EARLY = enum.auto()


class Conditions(NamedTuple):
    """What a worker knows of its queue. `taken` is how many jobs each worker has by the head records."""

    limits: QueueLimits
    is_paused: bool
    tickets: Tickets
    taken: Mapping[str, int]
    now_ms: int

    @property
    def wait_ms(self) -> float:
        """The time until the rate limit lets a job be taken."""
        return self.tickets.next_start_ms(self.limits, self.now_ms) - PREFETCH_MS - self.now_ms


class Start(NamedTuple):
    """When the rate limit lets a job start, and the start before it, which is restored if no job uses this one."""

    at_ms: float
    previous_ms: float


@dataclass(slots=True, eq=False)
class Place:
    """A worker's permission to take and run one job. It has a `start` only under a rate limit."""

    start: Start | None = None


class Proposal(NamedTuple):
    """New tickets, the places that they grant, and the unused starts and dead workers that they account for."""

    tickets: Tickets
    granted: dict[Place, Start | None]
    unused: frozenset[Start]
    dead: frozenset[str]


class StartGate:
    """The places of one worker. Without limits they cost nothing, but are counted, because a limit may be set at any
    moment.

    Attributes:
        is_candidate: whether the worker waits for a place under the `running` limit.
        unused: the starts that the next proposal gives back.
        dead: the workers whose tickets it removes.
    """

    def __init__(self, worker: str) -> None:
        self.worker = worker
        self.places: set[Place] = set()
        self.is_candidate = False
        self.unused: set[Start] = set()
        self.dead: set[str] = set()

    def judge(self, known: Conditions, place: Place | None = None) -> Verdict:
        """Decides about a job that is yet to be taken. `place` is that of the job which has just ended."""
        if known.is_paused:
            return Verdict.PAUSED
        if not needs_tickets(known.limits) or (place is not None and self._may_pass_on(known)):
            return Verdict.START
        if self._free_places(known) <= 0:
            return Verdict.FULL
        return Verdict.EARLY if known.wait_ms > 0 else Verdict.ASK

    def judge_delayed(self, known: Conditions) -> Verdict:
        """Decides about a job that was taken with a place, and has since waited to run alone."""
        if known.is_paused:
            return Verdict.PAUSED
        if len(self.places) > self._room(known):
            return Verdict.FULL
        return Verdict.START if known.limits.per_second is None else Verdict.ASK

    def release(self, place: Place, *, is_used: bool) -> None:
        self.places.discard(place)
        if not is_used:
            self.return_start(place)

    def return_start(self, place: Place) -> None:
        if place.start is not None:
            self.unused.add(place.start)
            place.start = None

    def propose(self, known: Conditions, wanted: Sequence[Place]) -> Proposal:
        """Returns tickets that match this worker's places, and grant as many as possible of the `wanted` ones. A place
        that it has already needs only a start."""
        tickets = replace(known.tickets, offers=dict(known.tickets.offers))
        limits = known.limits
        now_ms = known.now_ms
        tickets.remove(self.dead)
        for start in sorted(self.unused, reverse=True):
            tickets.return_start(*start)
        for _ in range(tickets.count_of(self.worker) - len(self.places)):
            tickets.give_back(self.worker, now_ms)
        granted: dict[Place, Start | None] = {}
        free = self._free_places(known._replace(tickets=tickets))
        for place in wanted:
            is_new = place not in self.places
            previous_ms = tickets.last_start_ms
            at_ms = tickets.next_start_ms(limits, now_ms)
            if (is_new and free <= 0) or at_ms > now_ms + (PREFETCH_MS if is_new else DELAYED_AHEAD_MS):
                continue
            granted[place] = None
            free = free - is_new
            if limits.per_second is not None:
                granted[place] = Start(at_ms, previous_ms)
                tickets.last_start_ms = at_ms
        tickets.set_count(self.worker, 0 if limits.running is None else len(self.places.union(granted)))
        if granted or not self.is_candidate or limits.running is None:
            tickets.withdraw(self.worker)
        elif free <= 0:
            tickets.add_candidate(self.worker)
        return Proposal(tickets, granted, frozenset(self.unused), frozenset(self.dead))

    def commit(self, proposal: Proposal) -> None:
        """Notes that a proposal's tickets are stored."""
        self.unused -= proposal.unused
        self.dead -= proposal.dead
        for place, start in proposal.granted.items():
            place.start = start
            self.is_candidate = False
            self.places.add(place)

    def _may_pass_on(self, known: Conditions) -> bool:
        return (
            known.limits.per_second is None
            and len(self.places) <= min(known.tickets.count_of(self.worker), self._room(known))
            and known.tickets.successor_of(self.worker, known.now_ms) is None
        )

    def _room(self, known: Conditions) -> float:
        return known.tickets.room_for(self.worker, known.limits, known.taken)

    def _free_places(self, known: Conditions) -> float:
        offered = known.tickets.open_offers(known.now_ms).keys() - {self.worker}
        return self._room(known) - len(offered) - len(self.places)
