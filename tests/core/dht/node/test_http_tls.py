"""The HTTP server with certificates, on both event loops."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from waiting import HANG_S

from agi.core.dht import system
from agi.core.dht.node.http.server import HTTPS_ONLY, Answer, HttpServer
from agi.core.dht.security.identity import Identity

Run = Callable[[Coroutine[Any, Any, None]], None]


async def _page() -> Answer:
    return Answer(b"hello", "text/plain")


async def _asked(port: int, requests: list[bytes], identity: Identity | None) -> list[bytes]:
    """Sends requests sequentially on one connection and returns the responses. The last one is read until EOF."""
    tls = {} if identity is None else {"ssl": identity.client, "server_hostname": identity.server_name}
    reader, writer = await asyncio.open_connection("127.0.0.1", port, **tls)
    with contextlib.closing(writer):
        answers = []
        async with asyncio.timeout(HANG_S):
            for request in requests[:-1]:
                writer.write(request)
                answers.append(await reader.readuntil(b"hello"))
            writer.write(requests[-1])
            answers.append(await reader.read())
        return answers


@pytest.mark.real_time
@pytest.mark.parametrize("run", [asyncio.run, system.run], ids=["asyncio", "best"])
def test_tls_connection_serves_several_requests_and_closes(run: Run, tmp_path: Path) -> None:
    async def main() -> None:
        certificates = Certificates(tmp_path)
        node = certificates.node("n0")
        user = certificates.user("client")
        server = HttpServer({"/": _page, "/open": _page}, node, lambda who: who is not None, ["/open"])
        await server.listen("127.0.0.1", 0)
        asked = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
        last = b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
        answers = await _asked(server.port, [asked, asked, last], user)
        assert [answer.endswith(b"hello") for answer in answers] == [True] * 3
        assert not server._connections
        assert HTTPS_ONLY.encode() in (await _asked(server.port, [last], None))[0]
        await server.close()

    run(main())
