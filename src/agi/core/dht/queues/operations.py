"""The operations of a job queue's producers and workers. They run in the client, or in a node for gRPC callers.

A queue uses these keys, where NAME is its escaped name:

    queue:NAME:head                  the head record, which is the source of truth (protocol/registers/queues.py)
    queue:NAME:job-dead:JOB:TIME     a dead-lettered job, with its last error
    queue:NAME:job-done:JOB          shows that a transaction has completed a job (Q19)
    queue:NAME:job-key:KEY           the state of the addition with this idempotency key
    queue:NAME:job-later:TIME:JOB:ID a delayed job; JOB starts with its place among those that were added together
    queue:NAME:job-outbox:TIME:ID    jobs that a transaction has committed, on their way into the queue
    queue:NAME:job-relay:TIME:ID     the lease of the process that relays a transaction's outbox entries
    queue:NAME:job-retry:TIME:JOB:ID shows that a job is retried at this time, or 0 for `retry_dead` (Q14, Q17)
    queue:NAME:job-spared:PLACE:N    shows that a job was one of several in its Nth worker crash
    queue:NAME:piece:ID              a chunk of jobs, or an index chunk (protocol/formats/chunked_list.py)
    queue:NAME:worker:ID             a worker's lease
    queue:NAME:worker-bell:ID        a worker's wake-up key

A job that moves is stored in its new place before it is deleted from the old one (Q3), and never returns to a key that
it has left (Q10).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import Counter, OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol
from urllib.parse import quote, unquote

import msgspec
import xxhash

from agi.core.dht.errors import UNREADABLE, InvalidKey, InvalidRequest, InvalidValue, OutcomeUnknown, Unavailable
from agi.core.dht.protocol.formats.chunked_list import (
    INLINE_BYTES,
    INLINE_MEMBERS,
    MEMBERS,
    PIECE,
    Segment,
    decode_index,
    encode_chunk,
    members_of,
    packed,
)
from agi.core.dht.protocol.registers.queues import (
    AddJobs,
    ChunkStored,
    IndexRead,
    InFlightJob,
    JobClaim,
    JobsDue,
    NextJobs,
    QueueAnswer,
    QueueCommand,
    QueueHead,
    StoredJob,
    SweptKeys,
    WorkersLeft,
    head_of,
    job_of,
    pack,
)
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.runtime.tasks import all_of, first_of, stopping_gracefully
from agi.core.dht.types import KEY_BYTES_MAX, VALUE_BYTES_MAX, encode_key

_log = logging.getLogger("agi.core.dht.queues")

KEYS = "queue:"
"""The keys of all queues begin with this."""

BODY_BYTES_MAX = VALUE_BYTES_MAX - 4096
"""Leaves room in the value for the idempotency key and the attempt count."""
NAME_BYTES_MAX = KEY_BYTES_MAX - 83
"""Leaves room for the rest of a queue's longest keys, those of delayed jobs and of gRPC workers."""
ERROR_BYTES = 1000
"""A dead-lettered job's error is truncated to this size."""
INLINE_JOB_BYTES = 512
"""Larger jobs go straight into chunks, because many of them running would make the head record large."""
CHUNK_JOBS, JOB_CHUNK_BYTES = 512, 256 * 1024
ADD_JOBS, ADD_BYTES = 4096, 4 * 1024 * 1024
"""Larger additions are split into several commands."""
ENTRY_PLACES = 1 << 24
"""The places that each outbox entry of a transaction has for its delayed jobs. No entry has as many jobs."""
KEY_S = 86400.0
"""How long an idempotency key is remembered, and a transaction's completion of a job after its acknowledgement."""
DONE, ADDED, NEW = b"done", b"added", b"new"
"""The states of an idempotency key, each followed by a job's id. Clients up to 0.7.1 omit it after ADDED and DONE."""
ID_SIZE = 8
"""The length of a job's id. A producer that takes over an addition appends as many bytes again for its own copy."""
TAKEOVER_S = 5.0
"""How long a producer waits for another one that is adding the same idempotency key."""
SPARED_CRASHES = 3
"""Only a job's first crashes can be excused, because workers that call `take` do not isolate suspects."""
REDELIVERY_S = 30 * 86400.0
"""How long the marks that a crashed worker's job needs wait for the next worker."""
RETRY_MARK_S = 600.0
"""How long the mark of a retry outlives its due time. Two rounds of a dump must fit into it."""
RELAY_S = 5.0
"""An outbox entry is left to its client for this long after the commit, and to a relay after each renewal."""
RELAY_END_S = 5.0
"""How long a cancelled relay may take to finish its current entry, whose jobs a successor might add again."""
RENEW_S = 1.0
"""How often a relay or a sweep renews its lease. Most of them end before the first renewal."""
MISSING = ":missing"
"""The key suffix of a dead-letter record that stands for jobs whose chunk is missing."""
WAKE_UP_S = 60.0
INDEX_STAYS_S = 3600.0
"""How long an index chunk is kept after it was expanded, because a dump in progress may have read an older head
record."""
SWEEP_JOBS = 500
KNOWN_CHUNKS = 8


