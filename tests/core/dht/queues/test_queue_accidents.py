"""Job queues with requeued jobs, wrong clocks, lost replies and concurrent dumps, in virtual time."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from queue_crashes import in_virtual_time

from agi.core.dht.protocol.registers.queues import NextJobs, WorkersLeft
from agi.core.dht.queues.leases import SPARED_CRASHES


@pytest.mark.parametrize("suspects", [1, 2])
def test_a_skipped_suspect_leaves_the_order_of_the_other_jobs(suspects: int) -> None:
    """J6, Q13."""

    async def run(cluster: Cluster) -> None:
        queue, order = (await cluster.client()).queue("jobs"), list[int]()
        await queue.add_many([b"suspect"] * suspects)
        for _ in range(SPARED_CRASHES):
            await queue._adding.change(NextJobs("crashing", [*range(suspects)]))
            await queue._adding.change(WorkersLeft(["crashing"]))
        for number in range(8):
            await (queue.add if number % 2 else queue.submit)(b"%d" % number)

        async def function(body: bytes) -> None:
            if body != b"suspect":
                order.append(int(body))
            await asyncio.sleep(20 if body == b"suspect" else 1)

        await queue.work(function, concurrency=2, idle=0)
        assert order == [*range(8)]

    in_virtual_time()(run)()
