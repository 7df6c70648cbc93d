"""Sends a client's batch to the replicas and combines their replies into one result.

Reads (coordinator/reads.py), writes (coordinator/writes.py) and consensus rounds (coordinator/consensus.py) share their
bookkeeping (coordinator/requests.py). These paths never await: requests, replies, broken links and timers all arrive as
callbacks, so an operation needs neither a task nor a future.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec

from agi.core.dht.coordinator.consensus import RegisterProposer
from agi.core.dht.coordinator.fanout import ReadFanout, WriteFanout
from agi.core.dht.coordinator.one_round import OneRoundCommits
from agi.core.dht.coordinator.reads import ReadGroup, Reads
from agi.core.dht.coordinator.requests import Hint, ReplyTo, Requests
from agi.core.dht.coordinator.ring_coverage import RingCoverage
from agi.core.dht.coordinator.scan import Scanner
from agi.core.dht.coordinator.search import Searcher
from agi.core.dht.coordinator.updates import Updates
from agi.core.dht.coordinator.writes import WriteGroup, Writes
from agi.core.dht.errors import Truncated, from_wire
from agi.core.dht.protocol.hlc import writer_id
from agi.core.dht.protocol.wire.messages import (
    Get,
    GetReply,
    Op,
    RegisterAccepted,
    RegisterPromises,
    ReplicaReadReply,
    ReplicaWriteReply,
    Request,
)
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.ring import Ring
from agi.core.dht.ring.topology import Topology
from agi.core.dht.ring.transition import JointRing
from agi.core.dht.runtime.tasks import answered
from agi.core.dht.transport.peers import Peer


class Coordinator:
    """Coordinates client requests at one node. See coordinator/requests.py for the arguments.

    `get`, `write`, `update`, `scan` and `search` each take a request, a callback that gets one reply by the deadline,
    and a string. For writes and updates the string is the client's name, which identifies the request together with
    `request.id`. For the others it is the correlation id.
    """

    def __init__(
        self, node: NodeBase, topology: Topology, ring: Ring | JointRing, hint: Hint, on_stale: Callable[[str], None]
    ) -> None:
        self._requests = Requests(node, topology, ring, hint, on_stale)
        self._reads = Reads(self._requests, node.config.requests.hedge_budget)
        writer = writer_id(node.node_id, node.identity.boot)
        self._writes = Writes(self._requests, node, writer)
        self.proposer = RegisterProposer(self._requests, node, writer)
        self._requests.decide = self.proposer.run
        self.updates = Updates(self.proposer, node)
        self.commits = OneRoundCommits(self.proposer, node)
        self.proposer.commit_all = self.commits.run

        self._coverage = RingCoverage(node, topology, ring, on_stale)
        self._scanner = Scanner(self._coverage, self.proposer)
        self._searcher = Searcher(self._coverage, self._reads)

        self.get = self._reads.start
        self.write = self._writes.start
        self.update = self.updates.start
        self.scan = self._scanner.scan
        self.search = self._searcher.search
        self.try_again = self._writes.try_again
        self.peer_lost = self._requests.peer_lost
        self.wake = self._requests.wake

        # Writes sent directly to this node's replica pass the same admission control as coordinated ones.
        self.admit = self._requests.admit
        self.release = self._requests.release

    def set_write_throttles(
        self, conditional: Callable[[list[Op], float], float], plain: Callable[[list[bytes], float], float]
    ) -> None:
        """Installs the write throttles. Each takes a write and the longest allowed delay, and returns the reply's
        delay."""
        self.updates.delay_s = conditional
        self._requests.delay_s = plain

    def advance(self, now: float) -> None:
        """Fails requests whose deadline has passed, and retries postponed ones."""
        self._requests.advance(now)
        self.proposer.advance(now)

    def sleep(self, until: float, wake: Callable[[], object]) -> float:
        """Returns when `advance` has to be called next, at most `until`. `wake` is called if that changes."""
        until = self._requests.sleep(until, wake)
        return self.proposer.sleep(until, wake)

    def adopt(self, topology: Topology, ring: Ring | JointRing) -> None:
        """Applies a new topology. In-flight requests restart if their replica sets change."""
        self._requests.adopt(topology, ring)
        self.proposer.adopt()
        self._coverage.adopt(topology, ring)

    async def stop(self) -> None:
        await self._scanner.stop()
        await self._searcher.stop()

    @property
    def busy(self) -> bool:
        return self.pending + self._scanner.pending + self._searcher.pending > 0

    @property
    def pending(self) -> int:
        """The number of quorum reads and writes that are waiting for a replica, plus in-flight consensus operations."""
        return len(self._requests.pending) + self.proposer.pending

    @property
    def pending_bytes(self) -> int:
        """The memory charged to in-flight requests by admission control."""
        return self._requests.pending_bytes

    def oldest_requests(self) -> dict[str, int]:
        """Returns the id of the oldest read, write or round that each replica has yet to answer."""
        newest_first = reversed(self._requests.pending.items())
        return {name: number for number, group in newest_first for name in group.waiting}

    def knows(self, client: str, number: int) -> bool:
        """Whether the deduplication tables contain this client's write or update request."""
        return self._writes.knows(client, number) or self.updates.knows(client, number)

    def never_had(self, client: str, number: int) -> bool:
        """Whether this node is certain that it never received this client's write or update request."""
        return self._writes.never_had(client, number) and self.updates.never_had(client, number)

    def replica_read_reply(self, peer: Peer, reply: ReplicaReadReply) -> None:
        group = self._requests.pending.get(reply.id)
        if isinstance(group, (ReadGroup, ReadFanout)):
            self._reads.reply(group, peer, reply)

    def replica_write_reply(self, peer: Peer, reply: ReplicaWriteReply) -> None:
        group = self._requests.pending.get(reply.id)
        if isinstance(group, (WriteGroup, WriteFanout)):
            self._writes.reply(group, peer, reply)
        elif isinstance(group, ReadGroup):
            group.repaired(peer.node_id, reply.superseded, reply.error)

    def on_register_reply(self, peer: Peer, reply: RegisterPromises | RegisterAccepted) -> None:
        self.proposer.phases.reply(peer, reply)
        if isinstance(reply, RegisterAccepted):
            self.commits.reply(peer, reply)


async def replied(start: Callable[[Any, ReplyTo, str], object], request: Request, name: str) -> Any:
    """Sends a request to the node's own coordinator through `start`, and returns the reply. Raises the reply's error,
    or the first per-key error. Read several keys with `read_records`."""
    reply: Any = await answered(lambda answer: start(request, answer, name))
    if reply.error:
        raise from_wire(*reply.error)
    key_errors = getattr(reply, "errors", None)
    if key_errors:
        _, first_error = key_errors[0]
        raise from_wire(*first_error)
    return reply


async def read_records(get: Callable[[Get, ReplyTo, str], object], request: Get, trace: str) -> list[bytes | None]:
    """Reads keys through the node's own coordinator, in several requests if their values do not fit one reply. Raises
    the first error."""

    def start(keys: list[bytes], reply_to: ReplyTo) -> None:
        get(msgspec.structs.replace(request, keys=keys), reply_to, trace)

    found: dict[bytes, bytes | None] = {}
    while left := [key for key in dict.fromkeys(request.keys) if key not in found]:
        reply: GetReply = await answered(partial(start, left))
        if reply.error is not None:
            raise from_wire(*reply.error)
        found.update(zip(left, reply.records, strict=True))
        for index, error in reply.errors or ():
            if error[0] != Truncated.code:
                raise from_wire(*error)
            del found[left[index]]
    return [found[key] for key in request.keys]
