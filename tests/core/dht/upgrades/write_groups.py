"""Writes `VERSION/groups.tar.xz`: a local store with grouped jobs in every place, and more groups than lists.

    env PYTHONPATH=PACKAGE python tests/core/dht/upgrades/write_groups.py DIRECTORY/state
    tar -C DIRECTORY --exclude=LOG --exclude='dht.*' -c state | xz -9e > tests/core/dht/upgrades/VERSION/groups.tar.xz

Set the clock back, as for `write_features.py`. No record has a TTL.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import Counter

from agi.core.dht import SyncDHTClient

SMALL = [f"small {number}" for number in range(66)]
LARGE_JOBS = 11
"""Each has a chunk, and these are enough for an index chunk."""


def fill(client):
    queue = client.queue("tenants")
    queue.submit(b"dead", group="dead")
    queue.take().fail("on purpose", retry=False)
    first = queue.submit(b"requeued", group="requeued")
    queue.take().fail()
    for _ in range(LARGE_JOBS):
        queue.submit(b"large".ljust(600), group="large")
    for group in SMALL:
        queue.submit(group.encode(), group=group)
    queue.submit(b"")
    queue.submit(b"blocked", group="blocked", after=[first])
    client.queue("delayed").submit(b"delayed", group="delayed", delay=0.1)
    client.queue("limited").set_limits(running_per_group=1)


def finish(client):
    """Checks that each job runs once, in its group."""
    ran = Counter()

    def work(queue):
        def run(body):
            assert (queue.current_job().group or "") == body.decode().strip()
            ran[body.decode().strip()] += 1

        queue.work(run, idle=0)

    queue = client.queue("tenants")
    assert queue.status().groups["large"].waiting == LARGE_JOBS
    assert queue.retry_dead() == 1
    work(queue)
    work(client.queue("delayed"))
    assert ran == Counter(["", "dead", "requeued", "blocked", "delayed", *SMALL, *["large"] * LARGE_JOBS])
    assert client.queue("limited").limits().running_per_group == 1


if __name__ == "__main__":
    time.sleep = threading.Event().wait  # noqa: TID251  # libfaketime breaks time.sleep, which subprocess calls
    with SyncDHTClient.open(*sys.argv[1:], timeout=60) as opened:
        fill(opened)
