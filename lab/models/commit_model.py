"""Explores every interleaving of a small model of the one-round commit (X19 to X23).

    python -m lab commit-model [FAULTS]

The keys' states change through the real rules in protocol/registers/. The model replaces the drivers and Paxos:

- An ordinary round is one step. It prepares at any quorum, and is accepted by that quorum, or fails after one
  acceptance or none. It belongs to the transactions' coordinator, or to a competitor that knows nothing.
- A transaction prepares each key at any quorum. Its Accept then reaches each replica at any time, or never.
- A fault is a failed round, a copy of a record, a replica that is replaced, or a shrink to one replica.

Each writer appends its name to the values that it writes. Once any of its writes is visible or acknowledged, every
later round and every direct read of its keys must show it.
"""

from __future__ import annotations

import argparse
import sys
from collections import deque
from collections.abc import Iterator
from functools import cache
from itertools import combinations, product
from operator import ge
from typing import NamedTuple

import msgspec

from agi.core.dht.protocol.registers import commit_all, linked
from agi.core.dht.protocol.registers.consensus import (
    COMMIT_ALL,
    PUT,
    RESOLVE,
    State,
    ballot,
    refuse_whole_transactions,
    register_of,
    state_of,
)
from agi.core.dht.protocol.registers.operations import apply
from agi.core.dht.protocol.wire.messages import Op, TransactionStep

WRITER = b"w"
OUTDATED = b""
"""Stands for any record below a chosen one, because no quorum can return it."""


class Transfer(NamedTuple):
    """A transaction on every key of the model. It writes those with these indexes, and only reads the others."""

    name: bytes
    written: tuple[int, ...]


class Copy(NamedTuple):
    """One key at one replica. Ballots are ranks."""

    promise: int
    ballot: int
    record: bytes
    is_confirmed_by_quorum: bool = False


class Sent(NamedTuple):
    """A transaction's Accept: for each key, a ballot, a record, and the link that it drops."""

    name: bytes
    ballots: tuple[int, ...]
    records: tuple[bytes, ...]
    unlinked_transaction: tuple[bytes, ...]


class Host(NamedTuple):
    """A replica, and the transactions whose acceptance it has reported."""

    copies: tuple[Copy, ...]
    accepted: tuple[bytes, ...] = ()


class Inquiry(NamedTuple):
    """A key in doubt, the keys that it has yet to probe, and the traces so far."""

    name: bytes
    key: int
    waiting: tuple[int, ...]
    traces: tuple[tuple[int, int], ...] = ()
    is_second_pass: bool = False


Knowledge = tuple[tuple[tuple[bytes, int, tuple[bytes, ...]], ...], tuple[bytes, ...]]
"""A `KnownCommits`, frozen."""


class World(NamedTuple):
    hosts: tuple[Host, ...]
    unstarted: tuple[bytes, ...]
    faults: int
    sent: tuple[Sent, ...] = ()
    known: Knowledge = ((), ())
    inquiry: Inquiry | None = None
    visible: frozenset[bytes] = frozenset()


class Violation(Exception):
    """The model has reached a state that breaks a guarantee."""


_decode = cache(state_of)


def _encode(state: State) -> bytes:
    return register_of(b"", ballot(0, 0), state)


def _key(index: int) -> bytes:
    return b"%d" % index


def _thaw(knowledge: Knowledge) -> linked.KnownCommits:
    known = linked.KnownCommits()
    known._linked = {name: (count, [*keys]) for name, count, keys in knowledge[0]}
    known._finished = dict.fromkeys(knowledge[1])
    return known


def _freeze(known: linked.KnownCommits) -> Knowledge:
    open_ = sorted((name, count, tuple(sorted(keys))) for name, (count, keys) in known._linked.items())
    return tuple(open_), tuple(sorted(known._finished))


