"""Blocking sockets to the nodes, for the synchronous client's fast path (client/sync/fast_path.py).

The event loop opens each socket, to the same address as the client's own links, and performs the Hello handshake. After
that, only the thread that holds the lock of `BlockingCalls` sends and receives.
"""

from __future__ import annotations

import asyncio
import socket
from functools import cached_property

import msgspec

from agi.core.dht import system
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.core.session import ClientSession
from agi.core.dht.errors import LinkClosed, ProtocolMismatch, TransportError
from agi.core.dht.protocol.wire.messages import Goodbye, Hello, Message, Ping, Pong
from agi.core.dht.runtime.loop_affinity import keep_from_forks
from agi.core.dht.transport.codec import FrameReader, encode
from agi.core.dht.types import parse_address

OPEN_S = 1.0
"""The timeout for opening one socket."""
RECEIVE_BYTES = 256 * 1024
_PONG = encode(Pong())


class Wire:
    """A socket to one node, after the Hello."""

    __slots__ = ("_socket", "node", "reader")

    def __init__(self, node: Remote, connected: socket.socket, reader: FrameReader) -> None:
        self.node = node
        self.reader = reader
        self._socket = connected
        keep_from_forks(connected.fileno())

    def fileno(self) -> int:
        return self._socket.fileno()

    def send(self, frame: bytes) -> None:
        """Sends a frame. Raises OSError if it does not fit the socket's buffer, after which the socket is unusable."""
        if self._socket.send(frame) != len(frame):
            raise OSError(f"{self.node.node_id} reads too slowly")

    def receive(self) -> list[Message]:
        """Returns the messages that have arrived. Raises OSError, TransportError."""
        data = self._socket.recv(RECEIVE_BYTES)
        if not data:
            raise LinkClosed(f"{self.node.node_id} closed the link")
        return self.reader.feed(data)

    def close(self) -> None:
        self._socket.close()


class Wires:
    """The fast-path sockets of one client.

    Args:
        name: the client name sent in the Hello. Nodes treat links with the same name as one client.

    Attributes:
        by_node: the open sockets.
    """

    def __init__(self, session: ClientSession, name: str) -> None:
        self._session = session
        self._name = name
        self._by_file: dict[int, Wire] = {}
        self.by_node: dict[Remote, Wire] = {}

    @cached_property
    def _poll(self) -> system.Poll:
        return system.new_poll()

    def receive(self, wait_ms: int) -> list[tuple[Remote, Message]]:
        """Waits up to `wait_ms` for messages and returns them; empty on timeout. A socket that has closed, or whose
        node is shutting down, is removed from `by_node`."""
        heard: list[tuple[Remote, Message]] = []
        for file, _ in self._poll.poll(wait_ms):
            wire = self._by_file[file]
            try:
                for message in wire.receive():
                    if message.__class__ is Ping:
                        wire.send(_PONG)
                    elif message.__class__ is Goodbye:
                        raise LinkClosed(f"{wire.node.node_id} is shutting down")
                    elif message.__class__ is not Pong:
                        heard.append((wire.node, message))
            except (OSError, TransportError):
                self.drop(wire.node)
        if heard:
            now = self._session.clock.monotonic()
            for node, _ in heard:  # Keeps its other links from being closed as idle (client/cluster/connections.py).
                node.heard = now
        return heard

    def drop(self, node: Remote) -> None:
        wire = self.by_node.pop(node, None)
        if wire is not None:
            del self._by_file[wire.fileno()]
            self._poll.unregister(wire.fileno())
            wire.close()

    def drop_all(self) -> None:
        for node in list(self.by_node):
            self.drop(node)

    def add(self, wire: Wire) -> None:
        self.by_node[wire.node] = self._by_file[wire.fileno()] = wire
        self._poll.register(wire.fileno(), system.READABLE)

    # --- in the event loop

    def missing(self) -> list[Remote]:
        """Returns the connected nodes that have no socket yet, though one could be made."""
        return [node for node in self._session.cluster.up if node not in self.by_node and _address(node)]

    async def open(self, node: Remote) -> Wire:
        """Returns a new socket to a connected node. Raises OSError, DHTError."""
        async with asyncio.timeout(OPEN_S):
            return await self._greet(node, await _connect(_address(node)))

    async def _greet(self, node: Remote, connected: socket.socket) -> Wire:
        loop, reader = asyncio.get_running_loop(), FrameReader()
        # The node grants the same permissions as on the client's other links.
        hello = msgspec.structs.replace(self._session.connections.hello(), name=self._name, run_id="")
        try:
            await loop.sock_sendall(connected, encode(hello))
            while True:
                data = await loop.sock_recv(connected, RECEIVE_BYTES)
                for message in reader.feed(data):
                    if isinstance(message, Hello) and message.run_id == node.run_id:
                        return Wire(node, connected, reader)
                    raise ProtocolMismatch(f"a different process answered for {node.node_id}")
                if not data:
                    raise LinkClosed(f"{node.node_id} closed the link")
        except BaseException:
            connected.close()
            raise


def _address(node: Remote) -> str:
    return node.links[0].plain_address if node.links else ""


async def _connect(address: str) -> socket.socket:
    """Returns a connected socket that never blocks."""
    loop = asyncio.get_running_loop()
    if address.startswith("unix:"):
        with system.short_path(address.removeprefix("unix:")) as path:
            return await system.connect_local(loop, path)
    family, _, _, _, target = (await loop.getaddrinfo(*parse_address(address), type=socket.SOCK_STREAM))[0]
    connected = socket.socket(family, socket.SOCK_STREAM)
    try:
        connected.setblocking(False)
        connected.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await loop.sock_connect(connected, target)
    except BaseException:
        connected.close()
        raise
    return connected
