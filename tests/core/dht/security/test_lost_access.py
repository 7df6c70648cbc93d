"""Open connections and running calls end when their certificate, its CA or the user's permission is gone."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any
from unittest import mock

import grpc
import pytest
from certificates import Certificates
from cluster import Cluster
from grpc import aio
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub
from node.audit_witnesses_support import audited
from node.served import Served, _channel, failure
from security.audited_access_support import lines_of
from structlog.testing import capture_logs
from waiting import HANG_S, until

from agi.core.dht.client import DHTClient
from agi.core.dht.errors import DHTError, StorageFull
from agi.core.dht.node.auth.guard import Guard
from agi.core.dht.node.grpc.service import Service
from agi.core.dht.node.http.endpoints import admin_server
from agi.core.dht.node.lifecycle.ports import Ports
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.access import NODE
from agi.core.dht.protocol.roles import Role, RoleCommand, pack, unpack_table
from agi.core.dht.redis.auth import ConnectionAcceptor, Users
from agi.core.dht.redis.engine.session import Port
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.security.admissions import Admissions
from agi.core.dht.security.authority import authority_for_users, drop_old, rotate
from agi.core.dht.transport.listener import SniffingListener

pytestmark = pytest.mark.real_time
IsOpen = Callable[[], bool]
EVERYTHING = Role(("",), ("",), ("",))


@dataclass
class Site:
    """A node that serves every protocol, and its user ann."""

    cluster: Cluster
    certificates: Certificates
    admin: DHTClient
    service: Service
    port: int
    redis_port: int
    stack: contextlib.AsyncExitStack

    @property
    def guard(self) -> Guard:
        guard = self.cluster.node(0).guard
        assert guard is not None
        return guard

    async def order(self, *command: Any) -> None:
        await self.admin._core.live().query("n0", "access", pack(RoleCommand(*command)))

    async def served(self) -> Served:
        address = f"127.0.0.1:{self.port}"
        channel = _channel(address, [("grpc.use_local_subchannel_pool", 1)], self.certificates.user("ann"))
        return Served(self.service, await self.stack.enter_async_context(channel), address, [])

    async def stream(self, port: int, request: bytes, answer: bytes) -> IsOpen:
        ann = self.certificates.user("ann")
        ann.client.set_alpn_protocols(["http/1.1"])
        reader, writer = await asyncio.open_connection(
            "127.0.0.1", port, ssl=ann.client, server_hostname=ann.server_name
        )
        self.stack.callback(lambda: writer.transport.abort())  # This keeps the writer, which would close if collected.
        writer.write(request)
        await reader.readuntil(answer)
        return lambda: not writer.is_closing()

    async def native(self) -> IsOpen:
        link = (await self.cluster.client(host="ann"))._core.live().cluster.up[0].links[0]
        return lambda: not link.closed

    async def grpc(self) -> IsOpen:
        served = await self.served()
        await served.get("k")
        return lambda: served.channel.get_state() is grpc.ChannelConnectivity.READY

    async def health(self) -> IsOpen:
        channel = (await self.served()).channel
        await HealthStub(channel).Check(HealthCheckRequest())
        return lambda: channel.get_state() is grpc.ChannelConnectivity.READY

    def http(self) -> Awaitable[IsOpen]:
        return self.stream(self.port, b"HEAD /metrics HTTP/1.1\r\nHost: x\r\n\r\n", b" 200 ")

    def redis(self) -> Awaitable[IsOpen]:
        return self.stream(self.redis_port, b"PING\r\n", b"+PONG")


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr("agi.core.dht.security.admissions.RECHECK_S", 0.05)
    monkeypatch.setattr("agi.core.dht.transport.grpc_proxy.REFUSED_S", 30.0)
    certificates = Certificates(tmp_path / "certs")
    certificates.make("ann", "agent")
    async with (
        Cluster(1, factor=1, certificates=certificates, auditor=audited(tmp_path)) as cluster,
        contextlib.AsyncExitStack() as stack,
    ):
        node = cluster.node(0)
        assert node.guard is not None
        ports = Ports(node.config)
        service = Service(node, cluster.fatal.append)
        http = admin_server(node)
        ports.identity = node.guard.identity
        ports.shared._secured = True
        ports.open(["127.0.0.1"], 0)
        stack.push_async_callback(ports.stop, 0.0)
        stack.push_async_callback(service.stop)
        stack.push_async_callback(http.close)
        service.register(ports.server)
        ports.admit(http.arrivals)
        await ports.start(node.descriptors, node.guard.admissions)
        redis = Port(Users("", "", node.guard.identity), mock.Mock(), secured=True)
        sidecar = Admissions(node.guard.identity)
        stack.push_async_callback(cancel_all, [asyncio.create_task(sidecar.keep())])
        acceptor = ConnectionAcceptor(redis, sidecar)
        listening = socket.create_server(("127.0.0.1", 0))
        stack.push_async_callback(SniffingListener([listening], lambda start: acceptor).close)
        site = Site(
            cluster, certificates, await cluster.client(), service, ports.port, listening.getsockname()[1], stack
        )
        await site.order("set", "agent", EVERYTHING)
        yield site


async def _expire(site: Site) -> None:
    later = mock.Mock(time=lambda: time.time() + 0.6 * 86400)
    site.stack.enter_context(mock.patch("agi.core.dht.security.identity.time", later))


async def _drop_the_ca(site: Site) -> None:
    own = site.certificates
    for step in (rotate, rotate, lambda folder, cluster: drop_old(folder)):
        assert not site.guard.identity.ca_removals
        step(own.folder, "dht")
        own.authority = authority_for_users(own.folder, "dht")
        own.make("n0", kind=NODE)
        assert site.guard.identity.refresh()


async def _revoke(site: Site) -> None:
    await site.order("revoke", "ann")


async def _remove_the_role(site: Site) -> None:
    await site.order("remove", "agent")


@pytest.mark.parametrize("lose", [_expire, _drop_the_ca, _revoke])
async def test_connections_of_every_protocol_close(
    site: Site, lose: Callable[[Site], Awaitable[None]], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agi.core.dht.transport.grpc_proxy.REFUSED_S", 0.0)
    site.certificates.make("ann", "agent", days=0.5)
    opened = {kind: await getattr(site, kind)() for kind in ("native", "grpc", "health", "http", "redis")}
    site.guard.admissions.recheck()
    assert all(is_open() for is_open in opened.values())
    if lose is _revoke:
        del opened["redis"]  # Without a subscription it stays open. It acts for ann over a native link, which closes.
    await lose(site)
    await until(lambda: not any(is_open() for is_open in opened.values()))


@pytest.mark.parametrize("lose", [_expire, _drop_the_ca, _revoke])
async def test_grpc_call_is_refused_and_audited_before_its_connection_closes(
    site: Site, lose: Callable[[Site], Awaitable[None]], tmp_path: Path
) -> None:
    site.certificates.make("ann", "agent", days=0.5)
    served = await site.served()
    await served.get("k"), await served.get("k")
    await lose(site)
    assert (await failure(served.put("k")))[0] is grpc.StatusCode.UNAUTHENTICATED
    lines = [line for line in lines_of(tmp_path / "n0/audit-000001.log") if line.get("who") == "ann/gRPC"]
    assert [line["what"] for line in lines if line["what"] != "get"] == ["login", "refused"]
    assert all(line["from"].startswith("ipv4:127.0.0.1:") for line in lines)


@pytest.mark.parametrize(
    ("lose", "refusal", "reason"),
    [
        (_revoke, grpc.StatusCode.UNAUTHENTICATED, "was revoked"),
        (_expire, grpc.StatusCode.UNAUTHENTICATED, "has expired"),
        (_remove_the_role, grpc.StatusCode.PERMISSION_DENIED, "may not do this"),
    ],
)
async def test_running_grpc_calls_end(
    site: Site, lose: Callable[[Site], Awaitable[None]], refusal: grpc.StatusCode, reason: str
) -> None:
    site.certificates.make("ann", "agent", days=0.5)
    await site.admin.put("big", bytes(8 << 20))
    await until(lambda: site.cluster.node(0).links == 2)  # The link for large values is an admission too.
    stub = (await site.served()).stub
    await stub.AcquireLock(pb.AcquireLockRequest(lock="l", holder="a" * 16))
    before = len(site.guard.admissions._open)
    job = stub.NextJob(pb.NextJobRequest(queue="q", worker="w", number=1, wait_ms=30_000), timeout=40)
    lock = stub.AcquireLock(pb.AcquireLockRequest(lock="l", holder="b" * 16, wait_ms=30_000), timeout=40)
    watch = stub.Watch(pb.WatchRequest(key="quiet"))
    download = stub.GetStream
    upload = stub.PutStream()
    await watch.read()
    await upload.write(pb.PutStreamRequest(put={"key": "new"}))
    with mock.patch("agi.core.dht.parts.large.read_range", lambda *_: asyncio.Event().wait()):
        download = download(pb.GetStreamRequest(key="big"))
        await download.read()
        await until(lambda: len(site.guard.admissions._open) == before + 5)
        await lose(site)
    # A wait may have taken a job or the lock just before it was interrupted.
    for call, status in [(job, grpc.StatusCode.UNKNOWN), (lock, grpc.StatusCode.UNKNOWN)] + [
        (call, refusal) for call in (watch.read(), download.read(), upload)
    ]:
        found, detail = await failure(asyncio.wait_for(call, HANG_S))
        assert found is status
        assert reason in detail.message
        assert not detail.retryable


async def test_a_role_change_leaves_permitted_calls_running(site: Site) -> None:
    watch = (await site.served()).stub.Watch(pb.WatchRequest(key="mine"))
    await watch.read()
    await site.order("set", "agent", Role(("mine",)))
    await site.admin.put("mine", b"v")
    assert (await watch.read()).value == b"v"


async def test_a_wrong_redis_password_is_logged_with_its_address(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.transport.refusals.RETRY_S", 0.0)
    with capture_logs() as lines:
        await site.stream(site.redis_port, b"AUTH ann mistyped\r\n", b"-WRONGPASS")
    [line] = [line for line in lines if line["event"] == "redis_login_refused"]
    assert line["peer"].startswith("127.0.0.1:")
    assert "mistyped" not in str(line)


async def test_a_full_node_applies_a_revocation_and_stores_it_later(site: Site) -> None:
    served = await site.served()
    stored = site.cluster.node(0).ledger.roles
    with mock.patch.object(type(stored), "store", side_effect=StorageFull("the disk is full")):
        with contextlib.suppress(DHTError):
            await _revoke(site)
        with pytest.raises(aio.AioRpcError, match="was revoked"):
            await served.get("k")

    async def is_stored() -> bool:
        return "ann" in unpack_table(await stored.load()).revoked

    await until(is_stored, every_s=0.05)
