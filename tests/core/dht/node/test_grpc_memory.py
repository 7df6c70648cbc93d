"""A failed gRPC call must free its request by reference counting. The garbage collector counts objects, not bytes, so
it lets gigabytes of requests pile up."""

from __future__ import annotations

import gc
from collections.abc import Iterator
from functools import partial
from typing import Any

import grpc
import pytest
from cluster import Cluster
from served import LONG, entry_of, failure, lose, serving, timed_out
from waiting import until

from agi.core.dht.node.grpc import gateway, requests
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.wire.messages import ReplicaWrite

pytestmark = pytest.mark.real_time


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> Iterator[set[int]]:
    """The numbers of the calls that are still in memory, while the garbage collector is off."""
    alive: set[int] = set()

    class TrackedCall(gateway.ServiceCall):
        def __init__(self, request: Any, number: int, left_ms: float, *more: Any) -> None:
            super().__init__(request, number, left_ms, *more)
            alive.add(number)

        def __del__(self) -> None:
            alive.discard(self.number)

    monkeypatch.setattr(gateway, "ServiceCall", TrackedCall)
    gc.disable()
    yield alive
    gc.enable()


async def test_refused_calls_are_freed_at_once(calls: set[int]) -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        stub = served.stub
        absent = partial(pb.PutRequest, key="k", value=b"v", if_absent=True)
        await served.put("k")
        for method, request in [
            (stub.Put, pb.PutRequest(key=LONG)),
            (stub.Put, absent()),
            (stub.Put, absent(client_id="c", sequence=1)),
            (stub.Put, absent(idempotency_key="i")),
            (stub.Put, absent(idempotency_key="i")),
            (stub.Increment, pb.IncrementRequest(key="k", delta=1)),
            (stub.BatchPut, pb.BatchPutRequest(entries=[entry_of("k", b"v")], consistency=99)),
            (stub.AddJobs, pb.AddJobsRequest(queue="q", bodies=[b"a", b"b"], key="k")),
            (stub.PutItems, pb.PutItemsRequest(collection="c:", items=[{"key": "a", "vector": [1]}])),
            (stub.Transact, pb.TransactRequest(reads=[{"key": "k", "version": 1}], writes=[{"key": "k"}])),
            (stub.PutStream, [pb.PutStreamRequest(put=absent()), pb.PutStreamRequest(size=1)]),
            (lambda request: stub.GetStream(request).read(), pb.GetStreamRequest(key="k", if_version=1)),
        ]:
            await failure(method(request))
            await until(lambda: not calls)


async def test_too_many_entries_are_refused_before_they_are_converted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "CheckedKeys", None)
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        stub = served.stub
        for method, request in [
            (stub.AddJobs, pb.AddJobsRequest(queue="q", bodies=[b""] * 100_001)),
            (stub.BatchPut, pb.BatchPutRequest(entries=[{}] * 10_001)),
            (stub.PutItems, pb.PutItemsRequest(collection="c:", items=[{}] * 10_001)),
            (stub.Transact, pb.TransactRequest(reads=[{}] * 129)),
            (stub.Transact, pb.TransactRequest(writes=[{}] * 129)),
        ]:
            with pytest.raises(grpc.aio.AioRpcError, match=r"at most \d+ (keys|jobs); got"):
                await method(request)


async def test_a_call_that_timed_out_is_freed_at_once(calls: set[int], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("served.ServiceCall", gateway.ServiceCall)
    async with Cluster(3) as cluster, serving(cluster.node(0)) as served:
        cluster.rule(lose(ReplicaWrite))
        await timed_out(served.put("k"))
        await until(lambda: not calls)
