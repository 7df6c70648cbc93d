"""A node that runs inside an application's event loop."""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import structlog
from waiting import HANG_S, result_of

from agi.core.dht import system
from agi.core.dht.client import DHTClient
from agi.core.dht.errors import ConfigError, ConnectFailed, DHTError, InvalidRequest, StorageFull
from agi.core.dht.node.lifecycle import process
from agi.core.dht.protocol.formats.record import pack
from agi.core.dht.protocol.roles import TABLE_KEY
from agi.core.dht.server import DHTServer, DHTServerConfig
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.rocksdb.large_records import LARGE_BYTES
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.rocksdb.value_files import ValueFiles

pytestmark = pytest.mark.heavy
Run = Callable[[Coroutine[Any, Any, None]], None]


def server_at(folder: Path, name: str = "a", port: int = 0) -> DHTServer:
    return DHTServer(DHTServerConfig(name, "127.0.0.1", port, str(folder / name)))


def around() -> dict[str, object]:
    """Returns what a node could leave behind in its process."""
    gc.collect()  # gRPC keeps two sockets until its last object is gone.
    return {
        "tasks": asyncio.all_tasks(),
        "sockets": sorted(file.stat().st_ino for file in list(Path("/dev/fd").glob("*")) if file.is_socket()),
        "signals": [signal.getsignal(number) for number in (signal.SIGTERM, signal.SIGINT)],
        "gc": gc.get_threshold(),
        "limits": system.file_limit(),
        "logs": structlog.get_config()["processors"],
    }


@pytest.mark.real_time
@pytest.mark.parametrize("module", ["server", "node.lifecycle.local_mode"])
def test_importing_the_server_leaves_structlog_alone(module: str) -> None:
    pytest.importorskip("rich")
    program = f"""
import agi.core.dht.{module}
import structlog
assert not structlog.is_configured()
assert isinstance(structlog.dev.default_exception_formatter, structlog.dev.RichTracebackFormatter)
"""
    subprocess.run([sys.executable, "-c", program], check=True, timeout=HANG_S)


@pytest.mark.real_time
@pytest.mark.parametrize("run", [asyncio.run, system.run], ids=["asyncio", "best"])
@pytest.mark.fresh_interpreter
def test_server_startup(run: Run, tmp_path: Path) -> None:
    async def main() -> None:
        before = around()
        frozen = gc.get_freeze_count()
        server = server_at(tmp_path)
        for turn in range(3):
            await server.start()
            with pytest.raises(InvalidRequest, match="is already running"):
                await server.start()
            async with DHTClient() as client:
                await client.connect([server.address])
                assert await client.incr("starts") == turn + 1
                await client.put("plain", b"1")
                assert server.node.endpoint == server.address
                assert server.ring.get_node("k").node_id == client.ring.get_node("k").node_id == "a"
                reserved = RecordBatch({TABLE_KEY: pack(TABLE_KEY, b"", 1, 1, 1, 0)}, [TABLE_KEY] * (not turn))
                await server._stop_requests.node.store.apply(reserved)
                assert await server.storage.scan("", 10) == await client.scan()
                assert await server.storage.count() == 2
                assert (await server.storage.get("plain")).value == b"1"
                with pytest.raises(InvalidRequest, match="through a client"):
                    await server.storage.delete("plain")
            await server.stop()
            await server.stop()
            assert server.address == ""
            assert around() == before
            assert gc.get_freeze_count() <= frozen

    run(main())


@pytest.mark.real_time
@pytest.mark.long
@pytest.mark.parametrize("run", [asyncio.run, system.run], ids=["asyncio", "best"])
@pytest.mark.fresh_interpreter
def test_failed_or_cancelled_start_leaks_nothing(run: Run, tmp_path: Path) -> None:
    async def main() -> None:
        before = around()
        with socket.create_server(("127.0.0.1", 0)) as taken:
            server = server_at(tmp_path, port=taken.getsockname()[1])
            with pytest.raises(ConnectFailed, match="another program is using this port"):
                await server.start()
        assert around() == before
        for steps in (0, 1, 3, 10, 30, 100):
            starting = asyncio.create_task(server.start())
            for _ in range(steps):
                await asyncio.sleep(0.001)
            starting.cancel()
            await asyncio.wait([starting])
            await server.stop()
            assert around() == {**before, "tasks": asyncio.all_tasks()}
            assert len(asyncio.all_tasks()) == 1
        await server.start()
        await server.stop()

    run(main())


