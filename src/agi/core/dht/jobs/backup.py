"""Dumps a job queue that is in use, and merges a dump into one (Q17).

Jobs move between the head record and other keys while they are read, so one pass can miss them. A dump therefore reads
the queue in rounds. The first round yields the keys as they are, and later rounds add the jobs that it has missed.

A round misses a job only if the job enters the head record during it. To be missed by two consecutive rounds, it must
enter twice, so it was retried during them, and that leaves a mark. The dump is complete once it has each job that was
marked in every such pair of rounds.
"""

from __future__ import annotations

import contextlib
import re
from collections import deque
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Protocol, TypeAlias

import msgspec
import xxhash

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.jobs.records import JOB_ID_BYTES, job_id_of, record_of
from agi.core.dht.parts import Parts, Rename
from agi.core.dht.protocol.formats.chunked_list import MEMBERS, PIECE, Segment, decode_index, members_of
from agi.core.dht.protocol.registers import queue_groups
from agi.core.dht.protocol.registers.queues import (
    ADDED,
    QueueHead,
    RequeuedJob,
    StoredJob,
    head_of,
    job_of,
    pack,
    place_of,
)
from agi.core.dht.queues.additions import RETRY_MARK_S
from agi.core.dht.queues.keys import KEYS, QueueKeys, time_of
from agi.core.dht.queues.operations import dead_record_of
from agi.core.dht.queues.outbox import outbox_entry_of
from agi.core.dht.types import Entry

ROUNDS = 16
"""The most rounds. After them, the dump reports that it is incomplete."""
AT_ONCE = 16
"""How many chunks are read at a time, and about how many keys are yielded together."""

DeadLetters: TypeAlias = dict[str, tuple[bytes, str, int]]
"""The entry id, error and `added_ms` of dead-lettered submitted jobs, by the keys of their records."""
_CHUNK = re.compile(rf"{KEYS}[^:]+:(?:~[a-z]+:)?piece:[0-9a-f]{{16}}")
_encode = msgspec.msgpack.Encoder().encode


class EntryStore(Protocol):
    """The reads that a dump needs. They see every acknowledged write."""

    def boottime(self) -> float: ...

    async def get_entries(self, keys: Collection[str]) -> dict[str, Entry | None]: ...

    def iterate_entries(self, prefix: str) -> AsyncIterator[Entry]: ...


def queue_of(key: str, value: bytes, within: str = "") -> QueueKeys | None:
    """Returns the queue of a head record, a delayed job or an outbox entry, if all its keys start with `within`."""
    keys = QueueKeys.of(key)[0] if key.startswith(KEYS) else None
    if keys is None or not keys.prefix.startswith(within):
        return None
    if key != keys.head:
        return keys if key.startswith((keys.later, keys.outbox)) else None
    try:
        head_of(value)
    except InvalidRequest:
        return None
    return keys


class ConcurrentLoad(Exception):
    """Signals that another load has merged jobs into the queue, so this load must work out again which of its jobs are
    new."""


@dataclass(frozen=True, slots=True)
class NewJobs:
    """The jobs that a load must add to a queue. `head` is the dumped head record without the jobs that the queue
    already had, and `loaded` is the id of the queue's last load at that time."""

    head: bytes
    loaded: bytes

    def merged_into(self, value: bytes | None, name: bytes) -> bytes:
        """Adds the jobs to the queue's head record, as `merged` does. Raises ConcurrentLoad."""
        if head_of(value).loaded not in (self.loaded, name):
            raise ConcurrentLoad
        return merged(value, self.head, name)


def is_missing_from_dump(entry: Entry, dumped: Collection[bytes], within: str) -> bool:
    """Returns whether an entry is the record of a waiting or running job that is missing from the dumped queue. Once
    restored, such a record would wait forever. This happens if the job was submitted or finished during the dump.

    Args:
        dumped: the ids of the jobs in the lanes that the dump has read, which precede the records.
        within: the prefix of the dump.
    """
    keys = QueueKeys.of(entry.key)[0] if entry.key.startswith(KEYS) and ":~state:" in entry.key else None
    if keys is None or not keys.extras.startswith(within) or not entry.key.startswith(keys.record("")):
        return False
    try:
        record = record_of(entry.value)
        return record.is_pending and record.entry not in dumped
    except InvalidRequest:  # Foreign data.
        return False


