"""Counts how the cost of each call, and of forming, idling and joining, grows with the number of nodes.

    python -m lab.scale.growth [SIZE ...]

Whole nodes run with the default settings in virtual time. A call's counts are totals over the cluster, without the
background traffic. Rows marked "per node" are means. Keepalives are not counted.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from dataclasses import replace
from typing import Any, NamedTuple
from unittest.mock import patch

from agi.core.dht.client import DHTClient, NewItem
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.ring import Ring
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.simulation import Simulation
from agi.core.dht.transport.base import IDLE_TIMEOUT_S, PING_INTERVAL_S
from agi.core.dht.transport.codec import encode
from lab.healthy import client_on, healthy_scenario
from lab.scale.costs import OPERATIONS

SIZES = (9, 18, 36)
CONSTANT, LINEAR = 0, 1
ORDERS = ("constant", "linear", "quadratic")
WARM_UP, REPEATS, PAUSE_S, IDLE_S = 2, 3, 0.02, 5.0
BACKGROUND = ("Ping", "Pong", "Tree", "Probe", "Gossip", "Hello", "Topology", "State")
"""The prefixes of the names of the messages that no call causes."""
KEYS = [f"many/{number}" for number in range(1000)]

Call = Callable[[DHTClient], Awaitable[object]]


class Cost(NamedTuple):
    messages: float
    bytes: float
    nodes: float
    ranges: float


NOISE = Cost(messages=4, bytes=400, nodes=12, ranges=450)
"""Added to the counts before they are compared, because a call's keys share more replicas in a small cluster."""


async def _enter(block: AbstractAsyncContextManager[Any]) -> None:
    async with block:
        await asyncio.sleep(PAUSE_S)


async def _drain(items: AsyncIterator[object]) -> None:
    async for _ in items:
        pass


async def _job(client: DHTClient, *, submit: bool) -> None:
    queue = client.queue("jobs")
    handle = await queue.submit(b"job") if submit else None
    if handle is None:
        await queue.add(b"job")
    job = await queue.take()
    assert job is not None
    await job.done()
    if handle is not None:
        await handle.result()


async def _search(client: DHTClient) -> None:
    await (await client.collection("items/", dims=2)).search([1.0, 0.0], 3)


CALLS: dict[str, tuple[int, Call]] = {
    **{name: (CONSTANT, call) for name, call in OPERATIONS.items() if "job" not in name},
    "exists": (CONSTANT, lambda client: client.exists("key")),
    "touch": (CONSTANT, lambda client: client.touch("key", 600)),
    "update": (CONSTANT, lambda client: client.update("updated", lambda old: (old or b"") + b"x")),
    "delete": (CONSTANT, lambda client: client.delete("deleted")),
    "put of a large value": (CONSTANT, lambda client: client.put_large("large", bytes(1 << 20 | 1))),
    "get of a large value": (CONSTANT, lambda client: client.get_large("large")),
    "semaphore": (CONSTANT, lambda client: _enter(client.semaphore("free", 2))),
    "semaphore with a waiter": (
        CONSTANT,
        lambda client: asyncio.gather(*(_enter(client.semaphore("busy", 1)) for _ in range(2))),
    ),
    "watch of a key": (CONSTANT, lambda client: _enter(client.watch("key"))),
    "put_many of 1,000": (LINEAR, lambda client: client.put_many(dict.fromkeys(KEYS, b"value"))),
    "get_many of 1,000": (LINEAR, lambda client: client.get_many(KEYS)),
    "scan": (LINEAR, lambda client: client.scan("many/", 10)),
    "iterate": (LINEAR, lambda client: _drain(client.iterate("many/"))),
    "delete_many of 1,000": (LINEAR, lambda client: client.delete_many(KEYS)),
    "delete_prefix": (LINEAR, lambda client: client.delete_prefix("none/")),
    "watch of a prefix": (LINEAR, lambda client: _enter(client.watch(prefix="none/"))),
    "search": (LINEAR, _search),
    "topology": (LINEAR, lambda client: client.topology()),
    "plain job": (CONSTANT, lambda client: _job(client, submit=False)),
    "job with a result": (CONSTANT, lambda client: _job(client, submit=True)),
    "status of a queue": (LINEAR, lambda client: client.queue("jobs").status()),
    "status, per node": (LINEAR, lambda client: client.status()),
    "snapshot, per node": (LINEAR, lambda client: client.snapshot()),
}
DECLARED = {name: order for name, (order, _) in CALLS.items()} | {
    f"{phase}, per node": LINEAR for phase in ("forming", "idling", "collecting tombstones", "joining")
}
"""The highest order with which any count of a row may grow."""


