"""The nodes release the locks of crashed holders, so that their records go away (L6)."""

from __future__ import annotations

import asyncio

from cluster import Cluster
from queue_crashes import in_virtual_time

DAY_MS = 86_400_000


async def sweep(cluster: Cluster) -> None:
    for _ in range(2):  # A node that has not coordinated a lock's last write counts its lease from the first sweep.
        await asyncio.sleep(2)
        for node in cluster.living():
            await node.chores.run_now("locks")


@in_virtual_time(3)
async def test_a_lock_is_released_a_day_after_its_holder_crashed(cluster: Cluster) -> None:
    client = await cluster.client()
    crashing = await cluster.client()
    tokens = {}
    for name in [f"job {number}" for number in range(8)]:
        lock = await crashing.try_lock(name, ttl=1)
        assert lock is not None
        tokens[name] = lock.token
    await client.put("lock:foreign", b"not a lock")
    await crashing.close()

    async def holders() -> list[str]:
        found = [await client.lock_status(name) for name in tokens]
        assert [status and status.token for status in found] == list(tokens.values())
        return [status.holder for status in found if status]

    await sweep(cluster)
    assert all(await holders())
    cluster.pass_time(DAY_MS + 60_000)
    await sweep(cluster)
    assert not any(await holders())
    cluster.pass_time(DAY_MS + 60_000)
    assert [await client.lock_status(name) for name in tokens] == [None] * len(tokens)
    assert await client.get("lock:foreign") == b"not a lock"


@in_virtual_time(3)
async def test_clocks_that_jump_ahead_release_no_lock_that_is_held(cluster: Cluster) -> None:
    client = await cluster.client()
    async with client.lock("leader", ttl=300) as lock:
        cluster.pass_time(30 * DAY_MS)
        await sweep(cluster)
        status = await client.lock_status("leader")
        assert status is not None
        assert status.holder
        assert status.version == lock.token
