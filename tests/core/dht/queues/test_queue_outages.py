"""An outage neither looks like an empty queue, nor makes an addition happen twice."""

from __future__ import annotations

import asyncio
from contextlib import suppress

import pytest
from cluster import LOST, Cluster
from queue_crashes import cut_off, in_virtual_time

from agi.core.dht import OutcomeUnknown, TimedOut


@pytest.mark.parametrize("outage_s", [3, 20, 100])
@pytest.mark.parametrize("begins_s", [0, 0.5])
@pytest.mark.parametrize("lease", [2, 30])
def test_take_outlasts_an_outage_or_raises(outage_s: float, begins_s: float, lease: float) -> None:
    @in_virtual_time()
    async def scenario(cluster: Cluster) -> None:
        loop = asyncio.get_running_loop()
        producer = (await cluster.client()).queue("jobs")
        queue = (await cluster.client(host="worker")).queue("jobs", lease=lease)
        assert await queue.take(timeout=0) is None
        began = loop.time()
        taking = asyncio.create_task(queue.take(timeout=1))
        if begins_s:
            await asyncio.sleep(begins_s)
        loop.call_later(outage_s, cut_off(cluster, "worker"))
        await producer.add(b"job")
        if outage_s < 30:
            assert (await taking).body == b"job"
            return
        with pytest.raises(TimedOut, match="the cluster is unavailable"):
            await taking
        assert 31 <= loop.time() - began < 35
        await asyncio.sleep(outage_s)
        assert (await queue.take(timeout=1)).body == b"job"

    scenario()


@pytest.mark.parametrize("options", [{}, {"key": "order 12"}, {"delay": 1}, {"delay": 1, "key": "order 12"}])
def test_an_addition_whose_replies_are_lost_for_minutes_happens_once(options: dict) -> None:
    @in_virtual_time()
    async def scenario(cluster: Cluster) -> None:
        busy = (await cluster.client()).queue("jobs")
        patient = (await cluster.client(host="patient")).queue("jobs")
        is_sent = False
        runs = []

        def lose_replies(source, target, message):
            nonlocal is_sent
            is_sent |= source == "patient" and "charge" in repr(message)
            return LOST if is_sent and target == "patient" else None

        heal = cluster.rule(lose_replies)
        adding = asyncio.create_task(patient.add(b"charge", timeout=300, **options))
        for second in range(150):
            if second == 120:
                heal()
            await busy.add(b"other")
            while job := await busy.take(timeout=0):
                runs.append(job.body)
                if job.body == b"other":  # A finished job's key would stop a second copy.
                    await job.done()
            await asyncio.sleep(1)
        with suppress(OutcomeUnknown):
            await adding
        assert runs.count(b"charge") == 1

    scenario()


@in_virtual_time()
async def test_an_addition_that_was_not_sent_waits_for_its_whole_timeout(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await cluster.down(0)
    adding = asyncio.create_task(queue.add(b"job", timeout=300))
    await asyncio.sleep(100)
    await cluster.up(0)
    await adding
    assert (await queue.take(timeout=0)).body == b"job"
