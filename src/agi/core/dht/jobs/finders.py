"""Remembers the jobs that a script has submitted before their inputs (J17).

A job that finds its inputs while it runs may come first in its script. It is then compared with inputs that the script
has yet to correct. A finished job's body is not stored, so only the script's client can submit it again.
"""

from __future__ import annotations

import hashlib
import struct
from collections import OrderedDict
from collections.abc import Iterable, Mapping, Sequence
from typing import Generic, NamedTuple, TypeVar

from agi.core.dht.jobs.gates import Dependency

T = TypeVar("T")

REMEMBERED_BYTES_MAX = 64 * 1024 * 1024
FORGOTTEN_BYTES = 16 * 1024 * 1024
"""The size of a Bloom filter whose false positive rate is below one in ten million with two million inputs."""
JOB_BYTES = 600
INPUT_BYTES = 400
"""About what a job takes in memory besides its body, and what each of its inputs takes."""


class _Remembered(NamedTuple, Generic[T]):
    submission: T
    inputs: set[Dependency]
    size: int


class _Forgotten:
    """A Bloom filter of the inputs of the jobs that did not fit."""

    def __init__(self) -> None:
        self._bits = bytearray(FORGOTTEN_BYTES)

    def add(self, job: Dependency) -> None:
        for place, bit in self._bits_of(job):
            self._bits[place] |= 1 << bit

    def __contains__(self, job: Dependency) -> bool:
        return all(self._bits[place] & 1 << bit for place, bit in self._bits_of(job))

    def _bits_of(self, job: Dependency) -> list[tuple[int, int]]:
        digest = hashlib.blake2b(job.record_key.encode(), digest_size=32).digest()
        return [divmod(number % (8 * len(self._bits)), 8) for number in struct.unpack("<8I", digest)]


class Finders(Generic[T]):
    """The latest submissions of jobs that have found inputs, and of the jobs downstream of those."""

    def __init__(self) -> None:
        self._jobs: OrderedDict[Dependency, _Remembered[T]] = OrderedDict()
        self._users: dict[Dependency, dict[Dependency, None]] = {}
        self._due: dict[Dependency, None] = {}
        self._size = 0
        self._forgotten: _Forgotten | None = None
        self._unfollowed: tuple[str, str] | None = None

    def __bool__(self) -> bool:
        return bool(self._jobs)

    def among(self, jobs: Iterable[Dependency]) -> list[Dependency]:
        return [job for job in jobs if job in self._jobs]

    def remember(self, job: Dependency, inputs: Sequence[Dependency], submission: T, body_bytes: int) -> None:
        """Replaces what is known of a job. Beyond the limit, it keeps only the inputs of the oldest ones."""
        self._forget(job)
        size = body_bytes + JOB_BYTES + INPUT_BYTES * len(inputs)
        self._jobs[job] = _Remembered(submission, set(inputs), size)
        self._size += size
        for each in inputs:
            self._users.setdefault(each, {})[job] = None
        while self._size > REMEMBERED_BYTES_MAX:
            oldest = next(iter(self._jobs))
            self._forgotten = self._forgotten or _Forgotten()
            for each in self._jobs[oldest].inputs:
                self._forgotten.add(each)
            self._forget(oldest)

    def check_forgotten(self, new: Mapping[Dependency, str]) -> None:
        """Notes whether a forgotten job depends, even indirectly, on any of these jobs, which come with their keys."""
        if self._forgotten is None:
            return
        seen = set()
        for job, key in new.items():
            downstream = [job]
            while downstream:
                each = downstream.pop()
                if each in self._forgotten:
                    self._unfollowed = job.queue, key
                    return
                if each not in seen:
                    seen.add(each)
                    downstream += self._users.get(each, {})

    def take_unfollowed(self) -> tuple[str, str] | None:
        """Returns the queue and key of a job that `check_forgotten` has noted, or None. The caller must report it, and
        that report covers all forgotten jobs."""
        unfollowed, self._unfollowed = self._unfollowed, None
        if unfollowed is not None:
            self._forgotten = None
        return unfollowed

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
