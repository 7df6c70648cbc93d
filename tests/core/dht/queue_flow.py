"""A scenario in which a producer closes while its jobs are on their way, in virtual time."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest import mock

from cluster import Cluster
from queue_crashes import in_virtual_time
from queue_scenarios import run_all

from agi.core.dht import Transaction


@in_virtual_time()
async def a_client_closes_during_its_relay(cluster: Cluster, _: int) -> None:
    """The first entry's delayed job runs before that entry is deleted, and the second entry is left to others."""
    client = await cluster.client()
    other = (await cluster.client()).queue("jobs")
    queue = client.queue("jobs")
    remove = queue._adding.store.remove

    async def order(_: Transaction) -> None:
        await queue.add(b"first", delay=0.1)
        await queue.add(b"second", delay=0.1, key="second")

    async def slow(*arguments: Any) -> None:
        await asyncio.sleep(4)
        await remove(*arguments)

    with mock.patch.object(queue._adding.store, "remove", slow):
        await client.transact(order)
        job = await other.take(timeout=0.5)
        assert job is not None
        assert job.body == b"first"
        await job.done()
        await client.close()
    assert not (await other.status()).delayed
    for _number in range(64):  # The head record forgets the sweep's addition.
        await other.add(b"other")
    await other.repair()
    assert [body for body in await run_all(other) if body != b"other"] == [b"second"]