class DumpedGates:
    """The gates that a dump has read. A job's gate precedes its lane and its record."""

    def __init__(self) -> None:
        self._entries: set[bytes] = set()

    def note(self, entry: Entry) -> None:
        keys = QueueKeys.of(entry.key)[0] if entry.key.startswith(KEYS) else None
        if keys is not None and (job := keys.entry_of_gate(entry.key)) is not None:
            self._entries.add(job)

    def starts_over(self, entry: Entry, dumped: Collection[bytes]) -> bool:
        """Returns whether an entry is the record of a job that must hold and check its dependencies again in the copy.

        That is every unfinished job whose gate or queue entry the dump has. Even if it is in a lane, the dump has read
        its dependencies at another time, when they may have been unfinished or already released.
        """
        keys = QueueKeys.of(entry.key)[0] if entry.key.startswith(KEYS) and ":~state:" in entry.key else None
        if keys is None or not entry.key.startswith(keys.record("")):
            return False
        try:
            record = record_of(entry.value)
        except InvalidRequest:  # Foreign data.
            return False
        if not record.is_pending or not record.stage:
            return False
        return record.entry in dumped or record.entry in self._entries


async def started_over(store: EntryStore, entry: Entry) -> list[Entry]:
    """Returns what a dump writes for a record that `starts_over`, or nothing if its job has ended meanwhile."""
    record = record_of(entry.value)
    latest = (await store.get_entries([entry.key]))[entry.key]  # The scan may have read it before the lanes.
    now = None if latest is None else record_of(latest.value)
    if now is not None and now.entry == record.entry and now.is_gated:
        return [replace(entry, value=record.gated_again(record.entry).encode())]
    return await with_own_gate(store, entry)


async def with_own_gate(store: EntryStore, entry: Entry) -> list[Entry]:
    """Like `behind_gate`, with the job's stored gate. Returns nothing if that is gone."""
    keys = QueueKeys.of(entry.key)[0]
    assert keys is not None
    key = keys.gate(record_of(entry.value).entry)
    gate = (await store.get_entries([key]))[key]
    return [] if gate is None else behind_gate(entry, gate)


def behind_gate(entry: Entry, gate: Entry) -> list[Entry]:
    """Returns a gate and a job's record, with which the job starts over in the copy."""
    keys = QueueKeys.of(entry.key)[0]
    assert keys is not None
    record = record_of(entry.value)
    # The lane may have the old entry, which becomes void (J2), or remember it and ignore its addition. Every dump
    # chooses the same new one, so loading both adds one gate.
    job = record.entry[:JOB_ID_BYTES] + xxhash.xxh32_digest(record.entry)
    return [replace(gate, key=keys.gate(job)), replace(entry, value=record.gated_again(job).encode())]


def matching_dead_letter(entry: Entry, dead: DeadLetters, dumped: Collection[bytes]) -> Entry:
    """Marks a job's record as failed if the dump has only its dead letter. The job failed or was retried between the
    two reads, and would otherwise wait forever in the copy."""
    if entry.key in dead:
        job, error, added_ms = dead[entry.key]
        with contextlib.suppress(InvalidRequest):  # Foreign data.
            record = record_of(entry.value)
            if record.is_pending and (record.entry == job or record.entry not in dumped):
                return replace(entry, value=record.retried(job).failed(error, added_ms=added_ms).encode())
    return entry


def result_key_of(record: Entry) -> str | None:
    """Returns the key of a job's result, if that is too large for the job's record."""
    with contextlib.suppress(InvalidRequest):  # Foreign data.
        keys = QueueKeys.of(record.key)[0]
        result = record_of(record.value).result
        if keys is not None and result is not None and result.key_suffix:
            return keys.results + result.key_suffix
    return None


