"""Diagnoses an address at which no node answered: it may belong to another service, or nothing may be listening. The
client probes each failed address once, so that its error can explain the mistake."""

from __future__ import annotations

import asyncio
import contextlib
import json
import socket

from agi.core.dht.errors import ConnectFailed, DHTError, InvalidAddress
from agi.core.dht.types import format_address, parse_address

ANSWER_S = 0.5
"""The timeout for connecting, and for the response."""
READ_BYTES = 64 * 1024


async def diagnose_address(address: str) -> DHTError | None:
    """Returns an error that describes what is listening at the address, or None if that is unclear. The error is
    retryable if a node may still start there. A TLS client does not need this, because its handshake reveals as
    much."""
    host, port = parse_address(address)
    try:
        return await _page(address, host, port)
    except TimeoutError:
        return None
    except (socket.gaierror, UnicodeError) as error:  # UnicodeError means an invalid host name.
        return ConnectFailed(f"{host} has no address: {getattr(error, 'strerror', None) or error}")
    except OSError as error:
        return ConnectFailed(f"nothing is listening at {address}: {error.strerror or error}")


async def _page(address: str, host: str, port: int) -> DHTError | None:
    where = format_address(host, port)
    request = f"GET /readyz HTTP/1.1\r\nHost: {where}\r\nConnection: close\r\n\r\n".encode()
    page = await _ask(host, port, request)
    if not page or page[3:4] == b"\x04":  # An HTTP/2 SETTINGS frame. This may be a node that is slow to answer.
        return None
    try:
        body = json.loads(page.partition(b"\r\n\r\n")[2])
        node = "a node" if body.keys() == {"ready"} else f"node {body['node_id']}"  # A stranger is told no more.
    except (ValueError, AttributeError, KeyError):
        return InvalidAddress(f"{address} is the port of another service: connect to the --port of a node")
    return ConnectFailed(f"{address} serves HTTP for {node} but no clients: it is starting, stopping or has left")


async def _ask(host: str, port: int, request: bytes) -> bytes:
    """Sends a request, and returns what arrives in time. Raises OSError if the connection fails."""
    async with asyncio.timeout(ANSWER_S):
        reader, writer = await asyncio.open_connection(host, port)
    parts = []
    try:
        with contextlib.suppress(OSError):  # TimeoutError is an OSError.
            async with asyncio.timeout(ANSWER_S):
                writer.write(request)
                while data := await reader.read(READ_BYTES):
                    parts.append(data)
    finally:
        writer.transport.abort()
    return b"".join(parts)
