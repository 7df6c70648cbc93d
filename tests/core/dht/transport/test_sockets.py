"""Outbound TCP connections."""

from __future__ import annotations

import errno
import os
import socket
import sys

import pytest

from agi.core.dht.transport import sockets

pytestmark = pytest.mark.real_time


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has its own texts for socket errors")
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
async def test_a_failed_connection_names_its_cause(host: str) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(ConnectionRefusedError) as failed:
            await sockets.connect(f"{host}:{closed.getsockname()[1]}")
    assert failed.value.strerror == os.strerror(errno.ECONNREFUSED)