def quorums(world: World) -> Iterator[tuple[int, ...]]:
    return combinations(range(len(world.hosts)), len(world.hosts) // 2 + 1)


def is_confirmed_by_quorum(copies: list[Copy]) -> bool:
    """Whether a quorum's copies of a linked record prove that its transaction has committed (X23)."""
    return all(copy.is_confirmed_by_quorum and copy.ballot == copies[0].ballot for copy in copies)


def moved(copy: Copy, newest: Copy) -> Copy:
    """Returns a replica's copy after a membership change has merged a record into it. It vouches for nothing (X23)."""
    kept = max(copy, newest, key=lambda each: each.ballot)
    return Copy(max(copy.promise, kept.ballot), kept.ballot, kept.record)


class Model:
    """Args: the number of keys, the transactions, and whether a single write of the first key runs beside them."""

    def __init__(self, keys: int, transfers: list[Transfer], *, has_writer: bool) -> None:
        self.keys = range(keys)
        self.transfers = {transfer.name: transfer for transfer in transfers}
        self.written = {name: transfer.written for name, transfer in self.transfers.items()}
        self.written |= {WRITER: (0,)} if has_writer else {}
        self._simplified = cache(self._simplify)
        self._learned = cache(self._learn)

    def explore(self, faults: int) -> int:
        """Returns the number of distinct states. Raises Violation or InvariantViolation."""
        for cached in (_accept, _applied, _proposal):
            cached.cache_clear()  # A mutant may have changed the rules since the last run.
        host = Host((Copy(0, 0, _encode(State())),) * len(self.keys))
        start = World((host,) * 3, tuple(self.written), faults)
        seen = {start}
        queue = deque([start])
        while queue:
            world = queue.popleft()
            steps = (self._rounds, self._starts, self._deliveries, self._direct_reads, self._faults)
            for after in {after for step in steps for after in step(world)}:
                after = self._canonical(after)
                if after not in seen:
                    seen.add(after)
                    queue.append(after)
        return len(seen)

    # --- the guarantee

    def _shown(self, world: World, key: int, state: State, *, is_over: bool) -> World:
        """Checks a key's current state. If it `is_over`, callers have seen it."""
        writers = {bytes([name]) for name in state.value or b""}
        for name in world.visible:
            if key in self.written[name] and name not in writers:
                raise Violation(f"key {key} lacks the visible write of {name!r}: {world}")
        return world._replace(visible=world.visible | writers) if is_over else world

    def _direct_reads(self, world: World) -> Iterator[World]:
        for key, quorum in product(self.keys, quorums(world)):
            copies = [world.hosts[index].copies[key] for index in quorum]
            if all(copy.promise == copy.ballot == copies[0].ballot for copy in copies):
                state = _decode(copies[0].record)
                if state.link is None or is_confirmed_by_quorum(copies):
                    yield self._shown(world, key, state, is_over=True)

    # --- what a proposer knows

    def _simplify(self, knowledge: Knowledge, record: bytes, is_proven: bool) -> tuple[Knowledge, bytes, bytes]:
        """As `LinkResolver.drop_unneeded_links`. Also returns what the proposer knows afterwards."""
        known = _thaw(knowledge)
        state = _decode(record)
        if state.link is not None and is_proven:
            known.add(state.link.name, [*map(_key, self.keys)])
        after = known.prune_state(state)
        return _freeze(known), _encode(after), state.link.name if state.link and after.link is None else b""

    def _learn(
        self, knowledge: Knowledge, committed: bytes, unlinked_transaction: bytes = b"", key: int = 0
    ) -> Knowledge:
        known = _thaw(knowledge)
        if committed:
            known.add(committed, [*map(_key, self.keys)])
        known.note_unlinked(unlinked_transaction, _key(key))
        return _freeze(known)

    def _prepare(
        self, world: World, key: int, quorum: tuple[int, ...], *, is_coordinator: bool
    ) -> tuple[World, int, bytes, bytes]:
        """Returns the world after a prepare phase, its ballot, the record to build on, and the link that it drops."""
        copies = [world.hosts[index].copies[key] for index in quorum]
        found = max(copies, key=lambda copy: copy.ballot).record
        knowledge = world.known if is_coordinator else ((), ())
        knowledge, record, unlinked_transaction = self._simplified(knowledge, found, is_confirmed_by_quorum(copies))
        promises = [host.copies[key].promise for host in world.hosts]
        new = 1 + max(promises + [sent.ballots[key] for sent in world.sent])
        for index, copy in zip(quorum, copies, strict=True):
            world = _with_copy(world, index, key, copy._replace(promise=new))
        return world._replace(known=knowledge) if is_coordinator else world, new, record, unlinked_transaction

    # --- ordinary rounds

    def _rounds(self, before: World) -> Iterator[World]:
        prepares = {
            (key, quorum, *self._prepare(before, key, quorum, is_coordinator=is_coordinator)): is_coordinator
            for key, quorum, is_coordinator in product(self.keys, quorums(before), (False, True))
        }  # Where both proposers do the same, the coordinator stands for both.
        for (key, quorum, prepared, new, base, unlinked_transaction), is_coordinator in prepares.items():
            if before.faults:
                yield prepared._replace(faults=before.faults - 1)
            for proposed, record in self._operations(prepared, key, base):
                world = proposed
                for index in quorum:
                    if before.faults and len(quorum) > 1:
                        yield _with_copy(proposed, index, key, Copy(new, new, record))._replace(
                            faults=before.faults - 1
                        )
                    world = _with_copy(world, index, key, Copy(new, new, record))
                if is_coordinator and unlinked_transaction:
                    world = world._replace(known=self._learned(world.known, b"", unlinked_transaction, key))
                state = _decode(record)
                yield from self._results(self._shown(world, key, state, is_over=state.link is None), key, state)

    def _operations(self, world: World, key: int, base: bytes) -> Iterator[tuple[World, bytes]]:
        """Yields each record that a round may propose."""
        yield world, base
        state = _decode(base)
        inquiry = world.inquiry
        if key == 0 and WRITER in world.unstarted and state.link is None:
            yield _started(world, WRITER), _applied(PUT, WRITER, base)
        if inquiry is not None and inquiry.key == key and not inquiry.waiting:
            yield world._replace(inquiry=None), _applied(RESOLVE, inquiry.name, base)

    def _results(self, world: World, key: int, state: State) -> Iterator[World]:
        """Yields what may follow from a chosen state: nothing, a new inquiry, or the answer to a probe."""
        yield world
        inquiry = world.inquiry
        if inquiry is None and state.link is not None:
            yield world._replace(inquiry=Inquiry(state.link.name, key, tuple(k for k in self.keys if k != key)))
        if inquiry is None or key not in inquiry.waiting:
            return
        traces = dict(inquiry.traces) | {key: linked.trace_of(inquiry.name, state)}
        waiting = tuple(other for other in inquiry.waiting if other != key)
        if not waiting and not inquiry.is_second_pass:
            again = linked.keys_to_probe_again({_key(other): trace for other, trace in traces.items()})
            waiting = tuple(sorted(map(int, again)))
            inquiry = inquiry._replace(is_second_pass=True)
        if not waiting and linked.has_committed(traces.values()):
            yield world._replace(inquiry=None, known=self._learned(world.known, inquiry.name))
        else:
            yield world._replace(inquiry=inquiry._replace(waiting=waiting, traces=tuple(sorted(traces.items()))))

    # --- transactions

    def _starts(self, before: World) -> Iterator[World]:
        for name in before.unstarted:
            if name == WRITER or len(before.hosts) == 1:
                continue
            for chosen in product(quorums(before), repeat=len(self.keys)):
                world = before
                bases = []
                for key, quorum in enumerate(chosen):
                    world, *base = self._prepare(world, key, quorum, is_coordinator=True)
                    bases.append(base)
                ballots, records, unlinked_transaction = zip(*bases, strict=True)
                if proposed := _proposal(self.transfers[name], records):
                    sent = tuple(sorted((*world.sent, Sent(name, ballots, proposed, unlinked_transaction))))
                    yield _started(world, name)._replace(sent=sent)

    def _deliveries(self, before: World) -> Iterator[World]:
        for sent, (index, host) in product(before.sent, enumerate(before.hosts)):
            if sent.name in host.accepted:
                continue
            after = _accept(host, sent)
            if after != host:
                yield before._replace(hosts=(*before.hosts[:index], after, *before.hosts[index + 1 :]))
        for sent in before.sent:
            if _is_chosen(before.hosts, sent):
                known = self._learned(before.known, sent.name)
                for key, unlinked_transaction in enumerate(sent.unlinked_transaction):
                    known = self._learned(known, b"", unlinked_transaction, key)
                yield before._replace(known=known, visible=before.visible | {sent.name})

    # --- faults

    def _faults(self, before: World) -> Iterator[World]:
        if not before.faults:
            return
        before = before._replace(faults=before.faults - 1)
        for key, source, (index, target) in product(self.keys, before.hosts, enumerate(before.hosts)):
            new = source.copies[key]
            old = target.copies[key]
            if new.ballot > old.ballot and new.ballot >= old.promise:  # Repair counts as an acceptance (R2).
                yield _with_copy(before, index, key, Copy(new.ballot, new.ballot, new.record))
        for quorum in quorums(before):
            # Every member merges from a majority (T6). The lost replica's successor starts empty.
            newest = [max((before.hosts[i].copies[k] for i in quorum), key=lambda copy: copy.ballot) for k in self.keys]
            hosts = [Host(tuple(map(moved, host.copies, newest))) for host in before.hosts]
            successor = Host(tuple(moved(Copy(0, -1, OUTDATED), copy) for copy in newest))
            for index, host in enumerate(hosts):
                yield before._replace(hosts=(host,), sent=())
                yield before._replace(hosts=(*hosts[:index], successor, *hosts[index + 1 :]), sent=())

    # --- equivalent states

    def _canonical(self, world: World) -> World:
        """Removes what makes no difference: the order of the replicas, gaps between ballots, and outdated records."""
        hosts = world.hosts
        sent = [each for each in world.sent if _matters(hosts, each, is_acknowledged=each.name in world.visible)]
        columns = [
            _ranked(tuple(host.copies[key] for host in hosts), tuple(s.ballots[key] for s in sent)) for key in self.keys
        ]
        names = {each.name for each in sent}
        ranked = [
            Host(tuple(copies[index] for copies, _ in columns), tuple(name for name in host.accepted if name in names))
            for index, host in enumerate(hosts)
        ]
        sent = [each._replace(ballots=tuple(ballots[at] for _, ballots in columns)) for at, each in enumerate(sent)]
        return world._replace(hosts=tuple(sorted(ranked)), sent=tuple(sent))


def _matters(hosts: tuple[Host, ...], sent: Sent, *, is_acknowledged: bool) -> bool:
    """Whether an Accept may still be acknowledged, or leave a record that a quorum returns."""
    after = tuple(host if sent.name in host.accepted else _accept(host, sent) for host in hosts)
    if _is_chosen(after, sent) and not is_acknowledged:
        return True
    medians = [
        sorted(copy.ballot for copy in copies)[len(hosts) // 2]
        for copies in zip(*(h.copies for h in hosts), strict=True)
    ]
    return after != hosts and any(map(ge, sent.ballots, medians))


def _is_chosen(hosts: tuple[Host, ...], sent: Sent) -> bool:
    return 2 * sum(sent.name in host.accepted for host in hosts) > len(hosts)


@cache
def _ranked(copies: tuple[Copy, ...], proposed: tuple[int, ...]) -> tuple[tuple[Copy, ...], tuple[int, ...]]:
    """Renumbers one key's ballots, and forgets the records below the median, which every quorum exceeds."""
    median = sorted(copy.ballot for copy in copies)[len(copies) // 2]
    copies = tuple(copy if copy.ballot >= median else Copy(copy.promise, -1, OUTDATED) for copy in copies)
    # An outdated replica's promise matters only to the Accepts that are still on their way.
    copies = tuple(
        copy._replace(promise=max((-1, *(each + 1 for each in proposed if each < copy.promise))))
        if copy.ballot < 0 and copy.promise <= median
        else copy
        for copy in copies
    )
    order = sorted({*proposed, *(copy.promise for copy in copies), *(copy.ballot for copy in copies)})
    rank = order.index
    return tuple(c._replace(promise=rank(c.promise), ballot=rank(c.ballot)) for c in copies), tuple(map(rank, proposed))


@cache
def _accept(host: Host, sent: Sent) -> Host:
    """Returns a replica after it has received a transaction's Accept, as `KeyAcceptor.accept` handles it."""
    refusals = {key: b"higher" for key, copy in enumerate(host.copies) if sent.ballots[key] < copy.promise}
    refusals = refuse_whole_transactions(refusals, [len(host.copies)])
    copies = tuple(
        copy if key in refusals or copy.ballot == new else Copy(new, new, record, is_confirmed_by_quorum=True)
        for key, (copy, new, record) in enumerate(zip(host.copies, sent.ballots, sent.records, strict=True))
    )
    return Host(copies, host.accepted if 0 in refusals else tuple(sorted({*host.accepted, sent.name})))


def _with_copy(world: World, index: int, key: int, copy: Copy) -> World:
    host = world.hosts[index]
    host = Host((*host.copies[:key], copy, *host.copies[key + 1 :]), host.accepted)
    return World((*world.hosts[:index], host, *world.hosts[index + 1 :]), *world[1:])


def _started(world: World, name: bytes) -> World:
    return world._replace(unstarted=tuple(other for other in world.unstarted if other != name))


@cache
def _applied(kind: int, name: bytes, record: bytes) -> bytes:
    """Returns the record after the single write, or after the rollback of a transaction."""
    state = _decode(record)
    op = Op(name, b"", kind, value=(state.value or b"") + name, tx=TransactionStep(name) if kind == RESOLVE else None)
    return _encode(apply(op, b"", state, 1, lambda above: above + 1)[0])


@cache
def _proposal(transfer: Transfer, records: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Returns the linked records of a transaction that has read these, or none if it is declined."""
    states = {_key(index): _decode(record) for index, record in enumerate(records)}
    keys = sorted(states, key=lambda key: int(key) not in transfer.written)
    parts = [
        (states[key].version if states[key].value else 0, ((states[key].value or b"") + transfer.name, 0, 0))
        for key in keys
    ]
    reads = [(version, None) for version, _ in parts[len(transfer.written) :]]
    value = msgspec.msgpack.encode([*parts[: len(transfer.written)], *reads])
    op = Op(transfer.name * 16, keys[0], COMMIT_ALL, value=value, delta=len(transfer.written))
    op.tx = TransactionStep(op.name, keys=keys)
    _, written = commit_all.decide(commit_all.parse(op), states, 1, 0, lambda key: 0, lambda _, above: above + 1)
    return tuple(
        _encode(linked.with_link(state, written.get(key, state), transfer.name, [k for k in keys if k != key]))
        for key, state in (states.items() if written else ())
    )


TWO_TRANSFERS = [Transfer(b"1", (0, 1)), Transfer(b"2", (0, 1))]

if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("faults", nargs="?", type=int, default=0)
    count = Model(2, TWO_TRANSFERS, has_writer=True).explore(parser.parse_args().faults)
    sys.stdout.write(f"{count} states, and no violation\n")
