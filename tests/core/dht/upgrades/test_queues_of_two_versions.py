"""A crowded queue whose coordinator changes between 0.14.0, which records each command in the history, and today."""

from __future__ import annotations

import asyncio
import itertools

import pytest
from upgrades.unpacked import package
from upgrades.upgrade_support import Mixed
from waiting import HANG_S, until

from agi.core.dht import DHTClient

pytestmark = pytest.mark.long


async def test_no_job_is_lost_or_added_twice_while_nodes_crash_into_the_other_version(tmp_path):
    old = package("0.14.0")
    added = set()
    ran = set()
    numbers = itertools.count()
    is_adding = True

    async def run(body):
        ran.add(body)

    async def produce(queue):
        while is_adding:
            body = b"%d" % next(numbers)
            await queue.add(body)
            added.add(body)
            await asyncio.sleep(0.2)

    async def take_part():
        async with DHTClient.open(cluster.addresses, timeout=HANG_S) as client:
            queue = client.queue("farm")
            working = asyncio.ensure_future(queue.work(run, concurrency=2))
            await produce(queue)
            working.cancel()
            await asyncio.wait([working])

    async with Mixed(tmp_path, old, None, old) as cluster, DHTClient.open(cluster.addresses, timeout=HANG_S) as client:
        crowd = asyncio.gather(*(take_part() for _ in range(32)))
        for i in (0, 1, 2):
            target = len(ran) + 100
            await until(lambda target=target: len(ran) > target or crowd.done())
            await cluster.kill(i)
            cluster.runs[i] = None if cluster.runs[i] else old
            await cluster.start_node(i)
            await cluster.wait_ready()
        is_adding = False
        await crowd
        await client.queue("farm").work(run, concurrency=8, idle=0)

        assert ran == added
        assert (await client.queue("farm").status()).done == len(added)
