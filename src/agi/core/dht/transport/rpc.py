"""Awaitable requests to individual peers, for infrequent work: scans, their read repairs, and `locate`.

Unlike on the hot path (coordinator/requests.py), each request has a future. The request ids have their own range, so a
reply can be routed by its id. Callers must set their own timeout.
"""

from __future__ import annotations

import asyncio
import secrets

from agi.core.dht.errors import DHTError, Unavailable, from_wire
from agi.core.dht.protocol.wire.messages import ReplicaRead, ReplicaScan, Reply, Request, WireError
from agi.core.dht.protocol.wire.search_messages import ReplicaNearest
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.peers import Peer, Peers

ID_BASE = 1 << 62


class Calls:
    def __init__(self, peers: Peers) -> None:
        self._peers = peers
        self._waiting: dict[int, tuple[str, asyncio.Future[Reply]]] = {}
        self._replica_requests: dict[int, str] = {}
        self._ids = ID_BASE

    async def call(self, name: str, request: Request, *, in_order: bool = False, deduplicated: bool = False) -> Reply:
        """Sends a request, setting `request.id`, and returns the peer's reply. Raises Unavailable if the peer is not
        connected or disconnects, or the error in its reply. With `in_order`, it follows the frames that
        `Peer.send_in_order` has queued. A request that the peer deduplicates by its id must be marked
        `deduplicated`. It gets a random id, because the counter starts again when this node restarts. The id is
        negative, so that it does not count as a high sequence number there (protocol/replication/dedup.py)."""
        peer = self._peers.usable.get(name)
        if peer is None:
            raise Unavailable(f"{name} is not connected")
        self._ids += 1
        request.id = number = -1 - secrets.randbits(62) if deduplicated else self._ids
        future: asyncio.Future[Reply] = asyncio.get_running_loop().create_future()
        self._waiting[number] = (name, future)
        if isinstance(request, ReplicaRead | ReplicaScan | ReplicaNearest):
            self._replica_requests[number] = name
        try:
            (peer.send_in_order if in_order else peer.send)(encode(request))
            reply = await future
        finally:
            del self._waiting[number]
            self._replica_requests.pop(number, None)
        error: WireError | None = reply.error  # type: ignore[attr-defined]  # each reply class declares this field
        if error is not None:
            raise from_wire(*error)
        return reply

    def oldest_requests(self) -> dict[str, int]:
        """Returns the id of the oldest scan, search or read that each peer has yet to answer."""
        return {name: number for number, name in reversed(self._replica_requests.items())}

    def reply(self, peer: Peer, message: Reply) -> None:
        name, future = self._waiting.get(message.id, ("", None))
        if future is not None and name == peer.node_id and not future.done():
            future.set_result(message)

    def peer_lost(self, node_id: str, error: DHTError) -> None:
        for name, future in list(self._waiting.values()):
            if name == node_id and not future.done():
                future.set_exception(Unavailable(f"lost the connection to {node_id}: {error.message}"))
