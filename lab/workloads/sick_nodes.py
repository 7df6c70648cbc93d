"""Measures the latency of calls while one of three nodes is sick, in virtual time.

python -m lab sick-nodes
"""

from __future__ import annotations

import argparse
import asyncio
import random
import statistics
import sys
from collections.abc import Awaitable, Callable

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.errors import DHTError
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from lab.healthy import client_on, healthy_cluster

SETTLE_S = 10.0
MEASURE_S = 40.0
SLOW_S = 0.1
HUNG_S = 1000.0
KEYS = 8
COORDINATOR = "n1"
OTHER = "n3"


def _delay_syncs(seconds: float) -> Callable[[SimCluster, str], None]:
    def apply(cluster: SimCluster, node: str) -> None:
        cluster.disks[node].faults.sync_s = seconds, seconds

    return apply


def _delay_messages(cluster: SimCluster, node: str) -> None:
    usual = cluster.network.policy
    assert usual is not None

    def delays(source: str, target: str, message: Message) -> list[float]:
        extra_s = SLOW_S if node in (source, target) and source != target else 0
        return [delay + extra_s for delay in usual(source, target, message)]

    cluster.network.policy = delays


FAULTS: dict[str, Callable[[SimCluster, str], object]] = {
    "dead": lambda cluster, node: cluster.sim.hosts[node].pause(),
    "hung disk": _delay_syncs(HUNG_S),
    "slow disk": _delay_syncs(SLOW_S),
    "slow link": _delay_messages,
}


def _calls(client: DHTClient, rng: random.Random) -> dict[str, Callable[[], Awaitable[object]]]:
    def key(kind: str) -> str:
        return f"{kind}:{rng.randrange(KEYS)}"

    async def transfer() -> None:
        accounts = [f"account:{number}" for number in rng.sample(range(KEYS), 2)]

        async def change(tx: Transaction) -> None:
            for account, value in (await tx.get_many(accounts)).items():
                tx.put(account, b"%d" % (int(value or 0) + 1))

        await client.transact(change)

    async def lock() -> None:
        async with client.lock(key("lock"), timeout=10):
            pass

    return {
        "put": lambda: client.put(key("value"), b"value"),
        "get": lambda: client.get(key("value")),
        "scan": lambda: client.scan("value:"),
        "incr": lambda: client.incr(key("counter")),
        "transfer": transfer,
        "lock": lock,
    }


def mean_latencies(fault: str, node: str, seed: int = 1) -> dict[str, float]:
    """Returns the mean seconds of each kind of call, from SETTLE_S after the fault on. A failure counts as HUNG_S."""
    took: dict[str, list[float]] = {}

    async def main(sim: Simulation) -> None:
        cluster = await healthy_cluster(sim, 3)
        host = cluster.client_host("app")

        async def run(name: str, call: Callable[[], Awaitable[object]], start: float) -> None:
            while (began := sim.now) < start + MEASURE_S:
                try:
                    await call()
                    seconds = sim.now - began
                except DHTError:
                    seconds = HUNG_S
                if sim.now >= start:
                    took.setdefault(name, []).append(seconds)
                await asyncio.sleep(0.1)

        async def application() -> None:
            async with await client_on(cluster, host) as client:
                asyncio.get_running_loop().call_later(1, FAULTS[fault], cluster, node)
                calls = _calls(client, sim.stream("calls"))
                start = sim.now + 1 + SETTLE_S
                await asyncio.gather(*(run(name, call, start) for name, call in calls.items()))

        host.boot(application)
        await host.wait_end()

    with quiet_logs():
        run_simulation(main, seed=seed)
    return {name: statistics.mean(seconds) for name, seconds in sorted(took.items())}


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    for sick in (OTHER, COORDINATOR):
        for kind in FAULTS:
            figures = ", ".join(f"{call} {1000 * mean:.1f}" for call, mean in mean_latencies(kind, sick).items())
            sys.stdout.write(f"{sick}, {kind}, ms: {figures}\n")
