"""The transport suite's view of each wire: transports, free addresses, and peers that misbehave."""

from __future__ import annotations

import abc
import asyncio
import contextlib
import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import msgspec
import pytest
from certificates import Certificates
from waiting import HANG_S
from waiting import until as until

from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import Message, Ping, Put, Query
from agi.core.dht.transport.base import Link, Listener, Transport
from agi.core.dht.transport.codec import FrameReader
from agi.core.dht.transport.memory import MemoryNetwork, MemoryTransport
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.transport.ucx import UcxUnusable
from agi.core.dht.transport.ucx_links import UcxLink, UcxTransport

DEADLINE_S = HANG_S
"""The timeout for every wait in a test, far above the usual duration. An emulated machine needs a longer one."""
PATIENT = {"ping_interval_s": 5.0, "idle_timeout_s": 60.0}
"""Timeouts too long to affect a test."""
HASTY = {"ping_interval_s": 0.05, "idle_timeout_s": 0.4}
STALL_S = 1.0


def question(number: int) -> Query:
    return Query(id=number, what="status", timeout_ms=1000)


def large(number: int, size: int) -> Put:
    return Put(id=number, consistency=1, timeout_ms=1000, keys=[b"k"], values=[bytes([number % 251]) * size])


class Recorder:
    """A LinkHandler that keeps all messages."""

    def __init__(self, answer: Callable[[Link, Any], None] | None = None) -> None:
        self.heard: list[tuple[Link, Any]] = []
        self.closed: list[tuple[Link, DHTError | None]] = []
        self.after_close: list[tuple[Link, Any]] = []
        self._answer = answer
        self._changed = asyncio.Event()

    def message(self, link: Link, message: msgspec.Struct) -> None:
        self.heard.append((link, message))
        if any(link is closed for closed, _ in self.closed):
            self.after_close.append((link, message))
        self._changed.set()
        if self._answer is not None:
            self._answer(link, message)

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        self.closed.append((link, error))
        self._changed.set()

    def ids(self, link: Link | None = None) -> list[int]:
        return [message.id for heard, message in self.heard if link is None or heard is link]

    def errors(self, link: Link) -> list[DHTError | None]:
        """Returns one entry for each time that the link was reported closed."""
        return [error for closed, error in self.closed if closed is link]

    async def until(self, condition: Callable[[], object]) -> None:
        async with asyncio.timeout(DEADLINE_S):
            while not condition():
                self._changed.clear()
                await self._changed.wait()


class StalledPeer:
    """Accepts a link, but answers nothing, and reads nothing before `resume`."""

    def __init__(self, address: str) -> None:
        self.address = address
        self.resumed = asyncio.Event()
        self.received: list[Message] = []

    def take(self, messages: list[Message]) -> None:
        """Records what a handler would receive. A link that waits long enough also pings."""
        self.received += [message for message in messages if not isinstance(message, Ping)]


class Wire(abc.ABC):
    """One kind of transport. `stack` closes everything that a test opened."""

    def __init__(self, tmp_path: Path, stack: contextlib.AsyncExitStack) -> None:
        self.tmp_path = tmp_path
        self.stack = stack
        self.links: list[tuple[Link, Recorder]] = []

    @abc.abstractmethod
    def transport(self, host: str, **timeouts: float) -> Transport: ...

    @abc.abstractmethod
    def free_address(self) -> str:
        """Returns an address to listen on."""

    @abc.abstractmethod
    async def nobody(self) -> str:
        """Returns an address with no listener."""

    @abc.abstractmethod
    async def stalled_peer(self) -> StalledPeer: ...

    async def black_hole(self) -> str:
        """Returns an address that never answers."""
        raise NotImplementedError

    async def connect_to_silent(self, transport: Transport, handler: Recorder) -> Link:
        """Returns a link whose other side sends nothing, not even pongs."""
        return await self.connect(transport, (await self.stalled_peer()).address, handler)

    async def throw(self, address: str, data: bytes, pause_s: float = 0.0) -> int:
        """Sends raw bytes to a listener, and reads with pauses. Returns the size of the answer once the listener has
        ended the connection."""
        raise NotImplementedError

    async def listen(self, handler: Recorder, transport: Transport | None = None) -> Listener:
        transport = transport or self.transport("server", **PATIENT)
        listener = await transport.listen(self.free_address(), handler)
        self.stack.push_async_callback(listener.close)
        return listener

    async def connect(self, transport: Transport, address: str, handler: Recorder, **kwargs: float) -> Link:
        link = await transport.connect(address, handler, **kwargs)
        self.links.append((link, handler))
        return link

    async def pair(
        self,
        answer: Callable[[Link, Any], None] | None = None,
        client: Mapping[str, float] = PATIENT,
        server: Mapping[str, float] = PATIENT,
    ) -> Pair:
        """Returns two linked sides with these timeouts. The first message, with id 0, has already arrived."""
        receiver = Recorder(answer)
        listener = await self.listen(receiver, self.transport("server", **server))
        return await self.another(Pair(self.transport("client", **client), listener, Recorder(), receiver))

    async def another(self, pair: Pair) -> Pair:
        """Returns another link between the same two sides."""
        link = await self.connect(pair.transport, pair.listener.address, pair.client)
        before = len(pair.server.heard)
        link.send(question(0))
        await pair.server.until(lambda: len(pair.server.heard) > before)
        far = pair.server.heard[before][0]
        self.links.append((far, pair.server))
        return Pair(pair.transport, pair.listener, pair.client, pair.server, link, far)

    async def end(self) -> None:
        """Closes every link. Fails if a link does not report its end."""
        for link, _ in self.links:
            link.close()
        for link, handler in self.links:
            await handler.until(lambda link=link, handler=handler: handler.errors(link))


