"""Three real node processes with RocksDB, the first cluster of every user."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht.client import DHTClient

START_S = HANG_S


@pytest.fixture
def ports() -> Iterator[list[int]]:
    """Three free ports. Bound sockets hold them until the test ends, so no other program can take them."""
    with ExitStack() as held:
        found = []
        for _ in range(3):
            each = held.enter_context(socket.socket())
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
            each.bind(("127.0.0.1", 0))
            found.append(int(each.getsockname()[1]))
        yield found


async def _start(port: int, peers: list[int], folder: Path) -> asyncio.subprocess.Process:
    log = (folder / f"{port}.log").open("ab")
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "agi.core.dht.server", "--port", str(port),
        "--peers", ",".join(f"127.0.0.1:{peer}" for peer in peers), "--path", str(folder / str(port)),
        "--set", "network.reuse_port=true",
        "--set", f"network.unix_socket={folder / str(port)}.sock",
        stdout=asyncio.subprocess.PIPE, stderr=log,
    )  # fmt: skip
    log.close()
    try:
        assert process.stdout is not None
        line = await asyncio.wait_for(process.stdout.readline(), HANG_S)
        assert json.loads(line)["port"] == port
    except BaseException:
        process.kill()
        await process.wait()
        raise
    return process


@pytest.mark.smoke
async def test_acknowledged_writes_survive_the_kill_of_a_node_and_its_return(tmp_path: Path, ports: list[int]) -> None:
    nodes: list[asyncio.subprocess.Process] = []
    client = DHTClient(retry_unknown=True, timeout=10)
    try:
        for port in ports:
            nodes.append(await _start(port, [other for other in ports if other != port], tmp_path))
        await client.connect([f"localhost:{ports[0]}"], timeout=START_S)
        await client.put("test:key", b"hello world")
        assert await client.get("test:key") == b"hello world"
        expected = {f"k{i}": b"%d" % i for i in range(500)}
        await client.put_many(expected)
        await client.wait_healthy(START_S)  # A quorum serves before the third node is in it.
        nodes[0].send_signal(signal.SIGKILL)  # The client started with this node.
        await asyncio.wait_for(nodes[0].wait(), HANG_S)
        for i in range(500, 700):
            await client.put(f"k{i}", b"%d" % i)
            expected[f"k{i}"] = b"%d" % i
        assert await client.get_many(expected) == expected
        nodes[0] = await _start(ports[0], ports[1:], tmp_path)
        assert await client.get_many(expected) == expected
        assert dict(await client.scan("k", 1000)) == expected
        assert await client.delete("k0")
        assert await client.get("k0") is None
    finally:
        await client.close()
        for node in nodes:
            if node.returncode is None:
                node.send_signal(signal.SIGTERM)
        codes = [await asyncio.wait_for(node.wait(), HANG_S) for node in nodes]
    assert codes == [0, 0, 0]
