"""Fetches the cluster state and the keys that the web console displays, and changes jobs for it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any, Protocol

import msgspec

from agi.core.dht.coordinator.coordinator import replied
from agi.core.dht.errors import DHTError, NotReady
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.records import Result
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.node.job_retries import NodeRetries
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.protocol.access import EVERY, Principal, before_reserved
from agi.core.dht.protocol.catalog import ALL, WRITES, refused
from agi.core.dht.protocol.registers.consensus import QUEUE
from agi.core.dht.protocol.wire.messages import Get, Op, Query, QueryReply, Scan, ScanReply, Update
from agi.core.dht.protocol.wire.search_messages import Nearest, NearestReply
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.ring.transition import JointRing
from agi.core.dht.runs.runs import Runs
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.watch.inbox import Inbox

SHARES_MAX = 256
"""The largest cluster, in nodes, for which the console shows each node's share of the hash ring. Beyond it the
computation would slow the node; `agi-dht ring` runs it on the client instead."""
WATCH_S = 5.0
"""The timeout for starting a watch."""
RETRY_S = 2.0
"""How long a request for a job's record is retried."""


class Source(Protocol):
    @property
    def node_id(self) -> str:
        """The node that serves the console, or an empty string if a client does."""

    @property
    def connect(self) -> str:
        """The address or directory at which the commands that the console suggests find the cluster."""

    @property
    def identity(self) -> str:
        """The identity file that those commands need, or an empty string."""

    async def topology(self) -> dict[str, Any]:
        """Returns the cluster's members, their addresses and its replication settings. Raises DHTError."""

    async def ask(self, name: str, what: str, key: bytes = b"") -> Any:
        """Sends a query to a node and returns its result. Raises DHTError."""

    def reads(self, who: Principal, key: bytes) -> bool:
        """Returns whether a principal may read a key."""

    def readable(self, who: Principal) -> Sequence[bytes]:
        """Returns the key prefixes that a principal may list."""

    def audit_read(self, peer: str, who: Principal | None, what: str, keys: Sequence[bytes]) -> None:
        """Records a console read in the audit log. Raises StorageError if it cannot be logged."""

    def audit_denial(self, peer: str, who: Principal, key: bytes) -> None:
        """Counts and logs a read that the console has denied."""

    def follow(self, start: bytes, end: bytes, inbox: Inbox) -> Callable[[], None]:
        """Starts watching a key range and delivers its changes to `inbox`. Returns a function that stops the watch.
        Raises DHTError."""

    async def scan(self, request: Scan) -> ScanReply:
        """Returns a page of keys. Raises DHTError."""

    async def search(self, request: Nearest) -> NearestReply:
        """Runs a search. Raises DHTError."""

    def jobs(self, queue: str) -> JobRecords:
        """Returns the records of a queue's submitted jobs."""

    def lanes(self, queue: str) -> Lanes:
        """Returns the operations on a whole queue."""

    async def get(self, keys: Collection[str]) -> dict[str, bytes | None]:
        """Returns the stored values of some keys. Raises DHTError."""

    async def cancel(self, queue: str, job_id: str, *, dependencies: bool) -> bool:
        """Acts as `JobHandle.cancel` does."""

    async def answer(self, queue: str, job_id: str, question_id: str, answer: Result) -> bool:
        """Acts as `JobHandle.answer` does."""

    async def retry(self, queue: str, job_id: str, authorize: Callable[[str], None]) -> bool:
        """Acts as `JobHandle.retry` does. `authorize` raises for another queue that the user may not write."""

    def authorize_queue_write(self, peer: str, who: Principal | None, queue: str, what: str) -> None:
        """Audits a change of a queue. Raises AccessDenied unless the principal may write the queue's keys, or another
        DHTError."""

    async def shares(self) -> dict[str, tuple[float, float]]:
        """Returns two fractions of the hash ring for each node: where it is the first replica, and where it is any
        replica. Raises DHTError."""


