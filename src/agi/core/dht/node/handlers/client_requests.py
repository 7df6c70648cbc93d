"""Forwards client requests to the node's coordinator."""

from __future__ import annotations

import math
from collections.abc import Collection
from functools import partial
from typing import Any

import structlog

from agi.core.dht.coordinator.reads import TRUNCATED
from agi.core.dht.coordinator.requests import ReplyTo
from agi.core.dht.errors import DHTError, FrameTooLarge, from_wire, to_wire
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.handlers.progress import ClientRequest, Operation, ProgressNotices, RequestInProgress
from agi.core.dht.node.shm_table import HostTable
from agi.core.dht.observability.metrics import ANSWERS
from agi.core.dht.observability.tracing import Parent
from agi.core.dht.protocol.access import before_reserved
from agi.core.dht.protocol.catalog import refuse
from agi.core.dht.protocol.wire.messages import (
    Delete,
    Follow,
    Get,
    GetReply,
    LockWait,
    Message,
    Put,
    Scan,
    Update,
    UpdateReply,
)
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.ring.transition import JointSet, majority
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.sessions import PeerSession, cut
from agi.core.dht.types import FRAME_BYTES_MAX

_log = structlog.get_logger("agi.core.dht.node.handlers.client_requests")

REPLY_BYTES_MAX = FRAME_BYTES_MAX * 3 // 4
"""Limits the record bytes in a reply, so that the reply fits in one frame."""


def failure_in(answer: Any) -> str:
    """Returns the class name of the first error in a reply, or an empty string. Failed conditions do not count."""
    errors = [answer.error, *(error for _, error in getattr(answer, "errors", None) or ())]
    if isinstance(answer, UpdateReply):
        errors += [result.error for result in answer.results]
    failures = (from_wire(*error) for error in errors if error is not None)
    return next((type(failure).__name__ for failure in failures if not isinstance(failure, ANSWERS)), "")


def keys_in(request: ClientRequest) -> int:
    """Returns the number of keys or operations in a request. A scan or search counts as one."""
    if isinstance(request, Scan | Nearest):
        return 1
    return len(request.ops if isinstance(request, Update) else request.keys)


def _without_values(reply: GetReply, indexes: Collection[int]) -> GetReply:
    records = [None if index in indexes else record for index, record in enumerate(reply.records)]
    # A key with two errors would be answered twice.
    errors = dict.fromkeys(indexes, to_wire(TRUNCATED)) | dict(reply.errors or ())
    return GetReply(reply.id, records, [*errors.items()], reply.error)


