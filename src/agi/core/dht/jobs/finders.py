"""Remembers the jobs that a script has submitted before their inputs (J17).

A job that finds its inputs while it runs may come first in its script. It is then compared with inputs that the script
has yet to correct. A finished job's body is not stored, so only the script's client can submit it again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Generic, NamedTuple, TypeVar

from agi.core.dht.jobs.gates import Dependency

T = TypeVar("T")

REMEMBERED_BYTES_MAX = 64 * 1024 * 1024
JOB_BYTES = 600
INPUT_BYTES = 400
"""About what a job takes in memory besides its body, and what each of its inputs takes."""


class _Remembered(NamedTuple, Generic[T]):
    submission: T
    inputs: set[Dependency]
    size: int


class Finders(Generic[T]):
    """The latest submissions of jobs that have found inputs, and of the jobs downstream of those."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[Dependency, _Remembered[T]] = OrderedDict()
        self._users: dict[Dependency, dict[Dependency, None]] = {}
        self._due: dict[Dependency, None] = {}
        self._size = 0

    def __bool__(self) -> bool:
        return bool(self._jobs)

    def among(self, jobs: Iterable[Dependency]) -> list[Dependency]:
        return [job for job in jobs if job in self._jobs]

    def remember(self, job: Dependency, inputs: Sequence[Dependency], submission: T, body_bytes: int) -> None:
        """Replaces what is known of a job. Beyond the limit, it forgets the oldest ones."""
        self._forget(job)
        size = body_bytes + JOB_BYTES + INPUT_BYTES * len(inputs)
        self._jobs[job] = _Remembered(submission, set(inputs), size)
        self._size += size
        for each in inputs:
            self._users.setdefault(each, {})[job] = None
        while self._size > REMEMBERED_BYTES_MAX:
            self._forget(next(iter(self._jobs)))

    def _forget(self, job: Dependency) -> None:
        if (old := self._jobs.pop(job, None)) is None:
            return
        self._size -= old.size
        self._due.pop(job, None)
        for each in old.inputs:
            del self._users[each][job]
            if not self._users[each]:
                del self._users[each]

    def note_new(self, jobs: Iterable[Dependency]) -> None:
        """Makes the users of some jobs due, because those may have been replaced."""
        for job in jobs:
            self._due.update(self._users.get(job, {}))

    def take_due(self) -> dict[Dependency, T]:
        due, self._due = self._due, {}
        return {job: self._jobs[job].submission for job in due}

    def put_back(self, jobs: Iterable[Dependency]) -> None:
        self._due.update(dict.fromkeys(self.among(jobs)))
