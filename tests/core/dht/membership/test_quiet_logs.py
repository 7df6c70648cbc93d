"""A healthy cluster logs nothing alarming, in whatever order the news of a change reaches its nodes."""

import asyncio
import itertools
import random

import pytest
from certificates import Certificates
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


async def first_reason_to_wait(cluster):
    """Starts n0 alone, and returns what it logs while it waits for its peers."""
    with capture_logs() as lines:
        await cluster.up(0, wait=False)
        await until(lambda: any(line["event"] == "bootstrap_waiting" for line in lines))
    return next(line["reason"] for line in lines if line["event"] == "bootstrap_waiting")


async def close_connections(cluster, number, address):
    """Makes a node that is down close its connections, as a node does while it loads its state."""
    transport = cluster._transport(cluster.names[number])
    cluster._seeds[number] = await transport.listen(address, cluster._doors[number])
    cluster.addresses[number] = cluster._seeds[number].address


@pytest.mark.parametrize("peers", list(itertools.product(["refuses", "closes"], repeat=2)), ids="-".join)
async def test_peers_at_any_stage_of_their_start_are_logged_as_starting(peers):
    cluster = Cluster(3, formed=False)
    try:
        for number, behavior in enumerate(peers, 1):
            if behavior == "closes":
                await close_connections(cluster, number, cluster.addresses[number])
        assert await first_reason_to_wait(cluster) == "waiting for n1:7000, n2:7000 to start"
    finally:
        await cluster.stop()


@pytest.mark.real_time
async def test_a_close_after_the_tls_handshake_is_logged_with_its_advice(tmp_path):
    cluster = Cluster(2, formed=False, certificates=Certificates(tmp_path))
    try:
        for number in range(2):
            await close_connections(cluster, number, "127.0.0.1:0")
        assert "whether it refused this identity" in await first_reason_to_wait(cluster)
    finally:
        await cluster.stop()
