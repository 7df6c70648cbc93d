"""Tunnels native links through the gRPC call `Exchange`, with which clients up to 0.6.1 connect.

Each direction of the call is one byte stream, split into chunks. A flag marks the last chunk.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from urllib.parse import unquote

from grpc import aio

from agi.core.dht.errors import FrameTooLarge, ProtocolMismatch
from agi.core.dht.proto.dht_pb2 import Frame
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.transport.base import LinkHandler
from agi.core.dht.transport.grpc import Context, caller_of
from agi.core.dht.transport.grpc_proxy import caller_address
from agi.core.dht.transport.grpc_status import set_status
from agi.core.dht.transport.native import NativeLink, NativeTransport
from agi.core.dht.types import parse_address

CHUNK_BYTES_MAX = 1024 * 1024


async def serve_exchange(
    wire: NativeTransport, handler: LinkHandler, chunks: AsyncIterator[Frame], context: Context
) -> None:
    """Serves a client of version 0.6.1 or earlier, which sends native protocol frames through a streaming gRPC
    call. Returns once that connection has closed and `handler` has been notified."""
    await context.send_initial_metadata(())
    link = NativeLink(wire, handler, accepted=True)
    call = _CallSocket(link, context)
    link.connection_made(call)
    link.principal = caller_of(context)
    error: Exception | None = None
    try:
        await call.carry(chunks)
    except asyncio.CancelledError:
        # The server is stopping, or the peer cancelled the call. grpc.aio would log a cancelled servicer as an error.
        error = ConnectionAbortedError("the call was cancelled")
    except (aio.BaseError, ConnectionError) as broken:
        error = broken
    finally:
        link.connection_lost(error)
    if isinstance(link.error, ProtocolMismatch | FrameTooLarge):
        set_status(context, link.error)


class _CallSocket(asyncio.Transport):
    """Adapts a streaming gRPC call to asyncio's Transport interface, so that the native protocol can run over it as
    over a socket."""

    def __init__(self, link: NativeLink, context: Context) -> None:
        kind, _, place = caller_address(context.peer()).partition(":")
        super().__init__({"peername": parse_address(unquote(place)) if kind in ("ipv4", "ipv6") else ""})
        self._link = link
        self._context = context
        self._out: list[bytes | memoryview] = []
        self._out_bytes = 0
        self._high = 0
        self._paused = False
        self._closing = False
        self._wake = asyncio.Event()
        self._reading = asyncio.Event()
        self._reading.set()
        self._tasks: list[asyncio.Task[None]] = []

    async def carry(self, chunks: AsyncIterator[Frame]) -> None:
        """Pumps bytes in both directions until both streams end. Raises aio.BaseError, ConnectionError."""
        self._tasks = [asyncio.create_task(self._read(chunks)), asyncio.create_task(self._send())]
        try:
            done, _ = await asyncio.wait(self._tasks, return_when=asyncio.FIRST_EXCEPTION)
            for task in done:
                if not task.cancelled():
                    task.result()
        finally:
            await cancel_all(self._tasks)

    async def _read(self, chunks: AsyncIterator[Frame]) -> None:
        async for chunk in chunks:
            await self._reading.wait()
            self._link.data_received(chunk.data)
            if chunk.last:
                break
        else:
            if not self._link.closed:
                raise ConnectionResetError("the stream ended without its last chunk")
        self.close()

    async def _send(self) -> None:
        while not self._closing or self._out:
            await self._wake.wait()
            self._wake.clear()
            while self._out:
                data = b"".join(self._out)
                self._out = []
                for at in range(0, len(data), CHUNK_BYTES_MAX):
                    chunk = data[at : at + CHUNK_BYTES_MAX]
                    await self._context.write(Frame(data=chunk))
                    self._out_bytes -= len(chunk)
                if self._paused:
                    self._paused = False
                    self._link.resume_writing()
        await self._context.write(Frame(last=True))

    # --- asyncio.Transport

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self._out.append(bytes(data) if isinstance(data, bytearray) else data)
        self._out_bytes += len(data)
        self._wake.set()
        if self._out_bytes > self._high and not self._paused:
            self._paused = True
            self._link.pause_writing()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._high = high or 0

    def get_write_buffer_size(self) -> int:
        return self._out_bytes

    def can_write_eof(self) -> bool:
        return True

    def write_eof(self) -> None:
        self._closing = True
        self._wake.set()

    def is_closing(self) -> bool:
        return False

    close = write_eof

    def abort(self) -> None:
        for task in self._tasks:
            task.cancel()

    def pause_reading(self) -> None:
        self._reading.clear()

    def resume_reading(self) -> None:
        self._reading.set()
