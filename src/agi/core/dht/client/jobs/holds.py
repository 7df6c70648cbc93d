"""Keeps the record and the result of a job from expiring while other jobs depend on it (J12)."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from itertools import groupby
from typing import NamedTuple, TypeAlias, TypeVar

from agi.core.dht.client.api.base import KeyValueClient
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.jobs.large_results import align_result_ttl
from agi.core.dht.errors import AccessDenied
from agi.core.dht.jobs.gates import PAGE, Dependency, Gate, has_ended, records_of
from agi.core.dht.jobs.records import HOLD_S, JobRecord, record_of
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.runtime.tasks import all_of

T = TypeVar("T")
_Transition: TypeAlias = Callable[[Dependency, JobRecord], JobRecord]

EDGE_TTL_S = 2 * HOLD_S
"""An edge outlasts the longest hold, and still expires if nobody deletes it."""
LARGE_RESULTS_AT_ONCE = 8


class _Stored(NamedTuple):
    """A job's record as it was read."""

    record: JobRecord
    has_ttl: bool


class Found(NamedTuple):
    """What a hold has learned about the dependencies."""

    lost: set[Dependency]
    """Their record or result no longer exists."""
    done: set[Dependency]


def pages(items: Sequence[T], size: int = PAGE) -> Iterator[Sequence[T]]:
    return (items[start : start + size] for start in range(0, len(items), size))


