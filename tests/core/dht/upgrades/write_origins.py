"""Writes `VERSION/origins.tar.xz`: a local store with two withheld results, which wait for an expired approval.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_origins.py DIRECTORY/state
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c state | xz -9e > tests/core/dht/upgrades/VERSION/origins.tar.xz

Set the clock back, as for `write_features.py`. None of the jobs has ended, so no record has a TTL.
"""

from __future__ import annotations

import sys
import threading
import time

from agi.core.dht import SyncDHTClient, SyncQueue


def submit_campaign(queue: SyncQueue) -> None:
    queue.submit(b"", key="approval", if_changed="rerun", result_ttl=1)
    finder = queue.submit(b"", key="finder", if_changed="rerun")
    queue.submit(b"", key="last", after=[finder], if_changed="rerun")


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    with SyncDHTClient.open(sys.argv[1]) as client:
        queue = client.queue("film")
        submit_campaign(queue)
        approval = queue.take(timeout=10)
        queue.take(timeout=10).postpone(after=[queue.handle(key="approval")])
        queue.handle(key="approval").resolve(b"yes")
        approval.done()
        for result in (b"found", b"last"):
            queue.take(timeout=10).done(result)
        threading.Event().wait(3)  # The approval expires.
        submit_campaign(queue)
