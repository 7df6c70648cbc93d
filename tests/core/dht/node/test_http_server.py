"""The HTTP server's responses and limits."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from waiting import HANG_S, until

from agi.core.dht.errors import ConnectFailed
from agi.core.dht.node.http import server as http
from agi.core.dht.node.http.server import Answer, HttpServer


async def _page() -> Answer:
    return Answer(b"hello", "text/plain")


async def _broken() -> Answer:
    raise ValueError("secret detail")


@pytest.fixture
async def server() -> AsyncIterator[HttpServer]:
    server = HttpServer({"/": _page, "/broken": _broken})
    await server.listen("127.0.0.1", 0)
    yield server
    await server.close()


class Client:
    def __init__(self, port: int) -> None:
        self._port = port

    async def __aenter__(self) -> Client:
        self.reader, self.writer = await asyncio.open_connection("127.0.0.1", self._port)
        return self

    async def __aexit__(self, *_: object) -> None:
        self.writer.close()

    async def ask(self, text: bytes) -> tuple[int, dict[str, str], bytes]:
        """Returns status, headers and body. A HEAD has no body."""
        self.writer.write(text)
        async with asyncio.timeout(HANG_S):
            head = (await self.reader.readuntil(b"\r\n\r\n")).decode()
            status, *lines = head.strip().split("\r\n")
            headers = dict(line.lower().split(": ", 1) for line in lines)
            size = 0 if text.startswith(b"HEAD") else int(headers["content-length"])
            return int(status.split()[1]), headers, await self.reader.readexactly(size)

    async def ended(self) -> bool:
        """Whether the server has closed the connection."""
        async with asyncio.timeout(HANG_S):
            try:
                return await self.reader.read(1) == b""
            except ConnectionResetError:
                return True


@pytest.mark.real_time
async def test_get_and_head_on_one_connection(server: HttpServer) -> None:
    async with Client(server.port) as client:
        status, headers, body = await client.ask(b"GET /?x=1 HTTP/1.1\r\nhost: a\r\n\r\n")
        assert (status, headers["content-type"], body) == (200, "text/plain", b"hello")
        status, headers, body = await client.ask(b"HEAD / HTTP/1.1\r\nhost: a\r\n\r\n")
        assert (status, headers["content-length"], body) == (200, "5", b"")
        for path, status in (("/", 200), ("*", 200), ("/nothing", 404), ("/broken", 500)):  # The same status as GET.
            answer = await client.ask(f"OPTIONS {path} HTTP/1.1\r\nhost: a\r\n\r\n".encode())
            assert (answer[0], answer[1]["allow"], answer[2]) == (status, "get, head, options", b"")
        assert (await client.ask(b"GET / HTTP/1.1\r\nhost: a\r\nconnection: close\r\n\r\n"))[0] == 200
        assert await client.ended()


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("request_", "status"),
    [
        (b"GET /nothing HTTP/1.1\r\nhost: a\r\n\r\n", 404),
        (b"GET /%ff\xff HTTP/1.1\r\nhost: a\r\n\r\n", 400),
        (b"DELETE / HTTP/1.1\r\nhost: a\r\n\r\n", 405),
        (b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc", 405),
        (b"garbage\r\n\r\n", 400),
        (b"GET /broken HTTP/1.1\r\nhost: a\r\n\r\n", 500),
        (b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\4\0\0\0\0\0", 405),
        (bytes.fromhex("1603010200010001fc0303") + bytes(32), 400),  # The start of a TLS handshake.
        (b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: " + b"9" * 5000 + b"\r\n\r\n", 400),
    ],
)
async def test_bad_requests_get_an_error_and_do_not_affect_other_clients(
    server: HttpServer, request_: bytes, status: int
) -> None:
    async with Client(server.port) as client:
        answered, _, body = await client.ask(request_)
        assert answered == status
        assert b"secret" not in body
    async with Client(server.port) as other:
        assert (await other.ask(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"))[0] == 200


@pytest.mark.real_time
async def test_an_endless_header_is_not_buffered(server: HttpServer) -> None:
    async with Client(server.port) as client:
        client.writer.write(b"GET / HTTP/1.1\r\nhost: a\r\nx: " + b"y" * 4 * http.REQUEST_BYTES_MAX)
        async with asyncio.timeout(HANG_S):
            try:
                answer = await client.reader.read()
            except ConnectionResetError:  # The server closed with bytes unread, so its answer may be lost.
                return
        assert answer.startswith(b"HTTP/1.1 431")


@pytest.mark.real_time
async def test_a_silent_connection_is_closed(server: HttpServer, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "IDLE_TIMEOUT_S", 0.1)
    async with Client(server.port) as client:
        client.writer.write(b"GET / HT")
        assert await client.ended()


@pytest.mark.real_time
@pytest.mark.posix
@pytest.mark.fresh_interpreter
async def test_peer_that_reads_no_responses_leaks_no_descriptor(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "IDLE_TIMEOUT_S", 0.1)
    asked = 0

    async def page() -> Answer:
        nonlocal asked
        asked += 1
        return Answer(b"x" * (1 << 20))

    server = HttpServer({"/": page})
    await server.listen("127.0.0.1", 0)
    before = _open_files()
    async with Client(server.port) as client:  # The server has a connection free.
        # The kernel's buffers do not hold this many answers.
        client.writer.write(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n" * 400)
        await until(lambda: asked and _open_files() <= before + 1, every_s=0.01)
        assert asked < 400
    await server.close()


def _open_files() -> int:
    return len(list(Path("/dev/fd").iterdir()))


@pytest.mark.real_time
async def test_a_new_connection_takes_the_place_of_the_longest_idle_one(
    server: HttpServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 2)
    silent, asks, third = (Client(server.port) for _ in range(3))
    async with silent, asks:
        silent.writer.write(b"GET / HT")
        for _ in range(2):
            assert (await asks.ask(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"))[0] == 200
        async with third:
            assert (await third.ask(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"))[0] == 200
            assert await silent.ended()
            assert (await asks.ask(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"))[0] == 200


@pytest.mark.real_time
async def test_connections_are_bounded_while_all_are_being_answered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(http, "CONNECTIONS_MAX", 1)
    asked = asyncio.Event()
    go_on = asyncio.Event()

    async def page() -> Answer:
        asked.set()
        await go_on.wait()
        return Answer(b"late")

    server = HttpServer({"/": page})
    await server.listen("127.0.0.1", 0)
    async with Client(server.port) as first:
        answer = asyncio.create_task(first.ask(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n"))
        await asked.wait()
        async with Client(server.port) as second:
            assert await second.ended()
        go_on.set()
        assert (await answer)[2] == b"late"
    await server.close()


async def test_a_port_in_use_is_a_typed_error() -> None:
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        with pytest.raises(ConnectFailed, match="for HTTP"):
            await HttpServer({}).listen("127.0.0.1", taken.getsockname()[1])