class QueueStore(Protocol):
    """The storage interface of a queue. Each call retries until its outcome is known, and reads see every acknowledged
    write."""

    def wall_ms(self) -> int: ...

    def boottime(self) -> float: ...

    def new_id(self) -> bytes:
        """Returns 8 random bytes."""

    async def change(self, head: str, command: QueueCommand) -> QueueAnswer: ...

    async def get(self, keys: Collection[str]) -> dict[str, bytes | None]: ...

    async def get_chunk(self, key: str) -> bytes | None:
        """Reads a chunk of jobs, which may be large."""

    async def put(self, items: Mapping[str, bytes], ttl_s: float | None = None) -> None: ...

    async def delete(self, keys: Collection[str]) -> None: ...

    async def scan(self, start: str, end: str, limit: int) -> list[tuple[str, bytes]]:
        """Returns the first page of a range, which is limited in bytes too. It is empty only if the range is."""

    async def first_key(self, start: str, end: str) -> str | None: ...

    async def count(self, start: str, end: str, most: int) -> int:
        """Counts the keys of a range, up to `most`."""

    async def older(self, start: str, end: str, before_ms: float) -> list[str]:
        """Returns the keys of a range that were created before this time, and have no TTL."""

    async def created_ms(self, key: str) -> int | None:
        """Returns when a key was created, or None if it is absent."""

    async def list_keys(self, prefix: str) -> list[str]:
        """Returns the keys with a prefix."""

    async def replace(self, key: str, expected: bytes | None, value: bytes, ttl_s: float | None) -> bytes | None:
        """Compare-and-swap: stores `value` if the key contains `expected` (None for absent), and returns the key's
        resulting value. Without `ttl_s`, the key keeps its expiry time."""

    async def remove(self, key: str, expected: bytes) -> None:
        """Compare-and-delete: deletes the key if it contains `expected`."""

    async def settle(self, key: str) -> None:
        """Runs a consensus round on the key, after which no unfinished write of it can take effect."""

    def later(self, steps: Coroutine[Any, Any, None]) -> None:
        """Runs follow-up work in the background. If it fails, other clients complete it."""


class RelayGuard:
    """Keeps a relay's lease while its process is blocked (Q16). This base class does nothing."""

    def renewed(self) -> None:
        """Notes that the relay has renewed the lease itself."""

    def has_written(self, value: bytes | None) -> bool:
        """Returns whether a value of the lease's key is a renewal by this guard."""
        return False

    def release(self) -> None:
        """Ends the protection."""


class WorkerLease(msgspec.Struct, array_like=True, frozen=True):
    """A worker's lease. The worker counts as alive while this record changes at least once per `lease_s`, measured by
    the observer's clock.

    The record also has a TTL, whose expiry shows immediately that the worker is dead. That alone is not enough, because
    nodes whose clocks disagree may keep it for hours (Q7).

    Attributes:
        place: where the worker runs, for operators.
        beat: a number that changes with each renewal.
    """

    place: str
    lease_s: float
    beat: int


def new_lease(place: str, lease_s: float, random: bytes) -> bytes:
    """Encodes a renewal of a worker's lease."""
    return msgspec.msgpack.encode(WorkerLease(place, lease_s, int.from_bytes(random)))


def lease_of(value: bytes) -> WorkerLease:
    """Decodes a worker's lease. Raises InvalidRequest if the value is not one."""
    try:
        return _lease(value)
    except UNREADABLE:
        raise InvalidRequest("a worker's lease key contains a value that is not a lease") from None


_lease = msgpack_decoder(WorkerLease)
dead_record_of = msgspec.msgpack.Decoder(tuple[bytes, str, int]).decode
"""Decodes a dead-letter record into the encoded job, its error and the time of that error."""


