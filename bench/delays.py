"""Counts the sequential message delays of a transaction on clusters of several sizes.

    python -m bench delays [--nodes 3,5,9] [--transactions 200]

Real nodes and one caller run in the simulator, where every message takes 1 ms, and neither code nor syncs take any
time. A transaction's duration in milliseconds is therefore its number of sequential messages, on any machine. The
report has the mean over transactions that follow each other without a pause.
"""

from __future__ import annotations

import argparse
import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial

from bench import pages
from bench.machine import provenance

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.testing import DiskFaults, Profile, Scenario, SimCluster, Simulation, quiet_logs, run_simulation
from agi.core.dht.testing.scenario import address_of

DELAY_S = 0.001
ACCOUNTS = [f"account:{number}" for number in range(60)]
RUN_LENGTH = 10
"""How many transactions in a row use the same keys, in the workload that repeats them."""


def calm_scenario(count: int) -> Scenario:
    """Returns a cluster with default settings, exact clocks, and no faults or membership changes."""
    nodes = tuple(f"n{number}" for number in range(1, count + 1))
    return replace(
        Scenario.draw(1, Profile.CALM),
        nodes=nodes,
        factor=3,
        peers=dict.fromkeys(nodes, tuple(map(address_of, nodes))),
        settings={},
        skews_ms=dict.fromkeys(nodes, 0),
        rates=dict.fromkeys(nodes, 1.0),
        start_s=dict.fromkeys(nodes, 0.0),
        epochs_every_s=0.0,
        joiners=(),
        changes_every_s=0.0,
    )


async def transfer(keys: list[str], tx: Transaction) -> None:
    for key, value in (await tx.get_many(keys)).items():
        tx.put(key, b"%d" % (int(value or b"0") + 1))


async def workloads(client: DHTClient, count: int, now: Callable[[], float]) -> dict[str, float]:
    """Returns the mean number of message delays in each workload."""
    rng = random.Random(1)

    async def mean(pairs: list[list[str]], *, writes: bool = True) -> float:
        await asyncio.sleep(5)  # The cleanup of earlier transactions must not interfere.
        began = now()
        for keys in pairs:
            await client.transact(partial(transfer if writes else lambda keys, tx: tx.get_many(keys), keys))
        return (now() - began) / DELAY_S / len(pairs)

    def random_pairs() -> list[list[str]]:
        return [rng.sample(ACCOUNTS, 2) for _ in range(count)]

    fresh = [[f"one:{number}", f"other:{number}"] for number in range(count)]
    await client.put_many({key: b"0" for keys in (ACCOUNTS, *fresh) for key in keys})
    await mean(random_pairs())  # This makes the accounts registers, and opens the connections.
    return {
        "two keys that no transaction has used": await mean(fresh),
        "the same two keys again and again": await mean([fresh[number // RUN_LENGTH] for number in range(count)]),
        f"two of {len(ACCOUNTS)} accounts": await mean(random_pairs()),
        "two of those, only read": await mean(random_pairs(), writes=False),
    }


async def measure(nodes: int, count: int, sim: Simulation) -> dict[str, float]:
    scenario = calm_scenario(nodes)
    cluster = SimCluster(sim, scenario)
    cluster.network.policy = lambda source, target, message: [DELAY_S]
    for name in scenario.nodes:
        cluster.disks[name].faults = DiskFaults(sync_s=(0.0, 0.0))
        cluster.boot(name)
    finding = await cluster.wait_converged()
    if finding is not None:
        raise SystemExit(f"the cluster did not form: {finding}")
    host = cluster.client_host("caller")
    found = {}

    async def call() -> None:
        async with cluster.client(host, sim.stream("caller")) as client:
            await client.connect(scenario.addresses)
            found.update(await workloads(client, count, lambda: sim.now))

    host.boot(call)
    await host.wait_end()
    return found


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", default="3,5,9", help="the sizes of the clusters")
    parser.add_argument("--transactions", type=int, default=200, help="how many to run of each workload")
    pages.add_option(parser)
    options = parser.parse_args()
    with quiet_logs():
        columns = {
            f"{nodes} nodes": run_simulation(partial(measure, nodes, options.transactions), seed=1).value
            for nodes in map(int, options.nodes.split(","))
        }
    rows = [[name, *(f"{found[name]:.1f}" for found in columns.values())] for name in next(iter(columns.values()))]
    table = pages.table(["message delays per transaction", *columns], rows)
    print(provenance(), table, sep="\n")
    if options.docs is not None:
        pages.write(options.docs, "delays", table)


if __name__ == "__main__":
    main()
