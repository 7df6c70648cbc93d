"""Follows the records of any number of submitted jobs for one client, with bounded subscriptions and reads.

A subscription only says that a record is worth reading, so it needs no snapshot, and one can cover many jobs. The ids
of a client's own jobs share a prefix for that purpose. Other jobs get a subscription each, until there are so many that
one for their whole queue is cheaper.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import islice
from typing import NamedTuple, TypeAlias

from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.errors import ClientClosed, DHTError
from agi.core.dht.jobs.records import ID_PREFIX_BYTES, JobRecord, record_of
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.formats.record import FLAGS, VALUE_OMITTED
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.runtime.tasks import cancel_all
from agi.core.dht.watch.invalidation import ChangeListener, ChangeSubscription
from agi.core.dht.watch.ranges import of_key, of_prefix

NARROW_RANGES_MAX = 64
RANGES_MAX = 256
"""With this many subscriptions, a new one covers a whole queue. With RANGES_MAX, further jobs are polled."""
PREFIX_NODES_MAX = 8
"""A prefix is subscribed to at every node, so in a larger cluster a client's own jobs are followed like any others."""
READS_MAX = 256
"""How many records are read at a time. Concurrent reads share their requests."""
POLL_S = 1.0
POLLED_MAX = 512
"""How often jobs without a subscription are read, and how many at most."""
IDLE_POLLS = 10
"""After this many polls, unused subscriptions end, and some jobs that have one are read in case a report was lost."""

Waiter: TypeAlias = Callable[[JobRecord | DHTError], None]
"""Is called after each read of a job's record, until the job has an outcome or the read fails."""


class _Range(ChangeListener):
    """One subscription to the records of one job, of this client's jobs in a queue, or of a whole queue.

    Attributes:
        keys: the followed records that rely on it.
        news: how often it has reported something that may be an outcome, or may have missed one.
    """

    def __init__(self, follower: JobFollower, prefix: str) -> None:
        self.prefix = prefix
        self.keys: dict[str, None] = {}
        self.news = 0
        self.was_used = True
        self._follower = follower

    def on_report(self, key: bytes, record: bytes | None) -> None:
        if not _is_pending(record):
            self.news += 1
            self._follower.read_soon(key.decode(errors="replace"))

    def on_gap(self) -> None:
        self.news += 1
        for key in self.keys:
            self._follower.read_soon(key)

    def failed(self, error: DHTError) -> None:
        self._follower.end_range(self)


class Cursor(NamedTuple):
    """A moment in a subscription. A job that was submitted after it is still pending if there has been no news."""

    range: _Range
    news: int


@dataclass(slots=True)
class _Followed:
    records: JobRecords
    job_id: str
    waiters: dict[Waiter, None] = field(default_factory=dict)
    range: _Range | None = None


