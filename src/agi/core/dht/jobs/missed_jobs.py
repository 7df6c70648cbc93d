"""Adds to a dump the jobs that its scan has missed, but that the copy needs (J19).

A scan omits a job that is submitted after it has read the job's lane. That is wrong if a dumped job depends on it, or
if it is an older job that has got a new entry by postponing itself. A replacement also deletes a large result, whose
record the scan may have read already.
"""

from __future__ import annotations

import contextlib
from collections import Counter, deque
from dataclasses import replace
from itertools import islice

import xxhash

from agi.core.dht.errors import InvalidKey, InvalidRequest
from agi.core.dht.jobs.backup import ROUNDS, EntryStore, QueueDump, behind_gate, result_key_of, with_own_gate
from agi.core.dht.jobs.gates import Gate, gate_of
from agi.core.dht.jobs.records import JobRecord, Phase, record_of
from agi.core.dht.protocol.registers.queues import StoredJob
from agi.core.dht.queues.keys import KEYS, QueueKeys
from agi.core.dht.types import Entry

RECORDS_AT_ONCE = 1024


class MissedJobs:
    """Follows what the dump of a prefix writes, and then reads what that lacks. Jobs are known by their records' keys.

    Attributes:
        results: the keys of the large results that the dump must read next.
    """

    def __init__(self, within: str) -> None:
        self._within = within
        self._dumped: set[int] = set()
        """Hashes, which take less memory."""
        self._wanted: dict[str, None] = {}
        self._withheld: dict[str, Entry] = {}
        """The records of jobs with keys, by the keys of their large results, which the dump has yet to write."""
        self._reads: Counter[str] = Counter()
        self.results: deque[str] = deque()

    def __bool__(self) -> bool:
        return bool(self._wanted or self._withheld or self.results)

    def admits(self, entry: Entry) -> bool:
        """Notes an entry of the scan, and returns whether the dump writes it now."""
        if (keys := self._queue_of(entry.key)) is None:
            return True
        with contextlib.suppress(InvalidRequest, InvalidKey):  # Foreign data.
            if keys.entry_of_gate(entry.key) is not None:
                for job in gate_of(entry.value).awaited:
                    self._want(job.record_key)
            elif entry.key.startswith(keys.record("")):
                if record_of(entry.value).key and (result := result_key_of(entry)) is not None:
                    self._withheld[result] = entry
                    return False
                self._note_dumped(entry.key)
        return True

    def following(self, key: str) -> list[Entry]:
        """Returns the record that was withheld until the dump had this key, if any."""
        if (record := self._withheld.pop(key, None)) is None:
            return []
        self._note_dumped(record.key)
        return [record]

    def note_omitted(self, entry: Entry) -> None:
        """Notes the record of an unfinished job that the scan has left out."""
        record = record_of(entry.value)
        if record.stage and record.attempts:
            self._want(entry.key)

    def _queue_of(self, key: str) -> QueueKeys | None:
        """Returns the queue of a record or a gate, if the dump covers that queue."""
        is_of_job = key.startswith(KEYS) and (":~state:" in key or ":job-pending:" in key)
        keys = QueueKeys.of(key)[0] if is_of_job else None
        return keys if keys is not None and keys.prefix.startswith(self._within) else None

    def _want(self, key: str) -> None:
        if self._queue_of(key) is not None and xxhash.xxh3_64_intdigest(key.encode()) not in self._dumped:
            self._wanted[key] = None

    def _note_dumped(self, key: str) -> None:
        self._dumped.add(xxhash.xxh3_64_intdigest(key.encode()))
        self._wanted.pop(key, None)

    async def read(self, store: EntryStore) -> list[tuple[Entry, str]]:
        """Returns some of the missing keys, each with a description of what it lacks. Call it after the scan, whenever
        there are no `results` to read."""
        self._wanted |= dict.fromkeys(record.key for record in self._withheld.values())
        self._withheld = {}
        names = list(islice(self._wanted, RECORDS_AT_ONCE))
        self._reads.update(names)
        records: list[tuple[Entry, JobRecord]] = []
        for name, entry in (await store.get_entries(names)).items():
            del self._wanted[name]
            with contextlib.suppress(InvalidRequest):  # Foreign data.
                records += [] if entry is None else [(entry, record_of(entry.value))]
        gates = await _gates_for_plain_jobs(store, records)
        found: list[tuple[Entry, str]] = []
        for entry, record in records:
            if self._reads[entry.key] > ROUNDS:
                self._note_dumped(entry.key)
                lacks = f"the body or result of job {record.name} was missing in {ROUNDS} reads: dump it again"
                found.append((entry, lacks))
            elif (result := result_key_of(entry)) is not None:
                self._withheld[result] = entry
                self.results.append(result)
            elif keys := await _keys_of_job(store, entry, record, gates.get(record.entry)):
                found += ((each, "") for each in keys if self.admits(each))
            else:  # It has moved meanwhile.
                self._wanted[entry.key] = None
        return found


def _lane_of(entry: Entry, record: JobRecord) -> QueueKeys:
    keys = QueueKeys.of(entry.key)[0]
    assert keys is not None
    return keys.of_lane(record.priority)


async def _gates_for_plain_jobs(store: EntryStore, records: list[tuple[Entry, JobRecord]]) -> dict[bytes, Gate]:
    """The dump has written the lanes, so an unfinished job enters its lane in the copy through a gate."""
    lanes: dict[tuple[str, str], set[bytes]] = {}
    for entry, record in records:
        if record.is_pending and not record.stage:
            lanes.setdefault((_lane_of(entry, record).name, record.priority), set()).add(record.entry)
    return {
        job.id: Gate([], job.body, delay_s)
        for lane, entries in lanes.items()
        async for job, delay_s in QueueDump(store, QueueKeys(*lane)).jobs()
        if job.id in entries
    }


async def _keys_of_job(store: EntryStore, entry: Entry, record: JobRecord, gate: Gate | None) -> list[Entry]:
    """Returns what the copy needs of a job without a large result, or nothing if its body was not found."""
    keys = _lane_of(entry, record)
    if record.phase is Phase.DEAD:
        letter = keys.dead_job(StoredJob(record.entry, b"", added_ms=record.added_ms))
        return [*filter(None, (await store.get_entries([letter, keys.gate(record.entry)])).values()), entry]
    if not record.is_pending:
        return [entry]
    if record.stage:
        return await with_own_gate(store, entry)
    return [] if gate is None else behind_gate(entry, replace(entry, value=gate.encode()))
