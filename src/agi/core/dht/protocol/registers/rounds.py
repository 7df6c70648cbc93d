"""The proposer's side of per-key CASPaxos: counts the replies to one round on one key (R2, R3).

A round proposes at most one record, and that record is chosen once a majority of every replica set has accepted it
(T5). With the replicas a, b and c:

    promised(a, old) -> False
    promised(b, new) -> True      a quorum has promised, and `found` is the newer record
    propose(record)               the coordinator has computed it from `found`
    accepted(c)      -> False
    accepted(a)      -> True      the record is chosen

Rule numbers such as R2 refer to design/protocol.md.
"""

from __future__ import annotations

from collections.abc import Sequence

from agi.core.dht.protocol.formats.omitted_values import ReusedPart
from agi.core.dht.protocol.formats.record import FLAGS, UNVOTED
from agi.core.dht.protocol.invariants import violated
from agi.core.dht.protocol.registers.consensus import BALLOT_BYTES
from agi.core.dht.types import BULK_VALUE_BYTES


class Round:
    """A coordinator's Paxos round on one key: prepare (skipped if the ballot is already promised), then accept.

    Args:
        sets: the replica sets. A majority of each is needed.
    """

    __slots__ = (
        "_answered",
        "_failed",
        "_is_split",
        "_sets",
        "accepting",
        "ballot",
        "found",
        "has_requested_value",
        "incomplete",
        "origin",
        "record",
        "reused",
    )

    def __init__(self, sets: Sequence[Sequence[str]], ballot: bytes) -> None:
        self._sets = sets
        self.ballot = ballot
        self.accepting = False
        self.found: bytes | None = None
        """The newest stored record that any replica returned with its Paxos promise, or None if none had one."""
        self.record: bytes = b""
        """The record that this Paxos round asks the replicas to accept. Empty until `propose` is called."""
        self.origin = b""
        """The proposal's step of the lineage (R14)."""
        self.incomplete: dict[str, bytes] = {}
        """The promises that came with only the header of a large record, by replica. They do not count yet."""
        self.has_requested_value = False
        """Whether such a replica has been asked again, for the whole record."""
        self.reused: Sequence[ReusedPart] = ()
        """The parts of `record` that the replicas probably have, so that they need not be sent."""
        self._answered: set[str] = set()
        self._failed: set[str] = set()
        self._is_split = False
        """Whether the promises came with different records."""

    @property
    def is_large(self) -> bool:
        """Whether the round carries a large record, or is still waiting for one."""
        is_awaited = self.has_requested_value and not self.accepting
        return is_awaited or len(self.record or self.found or b"") >= BULK_VALUE_BYTES

    @property
    def has_promises(self) -> bool:
        """Whether a quorum has promised, and nothing is proposed yet."""
        return not self.accepting and self._enough()

    @property
    def is_confirmed_by_quorum(self) -> bool:
        """Whether every replica that has promised returned the same record, and none has flagged it (X23)."""
        return not self._is_split and self.found is not None and not self.found[FLAGS] & UNVOTED

    def has_sole_acceptor(self, replica: str) -> bool:
        """Whether `replica` is the only acceptor in this round. Always False while the key has two replica sets."""
        return len(self._sets) == 1 and tuple(self._sets[0]) == (replica,)

    def promised(self, replica: str, record: bytes | None) -> bool:
        """Counts a replica's promise and its stored record. Returns whether a quorum has promised."""
        if self.accepting or replica in self._answered:
            return False
        if self._answered and record != self.found:
            self._is_split = True
        self._answered.add(replica)
        # Records compare as bytes: registers by ballot, and above all plain records (R2).
        if record is not None and (self.found is None or record > self.found):
            self.found = record
        return self._enough()

    def propose(self, record: bytes) -> None:
        """Starts the accept phase for this record."""
        if self.accepting:
            violated("R3", f"a round must propose only one value; got a second after ballot {self.ballot.hex()}")
        self.record = record
        self.ballot = record[:BALLOT_BYTES]
        self.accepting = True
        self._answered.clear()
        self._failed.clear()

    def accepted(self, replica: str) -> bool:
        """Counts a replica's acceptance. Returns whether a quorum has accepted, which means that the record is
        chosen."""
        if not self.accepting or replica in self._answered:
            return False
        self._answered.add(replica)
        return self._enough()

    def failed(self, replica: str) -> bool:
        """Counts a replica that failed to reply. Returns whether a quorum has become impossible."""
        if replica not in self._answered:
            self._failed.add(replica)
        for names in self._sets:
            remaining = sum(name not in self._failed for name in names)
            if remaining < _majority(names):
                return True
        return False

    def votes(self) -> tuple[int, int, int]:
        """Returns the number of replicas, and how many of them have answered and have failed."""
        replicas = {name for names in self._sets for name in names}
        return len(replicas), len(self._answered), len(self._failed)

    def shortfall(self, *, reachable: bool = False) -> tuple[int, int]:
        """Returns (needed, answered) for the replica set that is furthest from a quorum. With `reachable`, the second
        number counts the replicas that have not failed."""
        counts = []
        for names in self._sets:
            if reachable:
                count = sum(name not in self._failed for name in names)
            else:
                count = sum(name in self._answered for name in names)
            counts.append((_majority(names), count))
        return max(counts, key=lambda pair: pair[0] - pair[1])

    def _enough(self) -> bool:
        """Whether a majority of every replica set has answered (T5)."""
        for names in self._sets:  # noqa: SIM110  # A generator would double the cost of every vote.
            if 2 * len(self._answered.intersection(names)) <= len(names):
                return False
        return True


def _majority(replicas: Sequence[str]) -> int:
    return len(replicas) // 2 + 1
