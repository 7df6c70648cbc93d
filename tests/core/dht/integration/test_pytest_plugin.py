"""The pytest fixtures for applications, and clusters for synchronous code."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest

from agi.core.dht import Unavailable
from agi.core.dht.errors import ConfigError
from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

PAGE = Path(__file__).parents[4] / "docs/testing.md"
AGAIN = """
def test_each_test_begins_without_keys(dht_client):
    assert dht_client.scan() == []
"""


def test_the_fixtures_as_documented(tmp_path: Path) -> None:
    example = PAGE.read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
    (tmp_path / "test_program.py").write_text(example + AGAIN, encoding="utf-8")
    run = [
        sys.executable,
        "-W",
        "error",
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-p",
        "no:asyncio",
        str(tmp_path),
    ]
    done = subprocess.run(run, cwd=tmp_path, capture_output=True, text=True, timeout=100)
    assert "3 passed" in done.stdout, done.stdout + done.stderr


@pytest.mark.long
def test_a_cluster_for_threads_leaves_nothing_behind() -> None:
    before = set(threading.enumerate())  # Those of earlier tests may end meanwhile.
    with LocalCluster(3) as cluster:
        client = cluster.client(timeout=3.0)
        client.put("a", b"1")
        cluster.pause(0)
        assert client.get("a") == b"1"
        cluster.resume(0)
        cluster.kill(1)
        cluster.start_node(1)
        assert cluster.add_node() == 3
        cluster.wait_ready()
        assert client.get("a") == b"1" and cluster.stop_node(3) == 0
        for i in range(3):
            cluster.kill(i)
        with pytest.raises(Unavailable):
            client.get("a", timeout=0.3)
        folder = cluster._cluster.folder
        assert folder.exists()
    assert not folder.exists() and not set(threading.enumerate()) - before
    with pytest.raises(ConfigError), LocalCluster(1, settings={"no.such": "setting"}):
        pass
    assert not set(threading.enumerate()) - before
