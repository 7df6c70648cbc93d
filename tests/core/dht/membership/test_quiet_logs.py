"""A healthy cluster logs nothing alarming, in whatever order the news of a change reaches its nodes."""

import asyncio
import random

import pytest
from cluster import Cluster
from membership.quiet_logs_support import ALARMING
from structlog.testing import capture_logs
from waiting import until


async def stop(cluster, number, after_s=0.0):
    await asyncio.sleep(after_s)
    await cluster._seeds[number].close()
    await cluster.node(number).stop(drain_s=5)
    cluster.nodes[number] = None


async def stop_when_removed(cluster, number):
    await until(lambda: cluster.fatal)
    await stop(cluster, number)


async def keep_calling(client):
    while True:
        await client.incr("count")
        await client.put("key", b"value")
        await asyncio.sleep(0.1)


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(8))
async def test_forming_joining_restarting_leaving_and_stopping_are_quiet(seed):
    rng = random.Random(seed)
    cluster = Cluster(3, formed=False, settings={"dht.repair.interval_ms": 20_000})
    cluster.rule(lambda *_: [rng.choice((0.0, 0.0, 0.001, 0.03))])
    with capture_logs() as lines:
        async with cluster:
            await cluster.connected()
            client = await cluster.client()
            await client.put_many({f"k{number}": b"v" for number in range(50)})
            calls = asyncio.create_task(keep_calling(client))
            await cluster.add()
            await client.wait_healthy(60)
            await stop(cluster, 1)
            await asyncio.sleep(rng.uniform(0, 2))
            await cluster.up(1)
            await client.wait_healthy(60)
            await asyncio.gather(client.leave("n3"), stop_when_removed(cluster, 3))
            await client.wait_healthy(60)
            assert calls.cancel(), calls.exception()
            await asyncio.gather(*(stop(cluster, number, rng.uniform(0, 0.05)) for number in range(3)))
    shown = [line for line in lines if line["log_level"] != "debug"]
    assert {"filled", "peer_disconnected"} <= {line["event"] for line in shown}
    assert [line for line in shown if line["log_level"] != "info" or ALARMING.search(str(line))] == []
