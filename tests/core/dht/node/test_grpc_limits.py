"""Long-lived gRPC calls and connections must not use up a limit that other callers depend on."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from cluster import Cluster
from grpc import StatusCode, aio
from grpc_health.v1.health_pb2 import HealthCheckRequest
from grpc_health.v1.health_pb2_grpc import HealthStub
from served import EXHAUSTED, PATIENT_S, UNAVAILABLE, failure, serving
from waiting import HANG_S, until

from agi.core.dht.node.grpc import health, queues, service
from agi.core.dht.node.http.endpoints import admin_server
from agi.core.dht.node.lifecycle.ports import Ports
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTStub
from agi.core.dht.transport.descriptors import DESCRIPTORS_PER_GRPC_CONNECTION

pytestmark = pytest.mark.real_time
OWN_CONNECTION = ("grpc.use_local_subchannel_pool", 1)
CHECKED = '{"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": ""}}'
GET = pb.GetRequest(key="k")


async def test_every_connection_may_watch_the_health(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "WATCHERS_MAX", 0)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served, contextlib.AsyncExitStack() as stack:
        for _ in range(3):
            channel = aio.insecure_channel(served.address, [OWN_CONNECTION, ("grpc.service_config", CHECKED)])
            stub: Any = DHTStub(await stack.enter_async_context(channel))
            await stub.Get(GET, timeout=PATIENT_S)
        second: Any = HealthStub(channel)
        assert (await failure(second.Watch(HealthCheckRequest()).read()))[0] == EXHAUSTED
        await stack.aclose()
        await until(lambda: len(served.service._health._connections) <= 1)  # The failed call keeps its channel open.


async def test_a_burst_of_calls_is_answered_or_refused_but_never_cancelled() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        await served.stub.Get(GET, timeout=PATIENT_S)
        calls = [served.stub.Get(GET, timeout=HANG_S) for _ in range(2000)]

        assert {await call.code() for call in calls} - {EXHAUSTED} == {StatusCode.OK}


async def test_waiting_workers_leave_room_for_calls_and_watches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "CALLS_MAX", 1)
    monkeypatch.setattr("agi.core.dht.watch.manager.WATCHES_MAX", 1)
    monkeypatch.setattr(queues, "WAITERS_MAX", 2)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:

        def ask(queue: str) -> Any:
            return served.stub.NextJob(pb.NextJobRequest(queue=queue, worker="w", number=1, wait_ms=30_000), timeout=40)

        watches = cluster.node(0).relayed_watches.watch_manager
        first = ask("a")
        await until(lambda: len(watches) == 1)
        second = ask("b")
        await until(lambda: len(watches) == 2)
        assert (await served.stub.Watch(pb.WatchRequest(key="k")).read()).complete
        assert (await failure(ask("c")))[0] == EXHAUSTED
        await served.stub.AddJobs(pb.AddJobsRequest(queue="c", bodies=[b"c"]))
        assert (await ask("c")).body == b"c", "a worker that need not wait is not refused"
        second.cancel()
        await (await cluster.client()).queue("a").add(b"a")
        assert (await first).body == b"a"


async def test_a_failed_call_whose_caller_does_not_read_holds_no_slot(monkeypatch: pytest.MonkeyPatch) -> None:
    aborting = asyncio.Event()

    async def stalled(*_: Any, **__: Any) -> None:
        aborting.set()
        await asyncio.sleep(PATIENT_S)

    monkeypatch.setattr(service, "CALLS_MAX", 1)
    monkeypatch.setattr(service, "abort", stalled)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        stream = served.stub.GetStream(pb.GetStreamRequest(key="k", if_version=1))
        await until(aborting.is_set)
        await served.get("k", timeout=PATIENT_S / 2)
        stream.cancel()


async def test_connections_stay_within_the_descriptor_budget() -> None:
    async with Cluster(1) as cluster, contextlib.AsyncExitStack() as stack:
        node = cluster.node(0)
        budget = node.descriptors
        before = node.descriptors.used
        budget.most = before + 3 * DESCRIPTORS_PER_GRPC_CONNECTION
        ports = Ports(node.config)
        grpc = service.Service(node, cluster.fatal.append)
        http = admin_server(node)
        ports.open(["127.0.0.1"], 0)
        stack.push_async_callback(ports.stop, 0.0)
        stack.push_async_callback(grpc.stop)
        stack.push_async_callback(http.close)
        grpc.register(ports.server)
        ports.admit(http.arrivals)
        await ports.start(budget)
        channels = [aio.insecure_channel(f"127.0.0.1:{ports.port}", [OWN_CONNECTION]) for _ in range(3)]
        stubs: list[Any] = [DHTStub(await stack.enter_async_context(channel)) for channel in channels]
        for stub in stubs[:2]:
            await stub.Get(GET, timeout=PATIENT_S)
        with pytest.raises(aio.AioRpcError) as refused:
            await stubs[2].Get(GET, timeout=PATIENT_S)
        assert refused.value.code() == UNAVAILABLE
        assert node.refusals.total
        client = await cluster.client()
        await client.put("k", b"native links still have room")
        await client.close()
        for channel in channels:
            await channel.close()
        await until(lambda: budget.used == before)
