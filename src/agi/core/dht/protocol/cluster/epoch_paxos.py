"""Single-decree Paxos, used to decide each topology epoch (T1).

This follows Lamport, "Paxos Made Simple" (2001, sections 2.2 and 2.3), in the form of CASPaxos (Rystsov, 2018). Each
epoch has its own register. A proposer that finds an accepted value proposes it unchanged, so an epoch only ever has one
value.

An acceptor must persist its state before it replies (D1). `Acceptor` therefore returns the new state with the reply,
and the driver stores the state durably before sending.

A quorum is a majority of **each** of the given sets: one set in a stable epoch, and both the old and the new set in a
transition (T5). An acceptor in both sets counts in both.

>>> acceptors = {name: Acceptor() for name in "abc"}
>>> proposer = Proposer([frozenset("abc")], Ballot(1, 7), b"mine")
>>> for name in "ab":
...     step = proposer.promised(name, acceptors[name].prepare(proposer.ballot).reply)
>>> step
Accept(ballot=Ballot(counter=1, proposer=7), value=b'mine')
>>> for name in "ab":
...     step = proposer.accepted(name, acceptors[name].accept(step.ballot, step.value).reply) or step
>>> step
Chosen(value=b'mine')

Rule numbers such as T1 refer to design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple


class Ballot(NamedTuple):
    """A Paxos ballot. `proposer` identifies one run of a node (node and boot counter), so no ballot is reused."""

    counter: int
    proposer: int


ZERO = Ballot(0, 0)
"""A ballot lower than any that a proposer uses. It stands for "nothing promised or accepted yet"."""


@dataclass(frozen=True, slots=True)
class AcceptorState:
    """An acceptor's durable state. `accepted` is ZERO if nothing was accepted."""

    promised: Ballot = ZERO
    accepted: Ballot = ZERO
    value: bytes = b""


@dataclass(frozen=True, slots=True)
class AcceptorReply:
    """An acceptor's answer. If it is not `granted`, `state.promised` is the ballot to exceed."""

    granted: bool
    state: AcceptorState


@dataclass(frozen=True, slots=True)
class AcceptorStep:
    """The result of one Paxos acceptor step. The caller must store `state` durably, if set, before sending `reply`."""

    state: AcceptorState | None
    reply: AcceptorReply


class Acceptor:
    """A Paxos acceptor. The driver must complete each step, including the disk write, before it starts the next."""

    def __init__(self, state: AcceptorState | None = None) -> None:
        self.state = state or AcceptorState()

    def prepare(self, ballot: Ballot) -> AcceptorStep:
        """Promises not to accept any lower ballot, unless a higher one was already promised."""
        if ballot <= self.state.promised:
            # The first reply may have been lost, so a duplicate is granted again until its ballot has been accepted.
            is_duplicate = ballot == self.state.promised and self.state.accepted < ballot
            return AcceptorStep(None, AcceptorReply(is_duplicate, self.state))
        self.state = AcceptorState(ballot, self.state.accepted, self.state.value)
        return AcceptorStep(self.state, AcceptorReply(True, self.state))

    def accept(self, ballot: Ballot, value: bytes) -> AcceptorStep:
        """Accepts a value, unless the acceptor has promised a higher ballot."""
        if ballot < self.state.promised:
            return AcceptorStep(None, AcceptorReply(False, self.state))
        if ballot == self.state.accepted:
            # A ballot has only one value, so this is a duplicate and the value is already on disk.
            return AcceptorStep(None, AcceptorReply(True, self.state))
        # Accepting also promises the ballot, because this acceptor may have missed its Prepare.
        self.state = AcceptorState(ballot, ballot, value)
        return AcceptorStep(self.state, AcceptorReply(True, self.state))


@dataclass(frozen=True, slots=True)
class Accept:
    """Tells the caller to start Paxos phase 2: ask every acceptor to accept `value` under `ballot`."""

    ballot: Ballot
    value: bytes


@dataclass(frozen=True, slots=True)
class Chosen:
    """A quorum has accepted the value, so it is final."""

    value: bytes


@dataclass(frozen=True, slots=True)
class Preempted:
    """An acceptor has promised a higher ballot. Retry with a ballot above it."""

    ballot: Ballot


class Proposer:
    """A Paxos proposer for one ballot.

    Args:
        quorums: the sets of acceptors. A majority of each is needed.
        value: the value to propose, unless an acceptor has already accepted one.
    """

    def __init__(self, quorums: Iterable[frozenset[str]], ballot: Ballot, value: bytes) -> None:
        self._quorums = tuple(quorums)
        self.ballot = ballot
        self._value = value
        self._highest_accepted = AcceptorState()
        """The state of the promising acceptor that has accepted the highest ballot."""
        self._promised: set[str] = set()
        self._accepted: set[str] = set()
        self._proposed: bytes | None = None
        self.finished = False

    @property
    def sent_accept(self) -> bool:
        """Whether the proposer has reached Paxos phase 2 (Accept), so that an acceptor may have stored the value."""
        return self._proposed is not None

    @property
    def answered(self) -> int:
        """How many acceptors have granted the request of the current Paxos phase: Prepare, or Accept once that was
        sent."""
        return len(self._promised if self._proposed is None else self._accepted)

    def promised(self, acceptor: str, reply: AcceptorReply) -> Accept | Preempted | None:
        """Handles a reply to Prepare. Late and duplicate replies are ignored."""
        if self.finished or self._proposed is not None:
            return None
        if not reply.granted:
            return self._preempted(reply)
        self._promised.add(acceptor)
        if reply.state.accepted > self._highest_accepted.accepted:
            self._highest_accepted = reply.state
        if not self._quorum(self._promised):
            return None
        if self._highest_accepted.accepted == ZERO:
            # Any chosen value would have shown up in this quorum, so the proposer is free to choose.
            self._proposed = self._value
        else:
            # This value may already be chosen, and the replies cannot tell. Proposing it again is safe either way.
            self._proposed = self._highest_accepted.value
        return Accept(self.ballot, self._proposed)

    def accepted(self, acceptor: str, reply: AcceptorReply) -> Chosen | Preempted | None:
        """Handles a reply to Accept."""
        if self.finished or self._proposed is None:
            return None
        if not reply.granted:
            return self._preempted(reply)
        self._accepted.add(acceptor)
        if not self._quorum(self._accepted):
            return None
        self.finished = True
        return Chosen(self._proposed)

    def _quorum(self, answered: set[str]) -> bool:
        return all(2 * len(answered & acceptors) > len(acceptors) for acceptors in self._quorums)

    def _preempted(self, reply: AcceptorReply) -> Preempted:
        self.finished = True
        return Preempted(reply.state.promised)