class NodeSource:
    """Fetches the web console's data from within a node, which queries the other nodes over its existing
    connections."""

    identity = ""

    def __init__(self, node: ClusterNode) -> None:
        self._node = node
        self._shares: tuple[str, dict[str, tuple[float, float]]] = "", {}
        """The digest of a topology, and each node's share of the hash ring as computed for that topology."""

    @property
    def node_id(self) -> str:
        return self._node.node_id

    @property
    def connect(self) -> str:
        return self._node.address

    async def topology(self) -> dict[str, Any]:
        if self._node.untried_peers:  # It would take them for dead.
            raise NotReady(f"node {self._node.node_id} is starting")
        return dict(msgspec.msgpack.decode(await self._node.queries.answer("topology", b"")))

    async def ask(self, name: str, what: str, key: bytes = b"") -> Any:
        if name == self._node.node_id:
            return msgspec.msgpack.decode(await self._node.queries.answer(what, key))
        reply = await self._node.calls.call(name, Query(0, what, 1000, key))
        if not isinstance(reply, QueryReply):
            raise DHTError(f"node {name} sent an unexpected reply to the console's {what!r} query")
        return msgspec.msgpack.decode(reply.body)

    def reads(self, who: Principal, key: bytes) -> bool:
        permissions = self._node.guard.permissions_of(who) if self._node.guard is not None else None
        return permissions is None or permissions.reads(key)

    def readable(self, who: Principal) -> Sequence[bytes]:
        permissions = self._node.guard.permissions_of(who) if self._node.guard is not None else None
        return EVERY if permissions is None else permissions.readable

    def audit_read(self, peer: str, who: Principal | None, what: str, keys: Sequence[bytes]) -> None:
        self._audit(ALL, peer, who, what, [key.decode("utf-8", "backslashreplace") for key in keys])

    def audit_denial(self, peer: str, who: Principal, key: bytes) -> None:
        self._node.deny(peer, who, Get(0, 0, 0, [key]))

    def _audit(self, level: int, peer: str, who: Principal | None, what: str, texts: list[str]) -> None:
        auditor = self._node.auditor
        if auditor is not None and auditor.level >= level:
            auditor.write(what, f"console of {who or 'an anonymous user'}", peer, texts, "")

    def follow(self, start: bytes, end: bytes, inbox: Inbox) -> Callable[[], None]:
        watches = self._node.relayed_watches
        watches.open(start, end, inbox, WATCH_S)
        return partial(watches.watch_manager.close, inbox)

    async def scan(self, request: Scan) -> ScanReply:
        request.end = before_reserved(request.end)
        page: ScanReply = await replied(self._node.ready_coordinator().scan, request, "console")
        return page

    async def search(self, request: Nearest) -> NearestReply:
        hits: NearestReply = await replied(self._node.ready_coordinator().search, request, "console")
        return hits

    def jobs(self, queue: str) -> JobRecords:
        return JobRecords(NodeQueueStore(self._node, RETRY_S), QueueKeys(queue))

    def lanes(self, queue: str) -> Lanes:
        return Lanes(QueueSteps(NodeQueueStore(self._node, RETRY_S), QueueKeys(queue), 1))

    async def get(self, keys: Collection[str]) -> dict[str, bytes | None]:
        return await NodeQueueStore(self._node, RETRY_S).get(keys)

    async def cancel(self, queue: str, job_id: str, *, dependencies: bool) -> bool:
        return await self.jobs(queue).cancel(job_id, dependencies=dependencies)

    async def answer(self, queue: str, job_id: str, question_id: str, answer: Result) -> bool:
        is_answered, _ = await Runs.of(self.jobs(queue)).answer(job_id, question_id, answer)
        return is_answered

    async def retry(self, queue: str, job_id: str, authorize: Callable[[str], None]) -> bool:
        return await NodeRetries(self._node, RETRY_S).retry(queue, job_id, authorize)

    def authorize_queue_write(self, peer: str, who: Principal | None, queue: str, what: str) -> None:
        node = self._node
        write = Update(0, 0, [Op(b"", QueueKeys(queue).prefix.encode(), QUEUE)])
        if node.guard is not None:
            allowed = node.guard.permissions_of(who)
            if allowed is not None and refused(allowed, write):
                node.deny(peer, who, write)
                raise node.guard.denial(who, allowed)
        self._audit(WRITES, peer, who, "queue", [queue, what])

    async def shares(self) -> dict[str, tuple[float, float]]:
        ring = self._node.ring
        topology = self._node.topology
        if ring is None or topology is None:
            raise self._node.not_ready()
        if len(topology.members) > SHARES_MAX:
            raise DHTError(f"the console cannot show ring shares for over {SHARES_MAX} nodes: use `agi-dht ring`")
        after = ring.after if isinstance(ring, JointRing) else ring
        if self._shares[0] != topology.digest:
            first, held = await in_thread(lambda: (after.ownership(1), after.ownership(topology.replica_count)))
            self._shares = topology.digest, {name: (first[name], held[name]) for name in first}
        return self._shares[1]
