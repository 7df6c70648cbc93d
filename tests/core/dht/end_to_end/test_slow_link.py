"""A transfer times out when it stalls, and not because it is slow. Real nodes, behind a proxy that limits the rate."""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht import DHTClient, OutcomeUnknown, Unavailable
from agi.core.dht.client.cluster import remote_node
from agi.core.dht.local import LocalCluster
from agi.core.dht.transport.native import NativeTransport
from agi.core.dht.types import parse_address

MIB = 1 << 20
DATA = random.Random(1).randbytes(9 * MIB)
BYTES_PER_S = 2e6
"""16 Mbit/s, at which 5 MiB take longer than the default timeout."""


class SlowLink:
    """A bottleneck that all of a client's connections share. It stalls once `budget` bytes have crossed it."""

    def __init__(self) -> None:
        self.budget = float("inf")
        self._free_at = {"up": 0.0, "down": 0.0}
        self._lock = threading.Lock()
        self._sockets: list[socket.socket] = []

    def entrance(self, address: str) -> str:
        """Returns an address that takes one connection to `address`."""
        listener = socket.create_server(("127.0.0.1", 0))
        self._sockets.append(listener)

        def serve() -> None:
            with contextlib.suppress(OSError):
                ends = [listener.accept()[0], socket.create_connection(parse_address(address))]
                self._sockets += ends
                threading.Thread(target=self._carry, args=(*ends, "up"), daemon=True).start()
                self._carry(ends[1], ends[0], "down")

        threading.Thread(target=serve, daemon=True).start()
        return f"127.0.0.1:{listener.getsockname()[1]}"

    def _carry(self, source: socket.socket, target: socket.socket, way: str) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(1 << 15):
                with self._lock:
                    self.budget -= len(data)
                    due = self._free_at[way] = max(self._free_at[way], time.monotonic() - 0.1) + len(data) / BYTES_PER_S
                if self.budget < 0:
                    return
                threading.Event().wait(due - time.monotonic())
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        for each in self._sockets:
            with contextlib.suppress(OSError):
                each.shutdown(socket.SHUT_RDWR)
            each.close()


@pytest.fixture(scope="module")
def addresses(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[str]]:
    cluster = LocalCluster(3, tmp_path_factory.mktemp("nodes"), storage="rocksdb", settings={"network.unix_socket": ""})

    async def start() -> None:
        await cluster.__aenter__()
        async with DHTClient() as client:
            await client.connect(cluster.addresses)
            await client.put_many({"old:record": DATA[: 5 * MIB], "old:chunked": DATA}, consistency="all", timeout=60)

    with asyncio.Runner() as runner:
        try:
            runner.run(start())
            yield cluster.addresses
        finally:
            runner.run(cluster.stop())


@pytest.fixture
def link(addresses: list[str], monkeypatch: pytest.MonkeyPatch) -> Iterator[SlowLink]:
    slow = SlowLink()
    connect = NativeTransport.connect

    async def through(transport: NativeTransport, address: str, *rest: object) -> object:
        opened = await connect(transport, slow.entrance(address), *rest)
        opened.peer = address
        return opened

    monkeypatch.setattr(NativeTransport, "connect", through)
    monkeypatch.setattr(remote_node, "_NEAR", ())
    with contextlib.closing(slow):
        yield slow


@pytest.fixture
async def client(addresses: list[str], link: SlowLink):
    async with DHTClient() as client:
        await client.connect(addresses)
        yield client


async def test_a_snapshot_gets_through(client: DHTClient, tmp_path: Path) -> None:
    taken = await client.snapshot(tmp_path)
    # The directory may be smaller, because files that are identical on several nodes are stored once.
    assert taken["bytes"] > 2 * len(DATA)
    assert not taken["absent"]
    verify = [sys.executable, "-m", "agi.core.dht.cli", "verify-backup", tmp_path]
    await asyncio.to_thread(subprocess.run, verify, check=True, timeout=60)


async def test_a_record_is_written_and_read(client: DHTClient) -> None:
    _, found = await asyncio.gather(client.put("record", DATA[: 5 * MIB]), client.get("old:record"))
    assert found == DATA[: 5 * MIB]


async def test_a_chunked_value_is_written_and_read(client: DHTClient) -> None:
    _, found = await asyncio.gather(client.put("chunked", DATA), client.get("old:chunked"))
    assert found == DATA


async def test_a_conditional_write_gets_through_although_it_arrives_late(client: DHTClient) -> None:
    assert await client.put("new", DATA[: 5 * MIB], if_absent=True)


async def test_a_scan_gets_through(client: DHTClient) -> None:
    assert await client.scan("old:record") == [("old:record", DATA[: 5 * MIB])]


async def test_a_dump_gets_through(client: DHTClient) -> None:
    dumped = {whole.entry.key: whole.entry.value async for whole in client.iterate_whole("old:")}
    assert dumped == {"old:chunked": DATA, "old:record": DATA[: 5 * MIB]}


@pytest.mark.parametrize("call", ["put", "get"])
async def test_a_transfer_that_stalls_times_out(call: str, client: DHTClient, link: SlowLink) -> None:
    link.budget = MIB
    async with asyncio.timeout(HANG_S):
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await (client.put("stalled", DATA[: 5 * MIB]) if call == "put" else client.get("old:record"))
