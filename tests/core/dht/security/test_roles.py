"""What each role may do, on every access path to a key."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from certificates import Certificates
from cluster import Cluster

from agi.core.dht.client import SyncDHTClient
from agi.core.dht.errors import AccessDenied
from agi.core.dht.transport.native import NativeTransport

pytestmark = pytest.mark.real_time


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "reader")
    certificates.make("bob", "writer")
    certificates.make("eve", "unheard-of")
    async with Cluster(3, certificates=certificates, sockets=tmp_path) as cluster:
        yield cluster


async def test_readers_read_and_writers_write(cluster: Cluster) -> None:
    admin, reader, writer, nobody = [await cluster.client(host=host) for host in ("client", "ann", "bob", "eve")]
    await writer.put("k", b"1")
    assert await reader.get("k") == await admin.get("k") == b"1"
    assert await reader.scan() == [("k", b"1")]
    assert (await reader.topology())["cluster"] == "dht"
    async with writer.lock("l"):
        assert (await reader.lock_status("l")) is not None
    assert "n0" in await admin.repair()
    for call in (
        reader.put("k", b"2"),
        reader.delete("k"),
        reader.incr("n"),
        reader.put("k", b"2", if_absent=True),
        reader.try_lock("l"),
        nobody.get("k"),
        nobody.put("k", b"2"),
        nobody.scan(),
        nobody.locate("k"),
    ):
        with pytest.raises(
            AccessDenied, match=r"user (ann|eve) may not do this; its roles allow: (read everyth|nothing)"
        ):
            await call
    refused = await writer.repair()
    assert all("may not do this" in state["error"] for state in refused.values())
    assert await admin.get("k") == b"1"


@pytest.mark.parametrize("coordinated", [False, True], ids=["at the replicas", "at a coordinator"])
@pytest.mark.parametrize("unix", [False, True], ids=["TLS", "Unix socket"])
async def test_permissions_are_the_same_on_every_path(cluster: Cluster, coordinated: bool, unix: bool) -> None:
    await (await cluster.client()).put("k", b"1")
    reader = await cluster.client(host="ann", coordinated=coordinated, unix=unix)
    assert (reader._core.live().cluster.up[0].links[0].principal is None) == unix
    assert await reader.get("k", consistency="ALL") == b"1"
    for level in ("ONE", "QUORUM", "ALL", "LINEARIZABLE"):
        with pytest.raises(AccessDenied):
            await reader.put("k", b"2", consistency=level)
    assert await reader.get("k") == b"1"


async def test_fast_path_enforces_the_permissions_of_its_client(cluster: Cluster) -> None:
    await (await cluster.client()).put("k", b"1")

    def alone() -> None:
        transport = NativeTransport(identity=cluster.certificates.user("ann"))  # type: ignore[union-attr]
        with SyncDHTClient(seed_transport=transport, data_transport=transport) as client:
            client.connect(cluster.addresses)
            for _ in range(60):
                assert client.get("k") == b"1"
            assert client._blocking is not None, "the fast path is in use"
            assert client._blocking._wires.by_node, "the fast path is in use"
            for _ in range(3):
                with pytest.raises(AccessDenied):
                    client.put("k", b"2")

    await asyncio.to_thread(alone)


async def test_a_refusal_does_not_send_later_puts_to_coordinators(cluster: Cluster) -> None:
    reader = await cluster.client(host="ann")
    with pytest.raises(AccessDenied):
        await reader.put("k", b"2")
    assert reader._core.live().cluster.coordinators_until <= 0
