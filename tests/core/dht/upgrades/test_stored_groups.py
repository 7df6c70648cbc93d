"""Stored jobs keep their groups (`write_groups.py`), and nothing of 0.18.0 drops one (J28)."""

from __future__ import annotations

import os
import subprocess
import sys
from unittest import mock

import pytest
from upgrades import write_groups
from upgrades.unpacked import package, unpack, versions_with
from upgrades.upgrade_support import Mixed
from waiting import HANG_S, result_of

from agi.core.dht import DHTClient, OlderNode, SyncDHTClient
from agi.core.dht.jobs import lanes
from agi.core.dht.local import LocalCluster
from agi.core.dht.protocol.registers.queues import JobsDue

pytestmark = pytest.mark.heavy

OLD_PROGRAM = """
import sys
from agi.core.dht import InvalidRequest, SyncDHTClient

with SyncDHTClient.open(sys.argv[1], timeout=60) as client:
    client.queue("plain").submit(b"")
    assert client.queue("plain").work(bytes, idle=0) == 1
    for queue in map(client.queue, sys.argv[2:]):
        calls = [queue.status, queue.join, queue.repair, queue.retry_dead, queue.drop_dead, queue.delete]
        for call in [lambda: queue.take(timeout=1), lambda: queue.work(bytes, idle=0), *calls]:
            try:
                sys.exit(f"{call} returned {call()}")
            except InvalidRequest as error:
                assert "not a queue" in str(error) or "not its settings" in str(error), error
"""
QUEUES = "tenants", "delayed", "limited"


def run_old(*words):
    environment = os.environ | {"PYTHONPATH": str(package("0.18.0"))}
    return subprocess.run([sys.executable, *words], env=environment, check=False, timeout=200).returncode


def dump(cluster, prefix, path):
    return "-m", "agi.core.dht.cli", "dump", prefix, "--to", path, "--connect", cluster.addresses[0]


@pytest.mark.parametrize("version", versions_with("groups"))
def test_stored_jobs_run_in_their_groups(version, tmp_path):
    with SyncDHTClient.open(unpack("groups", version, tmp_path) / "state", timeout=HANG_S) as client:
        write_groups.finish(client)


@pytest.mark.long
@pytest.mark.timeout(300)
def test_the_last_releases_clients_fail_and_leave_grouped_jobs_whole(tmp_path):
    with LocalCluster(1, tmp_path) as cluster, cluster.client(timeout=HANG_S) as client:
        write_groups.fill(client)
        for name in QUEUES:
            assert run_old(*dump(cluster, f"queue:{name}:", tmp_path / f"{name}.jsonl"))
        assert run_old("-c", OLD_PROGRAM, cluster.addresses[0], *QUEUES) == 0
        subprocess.run([sys.executable, *dump(cluster, "queue:", tmp_path / "new.jsonl")], check=True, timeout=200)
        write_groups.finish(client)
        for name in QUEUES:
            client.queue(name).delete()
        load = "-m", "agi.core.dht.cli", "load", tmp_path / "new.jsonl", "--connect", cluster.addresses[0]
        subprocess.run([sys.executable, *load], check=True, timeout=200)
        write_groups.finish(client)


@pytest.mark.mutation
def test_a_lane_that_is_marked_only_by_its_first_waiting_job_is_caught(tmp_path):
    with LocalCluster(1, tmp_path) as cluster, cluster.client(timeout=HANG_S) as client:
        with mock.patch.object(lanes, "UseGroups", lambda: JobsDue(0)):
            client.queue("delayed").submit(b"", group="acme", delay=3600)
        assert run_old("-c", OLD_PROGRAM, cluster.addresses[0], "delayed") == 1


async def test_groups_work_once_the_last_node_is_upgraded(tmp_path):
    async with Mixed(tmp_path, None, package("0.18.0")) as cluster, DHTClient(timeout=HANG_S) as client:
        await client.connect(cluster.addresses)
        queue = client.queue("jobs")
        with pytest.raises(OlderNode, match="on every node"):
            await queue.submit(b"", group="acme")
        with pytest.raises(OlderNode, match="on every node"):
            await queue.set_limits(running_per_group=1)
        assert await client.queues() == []
        await queue.submit(b"")
        await cluster.change(1, None)
        await result_of(client.status, lambda nodes: all("error" not in node for node in nodes.values()))
        await client.wait_healthy(timeout=HANG_S)
        await queue.submit(b"", group="acme")
        assert {(await queue.take()).group for _ in range(2)} == {None, "acme"}
