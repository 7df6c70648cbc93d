"""The synchronous client's fast path over TLS."""

from __future__ import annotations

import asyncio
import copy
import multiprocessing
import random
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
from certificates import Certificates
from cluster import Cluster
from waiting import until

from agi.core.dht import SyncDHTClient
from agi.core.dht.client.cluster import connections
from agi.core.dht.client.sync import sockets
from agi.core.dht.client.sync.fast_path import CALLS_PER_HANDSHAKE, LONE_CALLS, BlockingCalls
from agi.core.dht.errors import AccessDenied, IdentityRefused
from agi.core.dht.transport.native import NativeTransport

pytestmark = pytest.mark.real_time
DAY_S = 86400


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "reader")
    async with Cluster(1, certificates=certificates, sockets=tmp_path) as cluster:
        yield cluster


@pytest.fixture
async def reader(cluster: Cluster) -> AsyncIterator[SyncDHTClient]:
    """A client of the user ann, whose socket for the fast path is open."""
    assert cluster.certificates is not None
    await (await cluster.client()).put("k", b"1")
    transport = NativeTransport(identity=cluster.certificates.user("ann"))
    client = SyncDHTClient(seed_transport=transport, data_transport=transport, unix=False)
    try:
        await asyncio.to_thread(client.connect, cluster.addresses)
        await asyncio.to_thread(lambda: [client.get("k") for _ in range(LONE_CALLS + 3 * CALLS_PER_HANDSHAKE)])
        await until(lambda: _fast_path(client)._wires.by_node)
        yield client
    finally:
        await asyncio.to_thread(client.close)


def _fast_path(client: SyncDHTClient) -> BlockingCalls:
    assert client._blocking is not None
    return client._blocking


@pytest.mark.parametrize("size", [1, 3 * sockets.TLS_RECORD_BYTES, 2 * sockets.RECEIVE_BYTES])
async def test_a_thread_reads_over_its_own_socket(cluster: Cluster, reader: SyncDHTClient, size: int) -> None:
    value = random.Random(size).randbytes(size)
    await (await cluster.client()).put("k", value)
    found: Any = None
    for _ in range(50):  # A slow reply pauses the fast path.
        found = await asyncio.to_thread(_fast_path(reader).get, b"k")
        if isinstance(found, bytes):
            break
        await asyncio.sleep(0.1)
    assert found.endswith(value)


async def test_the_socket_has_the_permissions_of_its_user(cluster: Cluster, reader: SyncDHTClient) -> None:
    (session,) = (session for session in cluster.node(0).sessions if session.name == _fast_path(reader)._wires.name)
    assert [link.principal and link.principal.name for link in session.links] == ["ann"]
    with pytest.raises(AccessDenied):
        await asyncio.to_thread(reader.put, "k", b"2")


async def test_the_certificate_must_name_the_expected_node(reader: SyncDHTClient) -> None:
    wires = _fast_path(reader)._wires
    other = copy.copy(next(iter(wires.by_node)))
    other.node_id = "n1"
    with pytest.raises(IdentityRefused, match="must name the node n1; got node n0"):
        await wires.open(other)


async def test_the_socket_closes_when_the_nodes_certificate_expires(
    reader: SyncDHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    (wire,) = _fast_path(reader)._wires.by_node.values()
    monkeypatch.setattr(sockets, "time", lambda: time.time() + 2 * DAY_S)
    for _ in range(50):
        assert await asyncio.to_thread(reader.get, "k") == b"1"
        if wire.fileno() < 0:
            return
        await asyncio.sleep(0.1)
    pytest.fail("the socket is still open")


@pytest.fixture
def certificates_expire_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "seconds_until_expiry", lambda identity, links: 1.0)


async def test_the_socket_is_replaced_before_a_certificate_expires(
    certificates_expire_soon: None, reader: SyncDHTClient
) -> None:
    by_node = _fast_path(reader)._wires.by_node
    (first,) = by_node.values()
    for _ in range(200):
        assert await asyncio.to_thread(reader.get, "k") == b"1"
        if first.fileno() < 0 and by_node:
            return
        await asyncio.sleep(0.05)
    pytest.fail("the socket still uses the old certificates")


@pytest.mark.posix
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
@pytest.mark.parametrize("directory", [".", ".."])
async def test_a_forked_client_survives_chdir(
    directory: str, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def read_in_child() -> bool:
        monkeypatch.chdir(tmp_path)
        with SyncDHTClient.open(cluster.addresses[0], identity="certs/ann.pem", unix=False) as client:
            monkeypatch.chdir(directory)
            reader, writer = multiprocessing.Pipe(duplex=False)
            child = multiprocessing.get_context("fork").Process(target=lambda: writer.send(client.get("k")))
            child.start()
            child.join()
            return reader.poll()

    assert await asyncio.to_thread(read_in_child)
