"""A large TLS write goes out in slices, so that OpenSSL's buffer stays small."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import struct
from unittest import mock

import pytest
from certificates import Certificates
from waiting import HANG_S, until

from agi.core.dht import system
from agi.core.dht.transport import native
from agi.core.dht.transport.native import TLS_SLICE_BYTES, NativeTransport

pytestmark = [pytest.mark.real_time, pytest.mark.posix]
BOTH_LOOPS = pytest.mark.parametrize("run", [asyncio.run, system.run], ids=["asyncio", "default"])
SIZES = (8_000_000, 10, 70_000, 10, 3_000_000, 10)


@contextlib.asynccontextmanager
async def connected(folder):
    """Yields a link, and the blocking socket of its peer."""
    identity = Certificates(folder).node("n0")
    link = NativeTransport().new_link(mock.Mock())
    with socket.create_server(("127.0.0.1", 0)) as listener:
        accepting = asyncio.to_thread(lambda: identity.server.wrap_socket(listener.accept()[0], server_side=True))
        connecting = asyncio.get_running_loop().create_connection(
            lambda: link, *listener.getsockname(), ssl=identity.client, server_hostname=identity.server_name
        )
        peer, _ = await asyncio.gather(accepting, connecting)
    with peer:
        peer.settimeout(HANG_S)
        yield link, peer
    link.abort()
    await until(lambda: link._socket is None)


def send(link):
    frames = [os.urandom(size) for size in SIZES]
    for frame in frames:
        link.send_frame(frame)
        link.flush()
    return b"".join(frames)


@BOTH_LOOPS
def test_a_slow_reader_shows_progress_and_gets_everything_after_a_close(tmp_path, run, monkeypatch):
    monkeypatch.setattr(native, "LINGER_S", HANG_S)

    async def main():
        async with connected(tmp_path) as (link, peer):
            sent = send(link)
            mark = link.backlog_mark
            assert mark is not None
            assert link._socket.get_write_buffer_size() < 4 * TLS_SLICE_BYTES

            with peer.makefile("rb") as stream:
                received = await asyncio.to_thread(stream.read, 3_000_000)
                await until(lambda: link.backlog_mark != mark)
                link.close()
                received += await asyncio.to_thread(stream.read)
            assert received == sent

    run(main())


@BOTH_LOOPS
def test_a_reset_ends_the_write_without_a_warning_for_each_slice(tmp_path, run, caplog):
    async def main():
        async with connected(tmp_path) as (link, peer):
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
            peer.close()
            send(link)
            await until(lambda: link.closed)

    run(main())
    assert caplog.messages == []


@BOTH_LOOPS
def test_a_closing_peer_ends_the_write_without_a_warning_for_each_slice(tmp_path, run, caplog):
    async def main():
        async with connected(tmp_path) as (link, peer):
            send(link)
            peer.setblocking(False)
            with contextlib.suppress(OSError):  # It sends its close_notify, and does not wait for the reply.
                peer.unwrap()
            peer.setblocking(True)
            await asyncio.to_thread(drain, peer)
            await until(lambda: link.closed)

    def drain(peer):
        with contextlib.suppress(OSError):
            while os.read(peer.fileno(), 1 << 20):
                pass

    run(main())
    assert caplog.messages == []
