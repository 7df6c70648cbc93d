"""Checks every short sequence of consensus rounds on one key for an operation that takes effect twice.

    python -m lab exactly-once [--fewer-rounds N]

The search is breadth-first, and runs the real `Proposal`, `apply`, `Lineage` and `SoleWriter`. It models the rest:

- Rounds run in the order of their ballots. Of three acceptors, a quorum finds
  the newest or the second newest record. A proposal reaches none, one or a majority, whose replies may be lost.
- An operation may go stale, and its client may then retry it at any node. The first attempt goes on.
- A fault is the crash of a node, which forgets its attempts and its lineage, or a proposal without an origin.
- The wall clocks are behind the key's versions, as after a write by a node whose clock is ahead. Each node then counts
  versions up from its own hybrid logical clock, so two nodes can pick the same one.

It does not model reads, transactions, timeouts, the reclaiming of a register, a change of its replicas, or a round that
starts from an outdated cached value and is refused.
"""

from __future__ import annotations

import argparse
import dataclasses
import enum
import functools
import gc
import itertools
import math
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple, TypeVar
from unittest import mock

from msgspec.structs import replace

from agi.core.dht.errors import OutcomeUnknown
from agi.core.dht.protocol.hlc import HLC, from_ms
from agi.core.dht.protocol.registers import consensus, lineage
from agi.core.dht.protocol.registers.consensus import IF_EQUALS, IF_VERSION, PUT, Done, State
from agi.core.dht.protocol.registers.exactly_once import Attempt, Base, Proposal
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.registers.sole_writer import SoleWriter
from agi.core.dht.protocol.wire.messages import Op, WireError

T = TypeVar("T")

KEY = b"k"
FIRST_VERSION = from_ms(2000)
WALL_MS = 1000
FAR_AHEAD = from_ms(1500)


def _put(name: bytes, value: bytes = b"off", **condition: object) -> Op:
    return replace(Op(name, KEY, PUT, value=value, since=FIRST_VERSION), **condition)


OPERATIONS = {
    "a": _put(b"a"),
    "b": _put(b"b"),
    "c": _put(b"c"),
    "recent": _put(b"recent", since=FIRST_VERSION + 10),
    "on": _put(b"on", b"on"),
    "if_on": _put(b"if_on", condition=IF_EQUALS, expected=b"on"),
    "if_version": _put(b"if_version", condition=IF_VERSION, version=FIRST_VERSION),
}
"""The key starts as "off", so the condition of `if_on` can fail first and hold later."""


@dataclass(frozen=True)
class Bounds:
    """The size of a search.

    Attributes:
        operations: names from OPERATIONS.
        homes: for each operation, the node of its first attempt.
        leads: for each node, by how many versions its clock is ahead of the key.
        window: the length of the key's history, in place of HISTORY_OPS.
        retries: how often each operation may be retried.
    """

    operations: tuple[str, ...]
    rounds: int
    homes: tuple[int, ...] = (0, 1)
    leads: tuple[int, ...] = (1, 0)
    window: int = 1
    is_new_key: bool = False
    faults: int = 0
    retries: int = 1


RELEASE_BOUNDS = (
    Bounds(("a", "b"), rounds=5),
    Bounds(("a", "b"), rounds=5, homes=(0, 0)),
    Bounds(("a", "b"), rounds=5, leads=(0, 0)),
    Bounds(("a", "b"), rounds=5, leads=(FAR_AHEAD, 0)),
    Bounds(("a", "b"), rounds=4, faults=1),
    Bounds(("a", "b"), rounds=4, homes=(0, 0), faults=1),
    Bounds(("a", "b"), rounds=4, retries=2),
    Bounds(("a", "b"), rounds=4, leads=(1, 0, 0)),
    Bounds(("a", "b"), rounds=4, is_new_key=True),
    Bounds(("recent", "a"), rounds=4),
    Bounds(("if_on", "on"), rounds=5),
    Bounds(("if_version", "a"), rounds=5),
    Bounds(("a", "b", "c"), rounds=4, homes=(0, 1, 0)),
    Bounds(("a", "b", "c"), rounds=2, homes=(0, 1, 0), window=2),
)


class Violation(AssertionError):
    """A rule is broken. The message has the shortest sequence of steps that does it."""


@dataclass(eq=False)
class Record:
    """A proposed value. Proposals of the same state from the same base share one, which keeps the search small.

    Attributes:
        applied: the ids of all operations that have led to it, including displaced ones.
        origin: its step of the lineage, or empty if it is a gap.
    """

    ballot: bytes
    state: State
    applied: tuple[bytes, ...] = ()
    base: Record | None = None
    origin: bytes = b""

    def ancestry(self) -> Iterator[Record]:
        record: Record | None = self
        while record is not None:
            yield record
            record = record.base

    def __str__(self) -> str:
        return f"[{b' '.join(self.applied).decode()}]"