@pytest.mark.real_time
def test_join_cluster(tmp_path: Path) -> None:
    async def main() -> None:
        servers = [server_at(tmp_path, name) for name in "abc"]
        first, *others = servers
        await first.start()
        for server in others:
            await server.start(peers=[first.address])
        async with DHTClient() as client:
            await client.connect([server.address for server in servers])
            await result_of(
                client.topology, lambda found: [each["state"] for each in found["members"]] == ["normal"] * 3
            )
            await client.put("k", b"v", consistency="ALL")
            replicas = (await client.locate("k"))["replicas"]
            assert {name: replica["state"] for name, replica in replicas.items()} == dict.fromkeys("abc", "live")
        await asyncio.gather(*(server.stop() for server in servers))

    asyncio.run(main())


async def test_invalid_settings_are_refused(tmp_path: Path) -> None:
    server = server_at(tmp_path)
    server.config.settings = {"storage.engine": "x"}
    config = DHTServerConfig("a", "127.0.0.1", 0, str(tmp_path), settings={"node.numa": "0"})
    with pytest.raises(ConfigError, match="would bind the whole application"):
        await DHTServer(config).start()
    with pytest.raises(ConfigError, match=r"unknown key dht\.storage\.engine"):
        await server.start()
    server.config.settings = {}
    with pytest.raises(ConfigError):
        await server.start(["nowhere"])
    await server.stop()


@pytest.mark.real_time
async def test_node_restarts_after_a_sync_failed_on_a_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Network file systems and quotas may report a full disk only then."""
    monkeypatch.setattr(process, "ROOM_S", 0.01)
    sync = ValueFiles.sync
    opened = RocksStore.open
    full = threading.Event()
    refused = asyncio.Event()

    def synced(files: ValueFiles) -> bytes:
        if full.is_set():
            raise OSError(errno.EDQUOT, "Disk quota exceeded")
        return sync(files)

    async def open_if_room(store: RocksStore) -> None:
        if full.is_set():
            refused.set()
            raise StorageFull("Disk quota exceeded")
        await opened(store)

    monkeypatch.setattr(ValueFiles, "sync", synced)
    monkeypatch.setattr(RocksStore, "open", open_if_room)
    server = server_at(tmp_path)
    await server.start()
    async with DHTClient() as client:
        await client.connect([server.address])
        await client.put("kept", b"1")
        full.set()
        with pytest.raises(DHTError):
            await client.put("lost", bytes(LARGE_BYTES), timeout=0.5)
        await asyncio.wait_for(refused.wait(), HANG_S)
        full.clear()
        async with asyncio.timeout(HANG_S):
            while True:
                with contextlib.suppress(DHTError):
                    await client.put("after", b"1")
                    break
        assert await client.get("kept") == await client.get("after") == b"1"
    await server.stop()


LEFT_RUNNING = """
import asyncio, sys
from agi.core.dht import DHTClient
from agi.core.dht.server import DHTServer, DHTServerConfig

async def main():
    server = DHTServer(DHTServerConfig("a", "127.0.0.1", int(sys.argv[2]), sys.argv[1]))
    await server.start()
    async with await DHTClient.open(server.address, timeout=30) as client:
        await asyncio.gather(*(client.put(f"key {number}", bytes(1000)) for number in range(3000)))
    sys.argv[2] = server.address.rpartition(":")[2]
    raise ValueError

for _ in range(3):
    try:
        asyncio.run(main())
    except ValueError:
        print("raised")
"""


@pytest.mark.real_time
def test_an_exception_before_stop_reaches_the_caller_and_frees_the_port(tmp_path):
    command = [sys.executable, "-c", LEFT_RUNNING, tmp_path, "0"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)

    assert done.returncode == 0, done.stderr
    assert done.stdout == "raised\n" * 3


@pytest.mark.real_time
async def test_the_port_is_released_if_the_store_fails_to_close(tmp_path, monkeypatch):
    close = RocksStore.close

    async def fail(store):
        await close(store)
        raise StorageFull("cannot flush")

    server = server_at(tmp_path)
    await server.start()
    port = int(server.address.rpartition(":")[2])
    monkeypatch.setattr(RocksStore, "close", fail)

    with pytest.raises(StorageFull):
        await server.stop()
    with pytest.raises(ConnectionRefusedError):
        await asyncio.open_connection("127.0.0.1", port)
