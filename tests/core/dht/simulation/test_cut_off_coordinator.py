"""A coordinator whose clock is ahead is cut off for a moment, while a long queue of increments waits there (R13)."""

import asyncio
from dataclasses import replace

import pytest

from agi.core.dht.protocol.registers.exactly_once import Proposal, newest_of
from agi.core.dht.testing import SimCluster, quiet_logs, run_simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from lab.healthy import healthy_scenario, in_new_process

INCREMENTS = 40


async def count_during_a_cutoff(sim):
    cluster = SimCluster(sim, replace(healthy_scenario(sim.seed, 3), skews_ms={"n1": 1500, "n2": 0, "n3": 0}))
    cluster.ping_interval_s = PING_INTERVAL_S
    cluster.idle_timeout_s = IDLE_TIMEOUT_S
    assert await cluster.wait_converged(20) is None
    cluster.network.faults.delay_min_s = cluster.network.faults.delay_mean_s = 5e-5
    began = sim.now + 5

    async def renew(client):
        await client.put("counter", b"0", consistency="linearizable")
        await asyncio.sleep(began - sim.now)
        await client.incr("another key")
        for peer in ("n2", "n3"):
            cluster.network.clog("n1", peer, 1.2)
            cluster.network.clog(peer, "n1", 1.2)
        await client.touch("counter", 3600, timeout=2.7)

    async def count(client):
        await asyncio.sleep(began - 0.2 - sim.now)
        await client.incr("another key")
        await asyncio.sleep(0.22)
        await asyncio.gather(*(client.incr("counter") for _ in range(INCREMENTS)))
        await asyncio.sleep(3)
        return int(await client.get("counter"))

    _, total = await asyncio.gather(in_new_process(cluster, "renew", renew), in_new_process(cluster, "count", count))
    return total


def totals():
    with quiet_logs():
        return [run_simulation(count_during_a_cutoff, seed=seed).value for seed in (1, 2, 3)]


def test_each_increment_counts_once():
    assert totals() == [INCREMENTS] * 3


@pytest.mark.heavy
def test_a_sole_writer_that_compares_entries_counts_twice(monkeypatch):
    begin = Proposal.__init__
    finish = Proposal.finish

    def entry(state):
        return repr(newest_of(state)).encode()

    def begin_by_entry(self, base, sole_writer, lineage):
        begin(self, base._replace(ballot=entry(base.state)), sole_writer, lineage)
        self.base = base

    def finish_by_entry(self, ballot, now_ms):
        origin = finish(self, ballot, now_ms)
        self._sole_writer.note_proposal(entry(self.base.state), entry(self.state), has_retries=self._has_retries)
        return origin

    monkeypatch.setattr(Proposal, "__init__", begin_by_entry)
    monkeypatch.setattr(Proposal, "finish", finish_by_entry)
    assert max(totals()) > INCREMENTS
