"""Writes `VERSION/killed.tar.xz`: the directory of a killed node, with its host lease and an item with keywords.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_killed.py DIRECTORY
    tar -C DIRECTORY --exclude=LOG --exclude='*.sock' -c n0 | xz -9e > tests/core/dht/upgrades/VERSION/killed.tar.xz

Set the clock back, as for `write_features.py`.
"""

from __future__ import annotations

import sys
import threading
import time
from pathlib import Path

from agi.core.dht.local import LocalCluster

if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    with LocalCluster(1, Path(sys.argv[1])) as cluster:
        with cluster.client(timeout=30) as client:
            client.collection("notes:", language="english").put("a", text="UnicodeDecodeError in C++")
        cluster.kill(0)
