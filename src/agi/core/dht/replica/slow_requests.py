"""Serves slow requests from peers, with one task each and a concurrency limit."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from agi.core.dht.errors import DHTError, NotReady, Overloaded, to_wire
from agi.core.dht.protocol.catalog import refuse
from agi.core.dht.protocol.wire.messages import Message, WireError
from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.sessions import PeerSession


class SlowRequestServer:
    """Serves one kind of slow peer request.

    Args:
        what: describes the requests in error messages and task names.
        most: the concurrency limit. Further requests fail with Overloaded.
        answer: computes the reply from the peer's name and its message.
    """

    def __init__(self, node: NodeBase, what: str, most: int, answer: Callable[[str, Any], Awaitable[Message]]) -> None:
        self._node = node
        self._what = what
        self.most = most
        self._answer = answer
        self.in_flight = 0

    def begin(self, session: PeerSession, link: Link, message: Any, refusal: WireError | None) -> bool:
        """Starts serving a request, unless it is refused. Returns whether it started."""
        if refusal is None and self.in_flight >= self.most:
            refusal = to_wire(Overloaded(f"{self.in_flight} {self._what} are already being served"))
        if refusal is not None:
            session.answer(link, refuse(message, refusal))
            return False
        self.in_flight += 1
        self._node.own(self._reply(session, link, message), f"answer to {self._what}")
        return True

    async def _reply(self, session: PeerSession, link: Link, message: Any) -> None:
        try:
            reply = await self._answer(session.name, message)
        except DHTError as error:
            reply = refuse(message, to_wire(error))
        except TimeoutError:
            reply = refuse(message, to_wire(NotReady(f"{self._node.node_id} timed out serving {self._what}")))
        finally:
            self.in_flight -= 1
        session.answer(link, reply)
