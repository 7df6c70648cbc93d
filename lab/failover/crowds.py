"""A crowd at a large semaphore, and one at a `running` limit, while nodes fail and clients are cut off from them."""

from __future__ import annotations

import asyncio
from collections import Counter

from agi.core.dht.client import DHTClient, Permit
from agi.core.dht.errors import LockLost, OutcomeUnknown, Unavailable
from agi.core.dht.testing import SimCluster
from lab.failover.contention import under_faults
from lab.healthy import in_new_process

CLIENTS = 48
PERMITS = 32
RUNNING = 16
HOLD_S = 0.3


async def share_permits(cluster: SimCluster, at_once: int) -> Counter[str]:
    """Counts the turns, and the permits that broke the limit, shared a slot or had a token that did not rise (L7)."""
    seen = Counter[str]()
    permits = list[Permit]()
    tokens: dict[int, int] = {}

    async def hold(client: DHTClient) -> None:
        try:
            async with client.semaphore("crowd", PERMITS, ttl=3) as permit:
                permits[:] = [*(each for each in permits if each.held), permit]
                slots = {each.slot for each in permits}
                seen["violations"] += len(slots) < len(permits) or permit.slot >= PERMITS
                seen["violations"] += permit.token <= tokens.get(permit.slot, 0)
                tokens[permit.slot] = permit.token
                seen["turns"] += 1
                seen["peak"] = max(seen["peak"], len(permits))
                await asyncio.sleep(HOLD_S)
        except (LockLost, OutcomeUnknown, Unavailable):
            seen["failed"] += 1

    await under_faults(cluster, [hold] * CLIENTS, at_once)  # It ends only once every waiter has been served.
    return seen


async def run_under_limit(cluster: SimCluster, at_once: int) -> Counter[str]:
    """Counts the jobs that were added and done, and the most that ran together (J4)."""
    seen = Counter[str]()
    done = set[bytes]()
    added = set[bytes]()
    progress = asyncio.Event()

    async def run(body: bytes) -> None:
        seen["running"] += 1
        seen["peak"] = max(seen["peak"], seen["running"])
        try:
            await asyncio.sleep(HOLD_S)
            done.add(body)
            progress.set()
        finally:
            seen["running"] -= 1

    async def add(client: DHTClient) -> None:
        bodies = [b"%d" % number for number in range(seen["tried"], seen["tried"] + RUNNING)]
        seen["tried"] += RUNNING
        try:
            await client.queue("crowd").add_many(bodies)
            added.update(bodies)
        except (OutcomeUnknown, Unavailable):
            seen["failed"] += 1
        await asyncio.sleep(HOLD_S / 2)

    await in_new_process(cluster, "operator", lambda client: client.queue("crowd").set_limits(running=RUNNING))
    workers = [
        in_new_process(cluster, f"c{number}", lambda client: client.queue("crowd").work(run), timeout=5)
        for number in range(1, CLIENTS + 1)
    ]
    await under_faults(cluster, [add], at_once, clients=CLIENTS)
    async with asyncio.timeout(60):
        while not added <= done:
            progress.clear()
            await progress.wait()
    seen["ended workers"] = sum(worker.done() for worker in workers)
    for worker in workers:
        worker.cancel()
    return seen + Counter(done=len(done))
