"""The gRPC service: health and reflection."""

from __future__ import annotations

import asyncio
from typing import Any

import grpc
import pytest
from cluster import LOST, Cluster
from grpc import aio
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthStub
from grpc_reflection.v1alpha.reflection_pb2 import ServerReflectionRequest
from grpc_reflection.v1alpha.reflection_pb2_grpc import ServerReflectionStub
from served import EXHAUSTED, PATIENT_S, Served, failure, serving
from waiting import HANG_S, until

from agi.core.dht.errors import DHTError
from agi.core.dht.node.grpc import health as service_health
from agi.core.dht.node.grpc.service import Service

SERVING = HealthCheckResponse.SERVING
NOT_SERVING = HealthCheckResponse.NOT_SERVING
NAME = "agi.core.dht.v1.DHT"


@pytest.mark.real_time
async def test_health_follows_readiness_both_ways() -> None:
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        stub: Any = HealthStub(served.channel)

        async def becomes(expected: int) -> None:
            async with asyncio.timeout(HANG_S):
                for name in ("", NAME):
                    while (await stub.Check(HealthCheckRequest(service=name))).status != expected:
                        pass  # The call itself is the wait.

        await becomes(SERVING)
        await cluster.down(1)
        await cluster.down(2)
        await becomes(NOT_SERVING)
        await cluster.up(1)
        await becomes(SERVING)
        served.service.withdraw()
        assert (await stub.Check(HealthCheckRequest())).status == NOT_SERVING
        await asyncio.sleep(2 * service_health.POLL_S)  # The poll does not revert it.
        assert (await stub.Check(HealthCheckRequest(service=NAME))).status == NOT_SERVING
        with pytest.raises(aio.AioRpcError) as caught:
            await stub.Check(HealthCheckRequest(service="other"))
        assert caught.value.code() == grpc.StatusCode.NOT_FOUND


@pytest.mark.real_time
async def test_a_node_that_has_not_formed_is_not_serving() -> None:
    cluster = Cluster(3, formed=False)
    cluster.rule(lambda src, dst, message: LOST)
    async with cluster, serving(cluster.node(0)) as served:
        stub: Any = HealthStub(served.channel)
        for name in ("", NAME):
            assert (await stub.Check(HealthCheckRequest(service=name))).status == NOT_SERVING


@pytest.mark.real_time
async def test_watchers_get_every_change_until_shutdown(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service_health, "WATCHERS_MAX", 2)
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        stub: Any = HealthStub(served.channel)
        async with asyncio.timeout(2 * PATIENT_S):
            watchers = [stub.Watch(HealthCheckRequest(service=NAME)) for _ in range(2)]
            stranger = stub.Watch(HealthCheckRequest(service="other"))
            assert (await stranger.read()).status == HealthCheckResponse.SERVICE_UNKNOWN
            for watcher in watchers:
                while (await watcher.read()).status != SERVING:
                    pass
            status, detail = await failure(stub.Watch(HealthCheckRequest()).read())
            assert (status, detail.code) == (EXHAUSTED, 32)
            watchers[0].cancel()  # The other watchers are still notified.
            await until(lambda: served.service._health._watchers == 2)
            await cluster.down(1)
            await cluster.down(2)
            assert (await watchers[1].read()).status == NOT_SERVING
            await cluster.up(2)
            assert (await watchers[1].read()).status == SERVING
            served.service.withdraw()
            assert (await watchers[1].read()).status == NOT_SERVING
            assert await watchers[1].read() is aio.EOF
            assert await stranger.read() is aio.EOF


async def test_a_failed_health_poll_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(1) as cluster:
        fatal: list[DHTError] = []
        service = Service(cluster.node(0), fatal.append)

        def broken() -> None:
            raise RuntimeError("broken")

        monkeypatch.setattr(service._health, "refresh", broken)
        service.start()
        service._health._watched.set()
        await until(lambda: fatal)
        assert "broken" in str(fatal[0])
        await service.stop()


@pytest.mark.real_time
async def test_reflection_lists_and_describes_the_services(one: Served) -> None:
    stub: Any = ServerReflectionStub(one.channel)
    call = stub.ServerReflectionInfo(timeout=PATIENT_S)
    await call.write(ServerReflectionRequest(list_services=""))
    listed = await call.read()
    assert {service.name for service in listed.list_services_response.service} == {
        NAME,
        "grpc.health.v1.Health",
        "grpc.reflection.v1alpha.ServerReflection",
    }
    await call.write(ServerReflectionRequest(file_containing_symbol=NAME))
    described = await call.read()
    assert any(b"BatchGetRequest" in file for file in described.file_descriptor_response.file_descriptor_proto)
    await call.done_writing()
    assert await call.read() is aio.EOF
