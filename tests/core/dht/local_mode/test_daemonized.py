"""A process that forks and exits leaves its directory to the child."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

DAEMON = """
import os, sys, time
from agi.core.dht import SyncDHTClient
from agi.core.dht.local_mode.lock_files import listener
client, parent = SyncDHTClient.open(sys.argv[1], timeout=30), os.getpid()
client.put("key", b"parent")
if os.fork():
    os._exit(0)
while os.getppid() == parent:
    time.sleep(0.01)
print(client.get("key"))
client.close()
print(listener(sys.argv[1]))
"""


@pytest.mark.long
@pytest.mark.posix
def test_a_daemonized_child_closes_the_directory(tmp_path: Path) -> None:
    command = [sys.executable, "-c", DAEMON, str(tmp_path / "store")]
    assert subprocess.check_output(command, text=True, timeout=100).split() == ["b'parent'", "None"]
