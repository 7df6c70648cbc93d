"""A queue with many running jobs keeps its guarantees, and its cost per job."""

from __future__ import annotations

import asyncio
import random
from unittest import mock

import pytest
from cluster import Cluster
from queue_crashes import cut_off
from waiting import until

from agi.core.dht.client.queues.view import CROWD
from agi.core.dht.coordinator import proposals
from agi.core.dht.protocol.registers.consensus import HISTORY_OPS, NAME_BYTES, QUEUE
from agi.core.dht.protocol.registers.queues import AddJobs, NextJobs, is_next_jobs, pack
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.runtime.tasks import cancel_all


async def test_a_round_takes_many_requests_for_jobs_but_few_additions():
    """R4."""
    rng = random.Random(1)
    commands = [NextJobs(f"worker{number}", [1]) for number in range(300)]
    commands += [AddJobs(rng.randbytes(8), [b"job"]) for _ in range(100)]
    async with Cluster() as cluster:
        operate = cluster.node(0).coordinator.proposer.operate
        ops = [Op(rng.randbytes(NAME_BYTES), b"queue:farm", QUEUE, value=pack(command)) for command in commands]
        with mock.patch.object(proposals, "apply_all", wraps=proposals.apply_all) as rounds:
            results = await asyncio.gather(*(operate(op, 10) for op in ops))

    assert not any(result.error for result in results)
    kinds = [list(map(is_next_jobs, call.args[1])) for call in rounds.call_args_list]
    assert max(each.count(True) for each in kinds) > 200
    assert max(each.count(False) for each in kinds) == HISTORY_OPS


async def test_priorities_and_pauses_hold_in_a_crowd():
    started = []

    async def run(body):
        started.append(body)
        await asyncio.sleep(1)

    async with Cluster(1, factor=1) as cluster:
        queue = (await cluster.client()).queue("farm")
        await queue.add_many([b"plain"] * 500)
        worker = (await cluster.client()).queue("farm")
        working = asyncio.ensure_future(worker.work(run, concurrency=2 * CROWD))
        await asyncio.sleep(2.5)

        await queue.submit(b"urgent", priority="high")
        started.clear()
        await asyncio.sleep(1)
        assert b"urgent" in started

        await queue.pause()
        started.clear()
        await asyncio.sleep(3)
        assert started == []
        await cancel_all([working])


async def test_the_jobs_of_a_lost_host_run_together():
    """Q13."""
    started = []

    async def run(body):
        started.append(asyncio.get_running_loop().time())
        await asyncio.sleep(1)

    async with Cluster(1, factor=1) as cluster:
        lost = (await cluster.client(host="lost")).queue("farm", lease=1, tries=1)
        await lost.add_many([b"job"] * 16)
        working = asyncio.ensure_future(lost.work(run, concurrency=16))
        await until(lambda: len(started) == 16)
        cut_off(cluster, "lost")
        await cancel_all([working])
        started.clear()

        await (await cluster.client()).queue("farm", lease=1, tries=1).work(run, concurrency=16, idle=0)

    assert len(started) == 16
    assert started[-1] == pytest.approx(started[0], abs=0.9)
