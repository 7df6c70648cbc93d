"""Invariant checks for per-key Paxos: compares the replicas' replies with their disks (D1, R1 to R3).

A replica that reports a promise must durably store a promise or an accepted record with at least that ballot. A replica
that reports an acceptance must durably store that record or a later one. A durable vote may disappear later, when its
node gives up the token range. A coordinator must send a round's accept requests under the same epoch as its prepares
(R6).

Replies are matched to requests by both nodes and the request id. Because a restarted coordinator reuses ids, a reply is
a violation only if it is wrong for every request that it could belong to.

The numbered rules are in design/protocol.md.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import TypeAlias

from agi.core.dht.protocol.registers.consensus import BALLOT_BYTES, is_register, round_of
from agi.core.dht.protocol.wire.messages import RegisterAccept, RegisterAccepted, RegisterPrepare, RegisterPromises
from agi.core.dht.testing.disk import SimDisk

_Requests: TypeAlias = defaultdict[tuple[str, str, int], list[tuple[Sequence[bytes], Sequence[bytes]]]]
"""Paxos requests seen so far: maps (coordinator, replica, request id) to the keys and ballots of each request with that
id."""


class VoteChecker:
    """Checks, in a simulation, that each replica has a Paxos promise or acceptance on disk before it reports it.

    Args:
        disks: each node's current disk, by name.
        find: called with the name of the check and a message for each violation.

    Attributes:
        coordinator: the node that last sent an accept request, or "" if none has.
        checked: number of replies checked.
    """

    def __init__(self, disks: Mapping[str, SimDisk], find: Callable[[str, str], None]) -> None:
        self.coordinator = ""
        self.checked = 0
        self._disks = disks
        self._find = find
        self._prepares: _Requests = defaultdict(list)
        self._accepts: _Requests = defaultdict(list)
        self._epochs: dict[tuple[bytes, bytes], int] = {}
        self._promised: dict[tuple[SimDisk, bytes], bytes] = {}
        self._accepted: dict[tuple[SimDisk, bytes], bytes] = {}

    def prepare(self, src: str, dst: str, request: RegisterPrepare) -> None:
        self._prepares[src, dst, request.id].append((request.keys, request.ballots))
        for key, ballot in zip(request.keys, request.ballots, strict=True):
            self._epochs.setdefault((key, ballot), request.epoch)

    def accept(self, src: str, dst: str, request: RegisterAccept) -> None:
        self.coordinator = src
        ballots = [record[:BALLOT_BYTES] for record in request.records]
        self._accepts[src, dst, request.id].append((request.keys, ballots))
        for key, ballot in zip(request.keys, ballots, strict=True):
            epoch = self._epochs.get((key, round_of(ballot)), request.epoch)
            if epoch != request.epoch:
                text = f"{src} began {ballot.hex()} on {key.decode(errors='replace')} under epoch {epoch}"
                self._find("one round", f"{text} but continued under {request.epoch}")

    def promises(self, src: str, dst: str, reply: RegisterPromises) -> None:
        if reply.error is None:
            refused = [index for index, _ in reply.refusals or ()]
            count = len(reply.records)  # Large records truncate a reply, which promises nothing for the other keys.
            asked = [(keys[:count], ballots[:count]) for keys, ballots in self._prepares.get((dst, src, reply.id), ())]
            self._check_reply(src, asked, refused, self._holds_promise, "promise")

    def accepted(self, src: str, dst: str, reply: RegisterAccepted) -> None:
        if reply.error is None:
            refused = [index for index, _ in reply.refusals or ()]
            self._check_reply(
                src, self._accepts.get((dst, src, reply.id), ()), refused, self._holds_record, "acceptance"
            )

    def _check_reply(
        self,
        src: str,
        requests: Sequence[tuple[Sequence[bytes], Sequence[bytes]]],
        refused: Collection[int],
        holds: Callable[[SimDisk, bytes, bytes], bool],
        what: str,
    ) -> None:
        self.checked += 1
        disk = self._disks[src]
        lacking = ""
        for keys, ballots in requests:
            for index, (key, ballot) in enumerate(zip(keys, ballots, strict=True)):
                if index not in refused and not holds(disk, key, ballot):
                    lacking = f"{what} of {ballot.hex()} on {key.decode(errors='replace')}"
                    break
            else:
                return
        if lacking:
            self._find("durable", f"{src} reported its {lacking} before it was durable")

    def _holds_promise(self, disk: SimDisk, key: bytes, ballot: bytes) -> bool:
        record = disk.durable(key)
        stored = max(disk.durable_promise(key), round_of(record) if is_register(record) else b"")
        if stored < ballot:
            return self._promised.get((disk, key), b"") >= ballot
        self._promised[disk, key] = stored
        return True

    def _holds_record(self, disk: SimDisk, key: bytes, ballot: bytes) -> bool:
        record = disk.durable(key)
        stored = record[:BALLOT_BYTES] if is_register(record) else b""
        if stored < ballot:
            return self._accepted.get((disk, key), b"") >= ballot
        self._accepted[disk, key] = stored
        return True
