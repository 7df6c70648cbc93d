"""Workers of 0.17.0, which know no digests, run the jobs that today's clients submit."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from upgrades.unpacked import package

from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

WORKER = """
import sys
from agi.core.dht import SyncDHTClient
with SyncDHTClient.open(sys.argv[1]) as client:
    print(client.queue(sys.argv[2]).work(lambda body: body, idle=0.5))
"""


def test_a_worker_of_0_17_0_runs_a_campaign_that_is_not_refused_afterwards(tmp_path):
    with LocalCluster(1, tmp_path) as cluster, cluster.client(timeout=30) as client:
        queue = client.queue("jobs")

        def script():
            parts = queue.submit_many([b"."] * 20, keys=map(str, range(20)))
            return queue.submit_many([b"join"] * 20, keys=[f"join {n}" for n in range(20)], after=parts)

        script()
        command = sys.executable, "-c", WORKER, cluster.addresses[0], "jobs"
        environment = os.environ | {"PYTHONPATH": str(package("0.17.0"))}
        assert subprocess.run(
            command, env=environment, check=True, stdout=subprocess.PIPE, timeout=120
        ).stdout.split() == [b"40"]
        assert [each.result(0) for each in script() + script()] == [b"join"] * 40
        assert queue.status().blocked == 0
