"""With optional TLS, a node uses plaintext only for a peer that has refused TLS."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from certificates import Certificates
from waiting import HANG_S

from agi.core.dht.errors import DHTError
from agi.core.dht.transport.handshake import NullLinkHandler
from agi.core.dht.transport.native import NativeTransport


@pytest.mark.real_time
async def test_a_peer_that_is_still_starting_is_not_taken_for_an_open_one(tmp_path: Path) -> None:
    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(1)
        writer.close()

    transport = NativeTransport(identity=Certificates(tmp_path).node("n0", plain=True))
    async with await asyncio.start_server(hang_up, "127.0.0.1", 0) as server:
        with pytest.raises(DHTError):
            await transport.connect(f"127.0.0.1:{server.sockets[0].getsockname()[1]}", NullLinkHandler(), HANG_S)
