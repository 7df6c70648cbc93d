"""Stored runs can be finished (`write_steps.py`), and nothing of 0.18.0 damages one."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from upgrades import write_steps
from upgrades.unpacked import package, unpack, versions_with
from waiting import HANG_S

from agi.core.dht import SyncDHTClient
from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

OLD_PROGRAM = """
import contextlib, sys, threading
from agi.core.dht import Json, SyncDHTClient

with SyncDHTClient.open(sys.argv[1]) as client:
    runs = client.queue("runs", codec=Json(), lease=2)
    assert client.queue("plain").submit(b"").status().state == "waiting"
    assert client.queue("plain").work(bytes, idle=0) == 1
    calls = [runs.status, runs.repair, runs.retry_dead, lambda: list(runs.jobs())]
    for key in ("asks", "fails", "waits"):
        handle = runs.handle(key=key)
        calls += [handle.status, handle.retry, lambda key=key: runs.submit(key, key=key)]
    calls.append(lambda: client.queue("tools", codec=Json()).work(str.upper, idle=0))
    stop = threading.Timer(5, runs.stop)
    calls += [stop.start, lambda: runs.work(lambda body: "an old worker's result")]
    for call in calls:
        with contextlib.suppress(Exception):
            call()
    stop.cancel()
"""


@pytest.mark.parametrize("version", versions_with("steps"))
def test_stored_runs_finish_without_repeating_a_step(version, tmp_path):
    with SyncDHTClient.open(unpack("steps", version, tmp_path) / "state", timeout=HANG_S) as client:
        write_steps.finish(client)


@pytest.mark.long
@pytest.mark.timeout(300)
@pytest.mark.parametrize("is_retried", [False, True])
def test_the_last_releases_clients_leave_runs_whole(is_retried, tmp_path):
    def run_old(*words):
        environment = os.environ | {"PYTHONPATH": str(package("0.18.0"))}
        return subprocess.run([sys.executable, *words], env=environment, check=False, timeout=200).returncode

    with LocalCluster(1, tmp_path) as cluster, cluster.client(timeout=HANG_S) as client:
        write_steps.fill(client)
        address = cluster.addresses[0]
        assert run_old("-m", "agi.core.dht.cli", "dump", "queue:", "--to", tmp_path / "dump", "--connect", address)
        if is_retried:  # The old worker then gets this run from the queue.
            assert client.queue("runs").handle(key="fails").retry()
        assert run_old("-c", OLD_PROGRAM, address) == 0
        write_steps.finish(client)
