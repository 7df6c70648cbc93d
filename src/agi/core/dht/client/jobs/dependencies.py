"""Moves jobs with dependencies through their stages (J10 to J15, J17, J20, J21).

    NEW --holds its dependencies--> BLOCKED --all are done--> READY, and in its lane like any job
                                       +------one is not----> failed or cancelled, unless it tolerates any outcome

A job skips BLOCKED if its holds find that all are done. One with a withheld result is done instead of READY if they
confirm that result.

`Resolver.advance` takes whatever step is due. It is idempotent, and any process may call it at any time. Producers and
the clients that end a job do so at once, and a queue's workers poll in case those have crashed.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import suppress
from functools import cached_property, partial
from itertools import compress, groupby
from typing import Generic, TypeAlias, TypeVar

from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.api.transactions import Transaction, after_commit
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.holds import EDGE_TTL_S, Holds, pages
from agi.core.dht.client.jobs.large_results import align_result_ttl, delete_result
from agi.core.dht.client.jobs.manager import JobManager
from agi.core.dht.client.jobs.record_writes import put_record
from agi.core.dht.client.jobs.submissions import BATCH_BYTES, BATCH_JOBS, Submitter
from agi.core.dht.client.queues.transactions import post_commit_actions
from agi.core.dht.client.queues.worker import POLL_S
from agi.core.dht.errors import AccessDenied, DHTError, InvalidRequest, StorageFull
from agi.core.dht.jobs.advisory_leases import do_under_lease, try_lease
from agi.core.dht.jobs.blocked import mark_blocked, marked_pages, unmark_blocked, vouch_for_marks
from agi.core.dht.jobs.cycles import Graph, SearchTooDeep, find_cycles
from agi.core.dht.jobs.gates import (
    FIRST_GATES,
    PAGE,
    Dependency,
    Gate,
    Records,
    any_digest,
    failures_among,
    gate_pages,
    has_ended,
    is_open,
    mark_if_failed,
    read_dependencies,
    read_gates,
    read_permitted,
    records_of,
)
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.origins import is_confirmed
from agi.core.dht.jobs.records import (
    BLOCKED,
    DROPPED,
    JOB_ID_BYTES,
    NEW,
    JobRecord,
    Phase,
    dependency_name,
    job_id_of,
    record_of,
)
from agi.core.dht.jobs.room import batches_that_fit
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.registers.queues import StoredJob
from agi.core.dht.queues.additions import in_batches
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.outbox import MovedEntry
from agi.core.dht.runtime.tasks import all_of

_log = logging.getLogger("agi.core.dht.client")

T = TypeVar("T")
Known: TypeAlias = dict[Dependency, JobRecord | None]
Gates: TypeAlias = dict[bytes, Gate]
IsDue: TypeAlias = Callable[[JobRecord | None], bool]
Unsearched: TypeAlias = dict[bytes, list[Dependency]]
"""The new jobs that hold their dependencies, and have yet to search them for a cycle (J15)."""

FIRST_PAGE = 8
"""How many of a job's dependencies a check reads at first. The number doubles while all of them have finished."""
NAMED_IN_CYCLE = 100
"""How many jobs of a cycle are read for their keys. No more fit into an error."""
SUBMIT_SEARCH_DEPTH = 8
"""How far a submission searches for a cycle. Deeper searches share a batch in the background, because a script that
replaces a chain job by job would otherwise read the whole chain for each."""
POLL_REST = 8
"""After a poll, a queue's workers rest this many times as long as it took, if that exceeds POLL_S."""


class _Batches(Generic[T]):
    """Handles each queue's items in the background. The items that arrive during one batch share the next."""

    def __init__(self, manager: JobManager, handle: Callable[[str, list[T]], Awaitable[None]]) -> None:
        self._manager = manager
        self._handle = handle
        self._items: dict[str, list[T]] = {}

    def add(self, queue: str, item: T) -> None:
        if queue not in self._items:
            self._manager.later(self._run(queue))
        self._items.setdefault(queue, []).append(item)

    async def _run(self, queue: str) -> None:
        try:
            while items := self._items[queue][:PAGE]:
                del self._items[queue][:PAGE]
                await self._handle(queue, items)
        finally:
            del self._items[queue]  # After an error, a poll takes care of the rest.


