"""Cluster discovery from any live address, including while nodes change address, and its error messages."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest import mock

import pytest
from cluster import CLOCK, LOST, Cluster, allow_open_nodes
from waiting import HANG_S

from agi.core.dht import ConnectFailed, DHTClient, InvalidAddress, InvalidRequest, Overloaded
from agi.core.dht.client.cluster.connections import Connections
from agi.core.dht.client.cluster.diagnose import diagnose_address
from agi.core.dht.client.core.topology import TopologyTracker
from agi.core.dht.errors import ProtocolMismatch
from agi.core.dht.transport.base import CONNECT_TIMEOUT_S, Link, LinkHandler, Listener, Transport
from agi.core.dht.transport.native import NativeTransport


@asynccontextmanager
async def service(answer: bytes, *, first: bool = False) -> AsyncIterator[str]:
    """Yields the address of a server that sends these bytes, `first` or as a reply, and then disconnects."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        if not first:
            await reader.read(1)
        writer.write(answer)
        writer.close()

    server = await asyncio.start_server(serve, "127.0.0.1", 0)
    async with server:
        host, port = server.sockets[0].getsockname()
        yield f"{host}:{port}"


async def test_the_member_list_is_refetched_while_addresses_change(monkeypatch: pytest.MonkeyPatch) -> None:
    adopt = TopologyTracker.adopt
    answers = []

    def at_old_addresses_first(tracker: TopologyTracker, topology: dict[str, Any]) -> None:
        answers.append(topology)
        if len(answers) < 3:
            members = [
                {**member, "node_id": f"old-{member['node_id']}", "address": f"old-{member['address']}"}
                for member in topology["members"]
            ]
            topology = {**topology, "members": members}
        adopt(tracker, topology)

    monkeypatch.setattr(TopologyTracker, "adopt", at_old_addresses_first)
    async with Cluster(3) as cluster:
        transport = cluster._transport("x")
        async with DHTClient(seed_transport=transport, data_transport=transport) as client:
            began = CLOCK.monotonic()
            await client.connect(cluster.addresses, timeout=60)
            assert CLOCK.monotonic() - began < 5
            assert len(answers) >= 3
            assert await client.get("k") is None


async def test_a_member_that_founds_its_own_cluster_on_an_empty_disk_is_not_used() -> None:
    async with Cluster(3, per_node={0: {"dht.cluster.bootstrap_nodes": "n0:7000"}}) as cluster:
        running = await cluster.client(1)
        values = {f"k{i}": b"v" for i in range(12)}
        await running.put_many(values, consistency="ALL")
        await cluster.down(0)
        await (await cluster.renewed(0)).formed.wait()
        await asyncio.sleep(0.3)
        for client in (running, await cluster.client(0, 1, 2)):
            assert [node.node_id for node in client._core.live().cluster.up] == ["n1", "n2"]
            assert {key: await client.get(key, consistency="LINEARIZABLE") for key in values} == values
        with pytest.raises(ProtocolMismatch, match="another cluster"):  # As when the other members are unreachable.
            await running._core.live().topology.learn("n0:7000")


async def test_a_hung_first_address_hardly_delays_connecting() -> None:
    async with Cluster(3) as cluster:
        cluster.rule(lambda source, target, _: LOST if "n0" in (source, target) else None)
        began = CLOCK.monotonic()
        client = await cluster.client(fresh=True)
        assert CLOCK.monotonic() - began < 1.5
        assert await client.get("k") is None


async def test_monitoring_does_not_wait_for_an_address_that_drops_packets() -> None:
    find = Connections._find

    async def only_n0(self, connection):
        return await (find(self, connection) if connection.node.node_id == "n0" else asyncio.Future())

    async with Cluster(2) as cluster:
        with mock.patch.object(Connections, "_find", only_n0):
            session = (await cluster.client(0))._core.live()
            assert (await asyncio.wait_for(session.query("n1", "stats", b"", 3), 3))["node_id"] == "n1"


async def test_addresses_may_be_one_comma_separated_string() -> None:
    async with Cluster(3) as cluster:
        for given in ("n0:7000", "nobody:1, n1:7000,", ("n2:7000",), iter(["n2:7000"])):
            transport = cluster._transport("x")
            async with DHTClient(seed_transport=transport, data_transport=transport) as client:
                await client.connect(given)  # type: ignore[arg-type]
                assert await client.get("k") is None


class Forwarded(Transport):
    """A transport that reaches only the mapped addresses, like port forwarding."""

    def __init__(self, inner: Transport, ways: dict[str, str]) -> None:
        self._inner = inner
        self.ways = ways

    async def listen(self, address: str, handler: LinkHandler) -> Listener:
        raise AssertionError

    async def connect(self, address: str, handler: LinkHandler, timeout_s: float = CONNECT_TIMEOUT_S) -> Link:
        if address not in self.ways:
            raise ConnectFailed(f"{address} is unknown here")
        link = await self._inner.connect(self.ways[address], handler, timeout_s)
        link.peer = address
        return link


