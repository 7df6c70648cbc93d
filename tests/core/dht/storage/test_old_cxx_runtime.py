"""An installed RocksDB library works beside an old C++ runtime. `make test-bindings` runs this with that of RHEL 9."""

import os
import subprocess
import sys

import pytest
from waiting import HANG_S

from agi.core.dht.local import LocalCluster

OLD_RUNTIME = os.environ.get("TEST_OLD_CXX_RUNTIME")
pytestmark = [pytest.mark.real_time, pytest.mark.skipif(not OLD_RUNTIME, reason="needs TEST_OLD_CXX_RUNTIME")]

APPLICATION = """
import asyncio, sys
import grpc
from agi.core.dht.storage import RocksDBBackend
asyncio.run(RocksDBBackend(sys.argv[1]).count())
"""


@pytest.fixture(autouse=True)
def old_runtime_without_rocksdict(monkeypatch, tmp_path_factory):
    site = tmp_path_factory.mktemp("site")
    (site / "sitecustomize.py").write_text("import sys; sys.modules['rocksdict'] = None")
    monkeypatch.setenv("PYTHONPATH", str(site))
    monkeypatch.setenv("LD_LIBRARY_PATH", OLD_RUNTIME)


def test_a_node_starts():
    with LocalCluster(1) as cluster, cluster.client() as client:
        client.put("key", b"value")
        assert client.get("key") == b"value"


def test_the_serve_command_starts_a_node(tmp_path):
    command = [sys.executable, "-m", "agi.core.dht.cli", "serve", "--port", "0", "--path", tmp_path]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        announcement = node.stdout.readline()
        node.terminate()
    assert announcement


def test_local_mode_and_a_restore_work(tmp_path):
    agi_dht = [sys.executable, "-m", "agi.core.dht.cli"]
    state = ["--connect", tmp_path / "state"]
    for command in (
        ["put", "key", "value", *state],
        ["snapshot", "--to", tmp_path / "backup", *state],
        ["restore", tmp_path / "backup", "--into", tmp_path / "restored"],
        ["get", "key", "--connect", tmp_path / "restored"],
    ):
        subprocess.run([*agi_dht, *command], check=True, timeout=HANG_S)


def test_a_batch_job_starts_again_on_its_data(tmp_path):
    for _ in range(2):
        command = [sys.executable, "-m", "agi.core.dht.cli", "launch", "--path", tmp_path, "--", "true"]
        subprocess.run(command, check=True, timeout=HANG_S)


def test_an_application_gets_a_remedy_that_works(tmp_path, monkeypatch):
    command = [sys.executable, "-c", APPLICATION, tmp_path]
    refused = subprocess.run(command, capture_output=True, text=True, timeout=HANG_S)
    assert "LD_PRELOAD=" in refused.stderr

    monkeypatch.setenv("LD_PRELOAD", refused.stderr.partition("LD_PRELOAD=")[2].partition(". ")[0])
    subprocess.run(command, check=True, timeout=HANG_S)
