"""Counts the messages and disk syncs of each basic operation in virtual time, where the counts repeat exactly.

    python -m lab costs

One caller repeats an operation with a short pause, and one idle worker serves its jobs. Messages are those between all
processes, apart from membership and repair, and syncs are those of all nodes together.
"""

from __future__ import annotations

import argparse
import asyncio
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import NamedTuple

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.simulation import Simulation
from lab.healthy import client_on, healthy_cluster

WARM_UP = 3
REPEATS = 20
PAUSE_S = 0.05
COUNTED = (
    "Replica",
    "Get",
    "Put",
    "Delete",
    "Update",
    "Register",
    "Lock",
    "Scan",
    "Follow",
    "Unfollow",
    "Changes",
    "Took",
)
"""The prefixes of the names of the messages that calls cause."""


class Cost(NamedTuple):
    messages: int
    syncs: int


async def _transfer(tx: Transaction) -> None:
    for account, value in (await tx.get_many(["ada", "bob"])).items():
        tx.put(account, b"%d" % (int(value or 0) + 1))


async def _lock(client: DHTClient) -> None:
    async with client.lock("lock"):
        pass


async def _result(client: DHTClient) -> None:
    await (await client.queue("jobs").submit(b"job")).result()


async def _echo(body: bytes) -> bytes:
    return body


OPERATIONS: dict[str, Callable[[DHTClient], Awaitable[object]]] = {
    "get": lambda client: client.get("key"),
    "put": lambda client: client.put("key", b"value"),
    "increment": lambda client: client.incr("counter"),
    "lock and release": _lock,
    "transfer": lambda client: client.transact(_transfer),
    "plain job": lambda client: client.queue("jobs").add(b"job"),
    "job with a result": _result,
    "job under a limit": _result,
}


def cost_of(operation: str, nodes: int, kinds: Counter[str] | None = None) -> Cost:
    """Returns the rounded cost of one operation. `kinds` receives the total number of each kind of message."""
    seen = Counter[str]() if kinds is None else kinds

    async def main(sim: Simulation) -> Cost:
        cluster = await healthy_cluster(sim, nodes)
        usual = cluster.network.policy
        found = list[Cost]()
        assert usual is not None

        def count(source: str, target: str, message: Message) -> list[float]:
            seen[type(message).__name__] += 1
            return list(usual(source, target, message))

        async def work() -> None:
            async with await client_on(cluster, worker) as client:
                await client.queue("jobs").work(_echo)

        async def call() -> None:
            client = await client_on(cluster, caller)
            before = 0
            if "limit" in operation:
                await client.queue("jobs").set_limits(running=8)
            await asyncio.sleep(0.2)
            for number in range(WARM_UP + REPEATS):
                if number == WARM_UP:
                    cluster.network.policy = count
                    before = sum(disk.syncs for disk in cluster.disks.values())
                await OPERATIONS[operation](client)
                await asyncio.sleep(PAUSE_S)
            cluster.network.policy = usual
            messages = sum(total for name, total in seen.items() if name.startswith(COUNTED))
            syncs = sum(disk.syncs for disk in cluster.disks.values()) - before
            found.append(Cost(round(messages / REPEATS), round(syncs / REPEATS)))
            await client.close()

        caller = cluster.client_host("caller")
        worker = cluster.client_host("worker")
        if "job" in operation:
            worker.boot(work)
        caller.boot(call)
        await caller.wait_end()
        return found[0]

    with quiet_logs():
        return run_simulation(main, seed=1).value


def table() -> str:
    """Returns the table of design/client.md."""
    lines = [
        "| operation | messages, 1 node | syncs, 1 node | messages, 3 nodes | syncs, 3 nodes |",
        "|---|--:|--:|--:|--:|",
    ]
    for name in OPERATIONS:
        lines.append(f"| {name} | {' | '.join(str(count) for nodes in (1, 3) for count in cost_of(name, nodes))} |")
    return "\n".join(lines) + "\n"


if __name__ == "__main__":
    argparse.ArgumentParser(description=__doc__).parse_args()
    sys.stdout.write(table())
