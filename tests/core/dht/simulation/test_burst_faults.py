"""Bursts beside a stalling process or hung nodes, in the simulation, with windows of eight places."""

import asyncio
from functools import partial

import pytest

from agi.core.dht import DHTError
from agi.core.dht.client.core import turns
from agi.core.dht.testing import quiet_logs, run_simulation
from lab.healthy import healthy_cluster, in_new_process


@pytest.fixture(autouse=True)
def small_windows(monkeypatch):
    monkeypatch.setattr(turns, "WINDOWS", dict.fromkeys(turns.Kind, 8))


def simulate(program, nodes):
    async def main(sim):
        return await in_new_process(await healthy_cluster(sim, nodes), "app", partial(program, sim))

    with quiet_logs():
        return run_simulation(main, seed=1).value


def test_waiting_functions_give_up_their_places_although_the_event_loop_lags():
    async def change(key, tx):
        await tx.get(key)
        await asyncio.sleep(3)
        tx.put(key, b"1")

    async def program(sim, client):
        def block():
            sim.hosts["app"].pause()
            sim.loop.at(sim.now + 0.12, unblock)

        def unblock():
            sim.hosts["app"].resume()
            sim.loop.at(sim.now + 0.02, block)

        sim.loop.at(sim.now + 0.01, block)
        calls = [client.transact(partial(change, f"key{number}"), timeout=5) for number in range(20)]
        return await asyncio.gather(*calls, return_exceptions=True)

    assert simulate(program, nodes=3) == [None] * 20


@pytest.mark.parametrize("failing", [8, 20, 80])
def test_updates_of_healthy_keys_succeed_behind_those_of_unavailable_keys(failing):
    hung = {"n1", "n2"}

    async def program(sim, client):
        keys = [f"key{number}" for number in range(1000)]
        lost = {key: sum(node.node_id in hung for node in client.ring.get_nodes(key)) for key in keys}
        unavailable = [key for key in keys if lost[key] == 2][:failing]
        healthy = [key for key in keys if lost[key] == 0][:10]
        for name in hung:
            sim.hosts[name].pause()
        began = sim.now
        calls = [client.update(key, lambda _: b"1") for key in unavailable + healthy]
        return await asyncio.gather(*calls, return_exceptions=True), sim.now - began

    results, took_s = simulate(program, nodes=5)

    assert all(isinstance(each, DHTError) for each in results[:failing])
    assert results[failing:] == [b"1"] * 10
    assert took_s < 5