class JobFollower:
    """Serves every `result` and `as_completed` of one client. Jobs are identified by the keys of their records."""

    def __init__(self, core: ClientCore) -> None:
        self._core = core
        self._jobs: OrderedDict[str, _Followed] = OrderedDict()
        self._stale: OrderedDict[str, None] = OrderedDict()
        """The records to read, in order."""
        self._polled: OrderedDict[str, None] = OrderedDict()
        self._reads: dict[str, asyncio.Task[JobRecord]] = {}
        self._ranges: dict[str, _Range] = {}
        self._starter: asyncio.Handle | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._polls = 0

    @cached_property
    def id_prefix(self) -> bytes:
        """The prefix of the ids of the jobs that this client submits without an idempotency key."""
        return self._core.rng.randbytes(ID_PREFIX_BYTES)

    def cursor(self, records: JobRecords) -> Cursor | None:
        """Call this before submitting a job whose id begins with `id_prefix`. The cursor may save `follow` a read."""
        found = self._ranges.get(records.key_of(self.id_prefix.hex()))
        return None if found is None else Cursor(found, found.news)

    def follow(
        self, records: JobRecords, job_id: str, waiter: Waiter, cursor: Cursor | None, *, is_urgent: bool
    ) -> None:
        """Starts reporting a job's record to `waiter`. An urgent read goes before those of a large batch."""
        key = records.key_of(job_id)
        job = self._jobs.setdefault(key, _Followed(records, job_id))
        job.waiters[waiter] = None
        if cursor is None or cursor.news != cursor.range.news or self._cover(key, job) is not cursor.range:
            self.read_soon(key, is_urgent=is_urgent)
        if self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(POLL_S, self._poll)

    def unfollow(self, key: str, waiter: Waiter) -> None:
        if (job := self._jobs.get(key)) is not None:
            job.waiters.pop(waiter, None)
            if not job.waiters:
                self._forget(key)

    async def close(self) -> None:
        reads = list(self._reads.values())
        for key in list(self._jobs):
            self._end(key, ClientClosed("the client is closed"))
        if self._timer is not None:
            self._timer.cancel()
        await cancel_all(reads)

    def _end(self, key: str, outcome: JobRecord | DHTError) -> None:
        for waiter in self._forget(key).waiters:
            waiter(outcome)

    def _forget(self, key: str) -> _Followed:
        job = self._jobs.pop(key)
        self._stale.pop(key, None)
        self._polled.pop(key, None)
        if (read := self._reads.pop(key, None)) is not None:
            read.cancel()
            self._start_reads_soon()
        if job.range is not None:
            del job.range.keys[key]
            if job.range.prefix == key:
                self.end_range(job.range)
        return job

    # --- reads

    def read_soon(self, key: str, *, is_urgent: bool = False) -> None:
        """Reads a record again, if its job is followed."""
        if key in self._jobs:
            self._stale[key] = None
            if is_urgent or len(self._jobs[key].waiters) > 1:
                self._stale.move_to_end(key, last=False)
            self._start_reads_soon()

    def _start_reads_soon(self) -> None:
        if self._stale and self._starter is None:
            self._starter = asyncio.get_running_loop().call_soon(self._start_reads)

    def _start_reads(self) -> None:
        self._starter = None
        idle = (key for key in self._stale if key not in self._reads)
        for key in list(islice(idle, READS_MAX - len(self._reads))):
            del self._stale[key]
            job = self._jobs[key]
            self._cover(key, job)
            self._reads[key] = read = asyncio.create_task(job.records.get(job.job_id), name="job follower")
            read.add_done_callback(partial(self._on_read, key, set(job.waiters)))

    def _on_read(self, key: str, readers: set[Waiter], read: asyncio.Task[JobRecord]) -> None:
        error = None if read.cancelled() else read.exception()
        if self._reads.get(key) is not read:
            return
        del self._reads[key]
        self._start_reads_soon()
        if read.cancelled():  # The event loop is ending.
            self._end(key, ClientClosed("the client is closed"))
            return
        if isinstance(error, DHTError):
            self._end(key, error)
            return
        record = read.result()
        try:
            if record.is_pending:
                self._core.check_can_wait(f"job {record.name} is unfinished")
        except DHTError as refusal:
            self._end(key, refusal)
            return
        if not record.is_pending:
            # The job may have been retried or replaced before a later waiter came, so that one needs the next read.
            is_permanent = record.state == "done" and not record.key
            for waiter in [each for each in self._jobs[key].waiters if is_permanent or each in readers]:
                self.unfollow(key, waiter)
                waiter(record)
            self.read_soon(key)
        else:
            is_current = key not in self._stale
            job = self._jobs[key]
            if job.range is None:
                self._subscribe(key, job)
            for waiter in list(job.waiters) if is_current else ():
                waiter(record)

    def _poll(self) -> None:
        self._polls += 1
        is_idle_poll = self._polls % IDLE_POLLS == 0
        for jobs in (self._polled, self._jobs) if is_idle_poll else (self._polled,):
            for key in list(islice(jobs, POLLED_MAX)):
                jobs.move_to_end(key)
                self.read_soon(key)
        for each in list(self._ranges.values()) if is_idle_poll else ():
            if not each.was_used:
                self.end_range(each)
            each.was_used = bool(each.keys)
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(POLL_S, self._poll) if self._jobs or self._ranges else None

    # --- subscriptions

    def _prefixes(self, key: str, job: _Followed) -> tuple[str, str]:
        """Returns the prefix of the subscription that suits a job best, and that of its whole queue."""
        id_prefix = job.records.key_of(self.id_prefix.hex())
        is_own = key.startswith(id_prefix) and self._core.connected
        narrow = id_prefix if is_own and len(self._core.live().cluster.nodes) <= PREFIX_NODES_MAX else key
        return narrow, job.records.key_of("")

    def _cover(self, key: str, job: _Followed) -> _Range | None:
        """Lets a job rely on an existing subscription, if one covers it. Returns its subscription."""
        if job.range is None and self._ranges:
            narrow, wide = self._prefixes(key, job)
            job.range = self._ranges.get(narrow) or self._ranges.get(wide)
            if job.range is not None:
                job.range.keys[key] = None
                job.range.was_used = True
                self._polled.pop(key, None)
        return job.range

    def _subscribe(self, key: str, job: _Followed) -> None:
        """Finds a subscription for a job that a read has found pending, or else polls it."""
        if self._cover(key, job) is not None:  # It began during the read.
            self.read_soon(key)
            return
        self._polled[key] = None
        if len(self._ranges) < RANGES_MAX:
            prefix = self._prefixes(key, job)[len(self._ranges) >= NARROW_RANGES_MAX]
            new = _Range(self, prefix)
            span = (of_key if prefix == key else of_prefix)(prefix.encode())
            with contextlib.suppress(DHTError):  # The client has too many watches, or is closing.
                watches = self._core.subscriptions()
                watches.begin(ChangeSubscription(watches, watches.number(), *span, new), new)
                self._ranges[prefix] = new
                self._cover(key, job)
                watches.send_first_requests(new)

    def end_own_range(self, records: JobRecords) -> None:
        """Ends the subscription to this client's jobs in a queue, unless a followed job relies on it."""
        own = self._ranges.get(records.key_of(self.id_prefix.hex()))
        if own is not None and not own.keys:
            self.end_range(own)

    def end_range(self, ended: _Range) -> None:
        """Ends a subscription, and polls the jobs that relied on it."""
        self._ranges.pop(ended.prefix, None)
        ended.news += 1
        for key in ended.keys:
            self._jobs[key].range = None
            self._polled[key] = None
        ended.keys = {}
        with contextlib.suppress(ClientClosed):
            self._core.subscriptions().close(ended)


def _is_pending(record: bytes | None) -> bool:
    """Returns whether a replica's record shows a job that is waiting or running."""
    if not record or record[FLAGS] & VALUE_OMITTED:
        return False
    try:
        state = state_of(record)
        return state.value is not None and state.intent is None and record_of(state.value).is_pending
    except DHTError:
        return False