def is_transient(key: str) -> bool:
    """Returns whether a key holds a queue's line of tickets, or an advisory lease. It must not be copied, because it
    would replace that of the target queue's own workers."""
    keys = QueueKeys.of(key)[0] if key.startswith(KEYS) and ":~" in key else None
    return keys is not None and (key in (keys.tickets, keys.poller) or key.startswith(keys.advisory))


class QueueDump:
    """Reads all unfinished jobs of a queue, without writing to it. It keeps the id of each job in memory.

    The queue's idempotency keys must be read first, so that the dump has the job of each key that it has.
    """

    def __init__(self, store: EntryStore, keys: QueueKeys) -> None:
        self._store = store
        self._keys = keys
        self.job_ids: set[bytes] = set()
        self.dead_letters: DeadLetters = {}
        self._chunks: set[bytes] = set()
        """The chunks that have been read."""
        self._missing: set[bytes] = set()
        self._indexes: dict[bytes, list[Segment]] = {}
        self._dumped: set[str] = set()
        """The keys of the delayed jobs, dead-lettered jobs and outbox entries in the dump."""

    @staticmethod
    def covers(keys: QueueKeys, key: str) -> bool:
        """Returns whether a scan must leave this key to the dump, which yields it if the copy needs it."""
        moving = (
            keys.later,
            keys.dead,
            keys.outbox,
            keys.relay,
            keys.failed,
            keys.chunk_key(b""),
            keys.worker(""),
            keys.wake_key(""),
        )
        return key == keys.head or key.startswith(moving)

    async def entries(self) -> AsyncIterator[list[tuple[Entry, str]]]:
        """Yields batches of keys, each with a description of what it lacks. The head record comes last."""
        stored, first = await self._head()
        batch: list[tuple[Entry, str]] = []
        async for entry in self._first_round(first):
            batch.append((entry, ""))
            if len(batch) >= AT_ONCE:
                yield batch
                batch = []
        before = first
        lacks = ""
        marks = deque([await self._marks()], maxlen=3)
        elusive: set[bytes] | None = None  # The jobs that every round may have missed, once that is known.
        for _ in range(1, ROUNDS):
            latest, head = await self._head()
            stored = stored or latest
            if head.added == before.added:  # Nothing has entered the head record, so the last round missed nothing.
                break
            # A slow reader of the dump must not prolong the round, so nothing is yielded during it.
            batch += [(entry, "") async for entry in self._later_round(head)]
            before = head
            marks.append(await self._marks())
            (since, old) = marks[0]
            (_, new) = marks[-1]
            if len(marks) == marks.maxlen and self._store.boottime() - since < RETRY_MARK_S / 2:  # None has expired.
                retried = {job for _, job in new - old if job not in self.job_ids}
                elusive = retried if elusive is None else elusive & retried
                if not elusive:
                    break
        else:
            lacks = f"jobs may be missing, because they kept moving during {ROUNDS} reads of the queue: dump it again"
        if stored is not None:
            entry, missing = await self._final_head(stored, first)
            batch.append((entry, missing or lacks))
        yield batch

    async def jobs(self) -> AsyncIterator[tuple[StoredJob, float]]:
        """Yields the jobs of one round, each with its delay. It may miss a job that moves meanwhile."""
        keys = self._keys
        async for entry in self._outside():
            with contextlib.suppress(*UNREADABLE):  # Foreign data.
                if entry.key.startswith(keys.outbox):
                    outbox = outbox_entry_of(entry.value)
                    for job in outbox.jobs:
                        yield job, outbox.delay_s
                elif entry.key.startswith(keys.later):
                    yield job_of(entry.value), max(0, time_of(entry.key, keys.later) - entry.created_ms) / 1000
                else:
                    yield job_of(dead_record_of(entry.value)[0]), 0.0
        async for _, jobs in self._read((await self._head())[1].segments):
            for packed in jobs:
                yield job_of(packed), 0.0

    async def new_jobs(self, dumped: bytes) -> NewJobs:
        """Returns the jobs of a dumped head record, inline or in chunks, that the live queue does not have."""
        _, own = await self._head()
        async for _, jobs in self._read(own.segments):
            self.job_ids.update(job_of(job).id for job in jobs)
        if not self.job_ids:
            return NewJobs(dumped, own.loaded)
        head = head_of(dumped)
        _remove_workers(head)
        for waiting in head.lists.values():
            waiting.again = [
                RequeuedJob(run, each.tries) for each in waiting.again for run in await self._absent_segments(each.run)
            ]
            waiting.runs = [run for each in waiting.runs for run in await self._absent_segments(each)]
        return NewJobs(pack(head), own.loaded)

    async def missing_chunks(self, dumped: bytes) -> int:
        """Returns how many of the chunks that a dumped head record references are not stored."""
        async for _ in self._read(head_of(dumped).segments):
            pass
        return len(self._missing)

    async def _absent_segments(self, run: Segment) -> list[Segment]:
        """Returns the parts of a dumped segment whose jobs are not among those read from the live queue."""
        if run.level == MEMBERS:
            jobs = [job for job in run.members if job_of(job).id not in self.job_ids]
            return [Segment(len(jobs), MEMBERS, run.id, run.start, jobs)] if jobs else []
        key = self._keys.chunk_key(run.id)
        if (chunk := (await self._store.get_entries([key]))[key]) is None:
            return [run]
        if run.level > PIECE:
            below = decode_index(chunk.value)
            kept = [part for each in below for part in await self._absent_segments(each)]
            return [run] if kept == below else kept
        jobs = members_of(chunk.value)
        stretches = groupby(range(run.start, run.start + run.count), lambda at: job_of(jobs[at]).id in self.job_ids)
        absent = [list(places) for is_present, places in stretches if not is_present]
        return [Segment(len(places), PIECE, run.id, places[0]) for places in absent]

    async def _marks(self) -> tuple[float, set[tuple[str, bytes]]]:
        """Returns the time, and the key and job id of each retry mark."""
        began = self._store.boottime()
        found = set()
        async for entry in self._store.iterate_entries(self._keys.retry):
            with contextlib.suppress(IndexError, ValueError):  # Foreign data.
                found.add((entry.key, self._keys.job_of_retry(entry.key)))
        return began, found

    async def _head(self) -> tuple[Entry | None, QueueHead]:
        entry = (await self._store.get_entries([self._keys.head]))[self._keys.head]
        try:
            return entry, head_of(None if entry is None else entry.value)
        except InvalidRequest:  # Foreign data, which the scan has yielded.
            return None, QueueHead()

    async def _first_round(self, head: QueueHead) -> AsyncIterator[Entry]:
        async for chunk, jobs in self._read(head.segments):
            self.job_ids.update(job_of(job).id for job in jobs)
            if chunk is not None:
                yield replace(chunk, expires_ms=None)  # An index chunk gets a TTL once it is expanded.
        async for entry in self._outside():
            yield entry

    async def _later_round(self, head: QueueHead) -> AsyncIterator[Entry]:
        """Yields the jobs that are new to the dump. Those in the head record become delayed jobs that are due."""
        async for _, jobs in self._read(head.segments):
            for packed in jobs:
                job = job_of(packed)
                if job.id not in self.job_ids:
                    self.job_ids.add(job.id)
                    key = f"{self._keys.later}{1:013d}:{len(self.job_ids):012x}{job.id.hex()}"
                    self._dumped.add(key)
                    yield Entry(key, packed, 0, None, job.added_ms, job.added_ms)
        async for entry in self._outside():
            yield entry

    async def _read(self, runs: list[Segment]) -> AsyncIterator[tuple[Entry | None, list[bytes]]]:
        """Yields each chunk that has not been read yet, with the jobs that these segments reference in it."""
        while runs:
            wanted: dict[bytes, list[Segment]] = {}
            for run in runs:
                if run.level == MEMBERS:
                    yield None, run.members
                elif run.id not in self._chunks:
                    wanted.setdefault(run.id, []).append(run)
            runs = []
            ids = list(wanted)
            self._chunks.update(ids)
            for start in range(0, len(ids), AT_ONCE):
                names = {self._keys.chunk_key(chunk): chunk for chunk in ids[start : start + AT_ONCE]}
                found = await self._store.get_entries(list(names))
                for key, chunk in names.items():
                    if (entry := found[key]) is None:
                        self._missing.add(chunk)
                    elif wanted[chunk][0].level == PIECE:
                        jobs = members_of(entry.value)
                        yield entry, [job for run in wanted[chunk] for job in jobs[run.start : run.start + run.count]]
                    else:
                        self._indexes[chunk] = decode_index(entry.value)
                        runs += self._indexes[chunk]
                        yield entry, []

    async def _outside(self) -> AsyncIterator[Entry]:
        """Yields the keys outside the head record that have a job which is new to the dump."""
        for prefix in (self._keys.outbox, self._keys.later, self._keys.dead):
            async for entry in self._store.iterate_entries(prefix):
                ids = self._ids(prefix, entry.value)
                if entry.key not in self._dumped and not (ids and self.job_ids.issuperset(ids)):
                    self.job_ids.update(ids)
                    self._dumped.add(entry.key)
                    if ids and prefix == self._keys.dead and self._keys.priority:
                        packed, error, _ = dead_record_of(entry.value)
                        self.dead_letters[self._keys.record(job_id_of(ids[0]))] = ids[0], error, job_of(packed).added_ms
                    yield entry

    def _ids(self, prefix: str, value: bytes) -> list[bytes]:
        try:
            if prefix == self._keys.outbox:
                return [job.id for job in outbox_entry_of(value).jobs]
            return [job_of(dead_record_of(value)[0] if prefix == self._keys.dead else value).id]
        except UNREADABLE:  # Foreign data, which is dumped as it is.
            return []

    async def _final_head(self, stored: Entry, head: QueueHead) -> tuple[Entry, str]:
        """Returns the first round's head record without its workers, and without chunks that were deleted since."""
        lost: set[bytes] = set()
        if self._missing:  # A chunk is deleted only after the queue has stopped referencing it.
            lost = self._missing & self._reachable((await self._head())[1].segments)
            self._missing -= lost
        _remove_workers(head)
        for waiting in head.lists.values():
            waiting.runs = self._pruned(waiting.runs)
            waiting.again = [requeued for requeued in waiting.again if self._pruned([requeued.run])]
        queue_groups.close_idle_lists(head)
        if any(key.startswith(self._keys.later) for key in self._dumped):
            head.due_ms = 1  # The copy starts with a sweep, which finds the real time.
        lacks = f"{len(lost)} of its chunks are missing, such as {self._keys.chunk_key(min(lost))!r}" if lost else ""
        return replace(stored, value=pack(head)), lacks

    def _reachable(self, runs: list[Segment]) -> set[bytes]:
        chunks = {run.id for run in runs if run.level != MEMBERS}
        return chunks.union(*(self._reachable(self._indexes.get(chunk, [])) for chunk in chunks))

    def _pruned(self, runs: list[Segment]) -> list[Segment]:
        """Removes the segments of deleted chunks, expanding the index chunks that reference any."""
        kept: list[Segment] = []
        for run in runs:
            if run.level == MEMBERS or self._missing.isdisjoint(self._reachable([run])):
                kept.append(run)
            else:
                kept += self._pruned(self._indexes.get(run.id, []))
        return kept


