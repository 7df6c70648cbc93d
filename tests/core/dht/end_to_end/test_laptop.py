"""What people do on a laptop, with real processes and nothing that only some systems have."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shutil
import subprocess
import sys
import threading
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import grpc
import pytest
from end_to_end.laptop_support import PATIENCE_S, agi_dht, opened, python

from agi.core.dht import DHTClient, ReadOnly, SyncDHTClient, system
from agi.core.dht.errors import ConfigError, StorageCorrupt
from agi.core.dht.local_mode.lock_files import listener
from agi.core.dht.proto import dht_pb2, dht_pb2_grpc
from agi.core.dht.security import personal
from agi.core.dht.security.identity import identity_of

pytestmark = pytest.mark.long

README = (Path(__file__).parents[4] / "README.md").read_text(encoding="utf-8")
VALUES = {f"size:{size}": (b"\r\n\x1a\n\0" * size)[:size] for size in (0, 100, 12_000, 16_384, 70_000, 3_000_000)}
"""A file in text mode would change these."""
KILL = 9


@pytest.fixture(scope="module")
def state(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("laptop") / "Application Support" / ("ü" * 50) / "state"


@pytest.fixture(scope="module")
def client(state: Path) -> Iterator[SyncDHTClient]:
    with opened(state) as client:
        client.put_many(VALUES)
        yield client


@pytest.mark.smoke
def test_readme_programs_run(tmp_path: Path) -> None:
    programs = re.findall(r"^```python\n(.*?)^```", README, re.MULTILINE | re.DOTALL)
    printed = python("-c", "\n".join(programs), cwd=tmp_path).splitlines()
    assert printed == [b"b'hello'", b"b'resize 7.png'", b"b'Tides and Moons'"]


@pytest.mark.skipif(system.NAME == "Linux", reason="the demo has tests of its own there")
def test_demo_runs() -> None:
    assert json.loads(agi_dht("demo", "--json"))


def test_values_of_all_sizes_round_trip(client: SyncDHTClient) -> None:
    for key, value in [*VALUES.items()] * 5:  # Repeated calls take the fast path.
        client.put(key, value)
        assert client.get(key) == value


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, asyncio.SelectorEventLoop], ids=["default", "selector"])
def test_client_works_on_both_event_loops(
    client: SyncDHTClient, state: Path, loop: type[asyncio.AbstractEventLoop]
) -> None:
    async def read() -> object:
        async with DHTClient.open(state, timeout=PATIENCE_S) as other:
            return await other.get_many(VALUES)

    with asyncio.Runner(loop_factory=loop) as runner:
        assert runner.run(read()) == VALUES


COUNTING = """
import multiprocessing, sys
from agi.core.dht import SyncDHTClient

def count(client):
    for _ in range(10):
        with client.lock("turn", ttl=100):
            client.put("count", b"%d" % (int(client.get("count") or 0) + 1))
        client.transact(lambda tx: [tx.put(key, (tx.get(key) or b"") + b".") for key in ("left", "right")])

if __name__ == "__main__":
    with SyncDHTClient.open(sys.argv[1], timeout=100) as client:
        child = multiprocessing.get_context("spawn").Process(target=count, args=[client])
        child.start()
        count(client)
        child.join()
    sys.exit(child.exitcode)