class ClientRequests:
    """Passes the reads, writes, scans and searches of native clients to this node's coordinator.

    Handlers raise NotReady while the node is not ready, and the node then refuses the request. A refused write is never
    executed later (transport/sessions.py).
    """

    def __init__(self, node: NodeComponents, table: HostTable | None) -> None:
        self._node = node
        self._table = table
        self._progress = ProgressNotices(node)
        self._debug = node.config.observability.log_level == "debug"

    def _begin_trace(self, session: PeerSession, request: ClientRequest, reply: ReplyTo) -> tuple[str, ReplyTo]:
        """Logs a request, and returns its correlation id and reply function.

        For a traced request, that function also records the coordinator's span, which is the parent of the replicas'
        spans.
        """
        trace = f"{session.name}:{request.id}"
        if not (self._debug or request.trace):
            return trace, reply
        name = type(request).__name__.lower()
        if self._debug:
            _log.debug("search" if isinstance(request, Nearest) else name, trace=trace, keys=keys_in(request))
        parent = Parent.found_in(request.trace) if request.trace else None
        if parent is None:
            return trace, reply
        own = Parent.new(parent.trace_id)
        clock = self._node.clock
        began = self._node.clock.monotonic()

        def answer(message: Message) -> object:
            took_s = clock.monotonic() - began
            failure = failure_in(message)
            self._node.spans.ended(parent, f"coordinate {name}", took_s, keys_in(request), own.span_id, error=failure)
            return reply(message)

        return f"{trace} {own}", answer

    def get(self, session: PeerSession, link: Link, request: Get) -> None:
        coordinator = self._node.ready_coordinator()
        tracked = self._progress.begin(session, link, request)
        trace, reply = self._begin_trace(session, request, partial(self._answer_get, session, request, tracked))
        operation = coordinator.get(request, reply, trace)
        if request.takes_early_results:
            tracked.operation = operation

    def _answer_get(self, session: PeerSession, request: Get, tracked: RequestInProgress, reply: Message) -> None:
        """Sends the reply to a client's read. It leaves out the values that were sent early, and those that exceed the
        maximum message size. A client that lacks one of them requests it again."""
        assert isinstance(reply, GetReply)
        if self._table is not None and not request.dead:
            self._table.publish(request, reply)
        if tracked.reported:
            reply = _without_values(reply, tracked.reported)
        try:
            self._answer(session, tracked, reply)
        except FrameTooLarge:
            fitting = len(cut(reply.records, REPLY_BYTES_MAX))
            self._answer(session, tracked, _without_values(reply, range(fitting, len(reply.records))))

    def _answer(self, session: PeerSession, tracked: RequestInProgress, reply: Message) -> None:
        self._progress.end(session, tracked.request)
        session.send(tracked.link, reply)

    def write(self, session: PeerSession, link: Link, request: Put | Delete | Update) -> None:
        """Starts a client's write. A retry of a write that may already have started is never refused: the coordinator
        reports its outcome without running it again."""
        coordinator = self._node.coordinator
        name = (session.author, request.id)
        refused = session.refuses_write(request.id, self._node.serving)
        if coordinator is None:
            raise self._node.not_ready()
        if refused and (coordinator.never_had(*name) if request.retry else not coordinator.knows(*name)):
            raise self._node.not_ready()

        if request.deadline_us:  # The request may have been waiting while this process was paused.
            left_s = request.deadline_us / 1e6 + link.slow_transfer_s - self._node.clock.boottime()
            request.timeout_ms = min(request.timeout_ms, math.floor(left_s * 1000))

        tracked = self._progress.begin(session, link, request)
        trace, reply = self._begin_trace(session, request, partial(self._answer, session, tracked))
        operation: Operation | None
        if isinstance(request, Update):
            for op in request.ops if request.trace else ():
                op.trace = trace
            operation = coordinator.update(request, reply, session.author)
        else:
            operation = coordinator.write(request, reply, session.author, trace, link.slow_transfer_s)
        if request.takes_early_results:
            tracked.operation = operation

    def wait_for_lock(self, session: PeerSession, link: Link, request: LockWait) -> None:
        self._node.ready_coordinator().proposer.lock_queues.start(request, link.send)

    def follow(self, session: PeerSession, link: Link, request: Follow) -> None:
        try:
            self._node.ready_coordinator()
            self._node.feeds.follow(session, link, request)
        except DHTError as error:
            link.send(refuse(request, to_wire(error)))

    def notifies_immediately(self, key: bytes) -> bool:
        """Returns whether this node notifies the key's watchers immediately.

        A majority of the key's replicas, chosen among the live ones, notify immediately. The others notify slightly
        later, in batches.
        """
        node = self._node
        names = node.ring.replicas(key) if node.ring is not None else ()
        return isinstance(names, JointSet) or node.node_id in node.up(key)[: majority(len(names))]

    def cover(self, session: PeerSession, link: Link, request: Scan | Nearest) -> None:
        """Starts a scan or search, which spans the whole ring."""
        coordinator = self._node.ready_coordinator()
        request.end = before_reserved(request.end)
        tracked = self._progress.begin(session, link, request)
        trace, reply = self._begin_trace(session, request, partial(self._answer, session, tracked))
        if isinstance(request, Scan):
            coordinator.scan(request, reply, trace)
        else:
            coordinator.search(request, reply, trace)
