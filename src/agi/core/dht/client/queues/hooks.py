"""All that a client's queues ask of the layers above them: submitted jobs, and runs."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Collection
from typing import Any, Protocol

from agi.core.dht.client.queues.descriptions import DescribedFailure
from agi.core.dht.queues.operations import LoadedJob, QueueSteps
from agi.core.dht.queues.state import StateReader


class JobHooks(ABC):
    """What a worker needs to serve submitted jobs (client/jobs/manager.py)."""

    @abstractmethod
    def lanes_of(self, plain: QueueSteps, prepare: Callable[[QueueSteps], object]) -> StateReader:
        """Returns the reader of a queue, which calls `prepare` with each lane that it finds."""

    @abstractmethod
    def attempt_at(
        self, steps: QueueSteps, job: LoadedJob, check_lease: Callable[[], bool], interrupt: Callable[[], None]
    ) -> AttemptSteps | None:
        """Returns the attempt at a job that has just been taken, or None for a job from `add`."""

    @abstractmethod
    async def interrupt_cancelled(self, plain: QueueSteps, attempts: Collection[Any]) -> None:
        """Interrupts those of a queue's attempts whose jobs were cancelled or replaced."""

    @abstractmethod
    async def poll_gates(self, queue: str) -> None:
        """Advances a queue's jobs that have dependencies (J13)."""

    @abstractmethod
    async def stop_following(self) -> None:
        """Ends the waits for results, because the client is closing."""


class AttemptSteps(Protocol):
    """What a worker does with the record of a submitted job (client/jobs/attempts.py)."""

    cancelled: bool

    @property
    def completes_job(self) -> bool: ...

    async def start(self) -> bool: ...

    async def finish(self, result: Any) -> None: ...

    async def give_up(self, error: str, traceback: str) -> None: ...

    async def is_pending(self) -> bool: ...


class RunEnding(Protocol):
    """What a run does when its function has ended (client/runs/runner.py)."""

    async def end(self, error: BaseException | None) -> DescribedFailure | str | None: ...
