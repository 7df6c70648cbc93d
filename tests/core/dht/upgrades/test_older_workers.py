"""The last release's workers and scripts, which record no origins, share a campaign with today's."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from upgrades.unpacked import package

from agi.core.dht.local import LocalCluster

pytestmark = pytest.mark.heavy

PROGRAM = Path(__file__).with_name("mixed_campaign.py")
JOBS = ["approval", "broken", "finder", "frame", "last", "report"]


@pytest.mark.parametrize(("script", "worker"), [("old", "old"), ("old", "new"), ("new", "old"), ("new", "new")])
def test_a_campaign_looks_unchanged_to_both_releases_and_can_be_corrected(script, worker, tmp_path):
    with LocalCluster(1, tmp_path) as cluster:

        def run(release, *steps):
            paths = {"PYTHONPATH": str(package("0.18.0"))} if release == "old" else {}
            command = sys.executable, PROGRAM, cluster.addresses[0], *steps
            done = subprocess.run(command, env=os.environ | paths, check=True, stdout=subprocess.PIPE, timeout=120)
            return json.loads(done.stdout)

        run(script, "raise")
        assert run(worker, "work") == [job for job in JOBS if job != "approval"]
        assert run("new", "raise", "rerun", "work") == []
        assert run("old", "raise", "rerun", "touch", "work") == []
        assert run("new", "raise", "rerun", "work") == []
        run(script, "correct")
        assert {"frame", "report", "last"} <= {*run(worker, "work")}
        with cluster.client(timeout=30) as client:
            assert b"dusk" in client.queue("film").handle(key="last").result(0)
