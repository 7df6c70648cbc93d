"""The pytest fixtures for applications, and clusters for synchronous code."""

from __future__ import annotations

import subprocess
import sys
import threading
from pathlib import Path

import pytest
from waiting import HANG_S

from agi.core.dht import Unavailable
from agi.core.dht.errors import ConfigError
from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

PAGE = Path(__file__).parents[4] / "docs/testing.md"
AGAIN = """
def test_each_test_begins_without_keys(dht_client):
    assert dht_client.scan() == []
"""
STORY = """
clients = []
def test_create(dht_cluster):
    clients.append(dht_cluster.client())
    clients[0].put("user:1", b"ada")
def test_read(dht_cluster):
    assert clients[0].get("user:1") == b"ada"
"""
FIRST_USER = """
import pytest
@pytest.fixture(scope="module")
def seeded(request):
    client = request.getfixturevalue("dht_cluster").client()
    client.put("seed", b"1")
    return client
@pytest.mark.parametrize("again", range(2))
def test_the_data_stays(seeded, again):
    assert seeded.get("seed") == b"1"
"""


def run_tests(folder: Path, source: str) -> str:
    (folder / "test_program.py").write_text(source, encoding="utf-8")
    options = ["-q", "-p", "no:cacheprovider", "-p", "no:asyncio"]
    run = [sys.executable, "-W", "error", "-m", "pytest", *options, str(folder)]
    done = subprocess.run(run, cwd=folder, capture_output=True, text=True, timeout=280)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_fixtures_work_as_documented(tmp_path: Path) -> None:
    example = PAGE.read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
    (tmp_path / "test_first.py").write_text(FIRST_USER, encoding="utf-8")
    assert "5 passed" in run_tests(tmp_path, example + AGAIN)


def test_without_the_reset_tests_share_their_data_and_clients(tmp_path: Path) -> None:
    (tmp_path / "pytest.ini").write_text("[pytest]\ndht_reset = false\n", encoding="utf-8")
    assert "2 passed" in run_tests(tmp_path, STORY)


@pytest.mark.long
@pytest.mark.posix
@pytest.mark.timeout(300)
def test_the_fixtures_isolate_tests(tmp_path: Path) -> None:
    source = Path(__file__).with_name("untidy_application.py").read_text(encoding="utf-8")
    assert "18 passed" in run_tests(tmp_path, source)


def threads_besides(known: set[threading.Thread]) -> set[threading.Thread]:
    for thread in set(threading.enumerate()) - known:
        if "waitpid-" in thread.name:  # In Python 3.11, asyncio's thread ends just after it has reported the exit.
            thread.join(HANG_S)
    return set(threading.enumerate()) - known


@pytest.mark.long
@pytest.mark.fresh_interpreter
def test_threaded_cluster_leaks_nothing() -> None:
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
        assert client.get("a") == b"1"
        assert cluster.stop_node(3) == 0
        for i in range(3):
            cluster.kill(i)
        with pytest.raises(Unavailable):
            client.get("a", timeout=0.3)
        folder = cluster._cluster.folder
        assert folder.exists()
    assert not folder.exists()
    assert not threads_besides(before)
    with pytest.raises(ConfigError), LocalCluster(1, settings={"no.such": "setting"}):
        pass
    assert not threads_besides(before)