class Resolver:
    """Advances the jobs of any queue for one client. `timeout` applies to each request."""

    def __init__(self, manager: JobManager, timeout: float | None = None) -> None:
        self._manager = manager
        self._timeout = timeout
        self._due = _Batches(manager, self.advance)
        """The jobs whose gates are closed next, or whose dependencies are searched for a cycle."""
        self._woken = _Batches(manager, self._wake)
        """The runs whose children have ended."""
        self._unscanned = _Batches(manager, self._wake_dependents)
        """For each awaited job that has ended, the range of the edges whose dependents are woken next."""

    @cached_property
    def _store(self) -> ClientQueueStore:
        manager = self._manager
        return ClientQueueStore(manager.client, self._timeout or queue_timeout_s(), manager.later, manager.traffic)

    def within(self, timeout: float | None) -> Resolver:
        return self if timeout is None else Resolver(self._manager, timeout)

    # --- the triggers

    def job_ended(self, keys: QueueKeys, record: JobRecord) -> None:
        """Follows up on an outcome that this client has stored."""
        if record.is_awaited and record.parent is not None:
            self._woken.add(*record.parent)
        if record.is_awaited and record.may_have_edges:
            prefix = keys.edges_of(record.job_id)
            self._unscanned.add(keys.name, (prefix, f"{prefix}~"))
        if record.stage and record.expires:
            self.advance_later(keys.name, record.entry)

    def advance_later(self, queue: str, entry: bytes) -> None:
        self._due.add(queue, entry)

    async def _wake_dependents(self, queue: str, ranges: list[tuple[str, str]]) -> None:
        """Advances the dependents on the first page of each range of edges. One that is on several is checked once."""
        found = await all_of(self._store.scan(start, end, PAGE) for start, end in ranges)
        for (_, end), page in zip(ranges, found, strict=True):
            if page:
                self._unscanned.add(queue, (page[-1][0] + "\0", end))
        dependents = {(name.decode(), bytes.fromhex(key.rpartition(":")[2])) for page in found for key, name in page}
        for name, group in groupby(sorted(dependents), lambda dependent: dependent[0]):
            await self._wake(name, [entry for _, entry in group])

    async def _wake(self, queue: str, entries: list[bytes]) -> None:
        with suppress(AccessDenied):  # That queue's own workers poll.
            for page in pages(entries):
                await self._advance_page(QueueKeys(queue), page, _awaits_outcomes, {})

    async def poll(self, queue: str) -> None:
        """Advances all jobs of a queue, unless another process has done so recently (J13)."""
        keys = QueueKeys(queue)
        store = self._store
        name = store.new_id()
        if not await try_lease(store, keys.poller, name, POLL_S):
            return
        began = store.boottime()
        refusals: list[DHTError] = []
        marked = {entry async for entries in marked_pages(store, keys) for entry in entries}
        outdated = set(marked)
        unsearched: Unsearched = {}

        async def advance(entries: Sequence[bytes]) -> None:
            records = await records_of(store, keys, entries)
            blocked = [entry for entry, record in records.items() if _awaits_outcomes(record)]
            await mark_blocked(store, keys, [entry for entry in blocked if entry not in marked])
            outdated.difference_update(entry for entry, record in records.items() if record and record.is_gated)
            await self._advance_records(keys, records, is_open, unsearched)

        async for entries in gate_pages(store, keys):
            await _unless_refused(advance, entries, refusals)
            if (rest_s := POLL_REST * (store.boottime() - began)) > POLL_S:
                await store.replace(keys.poller, name, name, rest_s)
        block = partial(self._block_unless_cyclic, keys, await self._find_cycles(keys, unsearched))
        for page in pages([*unsearched]):
            await _unless_refused(block, page, refusals)
        for page in pages(sorted(outdated)):
            await unmark_blocked(store, keys, page)
        if refusals:
            _log.warning("%d jobs in %r cannot follow their dependencies: %s", len(refusals), queue, refusals[0])
        else:
            await vouch_for_marks(store, keys)

    # --- the steps

    async def advance(
        self, queue: str, entries: Sequence[bytes], *, is_submission: bool = False, lease: str = ""
    ) -> None:
        """Takes the next step of some jobs. `lease` names their submission, if other processes may make it too."""
        keys = QueueKeys(queue)
        unsearched: Unsearched = {}
        for page in pages(entries):
            await self._advance_records(keys, await records_of(self._store, keys, page), is_open, unsearched, lease)
        try:
            cycles = await self._find_cycles(keys, unsearched, SUBMIT_SEARCH_DEPTH if is_submission else math.inf)
        except SearchTooDeep:  # The jobs stay new meanwhile, as after a crash (J13).
            for entry in unsearched:
                self._manager.resolver.advance_later(queue, entry)
            return
        for page in pages([*unsearched]):
            await self._block_unless_cyclic(keys, cycles, page)

    async def _advance_page(
        self, keys: QueueKeys, entries: Sequence[bytes], is_due: IsDue, unsearched: Unsearched
    ) -> None:
        await self._advance_records(keys, await records_of(self._store, keys, entries), is_due, unsearched)

    async def _advance_records(
        self, keys: QueueKeys, records: Records, is_due: IsDue, unsearched: Unsearched, lease: str = ""
    ) -> None:
        """Takes the next step of some jobs, except that it leaves any search for a cycle to the caller."""
        due = [entry for entry, record in records.items() if is_due(record)]
        async for gates in read_gates(self._store, keys, due):
            if new := _new(gates, records):
                await self._hold_once(keys, new, records, unsearched, lease)
            if ended := {entry: gate for entry, gate in gates.items() if has_ended(records[entry])}:
                await self._close(keys, ended, records)
            await self._check(keys, _gated({entry: gates[entry] for entry in gates if entry not in new}, records))

    async def _hold_once(
        self, keys: QueueKeys, gates: Gates, records: Records, unsearched: Unsearched, lease: str
    ) -> None:
        """Holds and checks new jobs, but leaves a lot of work to a process that has the same `lease`."""

        async def find() -> Gates:
            records.update(await records_of(self._store, keys, gates))
            return _new(gates, records)

        async def hold(new: Gates) -> None:
            unsearched.update(await self._hold(keys, records, new))
            await self._check(keys, _gated({entry: new[entry] for entry in new if entry not in unsearched}, records))

        is_large = len(gates) >= FIRST_GATES or sum(len(gate.awaited) for gate in gates.values()) > PAGE
        if lease and is_large:
            await do_under_lease(self._store, keys.advisory_lease(f"holds:{lease}"), find, hold)
        else:
            await hold(gates)

    async def _hold(self, keys: QueueKeys, records: Records, gates: Gates) -> Unsearched:
        """Makes new jobs hold their dependencies, and updates `records`. Returns the jobs that may be in a cycle. Each
        of the others is blocked, has failed or need not wait."""
        lost, done = await Holds(self._manager.client, self._store).hold(keys, gates)
        change = JobRecords(self._store, keys).change
        done -= lost
        # The others become ready without being blocked first, which saves a write.
        waiting = {entry: gate for entry, gate in gates.items() if gate.asks or not done.issuperset(gate.awaited)}
        if asking := [keys.unanswered_mark(entry) for entry, gate in gates.items() if gate.asks]:
            await self._store.put(dict.fromkeys(asking, b""), EDGE_TTL_S)
        await mark_blocked(self._store, keys, waiting)

        async def block(entry: bytes, gate: Gate) -> JobRecord | None:
            missing = next((job for job in gate.after if job in lost), None)
            if missing is not None and not _withholds(records[entry]):
                key = gate.key_of(missing)
                return await change(
                    entry, lambda each: each.stopped_by(missing, None, key=key) if each.is_new else each
                )
            # Only a job that others depend on can be part of a cycle.
            return await change(entry, lambda each: each if each.is_held else each.blocked(), records[entry])

        records.update(zip(waiting, await all_of(block(*each) for each in waiting.items()), strict=True))
        return {entry: gate.awaited for entry, gate in _new(waiting, records).items()}

    async def _find_cycles(self, keys: QueueKeys, unsearched: Unsearched, depth_max: float = math.inf) -> Graph:
        """One search covers all jobs of a call, because each job of a loaded chain would otherwise read the others."""
        jobs = {Dependency(keys.name, entry[:JOB_ID_BYTES]): after for entry, after in unsearched.items()}
        return await find_cycles(self._store, jobs, depth_max)

    async def _block_unless_cyclic(self, keys: QueueKeys, cycles: Graph, entries: Sequence[bytes]) -> None:
        paths = (cycles.get(Dependency(keys.name, entry[:JOB_ID_BYTES]), []) for entry in entries)
        members = await read_permitted(self._store, {job for path in paths for job in path[:NAMED_IN_CYCLE]})

        def searched(record: JobRecord) -> JobRecord:
            cycle = cycles.get(Dependency(keys.name, record.entry[:JOB_ID_BYTES]))
            if cycle is None or not record.is_gated:
                return record.blocked()
            path = " -> ".join(dependency_name(job, members.get(job)) for job in cycle)
            return record.failed(f"the dependencies form a cycle: {path}")

        await all_of(JobRecords(self._store, keys).change(entry, searched) for entry in entries)
        await self._advance_page(keys, entries, is_open, {})

    async def _check(self, keys: QueueKeys, jobs: list[tuple[JobRecord, Gate]]) -> None:
        """Enqueues or ends those of some blocked jobs whose dependencies all have an outcome, and whose questions are
        closed or have timed out. A poll finds the timeouts (J24)."""
        jobs = [job for job in jobs if not job[0].awaits_answer(self._store.wall_ms())]
        known: Known = {}
        orders = {record.entry: _shuffled(gate.awaited) for record, gate in jobs}
        waiting = await self._await_one_each(orders, known)
        confirmed = [each for each, gate in jobs if each.entry not in waiting and is_confirmed(each, gate, known)]
        are_restored = await all_of(self._restore(keys, record) for record in confirmed)
        skipped = waiting | {record.entry for record in compress(confirmed, are_restored)}
        ready = []
        stops = []
        for record, gate in jobs:
            if record.entry in skipped:
                continue
            if (unusable := gate.first_unusable(known)) is None:
                ready.append((record, gate))
            else:
                job, digest = unusable
                key = "" if known[job] else gate.key_of(job)
                stop = partial(JobRecord.stopped_by, job=job, dependency=known[job], digest=digest, key=key)
                stops.append((record, stop))
        await all_of(JobRecords(self._store, keys).change(record.entry, stop, record) for record, stop in stops)
        # A run's mark goes with its gate, which saves a write.
        marked = {record.entry for record, gate in ready if not record.is_new and not gate.run}
        failures = {
            record.entry: failures_among(gate.submitted_after, known) for record, gate in ready if gate.tolerated
        }
        released: list[bytes] = []
        for (priority, delay_s), group in groupby(ready, lambda job: (job[0].priority, job[1].delay_s)):
            now_ms = self._store.arrival_ms(is_submitted=True)
            stored = [StoredJob(record.entry, gate.body, added_ms=now_ms, group=record.group) for record, gate in group]
            lane = QueueSteps(self._store, keys.of_lane(priority), 1)
            batches = [*in_batches(stored, BATCH_JOBS, BATCH_BYTES)]
            async for batch in batches_that_fit(lane, batches, delay_s):  # A poll enqueues the rest.
                await self._enqueue(keys, batch, priority, delay_s, failures)
                released += (job.id for job in batch if job.id in marked)
        await unmark_blocked(self._store, keys, released)

    async def _restore(self, keys: QueueKeys, record: JobRecord) -> bool:
        """Makes a job done with its withheld result. Returns False if that was large, and has expired meanwhile."""
        records = JobRecords(self._store, keys)
        is_large = bool(records.large_result_key(record))
        if is_large and not await align_result_ttl(self._manager.client, records, record):
            return False
        restored = await records.change(record.entry, JobRecord.restored, record)
        if is_large and restored is not None:  # The record's TTL has only just begun.
            await align_result_ttl(self._manager.client, records, restored)
        return True

    async def _await_one_each(self, orders: dict[bytes, list[Dependency]], known: Known) -> set[bytes]:
        """Asks each job's first unfinished dependency to wake its dependents (J11). Returns the jobs that have one."""
        waiting = set()
        places = dict.fromkeys(orders, 0)
        while places:
            unread = []
            unmarked = {}
            for entry, start in list(places.items()):
                order = orders[entry]
                at = places[entry] = _first_unfinished(order, start, known)
                if at == len(order):
                    del places[entry]
                elif (record := known.get(order[at])) is None:
                    unread += order[at : at + min(max(at, FIRST_PAGE), PAGE)]
                elif record.is_awaited:
                    del places[entry]
                    waiting.add(entry)
                else:
                    unmarked[order[at]] = record
            await self._read_into(known, unread)
            await all_of(self._mark(job, record, known) for job, record in unmarked.items())
        return waiting

    async def _mark(self, job: Dependency, record: JobRecord, known: Known) -> None:
        known[job] = await JobRecords(self._store, QueueKeys(job.queue)).change(record.entry, JobRecord.awaited, record)
        if known[job] is None:  # It was deleted, or has a new entry.
            del known[job]

    async def _read_into(self, known: Known, jobs: list[Dependency]) -> None:
        """Reads held jobs. A record without a hold belongs to another job, which has reused a deleted one's key."""
        found = await read_dependencies(self._store, (job for job in jobs if job not in known))
        known |= {job: record if record is not None and record.is_held else None for job, record in found.items()}

    async def _enqueue(
        self, keys: QueueKeys, jobs: list[StoredJob], priority: str, delay_s: float, failures: dict[bytes, bytes]
    ) -> None:
        """Puts jobs into their lane, unless they are no longer blocked (J10)."""
        submitter = Submitter(self._manager, Lanes(QueueSteps(self._store, keys, 1), self._manager.prepare))
        lane = submitter.lanes.lane(priority)
        names = {job.id: keys.record(job_id_of(job.id)) for job in jobs}

        async def change(tx: Transaction) -> None:
            await submitter.open_lane(priority, is_for_groups=any(job.group for job in jobs))
            found = await tx.get_many(names.values())
            ready = []
            for job in jobs:
                value = found[names[job.id]]
                if value is not None and (record := record_of(value)).entry == job.id and record.is_gated:
                    put_record(tx, keys, record, record.ready(failures.get(job.id, b"")))
                    ready.append(job)
                    if refuted := lane.records.large_result_key(record):
                        after_commit(tx, partial(self._delete_later, refuted))
            if ready:
                post_commit_actions(tx).add(tx, self._manager, lane, lane.outbox_key(), MovedEntry(ready, delay_s))

        await submitter.transact(change, self._timeout or queue_timeout_s())

    async def _delete_later(self, result_key: str) -> None:
        self._manager.later(delete_result(self._manager.client, result_key))  # After a crash, it expires.

    async def _close(self, keys: QueueKeys, gates: Gates, records: Records) -> None:
        """Releases the dependencies of jobs that have ended. Their gates go last, so a poll can finish this."""
        store = self._store

        async def keep(record: JobRecord, gate: Gate) -> None:
            if not await store.put_if_room({keys.closed_gate(record.entry): gate.encode()}, record.own_keep_s):
                await mark_if_failed(store, keys, record)

        await all_of(
            keep(record, gate)
            for entry, gate in gates.items()
            if (record := records[entry]) is not None and record.state != "done" and record.stage != DROPPED
        )
        await Holds(self._manager.client, store).release(gates)
        cancelling = (gate for entry, gate in gates.items() if (each := records[entry]) and each.cancels_dependencies)
        await self.cancel_unheld({pair for gate in cancelling for pair in gate.cancelled_with})
        await self.cancel_unheld(any_digest(await self._orphans(keys, gates)))
        marked = [entry for entry, gate in gates.items() if gate.run or _may_be_marked(records[entry])]
        asking = [keys.unanswered_mark(entry) for entry, gate in gates.items() if gate.asks]
        await store.delete([*asking, *map(keys.gate, gates), *map(keys.blocked_mark, marked)])

    async def _orphans(self, keys: QueueKeys, gates: Gates) -> list[Dependency]:
        """Returns the children of those runs that were replaced, pruned or resolved (J23)."""
        parents = {job_id_of(entry): gate for entry, gate in gates.items() if gate.gathered}
        if not parents:
            return []
        records = await JobRecords(self._store, keys).read(parents)
        going_on = {record.history.run for record in records.values() if record is not None and record.history}
        return [child for gate in gates.values() if gate.run not in going_on for child in gate.gathered]

    async def cancel_children(self, keys: QueueKeys, record: JobRecord) -> None:
        """Cancels the children that a run was waiting for when it ended."""
        children = await self._manager.children_of(JobRecords(self._store, keys), record)
        await self.cancel_unheld(any_digest(children))

    async def cancel_unheld(self, inputs: Collection[tuple[Dependency, bytes]]) -> None:
        """Cancels those of some `Gate.inputs` that no job depends on, with their own dependencies (J20)."""
        for page in pages(sorted(inputs)):
            found = await read_dependencies(self._store, (job for job, _ in page))
            await all_of(
                JobRecords(self._store, QueueKeys(job.queue)).cancel_unless_held(record, digest)
                for job, digest in page
                if (record := found[job]) is not None and record.is_pending
            )


