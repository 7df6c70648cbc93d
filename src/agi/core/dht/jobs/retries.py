"""Decides what the retry of a failed or cancelled job writes, and which jobs must be retried first. The caller commits
the writes: a client in client/jobs/retrying.py, and a node in node/job_retries.py."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple, TypeAlias

from agi.core.dht.errors import NotFound
from agi.core.dht.jobs.bodies import FoundBody, find_body
from agi.core.dht.jobs.gates import Dependency, find_gate, gate_of, read_dependencies
from agi.core.dht.jobs.lane_steps import LaneSteps
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.records import DROPPED, JobRecord, dependency_name, next_entry_id
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.registers.queues import StoredJob
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.outbox import OutboxEntry
from agi.core.dht.queues.store import QueueStore

_Job: TypeAlias = tuple[Dependency, JobRecord]
ChildrenOf: TypeAlias = Callable[[JobRecords, JobRecord], Awaitable[list[Dependency]]]
"""Returns the children that a run still waits for. It is all that this layer asks of runs."""
AwaitCancellation: TypeAlias = Callable[[str, JobRecord], Awaitable[None]]
"""Returns once the cancellation of a job in this queue has reached the jobs that it waited for."""


class RetryWrites(NamedTuple):
    """A job's new record, the keys to delete, and either its gate by key or its entry for the lane's outbox."""

    record: JobRecord
    deleted: list[str]
    gates: dict[str, bytes]
    outbox: OutboxEntry | None


class Retry(NamedTuple):
    """Gives the failed or cancelled job `old` the new `entry` (J1). `found` is None if its body is gone."""

    lane: LaneSteps
    old: JobRecord
    entry: bytes
    gate: bytes | None
    found: FoundBody | None

    def applies_to(self, record: JobRecord) -> bool:
        return record.entry == self.old.entry and record.is_unsuccessful

    def writes(self, record: JobRecord) -> RetryWrites:
        """Returns what a transaction that has read this record must write. Raises NotFound."""
        keys = self.lane.keys
        if self.found is None:
            reason = "its body was dropped from the queue, or to free space"
            raise NotFound(f"job {self.old.name} cannot be retried: {reason}")
        deleted = [self.found.key] if self.found.key else []
        if self.gate is not None:  # It must wait for its dependencies again.
            deleted.append(keys.closed_gate(self.old.entry))
            return RetryWrites(record.gated_again(self.entry), deleted, {keys.gate(self.entry): self.gate}, None)
        now_ms = self.lane.store.arrival_ms(is_submitted=True)
        job = StoredJob(self.entry, self.found.body, added_ms=now_ms, group=record.group)
        return RetryWrites(record.retried(self.entry), deleted, {}, OutboxEntry([job], 0))


async def prepare_retry(lanes: Lanes, job_id: str, digest: bytes) -> Retry | None:
    """Returns None unless the job is failed or cancelled, and does not differ from `digest`. Raises NotFound."""
    store = lanes.plain.store
    keys = lanes.plain.keys
    records = JobRecords(store, keys)
    old = await records.get(job_id)
    if not old.is_unsuccessful or old.differs_from(digest):
        return None
    if old.state == "failed":
        await records.await_dead_letter(old)
    lane = lanes.lane(old.priority)
    entry = next_entry_id(old.entry, store.new_id())
    gate = await find_gate(store, keys, old.entry)
    found: FoundBody | None
    if gate is not None and old.expires and old.stage != DROPPED:
        found = FoundBody(b"")  # The gate has the body, and there is no dead letter to delete.
    elif gate is None and old.stage:
        found = None
    else:
        found = await find_body(lane, old)
    return Retry(lane, old, entry, gate, found)


async def needed_first(
    store: QueueStore,
    queue: str,
    record: JobRecord,
    children_of: ChildrenOf,
    await_cancellation: AwaitCancellation,
    *,
    dependencies: bool,
) -> list[_Job]:
    """Returns the jobs to retry before this one: the children that it awaits, and with `dependencies` also the jobs in
    its gate, at any depth. Each comes after those that it needs, which would otherwise make it fail again."""
    ordered = []
    seen = set()
    stack = [((Dependency(queue, bytes.fromhex(record.job_id)), record), False)]
    while stack:
        (job, stored), is_expanded = stack.pop()
        if is_expanded:
            ordered.append((job, stored))
        elif job not in seen:
            seen.add(job)
            stack.append(((job, stored), True))
            if stored.cancels_dependencies and (dependencies or stored.history):
                await await_cancellation(job.queue, stored)
            inputs = await _unsuccessful_inputs(store, job, stored, children_of, dependencies=dependencies)
            stack += [(each, False) for each in inputs]
    return ordered[:-1]


async def _unsuccessful_inputs(
    store: QueueStore, job: Dependency, record: JobRecord, children_of: ChildrenOf, *, dependencies: bool
) -> list[_Job]:
    """Raises NotFound if a child is gone, because the run would only fail again."""
    keys = QueueKeys(job.queue)
    children = await children_of(JobRecords(store, keys), record)
    digests = dict.fromkeys(children, b"")
    if dependencies and (gate := await find_gate(store, keys, record.entry)) is not None:
        digests |= gate_of(gate).inputs
    found = await read_dependencies(store, digests)
    if gone := [child for child in children if found[child] is None]:
        raise NotFound(
            f"job {record.name} cannot be resumed, because its child {dependency_name(gone[0], None)} has expired or "
            "was deleted: submit it again"
        )
    inputs = [(each, stored) for each, stored in found.items() if stored is not None]
    return [
        (each, stored) for each, stored in inputs if stored.is_unsuccessful and not stored.differs_from(digests[each])
    ]