class Queued(NamedTuple):
    """An `Attempt` in immutable form. `retry` is 0 for the first attempt of the operation with the index `op`."""

    op: int
    retry: int = 0
    stale_after: float = math.inf
    first_sent_version: int = 0
    newest_seen: Done | None = None


class Node(NamedTuple):
    attempts: tuple[Queued, ...]
    last_version: int
    sole_writer: tuple[tuple[bytes, ...], float] = ((), 0.0)
    forgotten: frozenset[Record] = frozenset()


class Call(enum.Enum):
    """What a client knows about its operation."""

    FRESH = "may not be retried yet"
    OPEN = "may be retried"
    ACKNOWLEDGED = "acknowledged"
    REFUSED = "refused"


class World(NamedTuple):
    """`newest` and `second` are on the two acceptors with the highest ballots. Once they are the same, it is chosen."""

    newest: Record
    second: Record
    nodes: tuple[Node, ...]
    calls: tuple[Call, ...]
    retries: tuple[int, ...]
    faults: int = 0
    now: int = 1


class Round(NamedTuple):
    """A computed proposal: its record, the same as a gap, and its proposer with only the attempts of the round."""

    record: Record
    gap: Record
    proposer: Node
    errors: tuple[WireError | None, ...]


class NextRound(NamedTuple):
    """A round at the node `place`, whose other attempts are `waiting`. `calls` is what the clients know if they get
    their results, and `step` describes the round."""

    place: int
    round: Round
    waiting: tuple[Queued, ...]
    retries: tuple[int, ...]
    calls: tuple[Call, ...]
    step: tuple[object, ...]


@dataclass
class Report:
    """`unknown` counts the chosen rounds in which the attempt that a client waits for ends with OutcomeUnknown."""

    states: int = 0
    proposals: int = 0
    unknown: int = 0
    endings: set[Call] = field(default_factory=set)


def _with(items: tuple[T, ...], index: int, item: T) -> tuple[T, ...]:
    return (*items[:index], item, *items[index + 1 :])


def _in_order(attempts: tuple[Queued, ...]) -> tuple[Queued, ...]:
    return tuple(sorted(attempts, key=lambda attempt: (attempt.op, attempt.retry)))


