"""Tells clients that their slow requests are in progress, so that they do not take a working node for a hung one.

A client leaves a coordinator that has been silent for a quarter of a second (client/cluster/liveness.py). A slow link
to the replicas, a slow sync or a lock can take longer than that, and a second coordinator would only repeat the work.
So ten times a second, a node lists a client's unfinished requests to it, and sends the results of their finished keys.

A node stops these notices if another coordinator might do better: when its own disk hangs, or when the replicas neither
reply nor have a reason not to. Its clients then fail over as from any silent node.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from dataclasses import dataclass, field
from typing import Protocol, TypeAlias

import msgspec

from agi.core.dht.errors import Overloaded, TransportError
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.silent_replicas import SilentReplicas
from agi.core.dht.protocol.timers import TICK_S
from agi.core.dht.protocol.wire.messages import (
    PROGRESS_NOTICE,
    Delete,
    EarlyResults,
    Get,
    OpResult,
    Put,
    QueryReply,
    Scan,
    Update,
)
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.sessions import PeerSession
from agi.core.dht.types import Consistency

NOTICE_EVERY_TICKS = 2
HUNG_DISK_S = 1.0
HUNG_DISK_SYNCS = 4
"""A disk hangs if a sync takes longer than HUNG_DISK_S, and HUNG_DISK_SYNCS times as long as the last one."""
PATIENCE = 1 / 8
PATIENCE_MAX_S = 4.0
"""A request counts as served for this share of its timeout, up to the maximum, although its replicas are silent."""
CROWD = 64
"""A busy node sends no notices to more clients than this. They learn from its peers that it is busy."""

ClientRequest: TypeAlias = Get | Put | Delete | Update | Scan | Nearest


class Operation(Protocol):
    def finished_results(self) -> dict[int, OpResult]:
        """Returns the results that are final while other keys of the request still wait, by index."""


@dataclass(slots=True)
class RequestInProgress:
    """A request that has no reply yet. `reported` has the indexes of the results that were sent early."""

    request: ClientRequest
    link: Link
    ticks: int = 0
    operation: Operation | None = None
    reported: set[int] = field(default_factory=set)

    @property
    def has_time(self) -> bool:
        """Whether its timeout is so long that it can wait for silent replicas, which may only be busy."""
        return self.ticks * TICK_S < min(PATIENCE * self.request.timeout_ms / 1000, PATIENCE_MAX_S)

    @property
    def needs_all_replicas(self) -> bool:
        if isinstance(self.request, Update):
            return any(op.needs_all for op in self.request.ops)
        return self.request.consistency == Consistency.ALL


class ProgressNotices:
    """The client requests that this node coordinates, from their arrival until their reply."""

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._requests: dict[tuple[PeerSession, int], RequestInProgress] = {}
        self._silent_replicas = SilentReplicas(node)
        self._timer: asyncio.TimerHandle | None = None
        self._ticks = 0
        self._commit: tuple[str, int] | None = None
        self._commit_ticks = 0

    def begin(self, session: PeerSession, link: Link, request: ClientRequest) -> RequestInProgress:
        tracked = RequestInProgress(request, link)
        if session.kind == "client":
            self._requests[session, request.id] = tracked
            if self._timer is None:
                self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        return tracked

    def end(self, session: PeerSession, request: ClientRequest) -> None:
        self._requests.pop((session, request.id), None)

    def _tick(self) -> None:
        self._timer = None
        slow: list[RequestInProgress] = []
        for name, tracked in list(self._requests.items()):
            tracked.ticks += 1
            if tracked.link.closed or tracked.ticks * TICK_S > tracked.request.timeout_ms / 1000 + 1:
                del self._requests[name]
            elif tracked.ticks > 1:
                slow.append(tracked)
        if self._requests:
            self._timer = asyncio.get_running_loop().call_later(TICK_S, self._tick)
        if not slow:
            self._ticks = self._commit_ticks = 0
            return
        working = self._being_served(slow)
        if self._ticks % NOTICE_EVERY_TICKS == 0:
            self._send_early_results(slow)
            self._send_notices(working)
        self._ticks += 1

    def _being_served(self, slow: list[RequestInProgress]) -> list[RequestInProgress]:
        """Returns the requests that would be no better off at another coordinator."""
        peers = self._node.peers
        coordinator = self._node.coordinator
        if coordinator is None:
            return []
        silent = self._silent_replicas.count(self._node.calls.oldest_requests() | coordinator.oldest_requests())
        if self._has_hung_disk():
            return []
        if not silent:
            return slow
        coordinator.wake()  # The node may be isolated, which it then has to announce (node/isolation.py).
        unreachable = silent + len(peers.all) - len(peers.usable)
        assert self._node.topology is not None
        has_quorum = 2 * unreachable < self._node.topology.replica_count
        return [tracked for tracked in slow if tracked.has_time or (has_quorum and not tracked.needs_all_replicas)]

    def _has_hung_disk(self) -> bool:
        commit = self._node.replica.pending_commit()
        self._commit_ticks = self._commit_ticks + 1 if commit is not None and commit == self._commit else 0
        self._commit = commit
        _, last_sync_s = self._node.metrics.last_sync
        return self._commit_ticks * TICK_S > max(HUNG_DISK_S, HUNG_DISK_SYNCS * last_sync_s)

    def _send_early_results(self, slow: list[RequestInProgress]) -> None:
        for tracked in slow:
            if tracked.operation is None:
                continue
            finished = tracked.operation.finished_results()
            if results := {index: finished[index] for index in sorted(finished.keys() - tracked.reported)}:
                with contextlib.suppress(TransportError, Overloaded):
                    tracked.link.send(EarlyResults(tracked.request.id, results))
                    tracked.reported.update(results)

    def _send_notices(self, working: list[RequestInProgress]) -> None:
        numbers: defaultdict[Link, list[int]] = defaultdict(list)
        for tracked in working:
            numbers[tracked.link].append(tracked.request.id)
        if len(numbers) > CROWD and self._node.node_id in self._node.busy.delays():
            return
        for link, ids in numbers.items():
            with contextlib.suppress(TransportError, Overloaded):
                link.send(QueryReply(0, PROGRESS_NOTICE + msgspec.msgpack.encode(ids)))
