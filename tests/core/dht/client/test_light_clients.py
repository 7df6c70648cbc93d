"""What a client costs while it does little, and who gets into a node that is full of clients."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from cluster import CLOCK, Cluster
from waiting import until

from agi.core.dht import ConnectFailed, DHTClient, InvalidRequest, Overloaded
from agi.core.dht.client.cluster.local_mode import LocalModeConnector
from agi.core.dht.protocol.wire.messages import Hello, Query, QueryReply
from agi.core.dht.transport.codec import encode
from agi.core.dht.transport.handshake import new_hello
from agi.core.dht.transport.memory import MemoryNetwork, MemoryTransport
from agi.core.dht.types import BULK_VALUE_BYTES, MemberStatus


async def test_a_second_link_opens_only_for_large_values():
    async with Cluster(3) as cluster:
        hellos = []
        cluster.rule(lambda src, dst, m: hellos.append(dst) if src == "client" and isinstance(m, Hello) else None)
        client = await cluster.client()
        writer = await cluster.client(host="writer")
        await client.put("small", b"1")
        await client.incr("n")
        await asyncio.sleep(5)
        assert sorted(hellos) == cluster.names, "the link to the seed is kept"
        await writer.put("large", bytes(BULK_VALUE_BYTES))
        await client.get("large")
        for each in (client, writer):
            await until(lambda each=each: max(len(node.links) for node in each._core.live().cluster.up) == 2)


async def test_an_idle_client_sleeps_and_polls_a_few_bytes_but_notices_changes():
    async with Cluster(8) as cluster:
        client = await cluster.client(fresh=True)
        sizes = []
        statuses = {}
        client.on_member_status(statuses.__setitem__)
        await client.put("k", b"1")
        await asyncio.sleep(5)
        stop = cluster.rule(
            lambda *ends: (
                sizes.append(len(encode(ends[2])))
                if "client" in ends[:2] and isinstance(ends[2], Query | QueryReply)
                else None
            )
        )
        ticks = client._core.live().ticks
        with mock.patch.object(ticks, "_tick", wraps=ticks._tick) as tick:
            await asyncio.sleep(20)
        stop()
        assert not tick.called
        assert len(sizes) >= 14
        assert max(sizes) < 64
        await cluster.down(0)
        await until(lambda: statuses.get("n0", MemberStatus.ALIVE) is not MemberStatus.ALIVE)


async def test_peers_and_operators_get_into_a_full_node():
    async with Cluster(3) as cluster:
        await cluster.down(0)
        for node in cluster.living():
            node.descriptors.most = node.descriptors.used
        await cluster.up(0)
        operator = await cluster.wire(1, hello=new_hello("client", "status", is_operator=True))
        assert (await operator.ask(Query(0, "status", 1000))).error is None
        with pytest.raises(Overloaded, match="ulimit -Hn"):
            await cluster.client(1)


async def test_open_without_an_argument_uses_the_environment(monkeypatch):
    async with Cluster(1, factor=1) as cluster:
        monkeypatch.setenv("AGI_DHT_CONNECT", cluster.addresses[0])
        async with DHTClient.open(data_transport=cluster._transport("client")) as client:
            assert await client.incr("n") == 1


async def test_the_default_timeout_for_a_directory_outlasts_the_lease_of_a_crashed_host(tmp_path, monkeypatch):
    monkeypatch.setattr(LocalModeConnector, "greet", lambda *_: asyncio.Future())
    for place in (tmp_path, [str(tmp_path)]):
        began = CLOCK.monotonic()
        with pytest.raises(ConnectFailed):
            await DHTClient(data_transport=MemoryTransport(MemoryNetwork(), "client")).connect(place)
        assert CLOCK.monotonic() - began == pytest.approx(30, abs=0.2)


async def test_the_environment_sets_only_the_timeouts_that_the_caller_left_open(monkeypatch):
    monkeypatch.setenv("AGI_DHT_TIMEOUT", "30")
    async with Cluster(1, factor=1) as cluster:
        assert [(await cluster.client(timeout=given))._core.timeout_s for given in (None, 1)] == [30, 1]
        for given, expected_s in ((None, 30), (1, 1)):
            began = CLOCK.monotonic()
            with pytest.raises(ConnectFailed):
                await DHTClient.open("nobody:1", connect_timeout=given, data_transport=cluster._transport("client"))
            assert CLOCK.monotonic() - began == pytest.approx(expected_s, abs=0.2)
    monkeypatch.setenv("AGI_DHT_TIMEOUT", "30s")
    with pytest.raises(InvalidRequest, match="AGI_DHT_TIMEOUT must be"):
        DHTClient()
