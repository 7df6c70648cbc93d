"""Without RocksDB, clients and in-memory nodes work, and everything else explains what to install."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.real_time, pytest.mark.heavy]
WAIT_S = 60.0

PROGRAM = """
import asyncio

from agi.core.dht import ConfigError, DHTClient
from agi.core.dht.server import DHTServer, DHTServerConfig
from agi.core.dht.storage import RocksDBBackend

async def main():
    server = DHTServer(DHTServerConfig("a", "127.0.0.1", 0, settings={"storage.backend": "memory"}))
    await server.start()
    async with DHTClient() as client:
        await client.connect([server.address])
        await client.put("k", b"v")
        print((await client.get("k")).decode())
    await server.stop()
    try:
        RocksDBBackend("data")
    except ConfigError:
        print("refused")

asyncio.run(main())
"""


@pytest.fixture
def environment(tmp_path: Path) -> dict[str, str]:
    """An environment in which subprocesses cannot import rocksdict."""
    (tmp_path / "first").mkdir()
    (tmp_path / "first" / "rocksdict.py").write_text("raise ModuleNotFoundError(\"No module named 'rocksdict'\")")
    return {**os.environ, "PYTHONPATH": str(tmp_path / "first"), "AGI_DHT_CONNECT": ""}


def test_clients_and_nodes_in_memory_work(environment: dict[str, str], tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S
    )
    assert done.stdout == "v\nrefused\n", done.stderr


@pytest.mark.parametrize(
    "command", [["serve", "--port", "7000"], ["restore-folder", "."], ["put", "k", "v", "--connect", "./data"]]
)
def test_commands_that_need_rocksdb_explain_the_fix_in_one_line(
    environment: dict[str, str], tmp_path: Path, command: list[str]
) -> None:
    (tmp_path / "dht-data" / "a_7000").mkdir(parents=True)
    (tmp_path / "dht-data" / "a_7000" / "CURRENT").touch()
    done = subprocess.run(
        [sys.executable, "-m", "agi.core.dht.cli", *command],
        env=environment, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_S,
    )  # fmt: skip
    assert done.returncode == 11 and done.stdout == "" and done.stderr.count("\n") == 1, done.stderr
    assert done.stderr.startswith("error: RocksDB does not load") and "--storage memory" in done.stderr
