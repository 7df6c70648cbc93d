"""What the submitted jobs of one client share."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol
from weakref import WeakValueDictionary

from agi.core.dht.client.api.base import KeyValueClient
from agi.core.dht.client.jobs.attempts import Attempt, interrupt_cancelled
from agi.core.dht.client.jobs.follower import JobFollower
from agi.core.dht.client.queues.manager import QueueManager
from agi.core.dht.jobs.finders import Finders
from agi.core.dht.jobs.gates import Dependency
from agi.core.dht.jobs.lane_steps import LaneSteps, SubmittedJob
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.jobs.retries import ChildrenOf
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import LoadedJob, QueueSteps


class Resolving(Protocol):
    """Advances the jobs that have dependencies (client/jobs/dependencies.py)."""

    def within(self, timeout: float | None) -> Resolving: ...

    def job_ended(self, keys: QueueKeys, record: JobRecord) -> None: ...

    def advance_later(self, queue: str, entry: bytes) -> None: ...

    async def advance(
        self, queue: str, entries: Sequence[bytes], *, is_submission: bool = False, lease: str = ""
    ) -> None: ...

    async def poll(self, queue: str) -> None: ...

    async def cancel_unheld(self, inputs: Collection[tuple[Dependency, bytes]]) -> None: ...

    async def cancel_children(self, keys: QueueKeys, record: JobRecord) -> None: ...


class JobManager(QueueManager):
    """Adds submitted jobs to the queues of a client.

    Attributes:
        opened_lanes: the head keys of lanes that exist, and whether they were opened for gates and for groups,
            each with the time until which that is assumed.
        opening_lanes: a lock for each lane that is being opened, so that concurrent submissions open it once.
        warned_queues: the queues whose jobs without digests this client has warned of.
    """

    def __init__(
        self,
        client: KeyValueClient,
        settings: dict[str, Any] | None,
        resolver: Callable[[JobManager], Resolving],
        children_of: ChildrenOf,
    ) -> None:
        super().__init__(client, settings)
        self.children_of = children_of
        self.opened_lanes: dict[tuple[str, bool, bool], float] = {}
        self.opening_lanes: WeakValueDictionary[tuple[str, bool, bool], asyncio.Lock] = WeakValueDictionary()
        self.warned_queues: set[str] = set()
        self.finders: Finders[Any] = Finders()
        self.follower = JobFollower(self.core)
        self.resolver = resolver(self)
        self.traffic.job_ended = self.resolver.job_ended

    def lanes_of(self, plain: QueueSteps, prepare: Callable[[QueueSteps], object]) -> Lanes:
        return Lanes(plain, prepare)

    def attempt_at(
        self, steps: QueueSteps, job: LoadedJob, check_lease: Callable[[], bool], interrupt: Callable[[], None]
    ) -> Attempt | None:
        if isinstance(job, SubmittedJob) and isinstance(steps, LaneSteps):
            return Attempt(self.client, self.resolver.advance_later, steps, job, check_lease, interrupt)
        return None

    async def interrupt_cancelled(self, plain: QueueSteps, attempts: Collection[Attempt]) -> None:
        await interrupt_cancelled(JobRecords(plain.store, plain.keys), attempts)

    async def poll_gates(self, queue: str) -> None:
        await self.resolver.poll(queue)

    async def stop_following(self) -> None:
        await self.follower.close()
