"""Listeners and peers that speak another protocol, or nothing at all."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import struct
import weakref
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec
import pytest
from transport_harness import DEADLINE_S, PATIENT, WIRES, Recorder, Wire, large, question
from waiting import until

from agi.core.dht.errors import DHTError, HelloRefused, Overloaded, ProtocolMismatch, to_wire
from agi.core.dht.protocol.wire.messages import Hello, Ping, Refused
from agi.core.dht.transport import base, native
from agi.core.dht.transport import listener as accepting
from agi.core.dht.transport.base import Link
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.handshake import NullLinkHandler, greet, new_hello

pytestmark = pytest.mark.real_time
HTTP = b"GET /metrics HTTP/1.1\r\nHost: localhost\r\n\r\n"
HELLO = new_hello("client", "c")
WATCHFUL = {"ping_interval_s": 0.05, "idle_timeout_s": 60.0}
on_sockets = pytest.mark.parametrize("wire", ["native-tcp", "native-unix"], indirect=True)


@pytest.fixture
async def wire(request: pytest.FixtureRequest, tmp_path: Path) -> AsyncIterator[Wire]:
    async with contextlib.AsyncExitStack() as stack:
        wire = WIRES[request.param](tmp_path, stack)
        yield wire
        await wire.end()


class Doorkeeper:
    """A LinkHandler that refuses every Hello, and keeps no link alive."""

    def __init__(self) -> None:
        self.links: list[weakref.ref[Link]] = []

    def message(self, link: Link, message: msgspec.Struct) -> None:
        if not isinstance(message, Hello):
            raise ProtocolMismatch("the first message on a connection must be the Hello handshake")
        link.send(Refused(to_wire(HelloRefused("not you"))))
        link.close()

    def link_closed(self, link: Link, error: DHTError | None) -> None:
        self.links.append(weakref.ref(link))


@pytest.fixture
def without_collector() -> object:
    gc.collect()
    gc.disable()
    yield
    gc.enable()


@on_sockets
@pytest.mark.parametrize(
    "sent",
    [HTTP, struct.pack("<IBB", 3, 0xD7, 10) + b"\0", encode(question(1)), encode(HELLO)],
    ids=["http", "a wrong body", "no hello", "a hello that is refused"],
)
async def test_refused_links_leave_nothing_to_the_garbage_collector(
    wire: Wire, sent: bytes, without_collector: None
) -> None:
    doorkeeper = Doorkeeper()
    listener = await wire.listen(doorkeeper)  # type: ignore[arg-type]
    for _ in range(5):
        await wire.throw(listener.address, sent)
    await until(lambda: len(doorkeeper.links) == 5 and not any(link() for link in doorkeeper.links))


@on_sockets
async def test_a_refused_client_leaks_nothing_either(wire: Wire, without_collector: None) -> None:
    listener = await wire.listen(Doorkeeper())  # type: ignore[arg-type]
    transport = wire.transport("client", **PATIENT)
    handlers = []
    for _ in range(5):
        handler = NullLinkHandler()
        handlers.append(weakref.ref(handler))
        with pytest.raises(HelloRefused):
            await greet(transport, listener.address, HELLO, handler)
        del handler
    await until(lambda: not any(handler() for handler in handlers))


@on_sockets
@pytest.mark.parametrize(
    ("sent", "protocol"),
    [(HTTP, "HTTP"), (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", "HTTP/2"), (b"\x16\x03\x01\x00\xc8\x01\x00", "TLS")],
    ids=["HTTP", "HTTP/2", "TLS"],
)
async def test_client_of_another_protocol_gets_a_helpful_error(wire: Wire, sent: bytes, protocol: str) -> None:
    recorder = Recorder()
    transport = wire.transport("server", **PATIENT)
    transport.signpost = "HTTP is on h:9000"
    listener = await wire.listen(recorder, transport)
    loop = asyncio.get_running_loop()
    answer = b""
    with await wire.raw_link(listener.address) as sock:  # type: ignore[attr-defined]
        for at in range(0, len(sent), 5):  # The bytes may also arrive in fragments.
            await loop.sock_sendall(sock, sent[at : at + 5])
            await asyncio.sleep(0.01)
            if recorder.closed:
                break
        async with asyncio.timeout(DEADLINE_S):
            with contextlib.suppress(ConnectionResetError):
                while data := await loop.sock_recv(sock, 65536):
                    answer += data
    await recorder.until(lambda: recorder.closed)
    error = recorder.closed[0][1]
    assert isinstance(error, ProtocolMismatch)
    assert str(error) == f"this is the native wire of a DHT node, not {protocol}; HTTP is on h:9000"
    if protocol == "TLS":
        assert answer == b"\x15\x03\x01\x00\x02\x02\x78"  # an alert
    else:
        assert answer.startswith(b"HTTP/1.1 421 ")
        assert answer.endswith(b"\r\n\r\n" + str(error).encode() + b"\n")


@on_sockets
async def test_too_many_links_without_a_hello_evict_the_oldest(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(native, "PENDING_HELLOS_MAX", 3)
    pair = await wire.pair()
    with contextlib.ExitStack() as stack:
        for count in range(1, 6):
            silent = stack.enter_context(await wire.raw_link(pair.listener.address))  # type: ignore[attr-defined]
            silent.send(encode(HELLO)[:9])  # A TCP connection becomes a link only with its first bytes.
            await pair.server.until(lambda count=count: len(pair.server.closed) == max(0, count - 3))
        assert [type(error) for _, error in pair.server.closed] == [Overloaded] * 2
        pair.link.send(question(1))
        await pair.server.until(lambda: pair.server.ids(pair.far) == [0, 1])
    await pair.server.until(lambda: len(pair.server.closed) == 5)


@pytest.mark.parametrize("wire", ["native-tcp", "native-tls"], indirect=True)
async def test_too_many_idle_connections_evict_the_oldest(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(accepting, "ARRIVING_MAX", 3)
    pair = await wire.pair()
    loop = asyncio.get_running_loop()
    with contextlib.ExitStack() as stack:
        silent = [
            stack.enter_context(await wire.raw_link(pair.listener.address))  # type: ignore[attr-defined]
            for _ in range(5)
        ]
        async with asyncio.timeout(DEADLINE_S):
            assert [await loop.sock_recv(sock, 1) for sock in silent[:2]] == [b"", b""]
        for sock in silent[2:]:
            with pytest.raises(BlockingIOError):
                sock.recv(1)
        pair.link.send(question(1))
        await pair.server.until(lambda: pair.server.ids(pair.far) == [0, 1])


@on_sockets
async def test_peer_that_sends_but_never_reads_is_disconnected(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "UNREAD_PINGS", 8)
    pair = await wire.pair(client=WATCHFUL, server=WATCHFUL)
    with await wire.raw_link(pair.listener.address) as sock:  # type: ignore[attr-defined]
        sock.send(encode(question(1)))
        await pair.server.until(lambda: len(pair.server.heard) == 2)
        deaf = pair.server.heard[1][0]
        for number in range(8):
            deaf.send(large(number, 1 << 20))
        async with asyncio.timeout(DEADLINE_S):
            while not pair.server.closed:
                with contextlib.suppress(ConnectionError):
                    sock.send(encode(Ping()))
                await asyncio.sleep(0.02)
    assert "has stopped reading" in str(pair.server.errors(deaf)[0])
    assert not pair.link.closed


def test_a_backlog_is_stuck_only_while_it_makes_no_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base, "UNREAD_PINGS", 3)
    backlog = base.Backlog()
    assert [backlog.stuck(mark) for mark in (None, None, None, None, 9, 9, 9, 8, 8, 8, 8)] == [False] * 10 + [True]


class _Socket:
    """Keeps the bytes that a link writes."""

    def __init__(self) -> None:
        self.written: list[object] = []

    def get_extra_info(self, name: str) -> None:
        return None

    def set_write_buffer_limits(self, high: int) -> None: ...

    def write(self, data: object) -> None:
        self.written.append(data)


async def test_a_large_write_is_a_memoryview_to_avoid_repeated_copies() -> None:
    link = native.NativeLink(native.NativeTransport(), Recorder())
    link.connection_made(_Socket())  # type: ignore[arg-type]
    for size in (10, native.LARGE_BYTES):
        link.send_frame(bytes(size))
        link.flush()
    link.owner._pinger.cancel()  # type: ignore[union-attr]
    assert [type(data) for data in link._socket.written] == [bytes, memoryview]  # type: ignore[union-attr]