class Search:
    def __init__(self, bounds: Bounds) -> None:
        self._bounds = bounds
        self._ops = [OPERATIONS[name] for name in bounds.operations]
        self._records: dict[tuple[Record, State, bool], Record] = {}
        self._came_from: dict[World, tuple[World, tuple[object, ...]] | None] = {}
        self._propose = functools.cache(self._compute_proposal)
        self._report = Report()

    def run(self) -> Report:
        """Raises Violation."""
        window = self._bounds.window
        with mock.patch.object(consensus, "HISTORY_OPS", window), mock.patch.object(lineage, "HISTORY_OPS", window):
            first = self._first_world()
            self._came_from[first] = None
            level = self._with_events(first)
            for _ in range(self._bounds.rounds - 1):
                level = self._after_one_round(list(level))
            for world in level:  # The last level is generated as it is checked, so a violation ends the search early.
                self._checked_rounds(world)
        self._report.states = len(self._came_from)
        self._report.proposals = self._propose.cache_info().currsize
        return self._report

    def _after_one_round(self, level: list[World]) -> Iterator[World]:
        for world in level:
            for after in self._unseen(world, self._rounds(world)):
                yield from self._with_events(after)

    def _with_events(self, world: World) -> Iterator[World]:
        """Yields a world, and the new ones that follow from it without a round."""
        yield world
        for after in self._unseen(world, self._events(world)):
            yield from self._with_events(after)

    def _first_world(self) -> World:
        bounds = self._bounds
        history = tuple(Done(b"old %d" % age, FIRST_VERSION - age, 0) for age in reversed(range(bounds.window)))
        state = State() if bounds.is_new_key else State(FIRST_VERSION, b"off", done=history)
        record = Record(consensus.ballot(1, 0), state)
        nodes = tuple(
            Node(tuple(Queued(op) for op, home in enumerate(bounds.homes) if home == place), FIRST_VERSION + lead)
            for place, lead in enumerate(bounds.leads)
        )
        # An operation that is conditional on a version fails over before it is stale.
        calls = tuple(Call.OPEN if op.condition == IF_VERSION else Call.FRESH for op in self._ops)
        return World(record, record, nodes, calls, (0,) * len(self._ops))

    def _unseen(self, world: World, steps: Iterator[tuple[World, tuple[object, ...]]]) -> Iterator[World]:
        for after, step in steps:
            if after not in self._came_from:
                self._came_from[after] = world, step
                yield after

    # --- between rounds

    def _events(self, world: World) -> Iterator[tuple[World, tuple[object, ...]]]:
        for op, call in enumerate(world.calls):
            if call is Call.FRESH:
                yield self._gone_stale(world, op), (self._bounds.operations[op], "goes stale")
        if world.faults < self._bounds.faults:
            for place, node in enumerate(world.nodes):
                forgotten = frozenset([*world.newest.ancestry(), *world.second.ancestry()])
                nodes = _with(world.nodes, place, Node((), node.last_version, forgotten=forgotten))
                yield world._replace(nodes=nodes, faults=world.faults + 1), ("node", place, "crashes")

    @staticmethod
    def _gone_stale(world: World, op: int) -> World:
        def aged(attempt: Queued) -> Queued:
            return attempt._replace(stale_after=world.now + 1) if attempt.op == op else attempt

        nodes = tuple(node._replace(attempts=tuple(map(aged, node.attempts))) for node in world.nodes)
        return world._replace(nodes=nodes, calls=_with(world.calls, op, Call.OPEN), now=world.now + 2)

    # --- rounds

    def _rounds(self, world: World) -> Iterator[tuple[World, tuple[object, ...]]]:
        """Yields the result of every round that can run next."""
        for next_round in self._checked_rounds(world):
            for after, fate in self._fates(world, next_round):
                yield after, (*next_round.step, fate)

    def _checked_rounds(self, world: World) -> list[NextRound]:
        """Returns every round that can run next. Raises Violation if choosing one of them would break a rule."""
        is_chosen = world.newest is world.second
        bases = (world.newest,) if is_chosen else (world.newest, world.second)
        rounds = []
        for place, node in enumerate(world.nodes):
            for attempts, retries in self._batches(world, node):
                waiting = tuple(attempt for attempt in node.attempts if attempt not in attempts)
                proposer = Node(attempts, node.last_version, node.sole_writer, node.forgotten)
                for base in bases:
                    round_ = self._propose(proposer, base, is_chosen, world.now)
                    step = ("node", place, "runs", attempts, "on", base, "and proposes", round_.record)
                    try:
                        calls = self._checked_calls(world, retries, round_)
                    except Violation as violation:
                        raise Violation(f"{violation}\n{self._story(world, step)}") from None
                    rounds.append(NextRound(place, round_, waiting, retries, calls, step))
        return rounds

    def _batches(self, world: World, node: Node) -> Iterator[tuple[tuple[Queued, ...], tuple[int, ...]]]:
        """Yields the attempts that a node's next round may run, and the numbers of retries by then. A retry arrives
        just in time for its first round, because arriving earlier would change nothing."""
        new_retries = [
            Queued(op, world.retries[op] + 1)
            for op, call in enumerate(world.calls)
            if call is Call.OPEN and world.retries[op] < self._bounds.retries
        ]
        for size in range(1, self._bounds.window + 1):
            for attempts in itertools.permutations([*node.attempts, *new_retries], size):
                retries = world.retries
                for attempt in attempts:
                    retries = _with(retries, attempt.op, max(attempt.retry, retries[attempt.op]))
                yield attempts, retries

    def _fates(self, world: World, next_round: NextRound) -> Iterator[tuple[World, str]]:
        """Yields what can become of a proposal."""
        place, round_, waiting, retries, calls, _ = next_round
        proposer = round_.proposer
        retrying = _with(world.nodes, place, proposer._replace(attempts=_in_order(waiting + proposer.attempts)))
        # A node keeps no state for a key without operations.
        idle = Node((), proposer.last_version, forgotten=proposer.forgotten)
        done = _with(world.nodes, place, proposer._replace(attempts=waiting) if waiting else idle)
        newest, second, _, _, _, faults, now = world
        yield World(newest, second, retrying, world.calls, retries, faults, now), "which reaches nobody"
        variants = [(round_.record, faults, "")]
        if faults < self._bounds.faults:
            variants.append((round_.gap, faults + 1, "without an origin, "))
        for record, faults, gap in variants:
            unanswered = (retrying, world.calls, retries, faults, now)
            yield World(record, second, *unanswered), f"{gap}which replaces the newest record"
            yield World(record, newest, *unanswered), f"{gap}which reaches another acceptor"
            yield World(record, record, *unanswered), f"{gap}which is chosen, but the replies are lost"
            yield World(record, record, done, calls, retries, faults, now), f"{gap}which is chosen"

    def _compute_proposal(self, node: Node, base: Record, is_chosen: bool, now: int) -> Round:
        """Runs a node's attempts as `ProposalBuilder.propose` does."""
        hlc = HLC()
        hlc.observe(node.last_version)

        def tick(above: int) -> int:
            hlc.observe(above)
            return hlc.tick(WALL_MS)

        sole_writer = SoleWriter()
        sole_writer._expected, sole_writer._since = node.sole_writer
        start = Base(base.ballot, base.state, is_chosen, now, lambda: 0)
        proposal = Proposal(start, sole_writer, _lineage_of(base, node.forgotten))
        applied = base.applied
        attempts = []
        errors = []
        for queued in node.attempts:
            attempt = Attempt(replace(self._ops[queued.op], retry=queued.retry > 0), queued.stale_after)
            attempt.first_sent_version = queued.first_sent_version
            attempt.newest_seen = queued.newest_seen
            result = proposal.earlier_result(attempt)
            sent_version = queued.first_sent_version
            if result is None:
                state, result = apply(attempt.op, KEY, proposal.state, WALL_MS, tick)
                proposal.advance(state)
                if result.error is None:
                    applied += (attempt.op.name,)
                    sent_version = sent_version or state.version
            attempts.append(queued._replace(first_sent_version=sent_version, newest_seen=attempt.newest_seen))
            errors.append(result.error)

        record = base if proposal.state == base.state else self._record(base, proposal.state, applied, is_gap=False)
        origin = proposal.finish(record.ballot, WALL_MS)
        if record is not base:
            record.origin = origin
        gap = self._record(base, proposal.state, applied, is_gap=True)
        proposer = Node(tuple(attempts), hlc.last, (sole_writer._expected, sole_writer._since), node.forgotten)
        return Round(record, gap, proposer, tuple(errors))

    def _record(self, base: Record, state: State, applied: tuple[bytes, ...], *, is_gap: bool) -> Record:
        ballot = consensus.ballot(consensus.ms_of(base.ballot) + 1, len(self._records) + 1)
        return self._records.setdefault((base, state, is_gap), Record(ballot, state, applied, base))

    # --- the rules

    def _checked_calls(self, world: World, retries: tuple[int, ...], round_: Round) -> tuple[Call, ...]:
        """Returns what the clients know once a round is chosen. Raises Violation if any of that is untrue."""
        calls = world.calls
        for attempt, error in zip(round_.proposer.attempts, round_.errors, strict=True):
            is_awaited = attempt.retry == retries[attempt.op] and calls[attempt.op] in (Call.FRESH, Call.OPEN)
            if not is_awaited:
                continue
            if error is None or error[0] != OutcomeUnknown.code:
                calls = _with(calls, attempt.op, Call.ACKNOWLEDGED if error is None else Call.REFUSED)
                self._report.endings.add(calls[attempt.op])
                continue
            self._report.unknown += 1
            if not world.faults:
                raise Violation("an outcome is unknown although the lineage is complete")

        for op, call in zip(self._ops, calls, strict=True):
            count = round_.record.applied.count(op.name)
            if count > 1:
                raise Violation(f"{op.name.decode()} is applied twice")
            if (call is Call.ACKNOWLEDGED and not count) or (call is Call.REFUSED and count):
                raise Violation(f"{op.name.decode()} was {call.value}, and is applied {count} times")
        return calls

    def _story(self, world: World, last_step: tuple[object, ...]) -> str:
        steps = [(*last_step, "which is chosen")]
        while (earlier := self._came_from[world]) is not None:
            world, step = earlier
            steps.append(step)
        return "\n".join(" ".join(map(self._describe, step)) for step in reversed(steps))

    def _describe(self, part: object) -> str:
        if not isinstance(part, tuple):
            return str(part)
        return " and ".join(("a retry of " if each.retry else "") + self._bounds.operations[each.op] for each in part)


def _lineage_of(base: Record, forgotten: frozenset[Record]) -> lineage.Lineage:
    known = lineage.Lineage()
    for record in base.ancestry():
        if record not in forgotten:
            known.note([KEY], [record.ballot], [record.origin])
    return known


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--fewer-rounds", type=int, default=0, metavar="N", help="lower every bound on rounds by N")
    gc.disable()  # The search frees nothing, and collections would take half of its time.
    fewer = parser.parse_args().fewer_rounds
    for bounds in RELEASE_BOUNDS:
        bounds = dataclasses.replace(bounds, rounds=bounds.rounds - fewer)
        began = time.process_time()
        try:
            report = Search(bounds).run()
        except Violation as violation:
            sys.exit(f"{bounds}: {violation}")
        print(f"{bounds}: {report.states:,} states, {time.process_time() - began:.0f} s", flush=True)


if __name__ == "__main__":
    main()
