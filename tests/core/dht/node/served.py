"""Helpers that run a node's gRPC service and call it."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from unittest import mock

import grpc
import pytest
from cluster import LOST, Cluster
from grpc import aio
from waiting import HANG_S

from agi.core.dht.errors import DHTError
from agi.core.dht.node.grpc.messages import ServiceCall
from agi.core.dht.node.grpc.service import Service
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.proto.dht_pb2_grpc import DHTStub
from agi.core.dht.protocol.formats.record import hlc_of
from agi.core.dht.protocol.wire.messages import Message
from agi.core.dht.security.identity import Identity
from agi.core.dht.transport.grpc import SERVER_OPTIONS, credentials_of
from agi.core.dht.types import KEY_BYTES_MAX, VALUE_BYTES_MAX

INVALID = grpc.StatusCode.INVALID_ARGUMENT
UNAVAILABLE = grpc.StatusCode.UNAVAILABLE
UNKNOWN = grpc.StatusCode.UNKNOWN
EXHAUSTED = grpc.StatusCode.RESOURCE_EXHAUSTED
FAILED = grpc.StatusCode.FAILED_PRECONDITION
PATIENT_S = HANG_S
"""The deadline of calls that must succeed."""
LONG = "k" * (KEY_BYTES_MAX + 1)
BIG = b"x" * (VALUE_BYTES_MAX + 1)


@dataclass
class Served:
    service: Service
    channel: aio.Channel
    address: str
    fatal: list[DHTError]

    @property
    def stub(self) -> Any:
        """Untyped: the generated stubs describe the sync calls."""
        return DHTStub(self.channel)

    async def put(self, key: str, value: bytes = b"v", timeout: float = PATIENT_S, **more: Any) -> int:
        response = await self.stub.Put(pb.PutRequest(key=key, value=value, **more), timeout=timeout)
        return int(response.version)

    async def get(self, key: str, timeout: float = PATIENT_S, **more: Any) -> pb.GetResponse:
        response: pb.GetResponse = await self.stub.Get(pb.GetRequest(key=key, **more), timeout=timeout)
        return response

    async def delete(self, key: str, timeout: float = PATIENT_S, **more: Any) -> bool:
        return bool((await self.stub.Delete(pb.DeleteRequest(key=key, **more), timeout=timeout)).existed)

    async def swap(
        self, key: str, expected: bytes | None, value: bytes | None, timeout: float = PATIENT_S, **more: Any
    ) -> int:
        request = pb.CompareAndSetRequest(key=key, expected=expected, value=value, **more)
        return int((await self.stub.CompareAndSet(request, timeout=timeout)).version)

    async def add(self, key: str, delta: int = 1, timeout: float = PATIENT_S, **more: Any) -> int:
        return int(
            (await self.stub.Increment(pb.IncrementRequest(key=key, delta=delta, **more), timeout=timeout)).value
        )

    async def scan(self, **fields: Any) -> pb.ScanResponse:
        response: pb.ScanResponse = await self.stub.Scan(pb.ScanRequest(**fields), timeout=PATIENT_S)
        return response


@asynccontextmanager
async def serving(
    node: ClusterNode, options: Any = SERVER_OPTIONS, caller: Identity | None = None
) -> AsyncIterator[Served]:
    """Serves a node over gRPC. If it uses TLS, calls authenticate as `caller`."""
    server = aio.server(options=SERVER_OPTIONS)
    fatal: list[DHTError] = []
    service = Service(node, fatal.append)
    service.register(server)
    guard = node.guard
    if guard is None:
        port = server.add_insecure_port("127.0.0.1:0")
    else:
        port = server.add_secure_port("127.0.0.1:0", credentials_of(lambda: guard.identity))
    service.start()
    await server.start()
    address = f"127.0.0.1:{port}"
    try:
        async with _channel(address, options, caller) as channel:
            yield Served(service, channel, address, fatal)
    finally:
        await service.stop()
        await server.stop(0)
    assert not fatal


def _channel(address: str, options: Any, caller: Identity | None) -> aio.Channel:
    if caller is None:
        return aio.insecure_channel(address, options=options)
    parts = caller.parts
    credentials = grpc.ssl_channel_credentials(parts.trusted, parts.key, parts.certificate)
    name = ("grpc.ssl_target_name_override", caller.server_name)
    return aio.secure_channel(address, credentials, options=(*options, name))


async def failure(call: Awaitable[Any]) -> tuple[grpc.StatusCode, pb.ErrorDetail]:
    """Returns the status and the detail of a call that must fail with one of our errors."""
    with pytest.raises(aio.AioRpcError) as caught:
        await call
    details = [value for key, value in caught.value.trailing_metadata() or () if key == "dht-error-bin"]
    assert len(details) == 1, f"not an error of ours: {caught.value}"
    assert isinstance(details[0], bytes), f"not an error of ours: {caught.value}"
    detail = pb.ErrorDetail.FromString(details[0])
    assert detail.message
    assert detail.message in str(caught.value.details())
    return caught.value.code(), detail


async def timed_out(call: Awaitable[Any]) -> tuple[grpc.StatusCode, pb.ErrorDetail]:
    """Like `failure`, for a call that runs into its deadline. Only the service sees a short one, so that its reply does
    not race the caller's timer on a busy machine."""

    def hurried(request: Any, number: int, _left_ms: float, *more: Any) -> ServiceCall:
        return ServiceCall(request, number, 600, *more)

    with mock.patch("agi.core.dht.node.grpc.gateway.ServiceCall", hurried):
        return await failure(call)


def lose(*kinds: type[Message]) -> Callable[[str, str, Message], Any]:
    return lambda src, dst, message: LOST if isinstance(message, kinds) else None


def stored(cluster: Cluster, key: str) -> set[int]:
    """Returns the versions of a key that the nodes hold."""
    return {hlc_of(record) for record in cluster.held(key) if record is not None}


def entry_of(key: str, value: bytes) -> pb.BatchPutRequest.Entry:
    return pb.BatchPutRequest.Entry(key=key, value=value)
