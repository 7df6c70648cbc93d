"""Writes `VERSION/graphs.tar.xz`: a local store with jobs that depend on others. None of its records has a TTL.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_graphs.py DIRECTORY/state
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c state | xz -9e > tests/core/dht/upgrades/VERSION/graphs.tar.xz

Set the clock back, as for `write_features.py`.
"""

from __future__ import annotations

import sys
import threading
import time

from agi.core.dht import SyncDHTClient

if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    with SyncDHTClient.open(sys.argv[1]) as client:
        parts = client.queue("parts").submit_many([b"a", b"b"], keys=["a", "b"])
        joins = client.queue("joins")
        middle = joins.submit(b"m", key="middle", priority="low", after=parts)
        joins.submit(b"l", key="last", delay=0.01, after=[middle, parts[0]])
