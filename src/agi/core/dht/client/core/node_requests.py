"""Unbatched requests to a single node: scan pages, searches, lock waits and queries."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

import msgspec

from agi.core.dht.errors import DHTError, TimedOut, Unavailable, from_wire
from agi.core.dht.protocol.wire.messages import LockWait, LockWaitReply, Query, QueryReply, Scan, ScanReply
from agi.core.dht.protocol.wire.search_messages import Nearest, NearestReply
from agi.core.dht.transport.base import Link

Answer = QueryReply | ScanReply | NearestReply | LockWaitReply


class _PendingRequest(NamedTuple):
    node_id: str
    future: asyncio.Future[Answer]
    timeout: asyncio.Timeout
    link: Link


class NodeRequests:
    """A client's pending unbatched requests, matched to their replies by message id.

    Args:
        number: generates message ids.
    """

    def __init__(self, number: Callable[[], int]) -> None:
        self._number = number
        self._pending: dict[int, _PendingRequest] = {}

    async def call(self, link: Link, name: str, message: Query | Scan | Nearest | LockWait, timeout_s: float) -> Answer:
        """Sends a request and returns the reply. `name` is the node id, or empty if not known yet. Raises
        Unavailable."""
        number = self._number()
        message.id = number
        future: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        try:
            async with asyncio.timeout(timeout_s) as timeout:
                self._pending[number] = _PendingRequest(name, future, timeout, link)
                link.send(message)
                return await future
        except TimeoutError:
            raise TimedOut(f"{name or link.peer} did not answer within {timeout_s:g} s") from None
        finally:
            del self._pending[number]

    async def query(
        self, link: Link, name: str, what: str, key: bytes, timeout_s: float, etag: bytes | None = None
    ) -> Any:
        """Sends a query (node/handlers/queries.py) and returns the decoded response. Raises Unavailable, or the node's
        error."""
        request = Query(0, what, int(timeout_s * 1000), key, etag)
        return decode_reply(await self.call(link, name, request, timeout_s))

    def take_reply(self, answer: Answer) -> None:
        request = self._pending.get(answer.id)
        if request is not None and not request.future.done():
            request.future.set_result(answer)

    def extend_deadlines(self, name: str, seconds: float) -> None:
        """Postpones by `seconds` the deadlines of the pending requests to a node."""
        for request in self._pending.values():
            if request.node_id != name or request.timeout.expired():
                continue
            if (deadline := request.timeout.when()) is not None:
                request.timeout.reschedule(deadline + seconds)

    def has_pending(self, name: str) -> bool:
        """Returns whether a request to this node is pending."""
        return any(request.node_id == name for request in self._pending.values())

    def fail_link(self, closed: Link) -> None:
        """Fails the pending requests on a link that has closed."""
        for request in self._pending.values():
            if request.link is closed and not request.future.done():
                request.future.set_exception(Unavailable(f"{closed.peer} closed the link before it answered"))

    def fail(self, error: DHTError, name: str | None = None) -> None:
        """Fails the pending requests to one node, or to all nodes, because no reply can arrive."""
        for request in list(self._pending.values()):
            if name in (None, request.node_id) and not request.future.done():
                request.future.set_exception(error)


def decode_reply(reply: Answer) -> Any:
    """Decodes the body of a QueryReply, or raises the error that it carries."""
    assert isinstance(reply, QueryReply)
    if reply.error is not None:
        raise from_wire(*reply.error)
    return msgspec.msgpack.decode(reply.body)