@pytest.mark.parametrize("forwarded", [1, 3])
async def test_forwarded_ports_work_when_advertised_addresses_are_unreachable(forwarded: int) -> None:
    async with Cluster(3) as cluster:
        doors = {f"localhost:{number + 1}": cluster.addresses[number] for number in range(forwarded)}
        async with DHTClient(data_transport=Forwarded(cluster._transport("x"), doors), unix=False) as client:
            await client.connect(list(doors), timeout=60)
            assert client._core.session is not None
            assert [node.node_id for node in client._core.session.cluster.up] == [
                f"n{number}" for number in range(forwarded)
            ]
            await client.put("k", b"v")
            assert await client.get("k") == b"v"


@pytest.mark.real_time
async def test_one_wrong_address_does_not_prevent_connecting() -> None:
    async with Cluster(1, factor=1, loopback=True) as cluster, service(b"HTTP/1.1 404 Not Found\r\n\r\n") as other:
        transport = NativeTransport()
        async with DHTClient(seed_transport=transport, data_transport=transport) as client:
            await client.connect([other, cluster.addresses[0]], timeout=60)
            assert await client.get("k") is None


@pytest.mark.real_time
@pytest.mark.parametrize(
    ("answer", "first", "message"),
    [
        (
            b'HTTP/1.1 503 Service Unavailable\r\n\r\n{"ready": false, "node_id": "n7"}',
            False,
            "HTTP for node n7 but no clients",
        ),
        (b"HTTP/1.1 200 OK\r\n\r\n<html>", False, "another service"),
        (b"-ERR unknown command 'GET'\r\n", False, "another service"),
        (b"SSH-2.0-OpenSSH_9.2\r\n", True, "another service"),
    ],
)
async def test_other_services_are_identified_by_their_replies(
    answer: bytes, first: bool, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    allow_open_nodes(monkeypatch)
    kind = ConnectFailed if b"node_id" in answer else InvalidAddress
    async with service(answer, first=first) as address:
        client = DHTClient()
        with pytest.raises(kind, match=f"{address} .*{message}"):
            await client.connect(address, timeout=2)


@pytest.mark.real_time
async def test_a_node_that_tells_only_its_status_is_no_other_service(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.client.cluster.diagnose.ANSWER_S", HANG_S)
    async with service(b'HTTP/1.1 503 Service Unavailable\r\n\r\n{"ready":false}') as address:
        assert "serves HTTP for a node but no clients" in str(await diagnose_address(address))


@pytest.mark.real_time
async def test_connect_keeps_trying_an_address_where_a_node_may_start() -> None:
    for answer in (b"", b"\0\0\0\x04\0\0\0\0\0"):  # The first is a proxy with no backend; the second is HTTP/2.
        async with service(answer) as address:
            assert await diagnose_address(address) is None
    error = await diagnose_address(address)
    assert isinstance(error, ConnectFailed)
    assert f"nothing is listening at {address}" in str(error)
    client = DHTClient()
    with pytest.raises(ConnectFailed, match="nothing is listening"):
        await client.connect(address, timeout=0.5)


async def test_an_unresolvable_host_and_a_closed_port_give_different_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    error = await diagnose_address("dth..1:7000")  # Not a valid host name.
    assert isinstance(error, ConnectFailed)
    assert "dth..1 has no address" in str(error)

    async def look_up(*_: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(asyncio, "open_connection", look_up)
    error = await diagnose_address("dth-1:7000")
    assert isinstance(error, ConnectFailed)
    assert error.message == "dth-1 has no address: Name or service not known"


async def test_batch_calls_refuse_a_single_key_in_place_of_a_list() -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        await client.put_many({"p": b"1", "a": b"2"})
        for call in (client.delete_many, client.get_many):
            for wrong in ("pa", b"pa"):
                with pytest.raises(InvalidRequest, match=r"must be a list.* pass \[b?'pa'\]"):
                    await call(wrong)  # type: ignore[arg-type]
            with pytest.raises(InvalidRequest, match="must be a list"):
                await call(None)  # type: ignore[arg-type]
        for items in ("pa", ["p"], [b"1"], 7, [("p", b"1", b"2")]):
            with pytest.raises(InvalidRequest):
                await client.put_many(items)  # type: ignore[arg-type]
        assert await client.get_many(["p", "a"]) == {"p": b"1", "a": b"2"}
        await client.put_many([("p", b"3")])  # type: ignore[arg-type]  # pairs, as `dict` takes them
        assert await client.get("p") == b"3"


async def test_connect_reports_nodes_at_their_connection_limit() -> None:
    async with Cluster(3) as cluster:
        for node in cluster.living():
            node.descriptors.most = node.links
        with pytest.raises(Overloaded, match=r"reached its limit of \d+ links"):
            await cluster.client(timeout=1)


async def test_a_cluster_that_is_recreated_with_one_node_less_is_no_impostor() -> None:
    async with Cluster(4) as cluster:
        view = (await cluster.client())._core.live().cluster
        recreated = [{"epoch": 1, "members": [{"disk_id": f"new{i}"} for i in range(count)]} for count in (1, 2, 3)]
        assert [view.is_foreign_cluster(topology) for topology in recreated] == [True, True, False]
