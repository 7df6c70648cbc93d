"""A node serves all its protocols on one port."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
import threading
from collections.abc import Callable
from pathlib import Path

import grpc
import pytest
from grpc import aio
from process_harness import NodeProcess, asking, node
from waiting import HANG_S, until

from agi.core.dht import system
from agi.core.dht.errors import ConnectFailed, IdentityRefused
from agi.core.dht.node.http.server import HTTPS_ONLY
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTStub
from agi.core.dht.security.identity import identity_of
from agi.core.dht.transport.base import HELLO_TIMEOUT_S
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.handshake import NullLinkHandler, greet, new_hello
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.types import parse_address

HELLO = new_hello("client", "stranger")


async def page(address: str, path: str) -> bytes:
    """Returns the response to a request that arrives in two fragments."""
    reader, writer = await asyncio.open_connection(*parse_address(address))
    for piece in (b"G", f"ET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n".encode()):
        writer.write(piece)
        await asyncio.sleep(0.02)
    async with asyncio.timeout(HANG_S):
        answer = await reader.read()
    writer.close()
    return answer


async def serves_everything(running: NodeProcess, address: str) -> None:
    async with asking(address) as asker:
        await asker.until_status(lambda status: status["ready"])
    async with aio.insecure_channel(address) as channel:
        await DHTStub(channel).Put(pb.PutRequest(key="k", value=b"v"), timeout=10)
        assert (await DHTStub(channel).Get(pb.GetRequest(key="k"), timeout=10)).record.value == b"v"
    assert running.announced["node_id"].encode() in await page(address, "/readyz")
    assert b"dht_" in await page(address, "/metrics")


@pytest.mark.smoke
async def test_one_port_detects_and_serves_every_protocol(tmp_path: Path) -> None:
    for_plaintext = () if system.NAMES_TCP_USERS else ("--insecure",)
    async with node(tmp_path, "--set", "audit.level=writes", *for_plaintext) as running:
        announced = running.announced
        assert announced["address"] == announced["http_address"]
        await serves_everything(running, running.address)

        def logged() -> list[str]:
            text = "".join(each.read_text() for each in (tmp_path / "n" / "audit").glob("*.log"))
            return [line["from"] for line in map(json.loads, text.splitlines()) if line["what"] == "put"]

        await until(logged, "the put is logged")
        assert [caller.rpartition(":")[0] for caller in logged()] == ["ipv4:127.0.0.1"]


async def test_with_tls_alpn_selects_the_protocol(tmp_path: Path) -> None:
    """Each client offers its usual ALPN protocols. The ClientHello arrives in fragments, as on a slow network."""
    async with node(tmp_path, "--certs", tmp_path / "certs") as running:
        admin = identity_of(tmp_path / "certs/admin.pem")
        link, hello = await greet(NativeTransport(identity=admin), running.address, HELLO, NullLinkHandler())
        assert hello.name == running.announced["node_id"]
        link.close()
        credentials = grpc.ssl_channel_credentials(admin.parts.trusted, admin.parts.key, admin.parts.certificate)
        async with aio.secure_channel(running.address, credentials) as channel:
            assert (await DHTStub(channel).Status(pb.StatusRequest(), timeout=10)).node_id == hello.name
        for names in ((), ("http/1.1",), ("h2", "http/1.1")):
            context = ssl.create_default_context(cadata=admin.parts.trusted.decode())
            context.set_alpn_protocols(list(names))
            ask = asyncio.to_thread(page_in_pieces, parse_address(running.address), context)
            assert hello.name.encode() in await ask


def page_in_pieces(place: tuple[str, int], context: ssl.SSLContext) -> bytes:
    slowly = threading.Event()
    came = ssl.MemoryBIO()
    goes = ssl.MemoryBIO()
    tls = context.wrap_bio(came, goes, server_hostname=place[0])
    with socket.create_connection(place, timeout=10) as sock:
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)

        def run(step: Callable[[], object]) -> None:
            while True:
                try:
                    step()
                except ssl.SSLWantReadError:
                    pass
                else:
                    return
                finally:
                    sent = goes.read()
                    for at in range(0, len(sent), 100):
                        sock.sendall(sent[at : at + 100])
                        slowly.wait(0.001)
                came.write(sock.recv(65536))

        heard: list[bytes] = []
        run(tls.do_handshake)
        run(lambda: tls.write(b"GET /readyz HTTP/1.1\r\nHost: here\r\n\r\n"))
        while b"node_id" not in b"".join(heard):
            run(lambda: heard.append(tls.read()))
        return b"".join(heard)


HALVES = {
    "nothing": b"",
    "a letter": b"P",
    "half of gRPC's greeting": b"PRI * HTTP",
    "half a frame": encode(HELLO)[:9],
    "half a greeting of TLS": bytes.fromhex("16030102000100"),
}


@pytest.mark.long
@pytest.mark.parametrize("certs", [False, True], ids=["clear", "TLS"])
async def test_a_partial_greeting_or_an_idle_connection_times_out(tmp_path: Path, certs: bool) -> None:
    async def ended(sent: bytes) -> float:
        reader, writer = await asyncio.open_connection(*parse_address(running.address))
        writer.write(sent)
        began = loop.time()
        async with asyncio.timeout(4 * HELLO_TIMEOUT_S):
            with contextlib.suppress(ConnectionResetError):
                while await reader.read(65536):
                    pass
        writer.close()
        return loop.time() - began

    loop = asyncio.get_running_loop()
    async with node(tmp_path, *(("--certs", tmp_path / "certs") if certs else ())) as running:
        took = await asyncio.gather(*map(ended, HALVES.values()))
    assert max(took) < 2.5 * HELLO_TIMEOUT_S, dict(zip(HALVES, took, strict=True))


async def test_a_tls_mismatch_is_explained_to_the_client(tmp_path: Path) -> None:
    async with (
        node(tmp_path, "--insecure", name="clear") as clear,
        node(tmp_path, "--certs", tmp_path / "certs") as secured,
    ):
        refused = await page(secured.address, "/readyz")
        assert refused.startswith(b"HTTP/1.1 421")
        assert HTTPS_ONLY.encode() in refused
        async with aio.insecure_channel(secured.address) as channel:
            with pytest.raises(aio.AioRpcError) as caught:
                await DHTStub(channel).Status(pb.StatusRequest(), timeout=5)
            assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
        with pytest.raises(IdentityRefused, match="speaks TLS only"):
            await greet(NativeTransport(), secured.address, HELLO, NullLinkHandler())
        with pytest.raises(ssl.SSLError, match=r"(?i)no.application.protocol"):
            await asyncio.open_connection(*parse_address(clear.address), ssl=ssl.create_default_context())
        admin = identity_of(tmp_path / "certs/admin.pem")
        with pytest.raises(ConnectFailed, match="if it runs without TLS"):
            await greet(NativeTransport(identity=admin), clear.address, HELLO, NullLinkHandler())
