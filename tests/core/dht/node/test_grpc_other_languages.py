"""What docs/grpc.md tells clients in other languages: how to generate stubs, and which keepalives to send."""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from grpc import aio
from waiting import HANG_S

from agi.core.dht.transport.grpc import SERVER_OPTIONS

pytestmark = pytest.mark.real_time
ROOT = Path(__file__).parents[4]
GENERATORS = "protoc", "protoc-gen-go", "protoc-gen-go-grpc", "grpc_java_plugin"
SETTINGS = 4
PING = 6
ACK = 1


@pytest.mark.linux
@pytest.mark.skipif(not all(map(shutil.which, GENERATORS)), reason="needs protoc's plugins: make system-packages")
def test_stubs_for_go_and_java_need_no_options() -> None:
    done = subprocess.run([ROOT / "scripts/check_stubs"], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert set(done.stdout.split()) == {
        "./agi/core/dht/v1/DHTGrpc.java",
        "./agi/core/dht/v1/Dht.java",
        "./agi/dht/cognitive/v1/DhtCognitive.java",
        "./cognitivepb/dht_cognitive.pb.go",
        "./dhtpb/dht.pb.go",
        "./dhtpb/dht_grpc.pb.go",
    }


async def test_the_server_permits_the_recommended_keepalives_without_a_call() -> None:
    """Sends bare HTTP/2 pings, with both sides 100 times as fast. A server that objects hangs up at the fourth."""
    page = (ROOT / "docs/reference/grpc-statuses.md").read_text(encoding="utf-8")
    (interval_ms,) = map(int, re.findall(r'"grpc.keepalive_time_ms": (\d+)', page))
    options = dict(SERVER_OPTIONS)
    options["grpc.http2.min_ping_interval_without_data_ms"] //= 100
    server = aio.server(options=list(options.items()))
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + frame(SETTINGS, 0))
        await asyncio.wait_for(reader.readexactly(1), HANG_S)  # The server's own settings.
        writer.write(frame(SETTINGS, ACK))
        for number in range(6):
            writer.write(frame(PING, 0, number.to_bytes(8)))
            await asyncio.wait_for(reader.readuntil(frame(PING, ACK, number.to_bytes(8))), HANG_S)
            await asyncio.sleep(interval_ms / 100 / 1000)
    finally:
        writer.close()
        await server.stop(0)


def frame(kind: int, flags: int, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes((kind, flags, 0, 0, 0, 0)) + payload