def _remove_workers(head: QueueHead) -> None:
    """Requeues the running jobs without counting an attempt, since their workers do not serve the copy."""
    head.requeue(head.taken)
    head.swept_keys = None
    head.due_ms = 1 if head.sweeping_until_ms else head.due_ms
    head.taken = []
    head.waiting = []
    head.woken = []
    head.sweeping_until_ms = 0
    head.moves = b""
    head.moves_until_ms = 0


def _head_of_chunk(key: str) -> str | None:
    keys = QueueKeys.of(key)[0] if _CHUNK.fullmatch(key) else None
    return None if keys is None else keys.head


def _decode_if_index(chunk: bytes) -> list[Segment]:
    try:
        return decode_index(chunk)
    except UNREADABLE:  # It has jobs.
        return []


def _named(key: str, value: bytes) -> list[str]:
    keys = QueueKeys.of(key)[0]
    if keys is None or not (key == keys.head or _CHUNK.fullmatch(key)):
        return []
    runs = head_of(value).segments if key == keys.head else _decode_if_index(value)
    return [keys.chunk_key(run.id) for run in runs if run.level != MEMBERS]


def _with_new_ids(key: str, value: bytes, rename: Rename) -> tuple[str, bytes]:
    if _CHUNK.fullmatch(key):
        runs = [msgspec.structs.replace(run, id=rename(run.id)) for run in _decode_if_index(value)]
        return key[:-16] + rename(bytes.fromhex(key[-16:])).hex(), _encode(runs) if runs else value
    head = head_of(value)
    _remove_workers(head)
    for run in head.segments:
        if run.level != MEMBERS:
            reported = head.reported_failures.pop(place_of(run), 0)
            run.id = rename(run.id)
            if reported:
                head.reported_failures[place_of(run)] = reported
    return key, pack(head)


