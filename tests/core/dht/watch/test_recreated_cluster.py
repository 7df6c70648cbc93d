"""A live copy follows its cluster through a restore, although the restored versions are older."""

import shutil
import subprocess
import sys

import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht.local import LocalCluster

pytestmark = [pytest.mark.heavy, pytest.mark.real_time]

SAVED = {"config:changed": b"old", "config:deleted": b"old", "config:unchanged": b"old"}


def test_a_live_copy_has_the_restored_values(tmp_path):
    with LocalCluster(1, tmp_path) as cluster:
        client = cluster.client(timeout=HANG_S)
        client.put_many(SAVED)
        client.snapshot(tmp_path / "backup")
        with client.copy("config:") as config:
            client.put_many({"config:changed": b"new", "config:added": b"new"})
            client.delete("config:deleted")
            config.catch_up()

            cluster.kill(0)
            shutil.rmtree(tmp_path / "n0")
            cluster.start_node(0)
            cluster.wait_ready()
            blocking_until(lambda: not config)

            restore = ["restore", tmp_path / "backup", "--connect", cluster.addresses[0]]
            subprocess.run([sys.executable, "-m", "agi.core.dht.cli", *restore], check=True, timeout=60)
            config.catch_up()
            assert dict(config) == SAVED
