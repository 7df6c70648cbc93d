"""Synchronous versions of the services, with the same arguments, results and errors as the async ones."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from datetime import timedelta
from typing import Any, TypeVar, overload

from agi.core.dht.client import Codec, DHTClient, SyncDHTClient, SyncLiveCopy
from agi.core.dht.client.sync.bridge import SyncWrapper, iterate_blocking, runner_of, unwrap
from agi.core.dht.cognitive.agents import AgentStates, StoredState
from agi.core.dht.cognitive.memories import MemoryIndex
from agi.core.dht.cognitive.plans import DAY_S, LEASE_S, WAIT_S, PlanCache, PlanClaim, Request
from agi.core.dht.cognitive.services import LEASE_S as SERVICE_LEASE_S
from agi.core.dht.cognitive.services import ServiceDirectory, SyncServices
from agi.core.dht.cognitive.sessions import Sessions
from agi.core.dht.cognitive.skills import FRESH_S, SkillRegistry
from agi.core.dht.errors import InvalidRequest
from agi.core.dht.proto.dht_cognitive_pb2 import (
    AgentState,
    MemoryRef,
    PlanGraph,
    ServiceInfo,
    Session,
    SkillDefinition,
    SkillStats,
    Turn,
)
from agi.core.dht.protocol.formats.vectors import Vector
from agi.core.dht.runtime.retry import TIMEOUT_S

S_co = TypeVar("S_co", covariant=True)
V = TypeVar("V")


class SyncService(SyncWrapper[S_co]):
    """Base class of the synchronous services. Calls run in the client's background thread."""

    def __init__(self, client: SyncDHTClient, make: Callable[[DHTClient], S_co]) -> None:
        if not isinstance(client, SyncDHTClient):
            raise InvalidRequest(f"{type(self).__name__} requires a SyncDHTClient; got {type(client).__name__}")
        super().__init__(make(unwrap(client)), runner_of(client))


class SyncPlanCache(SyncService[PlanCache[V]]):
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

    def get(self, plan_id: str) -> V | None:
        """Returns the plan with this id, or None."""
        return self._call(self._inner.get(plan_id))

    def put(self, plan: V | Mapping[str, Any], *, request: Request | None = None) -> V:
        """Stores and returns a plan, generating an id if it has none. With `request`, `find(request)` then returns it.

        Plans are immutable; storing the same plan again renews its TTL. Raises AlreadyExists if a different plan has
        this id, and InvalidValue.
        """
        return self._call(self._inner.put(plan, request=request))

    def find(self, request: Request) -> V | None:
        """Returns the plan for a request, or None. Requests are compared as JSON, ignoring the order of fields."""
        return self._call(self._inner.find(request))

    def delete(self, plan_id: str) -> bool:
        """Deletes a plan, so that its request is planned again. Returns whether it existed."""
        return self._call(self._inner.delete(plan_id))

    def get_or_make(
        self, request: Request, make: Callable[[], V], *, lease: float = LEASE_S, timeout: float = WAIT_S
    ) -> V:
        """Returns the plan for a request. On a miss, one caller in the cluster runs `make` while the others wait.
        `make` must be synchronous, and runs in the calling thread. See `PlanCache.get_or_make` for the errors."""
        turns: list[PlanClaim[V]] = []
        try:
            found = self._call(self._inner.plan_or_turn(request, lease, timeout, turns))
            if found is not None:
                return found
            plan = make()
        except BaseException as error:  # An interrupt may arrive just as the claim is granted.
            if turns:
                self._call(turns[0].failed(error))
            raise
        return self._call(turns[0].made(plan))