class Meter:
    """Counts the work of a cluster of `size` nodes, row by row."""

    def __init__(self, cluster: SimCluster, size: int) -> None:
        self._cluster, self._size = cluster, size
        self.costs: dict[str, Cost] = {}

    @contextlib.contextmanager
    def row(self, name: str) -> Iterator[None]:
        """Measures a block. Of several with one name, the lowest counts are kept, which omit any periodic work."""
        network, sizes, contacted, ranges = self._cluster.network, list[int](), set[str](), [0]
        usual, ignored = network.policy, BACKGROUND if name in CALLS else ()
        assert usual is not None

        def count(source: str, target: str, message: Message) -> Sequence[float]:
            if not type(message).__name__.startswith(ignored):
                sizes.append(len(encode(message)))
                contacted.add(target)
            return usual(source, target, message)

        def visiting(method: Callable[[Ring, Any], Any], weigh: Callable[[Any], int]) -> Callable[[Ring, Any], Any]:
            def counted(ring: Ring, argument: Any) -> Any:
                found = method(ring, argument)
                ranges[0] += weigh(found)
                return found

            return counted

        with (
            patch.object(network, "policy", count),
            patch.object(Ring, "_list", visiting(Ring._list, lambda _: 1)),
            patch.object(Ring, "sets_of", visiting(Ring.sets_of, len)),
            patch.object(Ring, "partitions_of", visiting(Ring.partitions_of, len)),
        ):
            yield
        per = self._size if name.endswith("per node") else 1
        cost = Cost(len(sizes) / per, sum(sizes) / per, len(contacted & self._cluster.disks.keys()), ranges[0] / per)
        self.costs[name] = Cost(*map(min, cost, self.costs.get(name, cost)))


async def _measure(sim: Simulation, size: int) -> dict[str, Cost]:
    scenario = healthy_scenario(sim.seed, size + 1, {})
    joiner, founders = scenario.nodes[-1], scenario.peers["n1"][:-1]
    cluster = SimCluster(sim, replace(scenario, joiners=(joiner,), peers=dict.fromkeys(scenario.nodes, founders)))
    cluster.ping_interval_s, cluster.idle_timeout_s = PING_INTERVAL_S, IDLE_TIMEOUT_S
    meter, host = Meter(cluster, size), cluster.client_host("caller")

    async def make_calls() -> None:
        async with await client_on(cluster, host) as client:
            items = await client.collection("items/", dims=2)
            await items.put_many({f"{number}": NewItem([1.0, number]) for number in range(100)})
            for name, (_, call) in CALLS.items():
                for number in range(WARM_UP + REPEATS):
                    with meter.row(name) if number >= WARM_UP else contextlib.nullcontext():
                        await call(client)
                        await asyncio.sleep(PAUSE_S)

    with meter.row("forming, per node"):
        assert (stuck := await cluster.wait_converged()) is None, stuck
    await asyncio.sleep(IDLE_S)
    with meter.row("idling, per node"):
        await asyncio.sleep(IDLE_S)
    host.boot(make_calls)
    await host.wait_end()
    with meter.row("collecting tombstones, per node"):
        for name, node in cluster.running.items():
            sim.hosts[name].run(node.chores.wake, "rounds")
        await asyncio.sleep(IDLE_S)
    with meter.row("joining, per node"):
        cluster.come_back(joiner)
        assert (stuck := await cluster.wait_converged()) is None, stuck
    return meter.costs


def measure(sizes: Sequence[int] = SIZES) -> dict[int, dict[str, Cost]]:
    """Returns the cost of each row, by the size of the cluster."""

    def at(size: int) -> dict[str, Cost]:
        return run_simulation(lambda sim: _measure(sim, size), seed=1).value

    with quiet_logs():
        return {size: at(size) for size in sizes}


def exponent(costs: dict[int, dict[str, Cost]], name: str) -> float:
    """Returns the highest power of the cluster's size with which any count of a row grows beyond the smallest size."""
    counts = zip(NOISE, *(costs[size][name] for size in sorted(costs)), strict=True)
    growth = max((max(later) + noise) / (first + noise) for noise, first, *later in counts)
    return math.log(growth, max(costs) / min(costs))


def table(costs: dict[int, dict[str, Cost]]) -> str:
    lines = [f"| {' / '.join(map(str, costs))} nodes | declared | exponent | {' | '.join(Cost._fields)} |"]
    lines.append("|---" * (3 + len(Cost._fields)) + "|")
    for name, order in DECLARED.items():
        columns = zip(*(each[name] for each in costs.values()), strict=True)
        cells = " | ".join(" / ".join(f"{count:,.0f}" for count in column) for column in columns)
        lines.append(f"| {name} | {ORDERS[order]} | {exponent(costs, name):.2f} | {cells} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    sys.stdout.write(table(measure([int(word) for word in sys.argv[1:]] or SIZES)))