CHUNKS = Parts(
    prefix=KEYS, heads=KEYS, named=_named, head=_head_of_chunk, is_inner=lambda part: True, with_new_ids=_with_new_ids
)
"""The layout of a queue's chunks. It is not among the `declared` ones, because a queue's jobs move: `QueueDump` reads
them, and the queue deletes its own chunks (Q5)."""


def merged(value: bytes | None, dumped: bytes, name: bytes) -> bytes:
    """Returns a head record with the jobs of a dumped one in front of its own, except for those that both have.

    `name` is a random id that makes the merge idempotent. Raises InvalidRequest if a value is not a head record.
    """
    head = head_of(value)
    other = head_of(dumped)
    if value is not None and name in head.added:
        return value
    _remove_workers(other)
    own = head.segments
    inline = {job for run in own for job in run.members}
    stored = {(run.id, run.start + offset) for run in own if run.level == PIECE for offset in range(run.count)}
    indexes = {run.id for run in own if run.level > PIECE}
    new_ids = (((int.from_bytes(name) + number) % (1 << 64)).to_bytes(8) for number in range(1 << 32))

    def missing(run: Segment) -> list[Segment]:
        if run.level > PIECE:
            return [] if run.id in indexes else [run]
        if run.level == MEMBERS:  # The queue may have continued this segment with other jobs, so it needs a new id.
            jobs = [job for job in run.members if job not in inline]
            return [Segment(len(jobs), MEMBERS, next(new_ids), 0, jobs)] if jobs else []
        found: list[Segment] = []
        for place in range(run.start, run.start + run.count):
            if (run.id, place) in stored:
                continue
            if not found or found[-1].start + found[-1].count != place:
                found.append(Segment(0, PIECE, run.id, place))
            found[-1].count += 1
        return found

    if other.groups:
        queue_groups.use_groups(head)
    for key, waiting in other.lists.items():
        requeued = [(run, again) for again in waiting.again for run in missing(again.run)]
        for run, again in requeued:
            if reported := other.reported_failures.get(place_of(again.run)):
                head.reported_failures[place_of(run)] = reported
        runs = [part for run in waiting.runs for part in missing(run)]
        if requeued or runs:
            target = head.list_of(queue_groups.open_list(head, key, other.groups[key].names if key else 0))
            target.again[:0] = [RequeuedJob(run, again.tries) for run, again in requeued]
            target.runs[:0] = runs
    queue_groups.rejoin_shared_lists(head)
    head.added = [*other.added, *head.added, name][-ADDED:]
    head.loaded = name
    head.done = max(head.done, other.done)
    head.due_ms = 1 if other.due_ms else head.due_ms
    return pack(head)
