"""Discovers the native port of nodes up to 0.6.1, whose main port serves only gRPC and reports the native address.

This implements just enough HTTP/2 for that one request, because neither grpc client is safe here. The sync client can
hang in a process that also serves gRPC with asyncio, as a node does, and the async client interferes with applications
that have several event loops.
"""

from __future__ import annotations

import asyncio
import struct
from asyncio import StreamReader, StreamWriter

from agi.core.dht.errors import ConnectFailed, from_wire
from agi.core.dht.proto.dht_pb2 import Frame
from agi.core.dht.protocol.wire.messages import Hello, Refused
from agi.core.dht.security.identity import Identity, not_connected
from agi.core.dht.transport.codec import FrameReader, encode
from agi.core.dht.types import parse_address

PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
DATA, HEADERS, RESET, SETTINGS, PING, GOAWAY, WINDOW = 0, 1, 3, 4, 6, 7, 8
LAST = ACK = 1
WHOLE_HEADERS = 4
WINDOW_SETTING = 4
WINDOW_BYTES, WINDOW_BYTES_MAX = 65_535, 2**31 - 1
FRAME_BYTES_MAX = 16_384
_HEAD, _MESSAGE_HEAD, _SETTING = struct.Struct(">HBBBI"), struct.Struct(">BI"), struct.Struct(">HI")


async def native_address(address: str, hello: Hello, identity: Identity | None, timeout_s: float) -> str:
    """Asks a node of version 0.6.1 or earlier, whose main port at `address` serves only gRPC, for the address of its
    native protocol port. Raises ConnectFailed, or the error with which the node refuses the handshake."""
    host, port = parse_address(address)
    ssl, name = (None, None) if identity is None else (identity.client, identity.server_name)
    writer = None
    try:
        async with asyncio.timeout(timeout_s):
            reader, writer = await asyncio.open_connection(host, port, ssl=ssl, server_hostname=name)
            request = Frame(data=encode(hello)).SerializeToString()
            return (await _exchange(reader, writer, address, request)).data_address
    except (EOFError, ConnectionResetError) as error:
        raise ConnectFailed(f"cannot connect to {address}: it did not complete the handshake") from error
    except OSError as error:
        raise not_connected(address, error) from error
    finally:
        if writer is not None:
            writer.transport.abort()


async def _exchange(reader: StreamReader, writer: StreamWriter, host: str, request: bytes) -> Hello:
    """Sends our handshake message through the gRPC method `Exchange`, over raw HTTP/2, and returns the node's handshake
    message. The stream stays open until then, because a node does not respond after a half-close. Raises EOFError."""
    writer.write(PREFACE)
    _send(writer, SETTINGS, _SETTING.pack(WINDOW_SETTING, WINDOW_BYTES_MAX))
    _send(writer, WINDOW, (WINDOW_BYTES_MAX - WINDOW_BYTES).to_bytes(4))
    _send(writer, HEADERS, _headers(host), flags=WHOLE_HEADERS, stream=1)
    left, came = _MESSAGE_HEAD.pack(0, len(request)) + request, b""
    frames = FrameReader()
    begun_with = WINDOW_BYTES
    windows = {0: WINDOW_BYTES, 1: WINDOW_BYTES}  # Flow-control windows of the connection and of this stream.
    while True:
        while (size := min(len(left), FRAME_BYTES_MAX, *windows.values())) > 0:
            _send(writer, DATA, left[:size], stream=1)
            left = left[size:]
            windows = {stream: window - size for stream, window in windows.items()}
        high, low, kind, flags, stream = _HEAD.unpack(await reader.readexactly(_HEAD.size))
        payload = await reader.readexactly(high << 8 | low)
        if kind == DATA:
            came += payload
            while len(came) >= _MESSAGE_HEAD.size + (size := int.from_bytes(came[1 : _MESSAGE_HEAD.size])):
                message, came = came[_MESSAGE_HEAD.size :][:size], came[_MESSAGE_HEAD.size + size :]
                for heard in frames.feed(Frame.FromString(message).data):
                    if isinstance(heard, Refused):
                        raise from_wire(*heard.error)
                    if isinstance(heard, Hello):
                        return heard
        elif kind == WINDOW:
            windows[stream] += int.from_bytes(payload)
        elif kind == SETTINGS and not flags & ACK:
            if (window := dict(_SETTING.iter_unpack(payload)).get(WINDOW_SETTING)) is not None:
                windows[1] += window - begun_with
                begun_with = window
            _send(writer, SETTINGS, flags=ACK)
        elif kind == PING and not flags & ACK:
            _send(writer, PING, payload, flags=ACK)
        if kind in (RESET, GOAWAY) or (stream == 1 and kind in (DATA, HEADERS) and flags & LAST):
            raise EOFError


def _send(writer: StreamWriter, kind: int, payload: bytes = b"", *, flags: int = 0, stream: int = 0) -> None:
    size = len(payload)
    writer.write(_HEAD.pack(size >> 8, size & 255, kind, flags, stream) + payload)


def _headers(host: str) -> bytes:
    fields = {
        ":method": "POST",
        ":scheme": "http",
        ":path": "/agi.core.dht.v1.DHT/Exchange",
        ":authority": host,
        "te": "trailers",
        "content-type": "application/grpc",
    }
    # Literal header fields, without HPACK's tables.
    return b"".join(b"\0%c%b%c%b" % (len(k), k.encode(), len(v), v.encode()) for k, v in fields.items())