class SyncSessions(SyncService[Sessions]):
    """Synchronous version of `Sessions`. The callback of `update` runs in the client's thread and must not block."""

    def __init__(self, client: SyncDHTClient, *, ttl_seconds: float | timedelta | None = None) -> None:
        super().__init__(client, lambda inner: Sessions(inner, ttl_seconds=ttl_seconds))

    def create(
        self, session_id: str, *, user_id: str = "", data: Mapping[str, Any] | None = None, exist_ok: bool = False
    ) -> Session:
        """Creates and returns a session. With `exist_ok`, returns the existing session if there is one.

        Raises AlreadyExists, InvalidKey, InvalidValue.
        """
        return self._call(self._inner.create(session_id, user_id=user_id, data=data, exist_ok=exist_ok))

    def get(self, session_id: str) -> Session | None:
        """Returns the session with its newest turns in `recent`, or None."""
        return self._call(self._inner.get(session_id))

    def update(self, session_id: str, change: Callable[[Session], object]) -> Session:
        """Atomically applies `change` to the session's fields, and returns the result. Concurrent changes are never
        lost: `change` is re-run after a conflict, so it must have no side effects.

        Raises NotFound, InvalidRequest if `change` modifies the turns, InvalidValue for a number that `data` cannot
        hold exactly, and the errors of `SyncDHTClient.update`.
        """
        return self._call(self._inner.update(session_id, change))

    def append(self, session_id: str, turns: Sequence[Turn | Mapping[str, Any]], *, timeout: float = TIMEOUT_S) -> int:
        """Appends turns atomically, and returns the session's total number of turns.

        Turns are deduplicated by `turn_id`, so a failed call is safe to retry. A missing id is generated, and `at_ms`
        defaults to the current time.

        Raises NotFound, AlreadyExists if the session has a different turn with the same id, InvalidValue, and
        OutcomeUnknown or Unavailable if the cluster does not respond within `timeout` seconds.
        """
        return self._call(self._inner.append(session_id, turns, timeout=timeout))

    def turns(self, session_id: str, limit: int | None = None) -> list[Turn]:
        """Returns the newest `limit` turns of a conversation (default: all), oldest first. The newest 20 turns, up to
        64 KiB, are stored with the session itself, so reading them takes a single request. Raises NotFound if the
        session does not exist.
        """
        return self._call(self._inner.turns(session_id, limit))

    def end(self, session_id: str) -> bool:
        """Deletes a session and all of its turns. Returns whether it existed."""
        return self._call(self._inner.end(session_id))


class SyncAgentStates(SyncService[AgentStates]):
    """Synchronous version of `AgentStates`. The callback of `update` runs in the client's thread and must not block."""

    def __init__(self, client: SyncDHTClient) -> None:
        super().__init__(client, AgentStates)

    def get(self, agent_id: str) -> StoredState | None:
        """Returns the state with its version, or None."""
        return self._call(self._inner.get(agent_id))

    def put(
        self,
        state: AgentState | Mapping[str, Any],
        *,
        if_version: int | None = None,
        ttl_seconds: float | timedelta | None = None,
    ) -> int:
        """Replaces an agent's state, and returns the new version. The last writer wins.

        With `if_version`, raises VersionConflict unless the stored version matches; 0 requires that the agent has no
        state. Also raises InvalidKey, InvalidValue, and the errors of `SyncDHTClient.put`.
        """
        return self._call(self._inner.put(state, if_version=if_version, ttl_seconds=ttl_seconds))

    def update(
        self, agent_id: str, change: Callable[[AgentState], object], *, ttl_seconds: float | timedelta | None = None
    ) -> AgentState:
        """Atomically applies `change` to an agent's state, and returns the result. A new agent starts with an empty
        state.

        Concurrent writes are never lost: `change` is re-run after a conflict, so it must have no side effects. Raises
        InvalidValue for a number that `data` cannot hold exactly, and the errors of `change` and
        `SyncDHTClient.update`.
        """
        return self._call(self._inner.update(agent_id, change, ttl_seconds=ttl_seconds))

    def delete(self, agent_id: str) -> bool:
        """Deletes an agent's state. Returns whether it existed."""
        return self._call(self._inner.delete(agent_id))

    def iterate(self) -> Iterator[AgentState]:
        """Yields the states of all agents in id order. This scans the cluster, so it is slower than `get`."""
        yield from iterate_blocking(self._inner.iterate(), self._call)


class SyncSkillRegistry(SyncService[SkillRegistry]):
    """Synchronous version of `SkillRegistry`."""

    def __init__(self, client: SyncDHTClient, *, fresh_seconds: float = FRESH_S) -> None:
        super().__init__(client, lambda inner: SkillRegistry(inner, fresh_seconds=fresh_seconds))

    def register(self, skill: SkillDefinition | Mapping[str, Any], *, skill_hash: str | None = None) -> str:
        """Registers a definition as the current version of its skill, and returns its hash.

        Definitions with equal fields have the same hash. If `skill_hash` is given and does not match, raises
        InvalidValue. Also raises InvalidKey.
        """
        return self._call(self._inner.register(skill, skill_hash=skill_hash))

    def get(self, skill_hash: str) -> SkillDefinition | None:
        """Returns the skill with this hash, or None. Raises InvalidValue if the stored definition does not match the
        hash.
        """
        return self._call(self._inner.get(skill_hash))

    def current(self, skill_id: str) -> SkillDefinition | None:
        """Returns the version of a skill that was registered last, or None."""
        return self._call(self._inner.current(skill_id))

    def versions(self, skill_id: str) -> list[str]:
        """Returns the hashes of a skill's versions. The last one is current."""
        return self._call(self._inner.versions(skill_id))

    def retire(self, skill_id: str) -> bool:
        """Removes a skill and its statistics from the registry. Its versions can still be read by hash. Returns whether
        the skill existed.
        """
        return self._call(self._inner.retire(skill_id))

    def record(self, skill_id: str, *, success: bool, duration_ms: int = 0) -> SkillStats:
        """Counts one use of a skill, and returns its statistics. Raises NotFound, InvalidRequest."""
        return self._call(self._inner.record(skill_id, success=success, duration_ms=duration_ms))

    def stats(self, skill_id: str) -> SkillStats:
        """Returns the statistics of a skill. All are 0 if it was never used."""
        return self._call(self._inner.stats(skill_id))

    def find(
        self,
        *,
        text: str = "",
        category: str = "",
        conditions: Collection[str] | None = None,
        min_success: float = 0.0,
        limit: int = 10,
    ) -> list[SkillDefinition]:
        """Returns the current versions of matching skills, ranked by keyword matches and then by success rate.

        Args:
            text: keywords. At least one must occur in a skill's name, description or category.
            conditions: the conditions that currently hold. Skills with any other precondition are excluded.
            min_success: the minimum success rate, from 0 to 1. Any value above 0 excludes unused skills.
        """
        return self._call(
            self._inner.find(text=text, category=category, conditions=conditions, min_success=min_success, limit=limit)
        )


