"""Diagnoses an address at which no node answered: it may belong to another service, or nothing may be listening. The
client probes each failed address once, so that its error can explain the mistake."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket
import ssl
from collections.abc import Callable
from typing import TypeVar

from agi.core.dht.errors import ConnectFailed, DHTError, IdentityRefused, InvalidAddress
from agi.core.dht.security.identity import SHOW_ONE
from agi.core.dht.transport.sniff import refusal
from agi.core.dht.types import format_address, parse_address

T = TypeVar("T")

ANSWER_S = 0.5
"""The timeout for each of the two probes."""
READ_BYTES = 64 * 1024


async def diagnose_address(address: str) -> DHTError | None:
    """Returns an error that describes what is listening at the address, or None if that is unclear. The error is
    retryable if a node may still start there. A TLS client does not need this, because its handshake reveals as
    much."""
    host, port = parse_address(address)
    try:
        found = await _page(address, host, port)
        if found is None and await _uses_tls(host, port):
            return IdentityRefused(f"{address} speaks TLS only: {SHOW_ONE}")
        return found
    except TimeoutError:
        return None
    except (socket.gaierror, UnicodeError) as error:  # UnicodeError means an invalid host name.
        return ConnectFailed(f"{host} has no address: {getattr(error, 'strerror', None) or error}")
    except OSError as error:
        return ConnectFailed(f"nothing is listening at {address}: {error.strerror or error}")


async def _page(address: str, host: str, port: int) -> DHTError | None:
    parts: list[bytes] = []
    where = format_address(host, port)
    request = f"GET /readyz HTTP/1.1\r\nHost: {where}\r\nConnection: close\r\n\r\n".encode()
    await _ask(host, port, request, parts.append)
    page = b"".join(parts)
    if not page or page[3:4] == b"\x04":  # An HTTP/2 SETTINGS frame. This may be a node that is slow to answer.
        return None
    try:
        name = json.loads(page.partition(b"\r\n\r\n")[2])["node_id"]
    except (ValueError, TypeError, KeyError):
        return InvalidAddress(f"{address} is the port of another service: connect to the --port of a node")
    return ConnectFailed(f"{address} serves HTTP for node {name} but no clients: it is starting, stopping or has left")


async def _uses_tls(host: str, port: int) -> bool:
    """Returns whether the port answers a TLS ClientHello. No certificate is checked, and nothing else is sent."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    begin = ssl.MemoryBIO()
    with contextlib.suppress(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), begin).do_handshake()
    reply = await _ask(host, port, begin.read(), lambda data: data)
    # A node without TLS refuses it with a TLS alert. It gets this probe if it was too busy to answer the first.
    return reply is not None and reply[:2] in (b"\x16\x03", b"\x15\x03") and reply != refusal("TLS", "")


async def _ask(host: str, port: int, request: bytes, take: Callable[[bytes], T | None]) -> T | None:
    """Sends a request and passes each chunk of the response to `take`, until `take` returns a result or the response
    ends. Raises OSError if the connection fails."""
    async with asyncio.timeout(ANSWER_S):
        reader, writer = await asyncio.open_connection(host, port)
    try:
        with contextlib.suppress(OSError):  # TimeoutError is an OSError.
            async with asyncio.timeout(ANSWER_S):
                writer.write(request)
                while data := await reader.read(READ_BYTES):
                    if (made := take(data)) is not None:
                        return made
    finally:
        writer.transport.abort()
    return None
