"""Nodes that stop together cancel their connects just as their peers hang up."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import socket
from pathlib import Path

import pytest
from certificates import Certificates

from agi.core.dht import system
from agi.core.dht.transport.handshake import NullLinkHandler
from agi.core.dht.transport.native import NativeTransport

pytestmark = [pytest.mark.real_time, pytest.mark.posix]


async def cancel_connect(wire: NativeTransport, turns: int, resets: bool) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server, contextlib.ExitStack() as accepted:
        server.setblocking(False)
        task = asyncio.create_task(wire.connect(f"127.0.0.1:{server.getsockname()[1]}", NullLinkHandler()))
        for turn in range(turns):
            await asyncio.sleep(0)
            with contextlib.suppress(OSError):
                if not resets:
                    accepted.enter_context(server.accept()[0]).shutdown(socket.SHUT_WR)
                elif turn == turns // 2:
                    server.close()
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


def test_only_the_errors_of_other_futures_are_logged(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        wire = NativeTransport(identity=Certificates(tmp_path).user("client"))
        for turns in range(10):
            for resets in (False, True):
                await cancel_connect(wire, turns, resets)
        gc.collect()
        asyncio.get_running_loop().create_future().set_exception(ConnectionResetError("another"))

    gc.collect()
    caplog.clear()
    system.run(main())
    assert [str(record.exc_info[1]) for record in caplog.records if record.name == "asyncio"] == ["another"]
