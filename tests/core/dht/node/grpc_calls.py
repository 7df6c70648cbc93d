"""Calls a node's gRPC service without sockets, and so in virtual time."""

from __future__ import annotations

from typing import Any, NoReturn

import grpc
from cluster import Cluster

from agi.core.dht.node.grpc.service import Service
from agi.core.dht.proto import dht_pb2 as pb


class Failed(Exception):
    def __init__(self, status: grpc.StatusCode, detail: pb.ErrorDetail) -> None:
        super().__init__(status, detail)
        self.status = status
        self.detail = detail


class Context:
    """The parts of gRPC's servicer context that a unary call uses."""

    write = peer = None

    def time_remaining(self) -> float:
        return 3.0

    def invocation_metadata(self) -> None:
        return None

    async def abort(self, status: grpc.StatusCode, text: str, metadata: Any) -> NoReturn:
        raise Failed(status, pb.ErrorDetail.FromString(dict(metadata)["dht-error-bin"]))


async def call(service: Service, request: Any) -> Any:
    """Returns the response, or the failure."""
    try:
        return await getattr(service, request.DESCRIPTOR.name.removesuffix("Request"))(request, Context())
    except Failed as failed:
        return failed


def services(cluster: Cluster) -> list[Service]:
    return [Service(node, cluster.fatal.append) for node in cluster.living()]
