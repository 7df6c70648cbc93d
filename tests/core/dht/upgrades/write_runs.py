"""Writes `VERSION/runs.tar.xz`: a local store with digests, a postponed job, and a report that follows a failure.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_runs.py DIRECTORY/state
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c state | xz -9e > tests/core/dht/upgrades/VERSION/runs.tar.xz

Set the clock back, as for `write_features.py`. None of the jobs has ended, so no record has a TTL.
"""

from __future__ import annotations

import sys
import threading
import time

from agi.core.dht import Json, SyncDHTClient


def submit_campaign(client: SyncDHTClient, **options):
    parts = client.queue("parts", codec=Json()).submit_many([{"b": 1, "a": [2]}, "x"], keys=["a", "b"], **options)
    return client.queue("reports").submit(b"", key="report", after=parts[:1], any_outcome=True, **options)


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    with SyncDHTClient.open(sys.argv[1]) as client:
        submit_campaign(client)
        parts, runs = client.queue("parts"), client.queue("runs")
        parts.take(timeout=10).fail("on purpose", retry=False)
        runs.submit(b"", key="run")
        runs.take(timeout=10).postpone(after=[parts.handle(key="b")])
        threading.Event().wait(1)  # The report enters its lane.
