"""Relays Redis pub/sub messages between nodes, at most once and with flow control.

After each window of messages, the publisher's node asks every peer to confirm that its Redis port has taken them, and
holds back its replies to publishers until then. Otherwise a flood would overflow the buffers on the way.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import Counter
from collections.abc import Callable

import msgspec
import structlog

from agi.core.dht.errors import DHTError
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.protocol.access import PAUSE_NOTICE, PUBLISH, PUBLISH_BARRIER_QUERY
from agi.core.dht.protocol.wire.messages import Query, QueryReply
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.sessions import PeerSession

_log = structlog.get_logger("agi.core.dht.node.handlers.pubsub")

WINDOW_BYTES = 1 << 20
BUFFERED_MAX = 32 << 20
CONFIRM_S = 3.0
IGNORED_S = 30.0
"""Publishers wait CONFIRM_S for a peer. If it takes longer, they do not wait for it again for IGNORED_S."""
HELD_REPLIES_MAX = 4096
"""The most replies that are held back. Each connection to the Redis port waits for one at most."""
_NOTHING = msgspec.msgpack.encode({})


class SidecarPipeWriter:
    """Writes pub/sub messages to the Redis sidecar's pipe. Drops them if the sidecar falls behind despite
    flow control."""

    def __init__(self, pipe: asyncio.StreamWriter, frame: Callable[[bytes], bytes]) -> None:
        self.pipe = pipe
        self._frame = frame
        self._is_dropping = False

    def __call__(self, heard: bytes) -> None:
        was_dropping = self._is_dropping
        self._is_dropping = self.pipe.transport.get_write_buffer_size() > BUFFERED_MAX
        if not self._is_dropping:
            self.pipe.write(self._frame(heard))
        elif not was_dropping:
            _log.warning("published_messages_dropped", reason="the Redis port is consuming them too slowly")


class PubSubRelay:
    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._unconfirmed: Counter[str] = Counter()
        self._awaited: set[str] = set()
        self._ignored: set[str] = set()
        self._held: list[tuple[PeerSession, Link, int]] = []

    def publish(self, session: PeerSession, link: Link, request: Query) -> None:
        """Broadcasts a client's message to all peers, or hands a peer's message to the local Redis port."""
        node = self._node
        if request.key.startswith(PAUSE_NOTICE):
            node.held.take_pause_notice(request.key)
        if session.kind == "node":
            if node.on_pubsub is not None:
                node.on_pubsub(request.key)
            return

        frame = encode(Query(0, PUBLISH, 0, request.key))
        for name, peer in list(node.peers.usable.items()):
            try:
                peer.send_in_order(frame)
            except DHTError as error:
                _log.debug("message_not_passed", peer=name, reason=error.message)

            self._unconfirmed[name] += len(frame)
            if self._unconfirmed[name] >= WINDOW_BYTES and name not in self._awaited and name not in self._ignored:
                del self._unconfirmed[name]
                self._awaited.add(name)
                node.own(self._confirm(name), "confirm messages")

        if self._awaited and len(self._held) < HELD_REPLIES_MAX:
            self._held.append((session, link, request.id))
        else:
            session.answer(link, QueryReply(request.id, _NOTHING))

    async def _confirm(self, name: str) -> None:
        try:
            async with asyncio.timeout(CONFIRM_S):
                await self._node.calls.call(
                    name, Query(0, PUBLISH_BARRIER_QUERY, int(IGNORED_S * 1000), b""), in_order=True
                )
        except TimeoutError:
            _log.warning("messages_not_confirmed", peer=name, effect="its subscribers may miss messages")
            self._ignored.add(name)
            asyncio.get_running_loop().call_later(IGNORED_S, self._ignored.discard, name)
        except DHTError as error:
            _log.debug("messages_not_confirmed", peer=name, reason=error.message)
        self._awaited.discard(name)
        if not self._awaited:
            held = self._held
            self._held = []
            for session, link, number in held:
                session.answer(link, QueryReply(number, _NOTHING))

    async def wait_until_drained(self) -> None:
        """Waits until the local Redis port has taken the messages that this node has received."""
        feed = self._node.on_pubsub
        if isinstance(feed, SidecarPipeWriter):
            with contextlib.suppress(OSError):  # The port has exited.
                await feed.pipe.drain()
