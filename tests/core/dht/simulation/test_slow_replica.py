"""One replica with a slow disk or link holds up no call for longer than its quorum requires."""

import asyncio

import pytest

from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.bandwidth import LinkSpeeds
from lab.healthy import healthy_cluster, in_new_process

NODES = ("n1", "n2", "n3")
KEYS = [f"key:{number}" for number in range(10)]


def simulate(program, nodes=3):
    async def main(sim):
        cluster = await healthy_cluster(sim, nodes)
        await asyncio.sleep(3)
        return await in_new_process(cluster, "client", lambda client: program(cluster, client))

    with quiet_logs():
        return run_simulation(main, seed=1).value


async def time_scan(cluster, client, values):
    began = cluster.sim.now
    assert {entry.key: entry.value async for entry in client.iterate("key:")} == values
    return cluster.sim.now - began


@pytest.mark.parametrize("slow", NODES[:2])
@pytest.mark.parametrize("size", [3000, 5000])
def test_an_update_waits_for_a_slow_replica_that_it_needs(slow, size):
    async def program(cluster, client):
        await client.put("key", bytes(size))
        cluster.disks[slow].faults.sync_s = (0.35, 0.35)
        await client.update("key", lambda old: old + b"x")
        return await client.get("key")

    assert simulate(program, nodes=2) == bytes(size) + b"x"


@pytest.mark.parametrize("hung", NODES)
@pytest.mark.parametrize("size", [100, 40_000])
def test_a_scan_does_not_wait_for_a_hung_disk(hung, size):
    async def program(cluster, client):
        values = dict.fromkeys(KEYS, bytes(size))
        await client.put_many(dict.fromkeys(KEYS[:5], b"old"))
        cluster.disks[hung].faults.sync_s = (600, 600)
        await client.put_many(values)
        return [await time_scan(cluster, client, values) for _ in range(9)]

    assert max(simulate(program)) < 2


def test_scans_learn_to_avoid_a_slow_link():
    async def program(cluster, client):
        values = dict.fromkeys(KEYS, bytes(100_000))
        await client.put_many(values)
        cluster.network.limit_bandwidth(LinkSpeeds(1e9, {"n2": 1.25e6}))
        return [await time_scan(cluster, client, values) for _ in range(120)]

    assert sum(seconds > 0.05 for seconds in simulate(program, nodes=5)[60:]) <= 6
