"""More of what people do on a laptop. `SHORT=1` leaves these out, and Linux has more thorough tests of its own."""

from __future__ import annotations

import contextlib
import json
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import numpy
import pytest
from end_to_end.laptop_support import PATIENCE_S, agi_dht, opened

from agi.core.dht import NewItem, SyncDHTClient, system
from agi.core.dht.cli.transfer.files import walk
from agi.core.dht.errors import ConfigError
from agi.core.dht.local_mode.lock_files import SOCKET
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.handshake import new_hello

pytestmark = pytest.mark.skipif(system.NAME == "Linux", reason="needs macOS or Windows")
on_windows = pytest.mark.skipif(system.NAME != "Windows", reason="needs Windows")
COMMAND = [sys.executable, "-m", "agi.core.dht.cli"]


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("laptop") / "Zoë's 数据 (1) [a]" / "state"  # No legacy code page has all of these.


@pytest.fixture(scope="module")
def client(state: Path) -> Iterator[SyncDHTClient]:
    with opened(state) as client:
        yield client


def test_a_larger_search_is_exact(client: SyncDHTClient) -> None:
    vectors = numpy.random.default_rng(1).normal(size=(10_000, 64)).astype("float32")
    vectors /= numpy.linalg.norm(vectors, axis=1, keepdims=True)
    points = client.collection("points:", dims=64)
    points.put_many({str(number): NewItem(vector) for number, vector in enumerate(vectors)})
    for query in vectors[:5]:
        nearest = numpy.argsort(-(vectors @ query))[:10]
        assert [hit.key for hit in points.search(query, 10)] == [str(number) for number in nearest]


def test_top_reports_memory_and_disk_usage(client: SyncDHTClient, state: Path) -> None:
    [node] = json.loads(agi_dht("top", "--once", "--json", "--connect", state))["nodes"]
    assert node["state"] == "ready"
    assert node["rss_bytes"] > 0
    assert node["disk_free_bytes"] > 0


def test_a_dump_loads_after_windows_powershell_has_made_it_utf16(
    client: SyncDHTClient, state: Path, tmp_path: Path
) -> None:
    client.put("from:ü→", "数据\r\n".encode())
    lines = agi_dht("dump", "from:", "--connect", state).decode()
    (tmp_path / "dump.jsonl").write_text(lines, encoding="utf-16", newline="\r\n")
    agi_dht("load", tmp_path / "dump.jsonl", "--prefix", "to:", "--connect", state)
    assert [value for _, value in client.scan("to:")] == ["数据\r\n".encode()]


def test_a_closed_pipe_is_no_error(client: SyncDHTClient, state: Path) -> None:
    client.put("large", bytes(1 << 20))
    command = [*COMMAND, "get", "large", "--connect", state]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as reading:
        reading.stdout.close()
        assert (reading.stderr.read(), reading.wait()) == (b"", 141)


def test_several_nodes_per_host_run_or_are_refused() -> None:
    arguments = ["serve", "--per-host", "2", "--storage", "memory", "--host", "127.0.0.1"]
    if system.NAME == "Windows":
        [refusal] = agi_dht(*arguments, "--port", "0", code=ConfigError.exit_code).splitlines()
        assert b"per_host needs Linux or macOS" in refusal
        return
    port = _two_free_ports()
    command = [*COMMAND, *arguments, "--port", str(port), "--stop-with-stdin"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as host:
        assert {json.loads(host.stdout.readline())["port"] for _ in range(2)} == {port, port + 1}
        with opened(f"127.0.0.1:{port}") as client:
            client.put("k", b"v")
            assert len(client.topology()["members"]) == 2
        host.terminate()
        assert host.wait(PATIENCE_S) == 0


def _two_free_ports() -> int:
    while True:
        with socket.create_server(("127.0.0.1", 0)) as first, contextlib.suppress(OSError, OverflowError):
            socket.create_server(("127.0.0.1", first.getsockname()[1] + 1)).close()
            return first.getsockname()[1]


INTRUDER = """
import socket, sys
with socket.create_connection(("127.0.0.1", int(sys.argv[1]))) as sock:
    sock.sendall(bytes.fromhex(sys.argv[2]))
    try:
        print(len(sock.recv(100)))
    except ConnectionError:
        print(0)
"""


@on_windows
def test_a_process_without_the_secret_gets_nothing_from_a_local_node(client: SyncDHTClient, state: Path) -> None:
    from agi.core.dht.system.windows_sockets import _read_endpoint

    def answered(sent: bytes) -> int:
        command = [sys.executable, "-S", "-c", INTRUDER, str(endpoint.port), sent.hex()]
        return int(subprocess.check_output(command, timeout=PATIENCE_S))

    endpoint, _ = _read_endpoint(str(state / SOCKET))
    hello = encode(new_hello("client", "c"))
    nearly = endpoint.client_secret[:-1] + bytes([endpoint.client_secret[-1] ^ 1])
    assert [answered(start + hello) for start in (b"", nearly, endpoint.node_secret)] == [0, 0, 0]
    assert answered(endpoint.client_secret + hello) > 0
    assert client.put("still", b"served")


CONSOLE = """
import atexit, os, sys
from pathlib import Path
from agi.core.dht.runtime.entry_point import open_streams
from agi.core.dht.system import windows_api

def record():
    with Path(sys.argv[1]).open("a") as file:
        print(windows_api.console_code_page(), windows_api.console_mode(2) & 4, file=file)

os.dup2(os.open("CONOUT$", os.O_RDWR), 2)
windows_api.set_console_code_page(437)
windows_api.set_console_mode(2, 3)
atexit.register(record)
open_streams()
record()
"""


@on_windows
def test_a_legacy_console_gets_utf8_and_colours_until_the_command_exits(tmp_path: Path) -> None:
    command = [sys.executable, "-c", CONSOLE, tmp_path / "seen"]
    subprocess.run(command, creationflags=subprocess.CREATE_NO_WINDOW, check=True, timeout=PATIENCE_S)
    assert (tmp_path / "seen").read_text().splitlines() == ["65001 4", "437 0"]


@on_windows
def test_load_follows_no_junction(tmp_path: Path) -> None:
    import _winapi

    (tmp_path / "inside").mkdir()
    (tmp_path / "private").touch()
    try:
        _winapi.CreateJunction(str(tmp_path), str(tmp_path / "inside/up"))
    except OSError:
        pytest.skip("Wine has no junctions")
    [found] = walk(tmp_path / "inside")
    assert found.name == "up"
    assert found.skipped
