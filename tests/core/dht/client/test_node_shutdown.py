"""Graceful shutdown: clients move to other nodes before a node closes their links, and no call fails."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht.errors import DHTError, NotReady
from agi.core.dht.protocol.wire.messages import Get, Goodbye
from agi.core.dht.transport.handshake import greet, new_hello
from agi.core.dht.types import Consistency


@pytest.mark.real_time
@pytest.mark.parametrize("count", [3, 5])
async def test_no_call_fails_while_a_node_drains(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.node.node.GOODBYE_S", 30.0)
    async with Cluster(count, loopback=True) as cluster:
        client = await cluster.client(retry_count=0)
        failures: list[DHTError] = []
        stop = False

        async def load(number: int) -> None:
            turn = 0
            while not stop and not failures:
                turn += 1
                try:
                    await client.put(f"k{number}", b"%d" % turn)
                    assert await client.get(f"k{number}") == b"%d" % turn
                    if turn % 10 == 0:
                        await client.put_many({f"k{number}:{i}": b"v" for i in range(20)})
                        assert len(await client.scan(f"k{number}:")) == 20
                except DHTError as error:
                    failures.append(error)

        workers = [asyncio.create_task(load(number)) for number in range(16)]
        await asyncio.sleep(0.2)
        node = cluster.node(0)
        began = asyncio.get_running_loop().time()
        await node.stop(30.0)
        assert asyncio.get_running_loop().time() - began < 15  # The clients closed the links, not a timeout.
        cluster.nodes[0] = cluster._doors[0].node = None
        assert "n0" not in [remote.node_id for remote in client._core.live().cluster.up]
        await asyncio.sleep(0.2)
        stop = True
        await asyncio.gather(*workers)
        assert failures == []


async def test_requests_after_the_goodbye_are_refused_and_lingering_clients_are_disconnected() -> None:
    async with Cluster(3) as cluster:
        wire = await cluster.wire(0)
        stopping = asyncio.create_task(cluster.node(0).stop(0.3))
        await until(lambda: any(isinstance(message, Goodbye) for message in wire.heard))
        wire.heard.clear()
        with pytest.raises(NotReady, match="n0 is not ready: stopping"):
            hello = new_hello("client", "late")
            await greet(cluster._transport("client"), cluster.addresses[0], hello, wire)
        reply = await wire.ask(Get(7, Consistency.ONE, 1000, [b"k"]))
        assert "n0 is not ready: stopping" in reply.error[1]
        await stopping
        assert wire.closed
        cluster.nodes[0] = cluster._doors[0].node = None


async def test_a_node_that_is_back_is_used_again() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for _ in range(2):
            await cluster.node(0).stop(5.0)
            cluster.network.crash("n0", 0.0)
            cluster.nodes[0] = cluster._doors[0].node = None
            await cluster.up(0)
            await until(lambda: len(client._core.live().cluster.up) == 3)
            assert client._core.live().cluster.nodes["n0"].draining == []
            await client.put("k", b"v", consistency=Consistency.ALL)