class OutboxEntry(msgspec.Struct, array_like=True):
    """The jobs of consecutive `add` or `add_many` calls in a transaction, or one job with an idempotency key."""

    jobs: list[StoredJob]
    delay_s: float

    def encode(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def joined(self, following: OutboxEntry) -> OutboxEntry | None:
        """Returns one entry with the jobs of both, or None if they must stay apart. Its size is limited, because each
        call encodes it again."""
        jobs = self.jobs + following.jobs
        if self.delay_s != following.delay_s or len(jobs) > CHUNK_JOBS or (jobs and (jobs[0].key or jobs[-1].key)):
            return None
        joined = OutboxEntry(jobs, self.delay_s)
        return joined if len(joined.encode()) <= JOB_CHUNK_BYTES else None


outbox_entry_of = msgpack_decoder(OutboxEntry)


@dataclass(frozen=True, slots=True)
class LoadedJob:
    """A job that a worker has taken, with its content. `tries` counts its earlier failed attempts, and
    `crashes` the worker crashes that it may have caused."""

    worker: str
    claim: JobClaim
    stored: StoredJob
    tries: int
    crashes: int = 0

    @property
    def id(self) -> str:
        return self.stored.id.hex()


class QueueKeys:
    """Builds the keys of one queue. Raises InvalidKey for an invalid queue name."""

    def __init__(self, name: str) -> None:
        if not isinstance(name, str) or not name:
            raise InvalidKey(f"queue name must be a non-empty str; got {name!r:.40}")
        try:
            self.prefix = f"{KEYS}{quote(name, safe=' /@+=,')}:"
        except UnicodeEncodeError as error:
            raise InvalidKey(f"queue name must be valid Unicode: {error.reason}") from None
        encode_key(self.chunk_key(bytes(8)))
        self.name = name
        self.head = f"{self.prefix}head"
        self.dead = f"{self.prefix}job-dead:"
        self.later = f"{self.prefix}job-later:"
        self.outbox = f"{self.prefix}job-outbox:"
        self.relay = f"{self.prefix}job-relay:"
        self.retry = f"{self.prefix}job-retry:"
        self.excuses = f"{self.prefix}job-spared:"

    @classmethod
    def of(cls, key: str) -> tuple[QueueKeys | None, str]:
        """Returns the queue that a key belongs to, if any, and the key at which to continue a scan for the next
        queue."""
        prefix = key[: key.find(":", len(KEYS)) + 1]
        name = unquote(prefix.removeprefix(KEYS).removesuffix(":"))
        if not name:
            return None, key + "\0"
        try:
            keys = cls(name)
        except InvalidKey:  # An unrelated key that happens to have this prefix.
            return None, key + "\0"
        return keys if keys.prefix == prefix else None, prefix[:-1] + ";"  # ";" follows ":".

    def check_length(self) -> None:
        """Raises InvalidKey if the name is too long for some keys. Workers may still drain such a queue."""
        if (length := len(self.prefix) - len(KEYS) - 1) > NAME_BYTES_MAX:
            raise InvalidKey(f"queue name must be at most {NAME_BYTES_MAX} bytes when percent-encoded; got {length}")

    def chunk_key(self, chunk: bytes) -> str:
        return f"{self.prefix}piece:{chunk.hex()}"

    def worker(self, worker: str) -> str:
        return f"{self.prefix}worker:{worker}"

    def wake_key(self, worker: str) -> str:
        return f"{self.prefix}worker-bell:{worker}"

    def key(self, key: str) -> str:
        return f"{self.prefix}job-key:{key}"

    def relay_lease(self, entry: str) -> str:
        """Returns the key of an outbox entry's lease, which all entries of a transaction share."""
        return self.relay + ":".join(entry.removeprefix(self.outbox).split(":")[:2])

    def first_place(self, entry: str) -> int:
        """Returns the place of an outbox entry's first job among those of its transaction."""
        _, _, *number = entry.removeprefix(self.outbox).split(":")
        return int(number[0], 16) * ENTRY_PLACES if number else 0

    def done(self, job: StoredJob) -> str:
        return f"{self.prefix}job-done:{job.id[:ID_SIZE].hex()}"

    def dead_job(self, job: StoredJob) -> str:
        """Returns a job's dead-letter key. It differs after `retry_dead`, which increases `added_ms` (Q10)."""
        return f"{self.dead}{job.id.hex()}:{job.added_ms:013d}"

    def spared(self, run: Segment, crash: int) -> str:
        return f"{self.excuses}{run.id.hex()}.{run.start}:{crash}"


class QueueSteps:
    """The producer and worker operations of one queue.

    Args:
        attempts: a job is dead-lettered after this many failed attempts.

    Attributes:
        is_closing: returns whether a sweep should leave its remaining batches to another process.
        not_idle: is called with a worker's name after a command has removed it from the idle workers.
        guard: starts protecting the lease of a relay, given its key.
    """

    def __init__(self, store: QueueStore, keys: QueueKeys, attempts: int) -> None:
        self.is_closing: Callable[[], bool] = bool
        self.not_idle: Callable[[str], None] = lambda _: None
        self.guard: Callable[[str], RelayGuard] = lambda _: RelayGuard()
        self.store = store
        self.keys = keys
        self._attempts = attempts
        self._chunks: OrderedDict[bytes, asyncio.Future[list[bytes] | None]] = OrderedDict()
        self._heartbeats: dict[str, tuple[int, float]] = {}
        """For each other worker, its last heartbeat and when this process first saw it."""
        self._outbox_seen: dict[str | bytes, float] = {}
        """When this process first saw each outbox entry, and each renewal of another process's relay."""
        self._has_commanded = False

    # --- producers

    async def add(self, bodies: Iterable[bytes], delay_s: float, name: bytes = b"", since_ms: int = 0) -> None:
        """Appends jobs to the queue. Raises InvalidValue if a body is too large.

        Calls with the same `name`, and the same `since_ms` as the start of the delay, are one addition (Q2).
        """
        store, now_ms, seeds = self.store, since_ms or self.store.wall_ms(), itertools.count()
        new_id: Callable[[], bytes] = (lambda: xxhash.xxh3_64_digest(name, next(seeds))) if name else store.new_id
        jobs = [StoredJob(new_id(), checked_body(body), added_ms=now_ms) for body in bodies]
        self.keys.check_length()
        place = 0
        for part in _parts(jobs, ADD_JOBS, ADD_BYTES):
            await self._add(part, delay_s, new_id(), since_ms, place)
            place += len(part)

    async def add_once(
        self, body: bytes, delay_s: float, key: str, takeover_s: float = TAKEOVER_S, since_ms: int = 0, place: int = 0
    ) -> None:
        """Adds a job unless one was already added with this idempotency key (Q11).

        The producer that creates the key's record adds the job, and the others wait for it. After `takeover_s` one of
        them adds a copy, because that producer may have crashed. The record then decides which copy runs.
        """
        store, record, body = self.store, self.keys.key(key), checked_body(body)
        self.keys.check_length()
        encode_key(record)
        name = store.new_id()
        known = await store.replace(record, None, NEW + name, KEY_S + delay_s)
        while known != NEW + name:
            if known is None:  # The record has expired.
                name = store.new_id()
                known = await store.replace(record, None, NEW + name, KEY_S + delay_s)
            elif not known.startswith(NEW):
                return
            elif (latest := await self._await_change(record, known, takeover_s)) != known:
                known = latest
            elif (other := known.removeprefix(NEW)) in (await self.head()).added:
                known = await store.replace(record, known, ADDED + other, None)
            else:
                name = other[:ID_SIZE] + store.new_id()
                known = await store.replace(record, known, NEW + name, KEY_S + delay_s)
        try:
            await self._add([StoredJob(name, body, key, added_ms=store.wall_ms())], delay_s, name, since_ms, place)
        except InvalidRequest:  # The head key does not contain a queue.
            await store.remove(record, NEW + name)
            raise
        with _after_storing():
            await self._elect(record, known, name)

    async def _await_change(self, key: str, value: bytes, seconds: float) -> bytes | None:
        """Polls a key until it no longer has this value, for up to `seconds`. Returns its last value."""
        until, pause_s = self.store.boottime() + seconds, 0.01
        while True:
            await asyncio.sleep(max(0.0, min(pause_s, until - self.store.boottime())))
            found = (await self.store.get([key]))[key]
            if found != value or self.store.boottime() >= until:
                return found
            pause_s = min(2 * pause_s, 1.0)

    async def _elect(self, record: str, known: bytes | None, job_id: bytes) -> bytes | None:
        """Makes an enqueued copy of a job the one that runs, unless another already is. Returns the key's record."""
        while known is not None and known.startswith(NEW + job_id[:ID_SIZE]):
            known = await self.store.replace(record, known, ADDED + job_id, None)
        return known

    async def _add(
        self, jobs: list[StoredJob], delay_s: float, name: bytes, since_ms: int = 0, first_place: int = 0
    ) -> list[str]:
        """Adds jobs, and returns the keys that it wrote for a delay, which starts at `since_ms` or else now. Jobs that
        are due together are ordered by their places, which count from `first_place`."""
        if delay_s <= 0:
            await self.append(list(map(pack, jobs)), name)
            return []
        # Take the start of the delay from the node that will decide its end, so that clock skew cannot stretch it.
        due_ms = (since_ms or await self.now_ms()) + int(delay_s * 1000)
        marks = await self.mark_retries(jobs, due_ms, delay_s) if jobs[0].tries else []
        prefix, unique = f"{self.keys.later}{due_ms:013d}:", name[-4:].hex()  # The key is never reused (Q10).
        items = {
            f"{prefix}{_sortable(place)}{job.id.hex()}:{unique}": pack(enqueued_at(job, due_ms))
            for place, job in enumerate(jobs, first_place)
        }
        with _after_storing() if len(items) > 1 else contextlib.nullcontext():  # A put may fail for only some keys.
            await self.store.put(items)
        with _after_storing():
            # Read the head only after storing the jobs, because a sweeper clears the due time before it scans (Q8).
            if not 0 < (await self.head()).due_ms <= due_ms:
                await self.change(JobsDue(due_ms))
        return [*items, *marks]

    async def mark_retries(self, jobs: list[StoredJob], due_ms: int = 0, delay_s: float = 0.0) -> list[str]:
        """Records that failed jobs will enter the head record again. Returns the marks' keys, which are unique."""
        keys = [f"{self.keys.retry}{due_ms:013d}:{job.id.hex()}:{self.store.new_id()[:4].hex()}" for job in jobs]
        await self.store.put(dict.fromkeys(keys, b""), delay_s + RETRY_MARK_S)
        return keys

    async def append(self, jobs: list[bytes], name: bytes, sweep: int = 0, swept: SweptKeys | None = None) -> bool:
        """Appends encoded jobs, deduplicated by the id `name`. `sweep` is the id of the sweep that found them under the
        keys `swept`, if any. Returns False, and adds nothing, if that sweep is over."""
        size, command = sum(map(len, jobs)), partial(AddJobs, name, sweep=sweep, fenced=bool(sweep), swept=swept)
        if 2 * len(jobs) <= INLINE_MEMBERS and 2 * size <= INLINE_BYTES and max(map(len, jobs)) <= INLINE_JOB_BYTES:
            return not (await self.change(command(jobs))).refused
        if not self._has_commanded:
            await self.head()  # A command needs read permission and a valid queue, and its refusal would orphan chunks.
        chunks = {self.store.new_id(): part for part in _parts(jobs, CHUNK_JOBS, JOB_CHUNK_BYTES)}
        await self.store.put({self.keys.chunk_key(chunk): encode_chunk(part) for chunk, part in chunks.items()})
        runs = [Segment(len(part), PIECE, chunk) for chunk, part in chunks.items()]
        return not (await self.change(command(runs=runs))).refused

    # --- the transactional outbox (Q12)

    def outbox_entry(self, bodies: Iterable[bytes], delay_s: float, key: str) -> tuple[str, OutboxEntry]:
        """Returns the key and entry that a transaction writes to add jobs. Raises InvalidKey, InvalidValue."""
        self.keys.check_length()
        if key:
            encode_key(self.keys.key(key))
        store, now_ms = self.store, self.store.wall_ms()
        jobs = [StoredJob(store.new_id(), checked_body(body), key, added_ms=now_ms) for body in bodies]
        return f"{self.keys.outbox}{now_ms:013d}:{store.new_id().hex()}", OutboxEntry(jobs, delay_s)

    async def relay(self, key: str, value: bytes, committed_ms: int | None = None) -> None:
        """Moves the jobs of a committed outbox entry into the queue. A delay starts at the commit, so that two
        processes which relay the entry write the same keys."""
        entry, place = outbox_entry_of(value), self.keys.first_place(key)
        committed_ms = committed_ms or (await self.store.created_ms(key) if entry.delay_s else 0)
        if committed_ms is None:
            return
        for part in _parts(entry.jobs, ADD_JOBS, ADD_BYTES):
            if part[0].key:
                await self.add_once(part[0].body, entry.delay_s, part[0].key, since_ms=committed_ms, place=place)
            else:
                await self._add(part, entry.delay_s, part[0].id, committed_ms, place)
            place += len(part)
        await self.store.remove(key, value)  # Unlike a plain delete, this is ordered after the transaction's intent.

    async def relay_committed(self, entries: Mapping[str, OutboxEntry], added_at: float) -> None:
        """Relays the entries of this client's transaction, whose function added the last one at `added_at`. Until
        RELAY_S after that, no other process takes them, so a prompt relay needs no lease."""
        values = {key: entry.encode() for key, entry in entries.items()}
        lease, free_s = self.keys.relay_lease(next(iter(entries))), added_at + RENEW_S - self.store.boottime()
        await self._with_lease(lease, partial(self._relay_all, values, is_first=free_s > 0), free_s=free_s)

    async def _relay_all(self, entries: Mapping[str, bytes], stop: asyncio.Event, *, is_first: bool = False) -> None:
        """Relays a transaction's outbox entries, in order where they have the same delay."""
        by_delay: dict[float, dict[str, bytes]] = {}
        for key, value in entries.items():
            by_delay.setdefault(outbox_entry_of(value).delay_s, {})[key] = value
        await all_of(self._relay_in_order(group, delay_s, is_first, stop) for delay_s, group in by_delay.items())

    async def _relay_in_order(
        self, entries: dict[str, bytes], delay_s: float, is_first: bool, stop: asyncio.Event
    ) -> None:
        """Relays entries with the same delay, except for those that another process has relayed meanwhile."""
        # A commit creates its keys at slightly different times. Every relay finds the time of the last entry.
        committed_ms = await self.store.created_ms(next(reversed(entries))) if delay_s and len(entries) > 1 else None
        for key, value in entries.items():
            is_left = is_first or (await self.store.get([key]))[key] is not None
            if stop.is_set():
                return
            if is_left:
                await self.relay(key, value, committed_ms)
            is_first = False

    async def _with_lease(
        self,
        key: str,
        relay: Callable[[asyncio.Event], Coroutine[Any, Any, None]],
        *,
        free_s: float = 0.0,
        stale: bytes | None = None,
    ) -> None:
        """Runs a relay unless another process has the lease, and for as long as it keeps it. The head record remembers
        too few additions to deduplicate two relays on a busy queue.

        Args:
            relay: gets an event that is set if this call is cancelled, after which it must start no other entry.
            free_s: how long the relay may run before it needs the lease.
            stale: the last renewal of a relay that is presumed dead.
        """
        held, guard = stale, RelayGuard()

        async def renew() -> bool:
            nonlocal held
            heartbeat = self.store.new_id()
            while guard.has_written(found := await self.store.replace(key, held, heartbeat, RELAY_S)):
                held = found
            held = heartbeat if found == heartbeat else None
            guard.renewed()
            return held is not None

        async def keep() -> None:
            for pause_s in itertools.chain([free_s] if free_s > 0 else [], itertools.repeat(RENEW_S)):
                await asyncio.sleep(pause_s)
                if not await renew():
                    return

        async def run() -> None:
            await first_of(relay(stop), keep())

        if free_s <= 0 and not await renew():
            return
        guard, stop = self.guard(key), asyncio.Event()
        try:
            await stopping_gracefully(run(), stop.set, RELAY_END_S)
        finally:
            guard.release()
        if held is not None:
            await self.store.remove(key, held)

    async def relay_abandoned(self) -> None:
        """Relays the outbox entries whose clients have crashed after the commit."""
        outbox, seen, self._outbox_seen = self.keys.outbox, self._outbox_seen, {}

        def is_overdue(what: str | bytes) -> bool:  # The clock that wrote it may have been ahead.
            self._outbox_seen[what] = since = seen.get(what, self.store.boottime())
            return self.store.boottime() - since >= RELAY_S

        async def relay(transaction: str, stop: asyncio.Event) -> None:
            entries: dict[str, bytes] = {}
            async for page in self.pages(transaction, f"{transaction}~", SWEEP_JOBS):
                entries.update(page)
            await self._relay_all(entries, stop)

        async for found in self.pages(outbox, f"{outbox}~", SWEEP_JOBS):
            # An entry is created by the commit, which may be long after the time in its key.
            old = set(await self.store.older(found[0][0], found[-1][0] + "\0", await self.now_ms() - 1000 * RELAY_S))
            for lease, keys in itertools.groupby((key for key, _ in found), self.keys.relay_lease):
                if any(key in old or is_overdue(key) for key in keys):
                    heartbeat = (await self.store.get([lease]))[lease]
                    if heartbeat is None or is_overdue(heartbeat):
                        transaction = outbox + lease.removeprefix(self.keys.relay)
                        await self._with_lease(lease, partial(relay, transaction), stale=heartbeat)

    async def pages(self, start: str, end: str, limit: int) -> AsyncIterator[list[tuple[str, bytes]]]:
        """Yields the keys and values of a range, up to `limit` at a time."""
        while start < end and (found := await self.store.scan(start, end, limit)):
            yield found
            start = found[-1][0] + "\0"

    # --- workers

    async def take(
        self,
        worker: str,
        number: int,
        ends: Collection[JobClaim] = (),
        *,
        waits: bool = False,
        shared: bool = False,
        skips: int = 0,
    ) -> tuple[LoadedJob | None, QueueAnswer]:
        """Takes the next job under this sequence number, and completes the jobs in `ends` in the same write.

        Returns the job, or None if none is waiting, and the last command's reply, with `lost` taken from the first.
        """
        lost: list[int] | None = None
        while True:
            answer = await self.change(NextJobs(worker, [number], list(ends), waits=waits, shared=shared, skips=skips))
            answer.lost = lost = answer.lost if lost is None else lost
            ends = ()
            if answer.sweep:
                self.store.later(self.sweep(answer.now_ms, answer.sweep))
            if answer.open:
                await self._open(answer.open)
            elif not answer.taken:
                return None, answer
            elif (job := await self._load(answer.taken[0])) is not None:
                return job, answer

    async def _remove_job(self, worker: str, claim: JobClaim) -> bool:
        """Removes a running job without counting it as done. Returns whether it was still assigned to the worker."""
        return not (await self.change(NextJobs(worker, aside=[claim]))).lost

    async def load_job(self, taken: InFlightJob) -> LoadedJob | None:
        """Loads the content of a taken job. Returns None if its chunk is missing."""
        if (found := await self._packed(taken)) is None:
            return None
        job, attempts = job_of(found), taken.tries
        if taken.crashes:
            crashes = [self.keys.spared(taken.run, crash + 1) for crash in range(min(attempts, SPARED_CRASHES))]
            attempts -= sum(mark is not None for mark in (await self.store.get(crashes)).values())
        return LoadedJob(taken.worker, taken.claim, job, job.tries + attempts, taken.crashes)

    async def mark_done(self, job: StoredJob) -> None:
        """Marks a job as done under its idempotency key, so that a duplicate of the job is skipped."""
        record, name = self.keys.key(job.key), job.id[:ID_SIZE]
        known = (await self.store.get([record]))[record]
        if known is not None and (known == ADDED or known.startswith((NEW + name, ADDED + name))):
            await self.store.replace(record, known, DONE + name, None)

    async def is_committed(self, job: StoredJob) -> bool:
        """Returns whether a transaction has completed this job (Q19)."""
        return (await self.store.get([mark := self.keys.done(job)]))[mark] is not None

    async def end_committed(self, job: LoadedJob) -> bool:
        """Acknowledges a job that a transaction has completed. Returns whether it was still assigned to the worker."""
        if (await self.change(NextJobs(job.worker, ends=[job.claim]))).lost:
            await self.store.delete([self.keys.dead_job(job.stored)])  # Its last attempt may have just timed out.
            return False
        if job.stored.key:
            await self.mark_done(job.stored)
        await self.store.replace(self.keys.done(job.stored), DONE, b"", KEY_S)  # It is no longer needed for as long.
        return True

    async def fail(self, job: LoadedJob, error: str, delay_s: float) -> bool:
        """Schedules a failed job's retry, or dead-letters it after its last attempt. Returns whether it was still
        assigned to the worker. The next attempt is stored before this one is removed (Q3)."""
        if await self.is_committed(job.stored):
            return await self.end_committed(job)
        requeued = msgspec.structs.replace(job.stored, tries=job.tries + 1)
        if requeued.tries < self._attempts and delay_s <= 0:
            return not (await self.change(NextJobs(job.worker, failed=[job.claim]))).lost
        if not (before := await self.head()).is_assigned(job.worker, job.claim):
            return False  # Another worker has it now, or its queue was deleted.
        if requeued.tries >= self._attempts:
            written = [self.keys.dead_job(requeued)]
            await self._dead_letter(written[0], requeued, error)
        else:
            written = await self._add([requeued], delay_s, self.store.new_id())
        if await self._remove_job(job.worker, job.claim):
            return True
        # A deletion of the queue, or a transaction that has just completed the job, may have missed these keys.
        if (await self.head()).was_deleted_since(before) or await self.is_committed(job.stored):
            await self.store.delete(written)
        return False

    async def _dead_letter(self, key: str, job: StoredJob, error: str) -> None:
        error = error.encode(errors="replace")[:ERROR_BYTES].decode(errors="ignore")
        await self.store.put({key: msgspec.msgpack.encode([pack(job), error, self.store.wall_ms()])})

    async def _report_missing(self, run: Segment) -> None:
        """Dead-letters a reference to jobs whose chunk is missing, so that they can be retried once it is restored."""
        jobs = "1 job" if run.count == 1 else f"{run.count} jobs"
        error = f"the queue is corrupt: the chunk {self.keys.chunk_key(run.id)} with {jobs} is missing"
        _log.error("%s", error)
        job = StoredJob(run.id + run.start.to_bytes(4) + run.level.to_bytes(1), b"")
        await self._dead_letter(f"{self.keys.dead}{job.id.hex()}{MISSING}", job, error)

    async def _load(self, taken: InFlightJob) -> LoadedJob | None:
        """Loads a taken job. Returns None if it should not run: it is done, a duplicate, or out of attempts."""
        job = await self.load_job(taken)
        if job is None:
            # If this worker stalled and lost the job, another one may have completed it and deleted the chunk.
            if (await self.head()).is_assigned(taken.worker, taken.claim):
                await self._report_missing(taken.run)
                # This skips the follow-up work, which would delete the chunk if it has just been restored.
                await self.store.change(self.keys.head, NextJobs(taken.worker, aside=[taken.claim]))
            return None
        if job.stored.key and await self._is_duplicate(job.stored):
            await self._remove_job(taken.worker, taken.claim)
            return None
        if (job.crashes or job.tries) and await self.is_committed(job.stored):
            await self.end_committed(job)
            return None
        if job.tries >= self._attempts:
            await self.fail(replace(job, tries=job.tries - 1), "its workers died", 0)
            return None
        return job

    async def _is_duplicate(self, job: StoredJob) -> bool:
        """Returns whether a job with an idempotency key is done, or another copy of it was chosen to run (Q11)."""
        record, name = self.keys.key(job.key), job.id[:ID_SIZE]
        known = await self._elect(record, (await self.store.get([record]))[record], job.id) or b""
        return known in (DONE, DONE + name) or (known.startswith(ADDED + name) and known != ADDED + job.id)

    async def _packed(self, taken: InFlightJob) -> bytes | None:
        """Returns the encoded job, or None if its chunk no longer exists."""
        if taken.run.level == MEMBERS:
            return taken.run.members[0]
        members = await self._members(taken.run.id)
        return None if members is None else members[taken.run.start]

    async def _members(self, chunk: bytes) -> list[bytes] | None:
        """Returns a chunk's jobs, cached so that the process reads each chunk only once."""
        read = self._chunks.get(chunk)
        if read is None or (read.done() and (read.cancelled() or read.exception() or read.result() is None)):
            read = self._chunks[chunk] = asyncio.ensure_future(self._read(chunk))
            read.add_done_callback(lambda done: done.cancelled() or done.exception())  # Its readers may be gone.
            while len(self._chunks) > KNOWN_CHUNKS:
                self._chunks.popitem(last=False)
        if not read.done():
            await asyncio.wait([read])  # From Python 3.14, `shield` logs an error that a cancelled reader has missed.
        return read.result()

    async def _read(self, chunk: bytes) -> list[bytes] | None:
        value = await self.store.get_chunk(self.keys.chunk_key(chunk))
        return None if value is None else members_of(value)

    # --- leases

    async def renew(self, worker: str, place: str, lease_s: float) -> None:
        """Renews a worker's lease (Q7). `place` shows operators where the worker runs."""
        await self.store.put({self.keys.worker(worker): new_lease(place, lease_s, self.store.new_id())}, lease_s)

    async def free_dead(self, head: QueueHead) -> list[str]:
        """Requeues the jobs of workers whose leases have expired, and returns those workers' ids."""
        workers = dict.fromkeys([*(taken.worker for taken in head.taken), *head.waiting])
        sent_at = self.store.boottime()  # This process may stall while the reply is on its way.
        leases = await self.store.get([self.keys.worker(worker) for worker in workers]) if workers else {}
        dead, known, now = [], self._heartbeats, self.store.boottime()
        self._heartbeats = {}
        for worker in workers:
            value = leases[self.keys.worker(worker)]
            lease = None if value is None else lease_of(value)
            if lease is not None:
                heartbeat, since = known.get(worker, (-1, 0.0))
                self._heartbeats[worker] = heartbeat, since = (
                    (heartbeat, since) if heartbeat == lease.beat else (lease.beat, now)
                )
            if lease is None or sent_at >= since + lease.lease_s:
                dead.append(worker)
        if dead:
            await self._spare([taken for taken in head.taken if taken.worker in dead])
            await self.change(WorkersLeft(dead))
        return dead

    async def _spare(self, jobs: list[InFlightJob]) -> None:
        """Excuses the crash for jobs that shared their process, since any of them may have caused it (Q13)."""
        counts = Counter(job.worker for job in jobs)
        shared = [job for job in jobs if (job.shared or counts[job.worker] > 1) and job.crashes < SPARED_CRASHES]
        if shared:
            await self.store.put({self.keys.spared(job.run, job.crashes + 1): b"" for job in shared}, REDELIVERY_S)

    async def leave(self, worker: str) -> None:
        """Requeues all jobs of a worker that is shutting down, and deletes its lease."""
        await self.change(WorkersLeft([worker], died=False))
        await self.store.delete([self.keys.worker(worker), self.keys.wake_key(worker)])

    async def now_ms(self) -> int:
        """Returns the current time on the clock that decides when delayed jobs are due."""
        return (await self.change(JobsDue(0))).now_ms

    async def head(self) -> QueueHead:
        """Reads the head record. Raises InvalidRequest if its key contains something else."""
        return head_of((await self.store.get([self.keys.head]))[self.keys.head])

    # --- commands and their follow-up work

    async def change(self, command: QueueCommand) -> QueueAnswer:
        """Applies a command to the head record, and schedules the follow-up work that its reply asks for."""
        answer = await self.store.change(self.keys.head, command)
        self._has_commanded = True
        if isinstance(command, NextJobs) and (answer.taken or not command.waits):
            self.not_idle(command.worker)
        if answer.wake:
            self.store.later(self.wake(answer.wake))
        if answer.gone and not isinstance(command, IndexRead | ChunkStored):
            self.store.later(self.store.delete([self.keys.chunk_key(chunk) for chunk in answer.gone]))
        if answer.move:
            self.store.later(self._move(answer))
        return answer

    async def wake(self, workers: list[str]) -> None:
        await self.store.put({self.keys.wake_key(worker): self.store.new_id() for worker in workers}, WAKE_UP_S)

    async def _move(self, answer: QueueAnswer) -> None:
        """Spills inline jobs or segments from the head record to a chunk."""
        chunks, new = packed(answer.move, self.store.new_id)
        await self.store.put({self.keys.chunk_key(chunk): value for chunk, value in chunks.items()})
        done = await self.change(ChunkStored(answer.moves, [run.named() for run in answer.move], new))
        if done.gone:  # Workers have taken all of these jobs in the meantime.
            await self.store.delete([self.keys.chunk_key(chunk) for chunk in chunks])

    async def _open(self, index: bytes) -> None:
        """Expands an index chunk into the head record."""
        key = self.keys.chunk_key(index)
        value = (await self.store.get([key]))[key]
        if value is None:
            head = await self.head()
            if head.runs and head.runs[0].id == index:
                await self._report_missing(head.runs[0])
                await self.change(IndexRead(index, []))
            return
        if (await self.change(IndexRead(index, decode_index(value)))).gone:
            self.store.later(self.store.put({key: value}, INDEX_STAYS_S))

    async def sweep(
        self, now_ms: int, name: int = 0, first: Callable[[QueueHead], Awaitable[object]] | None = None
    ) -> None:
        """Sweeps for delayed jobs and enqueues those that are due. `name` is the sweep's id, if the head record
        assigned it. The sweep stops if another client has taken it over, or if the queue was deleted.

        Args:
            first: other work that needs the sweep's lease. It gets the head record.
        """
        later = self.keys.later

        async def sweep() -> None:
            head = await self.head()
            if head.swept is not None:
                await self._delete_swept(head.swept)
            if first is not None:
                await first(head)
            while found := await self.store.scan(later, f"{later}{now_ms + 1:013d}", SWEEP_JOBS):
                if not await self.enqueue_stored(dict(found), head, name):
                    return
                if self.is_closing():
                    break
            await self.change(JobsDue(await self.next_due_ms(), name))

        async def keep() -> None:
            while True:
                await asyncio.sleep(RENEW_S)
                await self.change(AddJobs(self.store.new_id(), sweep=name, fenced=True))

        await first_of(sweep(), keep())

    async def enqueue_stored(self, jobs: dict[str, bytes], head: QueueHead, sweep: int) -> bool:
        """Moves encoded jobs from their keys into the queue, exactly once even if the caller stops halfway (Q20).
        Returns False, and moves nothing, if the caller's sweep is over."""
        # The id is the same in another sweep, because an older node does not record the keys.
        addition = xxhash.xxh3_64_digest(" ".join(jobs).encode() + head.loaded)
        swept = SweptKeys(min(jobs), max(jobs), list(map(_hash_of, jobs))) if sweep else None
        if not await self.append(list(jobs.values()), addition, sweep, swept):
            return False
        await self.store.delete(list(jobs))
        return True

    async def _delete_swept(self, swept: SweptKeys) -> None:
        """Deletes the keys of a batch that an interrupted sweep has already enqueued."""
        hashes = set(swept.hashes)
        async for found in self.pages(swept.first, swept.last + "\0", SWEEP_JOBS):
            if keys := [key for key, _ in found if _hash_of(key) in hashes]:
                await self.store.delete(keys)

    async def schedule_sweep(self) -> None:
        """Sets the due time in the head record, for a producer that crashed after storing a delayed job."""
        if (due_ms := await self.next_due_ms()) and not 0 < (await self.head()).due_ms <= due_ms:
            await self.change(JobsDue(due_ms))

    async def next_due_ms(self) -> int:
        """Returns when the first delayed job is due, or 0 if there is none."""
        key = await self.store.first_key(self.keys.later, f"{self.keys.later}~")
        return 0 if key is None else time_of(key, self.keys.later)


@contextlib.contextmanager
def _after_storing() -> Iterator[None]:
    """Replaces the errors which claim that nothing was written."""
    try:
        yield
    except Unavailable as error:
        raise OutcomeUnknown(f"the job may have been added, but a later step failed: {error.message}") from error


def _hash_of(key: str) -> int:
    return xxhash.xxh3_64_intdigest(key.encode())


def _sortable(place: int) -> str:
    """Formats a delayed job's place for its key. Small places have the form that older clients write."""
    return f"{place:03x}" if place < 1 << 12 else f"g{place:010x}"


def time_of(key: str, prefix: str) -> int:
    """Returns the time that follows `prefix` in a key."""
    return int(key.removeprefix(prefix)[:13])


def enqueued_at(job: StoredJob, ms: int) -> StoredJob:
    """Returns the job with a new time of enqueuing, which always increases (Q10)."""
    return msgspec.structs.replace(job, added_ms=max(ms, job.added_ms + 1))


def checked_body(body: object) -> bytes:
    """Validates a job's body and returns it as bytes. Raises InvalidValue."""
    if not isinstance(body, bytes | bytearray | memoryview):
        raise InvalidValue(
            f"job body must be bytes; got {type(body).__name__}: encode it, for example with json.dumps(job).encode()"
        )
    if len(body) > BODY_BYTES_MAX:
        raise InvalidValue(
            f"job body must be at most {BODY_BYTES_MAX} bytes; got {len(body)}: store it with put_large, and "
            "add a job with its key"
        )
    return bytes(body)


def _parts(jobs: list[Any], most: int, most_bytes: int) -> Iterator[list[Any]]:
    """Splits jobs, encoded or not, into batches within both limits. An oversized job gets a batch of its own."""
    part: list[Any] = []
    size = 0
    for job in jobs:
        length = len(job.body if isinstance(job, StoredJob) else job)
        if part and (len(part) >= most or size + length > most_bytes):
            yield part
            part, size = [], 0
        part.append(job)
        size += length
    if part:
        yield part