class SyncMemoryIndex(SyncService[MemoryIndex]):
    """Synchronous version of `MemoryIndex`."""

    def __init__(self, client: SyncDHTClient) -> None:
        super().__init__(client, MemoryIndex)

    def put(
        self,
        ref: MemoryRef | Mapping[str, Any],
        *,
        vector: Vector | None = None,
        ttl_seconds: float | timedelta | None = None,
    ) -> MemoryRef:
        """Stores and returns a memory reference (a record of a memory's location and metadata), replacing any with the
        same type and key.

        `created_ms` defaults to the current time. Pass the memory's embedding as `vector` to let `nearest` find it.
        Raises InvalidKey, InvalidValue, and the errors of `SyncDHTClient.put`.
        """
        return self._call(self._inner.put(ref, vector=vector, ttl_seconds=ttl_seconds))

    def get(self, memory_type: str, key: str) -> MemoryRef | None:
        """Returns the reference to the memory with this type and key, or None if there is none."""
        return self._call(self._inner.get(memory_type, key))

    def get_many(self, memory_type: str, keys: Iterable[str]) -> dict[str, MemoryRef | None]:
        """Returns the memory reference for each key, or None where there is none. Use it to resolve the results of an
        external vector search.
        """
        return self._call(self._inner.get_many(memory_type, keys))

    def newest(
        self,
        memory_type: str,
        *,
        session_id: str | None = None,
        task_type: str | None = None,
        scenario_id: str | None = None,
        tag: str | None = None,
        success: bool | None = None,
        before_ms: int | None = None,
        limit: int = 10,
        after: MemoryRef | Mapping[str, Any] | None = None,
    ) -> list[MemoryRef]:
        """Returns the references that match all given filters, newest first.

        To get the next page, pass the last result as `after`; that page has at most `limit` references. `before_ms`
        returns only references older than that time. So that `before_ms` can be used for paging too, a page without
        `after` includes all references from its last millisecond, and may exceed `limit` by up to 1,000.

        This scans the cluster, so it is slower than `get_many`.
        """
        return self._call(
            self._inner.newest(
                memory_type,
                session_id=session_id,
                task_type=task_type,
                scenario_id=scenario_id,
                tag=tag,
                success=success,
                before_ms=before_ms,
                limit=limit,
                after=after,
            )
        )

    def nearest(
        self,
        memory_type: str,
        vector: Vector,
        *,
        session_id: str | None = None,
        task_type: str | None = None,
        scenario_id: str | None = None,
        tag: str | None = None,
        success: bool | None = None,
        limit: int = 10,
    ) -> list[tuple[MemoryRef, float]]:
        """Returns the references that match all given filters and are nearest to `vector`, best first, each with its
        cosine similarity. Raises InvalidRequest if the vector's dimensions differ from the stored ones.
        """
        return self._call(
            self._inner.nearest(
                memory_type,
                vector,
                session_id=session_id,
                task_type=task_type,
                scenario_id=scenario_id,
                tag=tag,
                success=success,
                limit=limit,
            )
        )

    def delete(self, memory_type: str, key: str) -> bool:
        """Deletes a memory's reference from the index, but not the memory that it points to. Returns whether the
        reference existed.
        """
        return self._call(self._inner.delete(memory_type, key))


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
        return SyncServices(SyncLiveCopy(self._inner.follow(name)._copy, self._call))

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
