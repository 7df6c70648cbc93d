"""Sequences of events that are too long or too exact for the random workloads to produce."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from functools import partial
from unittest import mock

import pytest

from agi.core.dht.cognitive import Sessions, turns
from agi.core.dht.errors import DHTError
from agi.core.dht.membership.changes import MemberCommand
from agi.core.dht.migration import ClusterBackend, DataMigrator
from agi.core.dht.replica.acceptor import KeyAcceptor
from agi.core.dht.ring import HashRing, Node
from agi.core.dht.storage import MemoryBackend
from agi.core.dht.testing import SimCluster, quiet_logs, run_simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from lab.chunked import put_chunked
from lab.healthy import SMALL, healthy_scenario, in_new_process

pytestmark = pytest.mark.heavy


def simulate(program, nodes, factor=3, seed=1, **settings):
    async def main(sim):
        scenario = healthy_scenario(seed, nodes, {**SMALL, "replication.factor": factor, **settings})
        cluster = SimCluster(sim, replace(scenario, factor=factor))
        cluster.ping_interval_s = PING_INTERVAL_S
        cluster.idle_timeout_s = IDLE_TIMEOUT_S
        assert await cluster.wait_converged(20) is None
        return await in_new_process(cluster, "client", partial(program, cluster), delay_s=3)

    with quiet_logs():
        return run_simulation(main, seed=seed, limit_s=1e5).value


def test_calls_wait_for_the_only_survivor_that_has_a_write():
    async def program(cluster, client):
        topology = cluster.newest()
        hosts = cluster.sim.hosts
        lost = [name for name in topology.by_id if name not in topology.voters]
        replicas = topology.ring().replicas
        key = next(key for key in map(str, range(99)) if {*lost} <= {*replicas(key.encode())})
        survivor, *behind = [name for name in replicas(key.encode()) if name not in lost]
        for name in behind:
            hosts[name].kill()
        await client.incr(key, 10, timeout=10)
        for name in (*lost, survivor):
            hosts[name].kill()
        for name in behind:
            cluster.boot(name)
        await asyncio.sleep(60)
        removal = MemberCommand("remove", nodes=(*lost,), lose_data=True)
        await hosts[behind[0]].spawn(cluster.running[behind[0]].changes.order(removal))
        await asyncio.sleep(3)
        for call in (client.get, client.incr, partial(client.scan, limit=9)):
            with pytest.raises(DHTError):
                await call(key)
        cluster.boot(survivor)
        await asyncio.sleep(30)
        return cluster.newest().in_transition, await client.get(key)

    assert simulate(program, 7, factor=5) == (False, b"10")


def test_the_last_node_to_return_from_a_partition_is_not_evicted():
    async def program(cluster, client):
        for cut_off, seconds in ((["n1", "n2"], 50), (["n2"], 15)):
            cluster.network.partition(cut_off)
            await asyncio.sleep(seconds)
            cluster.network.heal()
        await asyncio.sleep(10)
        return cluster.newest().epoch

    assert simulate(program, 5, **{"migration.eviction_timeout_ms": 30_000}) == 1


def test_later_calls_do_not_postpone_a_catch_up():
    async def program(cluster, client):
        cluster.network.faults.delay_min_s = 0.002
        async with client.copy("config:") as config, asyncio.TaskGroup() as calls:
            for _ in range(300):
                calls.create_task(config.catch_up(timeout=0.1))
                await asyncio.sleep(0.001)

    assert simulate(program, 3) is None


def test_an_abandoned_upload_goes_after_an_hour_and_an_idle_one_stays():
    async def program(cluster, client):
        await client.open_writer("abandoned").write(bytes(18 << 20))
        async with client.open_writer("idle") as writer:
            await writer.write(bytes(18 << 20))
            await asyncio.sleep(3900)
        return len([key async for key in client.iterate_keys("large:")]), len(await client.get("idle")) >> 20

    assert simulate(program, 1, factor=1) == (18, 18)


def test_garbage_collection_reads_few_large_values_at_a_time():
    async def program(cluster, client):
        for key in map(str, range(12)):
            await client.put(key, bytes(1 << 20), 1, if_absent=True)
        await asyncio.sleep(900)

    batches = []
    retire = KeyAcceptor.retire
    with mock.patch.object(KeyAcceptor, "retire", lambda *given: batches.append(len(given[1])) or retire(*given)):
        simulate(program, 1, factor=1, **{"reclaim.lag_ms": 500})
    assert sum(batches) == 12
    assert max(batches) <= 2


def test_a_whole_transcript_can_be_appended_again():
    async def program(cluster, client):
        said = [{"turn_id": str(number), "speaker": "user", "text": "hello"} for number in range(401)]
        sessions = Sessions(client)
        await sessions.create("s")
        for first in range(0, 400, 50):
            await sessions.append("s", said[first : first + 50])
        return await sessions.append("s", said)

    with mock.patch.object(turns, "SEEN_MAX", 10):
        assert simulate(program, 1, factor=1) == 401


def test_the_migrator_keeps_chunked_values_whole():
    async def program(cluster, client):
        for key in "abcdef":
            await put_chunked(client, key, key.encode() * (3 << 20))
        stores = {"a": ClusterBackend(client), "b": MemoryBackend()}
        migrator = DataMigrator(HashRing([Node("a", "127.0.0.1", 1)]), stores["a"], stores=stores)
        assert 0 < await migrator.on_node_join(Node("b", "127.0.0.1", 2)) < 6
        return {
            (await stores["b"].get(key) or await stores["a"].get(key)).value.count(key.encode()) for key in "abcdef"
        }

    assert simulate(program, 1, factor=1) == {3 << 20}


def test_a_group_of_cancelled_transactions_is_not_committed_later():
    async def program(cluster, client):
        async def change(number, tx):
            tx.put("n", b"%d" % (int(await tx.get("n") or 0) + 1))
            if number == 5:
                for name in cluster.scenario.nodes:
                    cluster.sim.hosts[name].kill()
                await asyncio.sleep(0.01)

        calls = []
        for number in range(6):
            calls.append(asyncio.create_task(client.transact(partial(change, number), timeout=30)))
            while not number and not client._steps.groups.is_busy([b"n"]):  # noqa: ASYNC110
                await asyncio.sleep(0.0001)
        await asyncio.sleep(0.2)
        cancelled = sum(call.cancel() for call in calls)
        for name in cluster.scenario.nodes:
            cluster.boot(name)
        await asyncio.sleep(10)
        return cancelled, await client.get("n")

    assert simulate(program, 3) == (5, b"1")
