"""The first steps of a new user: three servers with only `--port` and `--peers`, and five lines of client code."""

from __future__ import annotations

import asyncio
import os
import random
import shutil
import socket
import tempfile
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path

import pytest
from process_harness import NodeProcess, environment, start

from agi.core.dht import DHTClient, SyncDHTClient

ATTEMPTS_MAX = 10
"""The test cannot reserve a port for a server that binds it alone. If another program takes it first, the test tries
others."""
PORTS = range(10_000, 29_000)
"""These are below the range of ephemeral ports."""
FIRST_CALL_S = 20.0
"""The first call waits until the other nodes have stored the new topology, which can take seconds on a busy disk."""


@contextmanager
def short_folder() -> Iterator[Path]:
    """A short path for TMPDIR, since a Unix socket's path is limited to 107 bytes."""
    folder = Path(tempfile.mkdtemp(prefix="dht"))
    try:
        yield folder
    finally:
        shutil.rmtree(folder)


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Servers do the same.
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


def three_ports(rng: random.Random) -> list[int]:
    """Three neighbouring ports that are free, together with their derived ports."""
    for _ in range(1000):
        base = rng.choice(PORTS)
        if all(is_free(base + i + derived) for i in range(3) for derived in (0, 1000, 2000)):
            return [base, base + 1, base + 2]
    raise AssertionError("no three neighbouring ports are free")


async def start_three(folder: Path, tmp: Path, ports: Sequence[int], order: Sequence[int]) -> list[NodeProcess]:
    """Starts all three, or none if one does not start."""
    nodes: dict[int, NodeProcess] = {}
    try:
        for i in order:
            peers = ",".join(f"localhost:{port}" for port in ports if port != ports[i])
            nodes[i] = await start(
                folder, "--port", ports[i], "--peers", peers,
                environ=environment(TMPDIR=str(tmp)), log=folder / f"{ports[i]}.log",
            )  # fmt: skip
    except BaseException:
        await asyncio.gather(*(node.end() for node in nodes.values()))
        raise
    return [nodes[i] for i in range(3)]


@asynccontextmanager
async def three_servers(folder: Path, tmp: Path, order: Sequence[int]) -> AsyncIterator[list[int]]:
    rng = random.Random(os.getpid())
    for left in reversed(range(ATTEMPTS_MAX)):
        ports = three_ports(rng)
        try:
            nodes = await start_three(folder, tmp, ports, order)
        except AssertionError as error:
            if "in use" in str(error) and left:
                continue
            raise
        break
    try:
        yield ports
    finally:
        codes = await asyncio.gather(*(node.end() for node in nodes))
    assert codes == [0, 0, 0]


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 0, 1)], ids=str)
async def test_three_servers_and_a_client(tmp_path: Path, order: Sequence[int]) -> None:
    with short_folder() as tmp:
        async with three_servers(tmp_path, tmp, order) as ports:
            for port in ports:
                client = DHTClient(timeout=FIRST_CALL_S)
                await client.connect([f"localhost:{port}"])
                await client.put("test:key", b"hello world")
                value = await client.get("test:key")
                await client.close()
                assert value == b"hello world"
        folders = sorted((tmp_path / "dht-data").iterdir())  # No other program runs here.
        assert [folder.name for folder in folders] == [f"127.0.0.1_{port}" for port in ports]


async def test_three_servers_and_a_synchronous_client(tmp_path: Path) -> None:
    def use(port: int) -> bytes | None:
        client = SyncDHTClient(timeout=FIRST_CALL_S)
        client.connect([f"localhost:{port}"])
        client.put("test:key", b"hello world")
        value = client.get("test:key")
        client.close()
        return value

    with short_folder() as tmp:
        async with three_servers(tmp_path, tmp, (1, 2, 0)) as ports, asyncio.timeout(60):
            assert await asyncio.to_thread(use, ports[0]) == b"hello world"
