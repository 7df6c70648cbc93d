"""Writes `VERSION/streams.tar.xz`: a local store with indexes, dropped events, an open writer and a closed stream.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_streams.py DIRECTORY/state
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c state | xz -9e > tests/core/dht/upgrades/VERSION/streams.tar.xz

Set the clock back, as for `write_features.py`. The only TTL is of 90 years.
"""

from __future__ import annotations

import sys
import threading
import time

from agi.core.dht import SyncDHTClient

VALUES = [b"%*d" % ((10, 900, 3000)[number % 3], number) for number in range(100)]
NAME = "log: 100%"

if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    with SyncDHTClient.open(sys.argv[1], timeout=60) as client:
        log = client.stream(NAME, ttl_seconds=90 * 365 * 86400)
        with log.writer("finished") as writer:
            writer.write(b"done")
        for value in VALUES:
            log.append(value)
        writer = log.writer("crashed").__enter__()
        writer.write(b"last")
        writer.flush()
        client.stream("by length", max_length=10).append_many(VALUES)
        client.stream("by bytes", max_bytes=8000).append_many(VALUES)
        client.stream("closed").close()