class Pair:
    def __init__(
        self,
        transport: Transport,
        listener: Listener,
        client: Recorder,
        server: Recorder,
        link: Link | None = None,
        far: Link | None = None,
    ) -> None:
        self.transport = transport
        self.listener = listener
        self.client = client
        self.server = server
        self._link = link
        self._far = far

    @property
    def link(self) -> Link:
        """The client's end."""
        assert self._link is not None
        return self._link

    @property
    def far(self) -> Link:
        """The server's end."""
        assert self._far is not None
        return self._far


class _SocketWire(Wire):
    """Shared by TCP and Unix sockets."""

    family: int

    def transport(self, host: str, **timeouts: float) -> Transport:
        return NativeTransport(**timeouts)

    def listening_socket(self, backlog: int = 8) -> tuple[socket.socket, str]:
        sock = socket.socket(self.family)
        sock.setblocking(False)
        self.stack.callback(sock.close)
        address = self._bind(sock)
        sock.listen(backlog)
        return sock, address

    @abc.abstractmethod
    def _bind(self, sock: socket.socket) -> str: ...

    @abc.abstractmethod
    def _target(self, address: str) -> Any: ...

    async def stalled_peer(self) -> StalledPeer:
        sock, address = self.listening_socket()
        peer = StalledPeer(address)
        task = asyncio.create_task(self._stall(sock, peer))
        self.stack.push_async_callback(_stop, task)
        return peer

    async def _stall(self, sock: socket.socket, peer: StalledPeer) -> None:
        loop = asyncio.get_running_loop()
        taken, _ = await loop.sock_accept(sock)
        with taken:
            await peer.resumed.wait()
            reader = FrameReader()
            while data := await loop.sock_recv(taken, 1 << 20):
                peer.take(reader.feed(data))

    async def raw_link(self, address: str) -> socket.socket:
        sock = socket.socket(self.family)
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 17)  # The other side sees how far this one has read.
        await asyncio.get_running_loop().sock_connect(sock, self._target(address))
        return sock

    async def throw(self, address: str, data: bytes, pause_s: float = 0.0) -> int:
        loop = asyncio.get_running_loop()
        size = 0
        with await self.raw_link(address) as sock:
            await loop.sock_sendall(sock, data)
            async with asyncio.timeout(DEADLINE_S):
                with contextlib.suppress(ConnectionResetError):
                    while read := await loop.sock_recv(sock, 1 << 18):
                        size += len(read)
                        await asyncio.sleep(pause_s)
        return size


class NativeTcp(_SocketWire):
    family = socket.AF_INET

    def free_address(self) -> str:
        return "127.0.0.1:0"

    def _bind(self, sock: socket.socket) -> str:
        sock.bind(("127.0.0.1", 0))
        return f"127.0.0.1:{sock.getsockname()[1]}"

    def _target(self, address: str) -> Any:
        host, _, port = address.rpartition(":")
        return host, int(port)

    async def nobody(self) -> str:
        # A bound socket that does not listen refuses connections, and keeps its port reserved.
        sock = socket.socket(self.family)
        self.stack.callback(sock.close)
        return self._bind(sock)

    async def black_hole(self) -> str:
        # A listener with a full queue drops all further attempts.
        _, address = self.listening_socket(backlog=0)
        loop = asyncio.get_running_loop()
        for _ in range(16):
            sock = socket.socket(self.family)
            sock.setblocking(False)
            self.stack.callback(sock.close)
            try:
                await asyncio.wait_for(loop.sock_connect(sock, self._target(address)), 0.3)
            except TimeoutError:
                return address
        raise AssertionError("the listen queue does not fill up")


