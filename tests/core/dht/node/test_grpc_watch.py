"""Watches over gRPC: one node's stream relays changes from the whole cluster."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from cluster import Cluster
from grpc import StatusCode
from served import INVALID, UNAVAILABLE, Served, failure, serving
from waiting import HANG_S, until
from wine import large_grpc_messages

from agi.core.dht.node.handlers import watch_relay
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.roles import Role, RoleCommand, pack

pytestmark = pytest.mark.real_time


def _watch(served: Served, **about: str) -> Any:
    return served.stub.Watch(pb.WatchRequest(**about))


async def test_a_watch_reports_every_change_in_the_cluster() -> None:
    async with Cluster(5) as cluster, serving(cluster.node(0)) as served:
        client = await cluster.client()
        await client.put_many({"plan:1": b"a", "other": b"x"})
        stream = _watch(served, prefix="plan:")
        assert (await stream.read()).value == b"a"
        assert await stream.read() == pb.WatchEvent(complete=True)
        for number in range(2, 12):
            version = await client.put(f"plan:{number}", b"b" * 1000 * number)
            event = await stream.read()
            assert (event.key, event.value, event.version) == (f"plan:{number}", b"b" * 1000 * number, version)
        await client.delete("plan:1")
        event = await stream.read()
        assert (event.key, event.gone) == ("plan:1", True)
        await cluster.down(4)
        await client.put("plan:7", b"after")
        assert (await stream.read()).value == b"after"
        stream.cancel()
        await until(lambda: not any(len(node.feeds) for node in cluster.living()))


async def test_watches_leave_room_for_other_calls_and_have_a_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.node.grpc.service.CALLS_MAX", 2)
    monkeypatch.setattr("agi.core.dht.watch.manager.WATCHES_MAX", 3)
    async with Cluster(1, factor=1) as cluster, serving(cluster.node(0)) as served:
        streams = [_watch(served, key="k") for _ in range(3)]
        for stream in streams:
            assert (await stream.read()).complete
        await served.put("k", b"v")
        assert [(await stream.read()).value for stream in streams] == [b"v"] * 3
        status, detail = await failure(_watch(served, key="k").read())
        assert status is StatusCode.RESOURCE_EXHAUSTED
        assert detail.code == 32
        status, _ = await failure(_watch(served, key="k", prefix="p").read())
        assert status is INVALID
        status, _ = await failure(_watch(served, prefix="p" * 1025).read())
        assert status is INVALID
        served.service.withdraw()
        for stream in streams:
            status, detail = await failure(stream.read())
            assert status is UNAVAILABLE
            assert "watch at another node" in detail.message


async def test_a_caller_watches_what_its_roles_allow(tmp_path: Path) -> None:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "agent")
    async with Cluster(1, factor=1, certificates=certificates) as cluster:
        admin = await cluster.client()
        order = admin._core.live().query
        await order("n0", "access", pack(RoleCommand("set", "agent", Role(("plan:",), (), ()))))
        async with serving(cluster.node(0), caller=cluster.identity("ann")) as served:
            status, _ = await failure(_watch(served, prefix="").read())
            assert status is StatusCode.PERMISSION_DENIED
            stream = _watch(served, prefix="plan:")
            assert (await stream.read()).complete
            await order("n0", "access", pack(RoleCommand("set", "agent", Role(("job:",), (), ()))))
            await asyncio.sleep(0.1)
            await admin.put("plan:1", b"secret")
            status, _ = await failure(stream.read())
            assert status is StatusCode.PERMISSION_DENIED


@large_grpc_messages
async def test_an_oversized_value_does_not_break_a_watch() -> None:
    """The channel uses gRPC's default message limits."""
    large = b"x" * (5 << 20)
    small = b"y" * ((4 << 20) - 2048)
    async with Cluster(1, factor=1) as cluster, serving(cluster.node(0), options=()) as served:
        version = await served.put("p:large", large)
        stream = _watch(served, prefix="p:")
        assert await stream.read() == pb.WatchEvent(left_out="p:large", version=version)
        assert (await stream.read()).complete
        await served.put("p:" + "k" * 1022, small)
        assert (await stream.read()).value == small
        async with serving(cluster.node(0)) as patient:
            event = await patient.stub.Watch(pb.WatchRequest(key="p:large", value_bytes_max=8 << 20)).read()
            assert (event.key, event.value) == ("p:large", large)


async def test_a_node_ends_its_watches_once_it_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watch_relay, "POLL_S", 0.0)
    monkeypatch.setattr(watch_relay, "NO_QUORUM_TIMEOUT_S", 0.0)
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served, asyncio.timeout(HANG_S):
        stream = _watch(served, key="k")
        assert (await stream.read()).complete
        await cluster.down(1)
        await served.put("k", b"v")
        assert (await stream.read()).value == b"v"
        await cluster.down(2)
        status, detail = await failure(stream.read())
        assert status is UNAVAILABLE
        assert detail.retryable
        assert "n1, n2 missing" in detail.message