async def _unless_refused(
    step: Callable[[Sequence[bytes]], Awaitable[None]], entries: Sequence[bytes], refusals: list[DHTError]
) -> None:
    """Takes a step for some jobs, so that one which is refused does not hold up the others."""
    try:
        await step(entries)
    except (AccessDenied, InvalidRequest, StorageFull) as error:
        if len(entries) == 1:
            refusals.append(error)
            return
        half = len(entries) // 2
        await _unless_refused(step, entries[:half], refusals)
        await _unless_refused(step, entries[half:], refusals)


def _new(gates: Gates, records: Records) -> Gates:
    return {entry: gate for entry, gate in gates.items() if (record := records[entry]) and record.is_new}


def _gated(gates: Gates, records: Records) -> list[tuple[JobRecord, Gate]]:
    return [(record, gate) for entry, gate in gates.items() if (record := records[entry]) and record.is_gated]


def _may_be_marked(record: JobRecord | None) -> bool:
    return record is None or record.stage in (NEW, BLOCKED)


def _withholds(record: JobRecord | None) -> bool:
    return record is not None and record.earlier is not None


def _awaits_outcomes(record: JobRecord | None) -> bool:
    """Returns whether a wake-up concerns a job. A new one checks its dependencies after it has held them."""
    return record is not None and record.phase is Phase.BLOCKED


def _first_unfinished(order: list[Dependency], start: int, known: Known) -> int:
    """Returns the place of the first dependency from `start` that is pending or unread, or else their number."""
    for at in range(start, len(order)):
        if order[at] not in known or ((record := known[order[at]]) is not None and record.is_pending):
            return at
    return len(order)


def _shuffled(after: list[Dependency]) -> list[Dependency]:
    """Orders dependencies by the random ends of their ids, the same way for every job. Whatever their order of
    finishing, about ln(n) of them then wake the jobs that share them."""
    return sorted(after, key=lambda each: each.job[::-1])