class Ucx(NativeTcp):
    """Frames of every size use UCX once both sides have exchanged addresses."""

    def transport(self, host: str, **timeouts: float) -> Transport:
        try:
            return UcxTransport(bytes_min=1, **timeouts)
        except UcxUnusable as error:
            pytest.skip(f"{error} (make system-packages installs it)")

    async def another(self, pair: Pair) -> Pair:
        linked = await super().another(pair)
        link = linked.link
        far = linked.far
        assert isinstance(link, UcxLink)
        assert isinstance(far, UcxLink)
        link.agree(far.owner.offer(far))
        far.agree(link.owner.offer(link))
        return linked


class NativeTls(NativeTcp):
    """The same over TLS. A misbehaving peer completes the handshake first."""

    def __init__(self, tmp_path: Path, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(tmp_path, stack)
        certificates = Certificates(tmp_path / "certs")
        self.node = certificates.node("server")
        self.user = certificates.user("client")

    def transport(self, host: str, **timeouts: float) -> Transport:
        return NativeTransport(identity=self.node if host == "server" else self.user, **timeouts)

    async def stalled_peer(self) -> StalledPeer:
        peer = StalledPeer("")

        async def stall(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            writer.transport.pause_reading()
            with contextlib.closing(writer):
                await peer.resumed.wait()
                writer.transport.resume_reading()
                frames = FrameReader()
                while data := await reader.read(1 << 20):
                    peer.take(frames.feed(data))

        server = await asyncio.start_server(stall, "127.0.0.1", 0, ssl=self.node.server, limit=8 << 20)
        self.stack.callback(server.close)
        self.stack.callback(peer.resumed.set)
        peer.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        return peer

    @contextlib.contextmanager
    def speaker(self, address: str) -> Iterator[ssl.SSLSocket]:
        """Yields a blocking connection, for a thread of its own."""
        with (
            socket.create_connection(self._target(address), DEADLINE_S) as sock,
            self.user.client.wrap_socket(sock, server_hostname=self.user.server_name) as secured,
        ):
            yield secured

    async def throw(self, address: str, data: bytes, pause_s: float = 0.0) -> int:
        sock = await self.raw_link(address)
        size = 0
        reader, writer = await asyncio.open_connection(
            sock=sock, ssl=self.user.client, server_hostname=self.user.server_name
        )
        with contextlib.closing(writer):
            writer.write(data)
            async with asyncio.timeout(DEADLINE_S):
                with contextlib.suppress(ConnectionResetError):
                    while read := await reader.read(1 << 18):
                        size += len(read)
                        await asyncio.sleep(pause_s)
        return size


class NativeUnix(_SocketWire):
    family = getattr(socket, "AF_UNIX", None)  # Windows has none.
    _count = 0

    def free_address(self) -> str:
        self._count += 1
        return f"unix:{self.tmp_path}/{self._count}.sock"

    def _bind(self, sock: socket.socket) -> str:
        address = self.free_address()
        sock.bind(address[5:])
        return address

    def _target(self, address: str) -> Any:
        return address[5:]

    async def nobody(self) -> str:
        return self.free_address()


class Memory(Wire):
    def __init__(self, tmp_path: Path, stack: contextlib.AsyncExitStack) -> None:
        super().__init__(tmp_path, stack)
        self.network = MemoryNetwork()

    def transport(self, host: str, **timeouts: float) -> Transport:
        return MemoryTransport(self.network, host, **timeouts)

    def free_address(self) -> str:
        return "server:0"

    async def nobody(self) -> str:
        return "server:7000"

    async def black_hole(self) -> str:
        self.network.can_connect = lambda src, dst: dst != "nowhere"
        return "nowhere:7000"

    async def stalled_peer(self) -> StalledPeer:
        # A long delay takes the place of a peer that does not read. Messages sent before it resumes arrive after that
        # delay.
        recorder = Recorder(lambda link, message: peer.received.append(message))
        peer = StalledPeer((await self.listen(recorder)).address)
        self.network.policy = lambda src, dst, message: [STALL_S] if not peer.resumed.is_set() else [0.0]
        return peer

    async def connect_to_silent(self, transport: Transport, handler: Recorder) -> Link:
        listener = await self.listen(Recorder())
        link = await self.connect(transport, listener.address, handler)
        self.network.crash("server")
        return link


WIRES: dict[str, type[Wire]] = {
    "native-tcp": NativeTcp,
    "native-tls": NativeTls,
    "native-unix": NativeUnix,
    "ucx": Ucx,
    "memory": Memory,
}


async def _stop(task: asyncio.Task[None]) -> None:
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError, OSError):
        await task