class Holds:
    """Holds and releases the dependencies of jobs. Both are idempotent, and may run in any number of processes."""

    def __init__(self, client: KeyValueClient, store: ClientQueueStore) -> None:
        self._client = client
        self._store = store

    async def hold(self, keys: QueueKeys, gates: Mapping[bytes, Gate]) -> Found:
        """Holds the dependencies of some jobs of one queue."""
        for edges in pages(_edges_of(gates)):
            await self._store.put(dict.fromkeys(edges, keys.name.encode()), EDGE_TTL_S)
        found = Found(set(), set())
        while ended := await self._hold_records(keys, gates, found):
            await self.release({entry: gates[entry] for entry in ended})  # Their own release may be over.
            gates = {entry: gate for entry, gate in gates.items() if entry not in ended}
        return found

    async def _hold_records(self, keys: QueueKeys, gates: Mapping[bytes, Gate], found: Found) -> set[bytes]:
        """Holds the dependencies of jobs whose edges are stored, and adds to `found`. Stops as soon as some of the jobs
        have ended, and returns those."""
        only = {gate.awaited[0] for gate in gates.values() if len(gate.awaited) == 1}

        def transition(job: Dependency, record: JobRecord) -> JobRecord:
            # A job's only dependency must wake it (J11), and asking for that now saves a write.
            return record.held().awaited() if job in only else record.held()

        for page in pages(_dependencies_of(gates.values())):
            left = list(page)
            while left:
                stored = await self._read(left)
                if ended := await self._ended(keys, gates):
                    return ended
                after = await self._change_all(stored, transition)
                held = {job: record for job, record in after.items() if record is not None and record.is_held}
                found.lost.update(job for job in left if after.get(job) is None)
                found.lost.update(await self._align_results(held))
                found.done.update(job for job, record in held.items() if record.state == "done")
                left = [job for job in left if job not in found.lost and job not in held]
        return set()

    async def release(self, gates: Mapping[bytes, Gate]) -> None:
        """Releases the dependencies of jobs that have ended, except those that other jobs still need."""
        children = await self._release_children(gates)
        for edges in pages(_edges_of(gates, without=children)):
            await self._store.delete(edges)
        others = [job for job in _dependencies_of(gates.values()) if job not in children]
        for _, group in groupby(others, lambda job: job.queue):
            for page in pages(list(group)):
                left = list(page)
                while left:
                    stored = await self._read(left)  # A hold that the scan misses then fails the write.
                    needed = await self._needed(left) | await self._needed_by_parents(stored)
                    unneeded = {job: each for job, each in stored.items() if job not in needed}
                    after = await self._change_all(unneeded, lambda _, record: record.released())
                    await self._follow_releases(after)
                    left = [job for job, record in after.items() if record is not None and record.is_held]

    async def _release_children(self, gates: Mapping[bytes, Gate]) -> set[Dependency]:
        """Ends the holds that are stored in the children's records (J23). Returns the children that this has released,
        which have had no edges."""
        released = set()
        for page in pages([child for gate in gates.values() for child in gate.gathered]):
            left = list(page)
            while left:
                stored = await self._read(left)
                own = {job: each for job, each in stored.items() if _has_parent_in(each.record, gates)}
                after = await self._change_all(own, lambda _, record: record.without_parent())
                await self._follow_releases(after)
                released |= {job for job, record in after.items() if record is not None and not record.is_held}
                left = [job for job, record in after.items() if record is not None and record.parent is not None]
        return released

    async def _needed_by_parents(self, stored: Mapping[Dependency, _Stored]) -> set[Dependency]:
        """A dump may give a run a new entry, which holds its children by edges."""
        parents = {job: each.record.parent for job, each in stored.items() if each.record.parent is not None}
        edges = {job.edge_prefix + parent.entry.hex(): parent.queue for job, parent in parents.items()}
        stale = set(await self._stale(edges))
        return {job for job, parent in parents.items() if job.edge_prefix + parent.entry.hex() not in stale}

    async def _follow_releases(self, records: Mapping[Dependency, JobRecord | None]) -> None:
        free = {job: record for job, record in records.items() if record is not None and not record.is_held}
        await self._align_results(free)
        await all_of(self._expire_orphans(QueueKeys(job.queue), record) for job, record in free.items())

    async def _ended(self, keys: QueueKeys, entries: Collection[bytes]) -> set[bytes]:
        return {entry for entry, record in (await records_of(self._store, keys, entries)).items() if has_ended(record)}

    async def _read(self, jobs: Collection[Dependency]) -> dict[Dependency, _Stored]:
        """Returns the records that exist."""
        keys = {job.record_key: job for job in jobs}
        found = await self._store.get_entries(list(keys))
        return {
            job: _Stored(record_of(entry.value), bool(entry.expires_ms))
            for key, job in keys.items()
            if (entry := found[key]) is not None
        }

    async def _change_all(
        self, jobs: Mapping[Dependency, _Stored], transition: _Transition
    ) -> dict[Dependency, JobRecord | None]:
        changed = await all_of(self._change(job, stored, transition) for job, stored in jobs.items())
        return dict(zip(jobs, changed, strict=True))

    async def _change(self, job: Dependency, stored: _Stored, transition: _Transition) -> JobRecord | None:
        """Holds or releases a job, unless another hold or release has come first. Restarts its TTL if it has one.
        Returns the resulting record."""

        def unless_overtaken(each: JobRecord) -> JobRecord:  # Both transitions change the revision.
            return transition(job, each) if each.hold_revision == stored.record.hold_revision else each

        records = JobRecords(self._store, QueueKeys(job.queue))
        return await records.update(stored.record, unless_overtaken, is_dropped=stored.has_ttl)

    async def _needed(self, jobs: Sequence[Dependency]) -> set[Dependency]:
        """Returns those of some sorted jobs of one queue that have dependents. One scan covers as many as it can."""
        by_prefix = {job.edge_prefix: job for job in jobs}
        left = list(by_prefix)
        length = len(left[0])
        needed = set()
        start = ""
        limit = len(left)
        while left and (page := await self._store.scan(max(start, left[0]), f"{left[-1]}~", limit)):
            edges = {key: queue.decode() for key, queue in page if key[:length] in by_prefix}
            stale = await self._stale(edges)
            if stale:
                await self._store.delete(stale)
                limit = min(2 * limit, PAGE)
            live = sorted(edges.keys() - set(stale))
            needed |= {by_prefix[key[:length]] for key in live}
            start = page[-1][0] + "\0"
            left = [prefix for prefix in left if by_prefix[prefix] not in needed and f"{prefix}~" > start]
            if live and left:  # A job that needs one of them often needs the others too.
                found = await self._store.get([prefix + live[0][length:] for prefix in left])
                needed |= {by_prefix[key[:length]] for key, value in found.items() if value is not None}
                left = [prefix for prefix in left if by_prefix[prefix] not in needed]
        return needed

    async def _stale(self, edges: Mapping[str, str]) -> list[str]:
        """Returns the edges whose dependents have ended. A stalled process may have written them after the release."""
        stale = []
        for queue in sorted(set(edges.values())):
            entries = {key: bytes.fromhex(key.rpartition(":")[2]) for key in edges if edges[key] == queue}
            with suppress(AccessDenied):  # That queue's own workers release its jobs' dependencies.
                ended = await self._ended(QueueKeys(queue), entries.values())
                stale += [key for key, entry in entries.items() if entry in ended]
        return stale

    async def _align_results(self, records: Mapping[Dependency, JobRecord]) -> list[Dependency]:
        """Makes the large results of some jobs last as long as their records. Returns the jobs that have lost them."""

        def of(job: Dependency) -> JobRecords:
            return JobRecords(self._store, QueueKeys(job.queue))

        large = [job for job, record in records.items() if of(job).large_result_key(record)]
        lost = []
        for page in pages(large, LARGE_RESULTS_AT_ONCE):
            exist = await all_of(align_result_ttl(self._client, of(job), records[job]) for job in page)
            lost += [job for job, exists in zip(page, exist, strict=True) if not exists and records[job].result]
        return lost

    async def _expire_orphans(self, keys: QueueKeys, record: JobRecord) -> None:
        """Shortens the TTL of the large results that crashed attempts have stored while the job was held."""
        if record.state == "done" and record.attempts > 1:
            own = JobRecords(self._store, keys).large_result_key(record)
            for key in await self._store.list_keys(f"{keys.results}{record.job_id}:"):
                if key != own:
                    await self._client.touch(key, record.keep_s)


def _has_parent_in(record: JobRecord, entries: Collection[bytes]) -> bool:
    return record.parent is not None and record.parent.entry in entries


def _edges_of(gates: Mapping[bytes, Gate], without: Collection[Dependency] = ()) -> list[str]:
    pairs = ((job, entry) for entry, gate in gates.items() for job in gate.awaited if job not in without)
    return list(dict.fromkeys(job.edge_prefix + entry.hex() for job, entry in pairs))


def _dependencies_of(gates: Iterable[Gate]) -> list[Dependency]:
    return sorted({job for gate in gates for job in gate.awaited})
