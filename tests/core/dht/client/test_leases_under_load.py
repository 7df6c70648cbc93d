"""A client that refuses every new call still renews, recovers and releases its leases."""

import asyncio

import pytest
from cluster import Cluster

from agi.core.dht import Overloaded
from agi.core.dht.cognitive.plans import PlanCache


async def refuse_all_calls(client, monkeypatch):
    monkeypatch.setattr(
        type(client._core.admission), "admits", lambda admission, _: admission is not client._core.admission
    )
    with pytest.raises(Overloaded):
        await client.get("key")


@pytest.mark.parametrize("lost_replies", [0, 1])
@pytest.mark.parametrize("kind", ["lock", "permit"])
async def test_a_lock_is_kept_and_released(monkeypatch, kind, lost_replies):
    """After a lost reply, the holder has an outdated version, and must read the lock."""
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        async with client.lock("l", ttl=9) if kind == "lock" else client.semaphore("l", 1, ttl=9) as held:
            await refuse_all_calls(client, monkeypatch)
            held._version -= lost_replies
            await asyncio.sleep(20)
            assert held.held
            held._version -= lost_replies

        async with other.lock(held.name, timeout=0):
            pass


async def test_a_worker_keeps_its_job(monkeypatch):
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        await client.queue("q").add(b"job")
        job = await client.queue("q", lease=3).take()

        with monkeypatch.context() as patches:
            await refuse_all_calls(client, patches)
            assert await other.queue("q", lease=3).take(timeout=15) is None

        await job.done()


async def test_a_plan_is_made_once(monkeypatch):
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        makers = []

        async def make():
            makers.append(len(makers))
            with monkeypatch.context() as patches:
                await refuse_all_calls(client, patches)
                await asyncio.sleep(20)
            return {}

        first = asyncio.create_task(PlanCache(client).get_or_make("request", make, lease=7))
        await asyncio.sleep(1)
        await asyncio.gather(first, PlanCache(other).get_or_make("request", make, lease=7))

        assert makers == [0]