"""


def test_processes_share_locks_and_transactions(client: SyncDHTClient, state: Path, tmp_path: Path) -> None:
    (tmp_path / "counting.py").write_text(COUNTING)
    python(tmp_path / "counting.py", state)
    assert client.get_many(["count", "left", "right"]) == {"count": b"20", "left": b"." * 20, "right": b"." * 20}


def test_vector_search_finds_the_nearest_item(client: SyncDHTClient) -> None:
    notes = client.collection("notes:", dims=2)
    notes.put("east", [1, 0], b"e")
    notes.put("north", [0, 1], b"n")
    assert notes.search([0.1, 0.9], 1)[0].value == b"n"


@pytest.mark.smoke
def test_cli_commands_work_in_local_mode(client: SyncDHTClient, state: Path) -> None:
    agi_dht("put", "*", "~ %PATH% ü→", "--connect", state)  # No shell is involved, so nothing may be expanded.
    assert client.get("*") == "~ %PATH% ü→".encode()
    assert agi_dht("get", "size:100", "--connect", state) == VALUES["size:100"]
    assert b"healthy" in agi_dht("status", "--connect", state)
    if "agi-dht launch" in system.UNSUPPORTED:
        [refusal] = agi_dht("launch", code=ConfigError.exit_code).splitlines()
        assert b"needs Linux" in refusal


@pytest.mark.smoke
def test_a_snapshot_is_restored(client: SyncDHTClient, tmp_path: Path) -> None:
    for _ in range(2):
        client.snapshot(tmp_path / "backup", keep=1)
    agi_dht("restore", tmp_path / "backup", "--into", tmp_path / "restored")
    with opened(tmp_path / "restored", read_only=True) as restored:
        assert restored.get_many(VALUES) == VALUES


@pytest.mark.smoke
def test_a_killed_node_loses_nothing(client: SyncDHTClient, state: Path) -> None:
    kept = {f"kept:{key}": value for key, value in VALUES.items()}
    client.put_many(kept)
    node = listener(str(state))
    assert node
    os.kill(node, KILL)
    until = time.monotonic() + PATIENCE_S
    while listener(str(state)) == node and time.monotonic() < until:
        threading.Event().wait(0.05)
    assert client.get_many(kept) == kept
    assert listener(str(state)) not in (node, None)


def test_a_closed_store_is_an_ordinary_directory(tmp_path: Path) -> None:
    place = tmp_path / "state"
    with opened(place) as writer:
        writer.put_many(VALUES)
        with opened(place, read_only=True) as reader:
            assert reader.get_many(VALUES) == VALUES
    copy = shutil.copytree(place, tmp_path / "copy", ignore=shutil.ignore_patterns("*.log"))
    shutil.rmtree(place.rename(tmp_path / "moved"))
    with opened(place) as fresh:
        assert fresh.get("size:100") is None
    shutil.rmtree(place)

    before = {path: path.stat().st_mtime_ns for path in copy.iterdir()}
    with opened(copy, read_only=True) as reader:
        assert reader.get_many(VALUES) == VALUES
        with pytest.raises(ReadOnly):
            reader.put("a", b"1")
    assert {path: path.stat().st_mtime_ns for path in copy.iterdir()} == before
    min(copy.glob("*.sst")).unlink()
    with pytest.raises(StorageCorrupt):
        opened(copy, read_only=True)


WORKER = """
import ctypes, sys
from agi.core.dht import SyncDHTClient

def hold_the_gil(job):
    print("begun", flush=True)
    ctypes.PyDLL("kernel32").Sleep(600_000) if sys.platform == "win32" else ctypes.PyDLL(None).sleep(600)

SyncDHTClient.open(sys.argv[1], timeout=100).queue("jobs", lease=9).work(hold_the_gil)
"""


def test_job_lease_is_renewed_until_its_worker_is_killed(client: SyncDHTClient, state: Path) -> None:
    jobs = client.queue("jobs", lease=1)
    jobs.add(b"job")
    with subprocess.Popen([sys.executable, "-c", WORKER, state], stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout.readline() == "begun\n"
            assert jobs.take(timeout=14) is None, "the lease keeper renews the lease"
        finally:
            worker.kill()
    job = jobs.take(timeout=PATIENCE_S)
    assert job is not None
    assert job.tries == 1


def test_serve_takes_over_a_local_mode_directory(client: SyncDHTClient, state: Path) -> None:
    command = [sys.executable, "-m", "agi.core.dht.server", "--path", str(state), "--port", "0", "--stop-with-stdin"]
    command += ["--set", "observability.log_level=error"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        address = f"127.0.0.1:{json.loads(node.stdout.readline())['port']}"
        with opened(address) as other:
            assert other.get("size:100") == client.get("size:100") == VALUES["size:100"]
        browser = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        options = [("grpc.enable_http_proxy", 0)]
        if system.NAMES_TCP_USERS:
            with browser.open(f"http://{address}/") as page:
                assert b"console" in page.read()
            channel = grpc.insecure_channel(address, options)
        else:
            with pytest.raises(urllib.error.HTTPError) as refused:
                browser.open(f"http://{address}/")
            with refused.value as page:
                assert b"run `agi-dht console`" in page.read()
            parts = identity_of(personal.directory() / "admin.pem").parts
            credentials = grpc.ssl_channel_credentials(parts.trusted, parts.key, parts.certificate)
            channel = grpc.secure_channel(address, credentials, options)
        with channel:
            reply = dht_pb2_grpc.DHTStub(channel).Get(dht_pb2.GetRequest(key="size:100"), timeout=PATIENCE_S)
            assert reply.record.value == VALUES["size:100"]
    assert node.returncode == 0
    assert client.get("size:100") == VALUES["size:100"], "the client starts a background node again"
