"""The services of the system that the tests run on, and the habits of macOS. `make test-macos` runs these too."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from pathlib import Path
from unittest import mock

import pytest

from agi.core.dht import ConnectFailed, SyncDHTClient, system
from agi.core.dht.backup.directory import is_unused
from agi.core.dht.cli.app import COMMANDS, _Stub, app
from agi.core.dht.config import load_config
from agi.core.dht.errors import ConfigError
from agi.core.dht.local_mode.lock_files import SOCKET, listener, other_file
from agi.core.dht.node.lifecycle import local_mode
from agi.core.dht.node.lifecycle.process import ShutdownRequests, keep_running, run_node
from agi.core.dht.runtime import entry_point
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.options import MIB
from agi.core.dht.system import portable
from agi.core.dht.transport.factory import create_transport
from agi.core.dht.transport.sockets import bind

on_macos = pytest.mark.skipif(system.NAME != "macOS", reason="needs macOS")


async def test_linux_only_features_are_refused_in_one_line(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(system, "UNSUPPORTED", portable.LINUX_ONLY)
    monkeypatch.setattr(system, "NAME", "macOS")
    monkeypatch.setitem(app.commands, "launch", _Stub("launch", COMMANDS["launch"]))  # Other tests have loaded it.
    assert entry_point.run(app, ["launch"], name="agi-dht") != 0
    [line] = capsys.readouterr().err.splitlines()
    assert "agi-dht launch needs Linux; this is macOS" in line
    with pytest.raises(ConfigError, match=r"dht\.node\.numa needs Linux"):
        await run_node(load_config(None, {}, {"node.numa": "0"}), False)
    with pytest.raises(ConfigError, match=r"dht\.shared\.prefixes needs Linux"):  # also in an embedded node
        await keep_running(load_config(None, {}, {"shared.prefixes": "weights:"}), ShutdownRequests(), print)
    with pytest.raises(ConfigError, match="UCX transport needs Linux"):
        create_transport("ucx")


@on_macos
def test_a_taken_default_port_is_blamed_on_airplay(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        monkeypatch.setattr(system, "SYSTEM_PORTS", {port: system.SYSTEM_PORTS[7000]})
        with pytest.raises(ConnectFailed, match=r"using this port \(.*AirPlay.*\); set --port to a free one"):
            bind(["127.0.0.1"], port, "the node", "--port")


@on_macos
def test_a_sync_of_the_log_flushes_the_drive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    import fcntl

    with contextlib.closing(Engine(tmp_path, MIB)) as engine, monkeypatch.context() as patch:
        commands: list[int] = []
        patch.setattr(fcntl, "fcntl", lambda file, command: commands.append(command))
        engine.sync_wal()
    assert commands == [fcntl.F_FULLFSYNC]


@pytest.mark.real_time
@pytest.mark.posix
def test_a_stopped_child_is_reported_once_and_an_exited_one_is_no_error() -> None:
    with subprocess.Popen(["sleep", "60"], process_group=0) as child:
        assert system.stop_signal(child.pid) is None
        system.signal_group(child.pid, signal.SIGSTOP)
        while (number := system.stop_signal(child.pid)) is None:
            threading.Event().wait(0.01)
        assert (number, system.stop_signal(child.pid)) == (signal.SIGSTOP, None)
        child.kill()
        with contextlib.suppress(ChildProcessError):  # A zombie cannot stop.
            for _ in range(100):
                system.stop_signal(child.pid)
                threading.Event().wait(0.01)
        with contextlib.suppress(ProcessLookupError):
            system.signal_group(child.pid, signal.SIGTERM)
    with pytest.raises(ProcessLookupError):
        system.signal_group(child.pid, 0)


def test_resident_memory_is_in_bytes() -> None:
    block = b"x" * (64 * MIB)
    held = system.resident_bytes()[0]
    assert len(block) < held < system.physical_memory()


@pytest.mark.real_time
def test_portable_inner_port_identifies_each_caller() -> None:
    async def connect() -> None:
        loop = asyncio.get_running_loop()
        with socket.create_server(("127.0.0.1", 0)) as server:
            address = portable.add_inner_port(lambda _: server.getsockname()[1])
            sock, name = portable.inner_socket()
            protocol = mock.Mock(asyncio.Protocol)
            await portable.connect_inner(loop, lambda: protocol, sock, address)
            accepted, (host, port) = server.accept()
            accepted.close()
            protocol.connection_made.call_args.args[0].close()
            assert name == f"{host}:{port}"

    asyncio.run(connect())


def test_the_portable_secret_file_is_private_and_removed() -> None:
    with portable.secret_as_file(b"key\r\n") as path:
        assert Path(path).read_bytes() == b"key\r\n"
        assert not system.HAS_FILE_MODES or Path(path).parent.stat().st_mode & 0o077 == 0
    assert not Path(path).parent.exists()


def test_finder_files_do_not_count_as_foreign(tmp_path: Path) -> None:
    names = [".DS_Store", "._.DS_Store", ".fseventsd"]
    for name in names:
        (tmp_path / name).touch()
    assert is_unused(tmp_path)
    assert not other_file([*names, "Icon\r"])
    (tmp_path / ".git").touch()
    assert not is_unused(tmp_path)


READ_ALL = """
import resource, sys
from pathlib import Path
from agi.core.dht.storage.rocksdb.options import MIB
from agi.core.dht.storage.rocksdb.engine import Engine
resource.setrlimit(resource.RLIMIT_NOFILE, (256, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))
own = [open(sys.executable, "rb") for _ in range(100)]
engine = Engine(Path(sys.argv[1]), MIB, read_only=True)
print(sum(engine.get(b"%03d" % number) is not None for number in range(200)))
"""


@pytest.mark.real_time
@pytest.mark.posix
@pytest.mark.long
def test_a_reader_of_many_tables_fits_the_default_file_limit_of_macos(tmp_path: Path) -> None:
    engine = Engine(tmp_path, MIB)
    engine._merge_small_tables = lambda: None
    for number in range(200):
        engine.db.put(b"%03d" % number, b"1")
        engine.db.flush()
    engine.close()
    assert len(list(tmp_path.glob("*.sst"))) >= 200
    assert subprocess.check_output([sys.executable, "-c", READ_ALL, tmp_path]).strip() == b"200"


@pytest.mark.long
def test_a_store_from_a_macos_archive_opens(tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path, timeout=60) as client:
        client.put("a", bytes(100_000))
    for path in list(tmp_path.iterdir()):
        path.with_name(f"._{path.name}").write_bytes(b"\0\5\26\7")
    for read_only in (True, False):
        with SyncDHTClient.open(tmp_path, read_only=read_only, timeout=60) as client:
            assert client.get("a") == bytes(100_000)


@pytest.mark.real_time
@pytest.mark.posix
@pytest.mark.long
def test_node_with_a_full_backlog_is_not_mistaken_for_one_on_another_host(tmp_path: Path) -> None:
    with SyncDHTClient.open(tmp_path, timeout=60), contextlib.ExitStack() as waiting:
        node = listener(str(tmp_path))
        os.kill(node, signal.SIGSTOP)
        waiting.callback(os.kill, node, signal.SIGCONT)
        with contextlib.suppress(OSError), system.short_path(str(tmp_path / SOCKET)) as path:
            for _ in range(1000):
                with socket.socket(socket.AF_UNIX) as sock:
                    sock.setblocking(False)
                    sock.connect(path)
        timer = threading.Timer(0.2, os.kill, [node, signal.SIGCONT])
        timer.start()
        waiting.callback(timer.join)  # The node exits when the client closes.
        assert asyncio.run(local_mode._served_at(str(tmp_path))) == f"unix:{tmp_path / SOCKET}"


@pytest.mark.real_time
@pytest.mark.posix
async def test_socket_with_a_long_path_is_served_after_its_short_path_has_expired(tmp_path: Path) -> None:
    folder = tmp_path / ("d" * 120)
    folder.mkdir()
    with system.short_path(str(folder / SOCKET)) as short:
        sock = system.bind_local(Path(short))
    loop = asyncio.get_running_loop()
    with sock, socket.socket():  # The second socket takes the descriptor that the short path named.
        stop = await system.serve_local(loop, asyncio.Protocol, sock)
        stop()
    assert (folder / SOCKET).is_socket()
