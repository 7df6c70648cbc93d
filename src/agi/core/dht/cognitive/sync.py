"""Synchronous versions of the services, with the same arguments, results and errors as the async ones."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, TypeVar, overload

from agi.core.dht.client import Codec, DHTClient, LiveCopy, SyncDHTClient, SyncLiveCopy
from agi.core.dht.client.extension import ReopenedAfterFork, iterate_blocking, runner_of, unwrap
from agi.core.dht.cognitive.agents import AgentStates
from agi.core.dht.cognitive.forwarders import (
    AgentStatesForwarders,
    MemoryIndexForwarders,
    PlanCacheForwarders,
    SessionsForwarders,
    SkillRegistryForwarders,
)
from agi.core.dht.cognitive.memories import MemoryIndex
from agi.core.dht.cognitive.plans import DAY_S, LEASE_S, WAIT_S, PlanCache, PlanClaim, Request
from agi.core.dht.cognitive.services import LEASE_S as SERVICE_LEASE_S
from agi.core.dht.cognitive.services import ServiceDirectory, SyncServices
from agi.core.dht.cognitive.sessions import Sessions
from agi.core.dht.cognitive.skills import FRESH_S, SkillRegistry
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.proto.dht_cognitive_pb2 import AgentState, PlanGraph, ServiceInfo

S_co = TypeVar("S_co", covariant=True)
V = TypeVar("V")


class SyncService(ReopenedAfterFork[S_co]):
    """Base class of the synchronous services. Calls run in the client's background thread."""

    def __init__(self, client: SyncDHTClient, make: Callable[[DHTClient], S_co]) -> None:
        if not isinstance(client, SyncDHTClient):
            raise InvalidRequest(f"{type(self).__name__} requires a SyncDHTClient; got {type(client).__name__}")
        super().__init__(make(unwrap(client)), runner_of(client), lambda: make(unwrap(client)))


class SyncPlanCache(SyncService[PlanCache[V]], PlanCacheForwarders[V]):
    """Synchronous version of `PlanCache`."""

    @overload
    def __init__(
        self: SyncPlanCache[PlanGraph], client: SyncDHTClient, *, ttl_seconds: float | timedelta | None = DAY_S
    ) -> None: ...
    @overload
    def __init__(
        self, client: SyncDHTClient, *, codec: Codec[V], ttl_seconds: float | timedelta | None = DAY_S
    ) -> None: ...
    def __init__(
        self, client: SyncDHTClient, *, codec: Any = None, ttl_seconds: float | timedelta | None = DAY_S
    ) -> None:
        super().__init__(client, lambda inner: PlanCache(inner, codec=codec, ttl_seconds=ttl_seconds))

    def get_or_make(
        self, request: Request, make: Callable[[], V], *, lease: float = LEASE_S, timeout: float = WAIT_S
    ) -> V:
        """Returns the plan for a request. On a miss, one caller in the cluster runs `make` while the others wait.
        `make` must be synchronous, and runs in the calling thread. See `PlanCache.get_or_make` for the errors."""
        turns: list[PlanClaim[V]] = []
        try:
            found = self._call(self._inner._plan_or_turn(request, lease, timeout, turns))  # noqa: SLF001  # It wraps that object.
            if found is not None:
                return found
            plan = make()
        except BaseException as error:  # An interrupt may arrive just as the claim is granted.
            if turns:
                self._call(turns[0].failed(error))
            raise
        return self._call(turns[0].made(plan))


class SyncSessions(SyncService[Sessions], SessionsForwarders):
    """Synchronous version of `Sessions`. The callback of `update` runs in the client's thread and must not block."""

    def __init__(self, client: SyncDHTClient, *, ttl_seconds: float | timedelta | None = None) -> None:
        super().__init__(client, lambda inner: Sessions(inner, ttl_seconds=ttl_seconds))


class SyncAgentStates(SyncService[AgentStates], AgentStatesForwarders):
    """Synchronous version of `AgentStates`. The callback of `update` runs in the client's thread and must not block."""

    def __init__(self, client: SyncDHTClient) -> None:
        super().__init__(client, AgentStates)

    def iterate(self) -> Iterator[AgentState]:
        """Yields the states of all agents in id order. This scans the cluster, so it is slower than `get`.

        Other keys under the prefix, such as `agent:a1:notes`, are skipped with a warning in the log.
        """
        yield from iterate_blocking(self._inner.iterate(), self._call)


class SyncSkillRegistry(SyncService[SkillRegistry], SkillRegistryForwarders):
    """Synchronous version of `SkillRegistry`."""

    def __init__(self, client: SyncDHTClient, *, fresh_seconds: float = FRESH_S) -> None:
        super().__init__(client, lambda inner: SkillRegistry(inner, fresh_seconds=fresh_seconds))


class SyncMemoryIndex(SyncService[MemoryIndex], MemoryIndexForwarders):
    """Synchronous version of `MemoryIndex`."""

    def __init__(self, client: SyncDHTClient) -> None:
        super().__init__(client, MemoryIndex)


class SyncServiceDirectory(SyncService[ServiceDirectory]):
    """Synchronous version of `ServiceDirectory`."""

    def __init__(self, client: SyncDHTClient, *, lease: float = SERVICE_LEASE_S) -> None:
        super().__init__(client, lambda inner: ServiceDirectory(inner, lease=lease))

    def lookup(self, name: str | None = None) -> list[ServiceInfo]:
        """Returns the instances of one service, or of all services. This scans the cluster, so use `follow` for
        frequent lookups.
        """
        return self._call(self._inner.lookup(name))

    def follow(self, name: str | None = None) -> SyncServices:
        """Returns a live view of the instances of one service, or of all services. Use it in a `with` block."""

        def copy() -> LiveCopy:
            return self._inner.follow(name)._copy  # noqa: SLF001  # It wraps that object.

        return SyncServices(SyncLiveCopy(copy(), self._call, copy))

    @contextmanager
    def announce(
        self, name: str, host: str, port: int, *, instance: str = "", metadata: Mapping[str, str] | None = None
    ) -> Iterator[ServiceInfo]:
        """Registers a service instance for the duration of the block. The client's thread renews the entry. See
        `ServiceDirectory.announce`."""
        entry = self._inner.announce(name, host, port, instance=instance, metadata=metadata)

        async def begin() -> ServiceInfo:
            return await entry.__aenter__()

        async def end() -> None:
            await entry.__aexit__(None, None, None)

        info = self._call(begin())
        try:
            yield info
        finally:
            self._call(end())
