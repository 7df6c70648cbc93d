"""The standard gRPC health service (grpc.health.v1.Health), for a server whose services share one status.

It replaces the servicer of grpcio-health-checking, which stops notifying all watchers of a service once the first one
leaves.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from typing import Any

from grpc import aio
from grpc_health.v1.health_pb2 import HealthCheckRequest, HealthCheckResponse
from grpc_health.v1.health_pb2_grpc import HealthServicer

from agi.core.dht.errors import NotFound, Overloaded
from agi.core.dht.transport.grpc_status import abort

WATCHERS_MAX = 256
"""The maximum number of open Watch calls. Further ones fail with Overloaded, except for each connection's first,
because gRPC's client-side health check would treat a refusal as an unhealthy node."""
POLL_S = 0.2


class Health(HealthServicer):
    """Reports the node's status on request, and streams changes to watchers while `follow` runs.

    Args:
        services: the known service names. "" means the whole server.
        is_serving: returns the current status.
        on_call: called at the start of each call.
    """

    def __init__(
        self,
        services: Collection[str],
        is_serving: Callable[[], bool],
        on_call: Callable[[aio.ServicerContext[Any, Any]], None],
    ) -> None:
        self._on_call = on_call
        self._watched = asyncio.Event()
        self._services = frozenset(services)
        self._is_serving = is_serving
        self._serving = False
        self._closed = False
        self._changed = asyncio.Event()
        self._watchers = 0
        self._connections: Counter[str] = Counter()
        """The number of watchers on each connection that has any."""

    def refresh(self) -> None:
        """Sends the node's serving status to all health watchers if it has changed."""
        serving = self._is_serving()
        if serving != self._serving and not self._closed:
            self._serving = serving
            self._wake()

    async def follow(self) -> None:
        """Polls whether the node is serving and notifies gRPC health watchers of changes. It idles while there are
        none."""
        while True:
            await self._watched.wait()
            self.refresh()
            await asyncio.sleep(POLL_S)

    def close(self) -> None:
        """Switches permanently to NOT_SERVING, notifies all watchers and ends their calls."""
        self._closed = True
        self._serving = False
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    def _status(self, service: str) -> int:
        if service not in self._services:
            return HealthCheckResponse.SERVICE_UNKNOWN
        return HealthCheckResponse.SERVING if self._serving else HealthCheckResponse.NOT_SERVING

    async def Check(self, request: HealthCheckRequest, context: aio.ServicerContext[Any, Any]) -> HealthCheckResponse:
        """Returns whether the node is SERVING or NOT_SERVING, or fails with NOT_FOUND for an unknown service name."""
        self._on_call(context)
        self.refresh()
        status = self._status(request.service)
        if status == HealthCheckResponse.SERVICE_UNKNOWN:
            await abort(context, NotFound(f"unknown service {request.service[:200]!r}"))
        return HealthCheckResponse(status=status)

    async def Watch(self, request: HealthCheckRequest, context: aio.ServicerContext[Any, Any]) -> None:
        """Streams the node's health status (SERVING or NOT_SERVING): first the current one, then every change."""
        self._on_call(context)
        peer = context.peer()
        if peer in self._connections and self._watchers - len(self._connections) >= WATCHERS_MAX:
            await abort(context, Overloaded("this connection is already watching this node's health"))

        self._watchers += 1
        self._connections[peer] += 1
        try:
            self._watched.set()
            self.refresh()

            sent = None
            while True:
                changed = self._changed
                closed = self._closed
                status = self._status(request.service)
                if status != sent:
                    await context.write(HealthCheckResponse(status=status))
                    sent = status
                if closed:
                    return
                await changed.wait()
        finally:
            self._watchers -= 1
            self._connections[peer] -= 1
            if not self._connections[peer]:
                del self._connections[peer]
            if not self._watchers:
                self._watched.clear()
