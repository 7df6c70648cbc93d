"""Retries a submitted job, or resumes a run, through this node's own coordinator. A job that has a gate then waits for
the poll of its queue's workers (J13)."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress

from agi.core.dht.coordinator.consensus import decided
from agi.core.dht.errors import DHTError, Unavailable, VersionConflict
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.records import JobRecord, checked_step, record_of
from agi.core.dht.jobs.retries import Retry, needed_first, prepare_retry
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.node.transactions import NodeSteps, commit_if_unchanged
from agi.core.dht.protocol.features import GROUPS
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.registers.consensus import READ_NAME, READ_VALUE
from agi.core.dht.protocol.registers.transaction_terms import NewValue
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runs.runs import children_of


class NodeRetries:
    """Does what `JobHandle.retry` does in a client. `timeout_s` applies to each request."""

    def __init__(self, node: NodeComponents, timeout_s: float) -> None:
        self._node = node
        self._timeout_s = timeout_s
        self._store = NodeQueueStore(node, timeout_s)

    async def retry(self, queue: str, job_id: str, authorize: Callable[[str], None]) -> bool:
        """Returns whether the job was failed or cancelled. Raises NotFound, Unavailable, OutcomeUnknown.

        Args:
            authorize: is called with each other queue in which a job must be retried, before anything is written.
        """
        record = await JobRecords(self._store, QueueKeys(queue)).get(job_id)
        if not record.is_unsuccessful:
            return False
        first = await needed_first(
            self._store, queue, record, children_of, self._check_cancellation_spread, dependencies=False
        )
        for other in sorted({job.queue for job, _ in first} - {queue}):
            authorize(other)
        for job, needed in first:
            await self._retry_alone(job.queue, needed.job_id, needed.digest)
        return await self._retry_alone(queue, job_id, b"")

    async def _check_cancellation_spread(self, queue: str, record: JobRecord) -> None:
        gate = QueueKeys(queue).gate(record.entry)
        if (await self._store.get([gate]))[gate] is not None:
            raise Unavailable(
                "the queue's workers have not cancelled the run's children yet: try again shortly, or use `agi-dht "
                "queue --retry`"
            )

    async def _retry_alone(self, queue: str, job_id: str, digest: bytes) -> bool:
        lanes = Lanes(QueueSteps(self._store, QueueKeys(queue), 1))
        if (retry := await prepare_retry(lanes, job_id, digest)) is None:
            return False
        if retry.old.group:
            GROUPS.check(self._node.cluster_revision())
        await lanes.open(retry.old.priority, is_for_gates=retry.gate is not None, is_for_groups=bool(retry.old.group))
        while True:
            with suppress(VersionConflict):
                return await self._commit(retry)

    async def _commit(self, retry: Retry) -> bool:
        lane = retry.lane
        key = lane.keys.record(retry.old.job_id).encode()
        found = decided(await NodeSteps(self._node).operate(Op(READ_NAME, key, READ_VALUE), self._timeout_s))
        if found.record is None:
            raise lane.records.not_found(retry.old.name)
        record = record_of(found.record[HEADER:])
        if not retry.applies_to(record):
            return False

        new, deleted, gates, entry = retry.writes(record)
        checked_step(record, new)
        outbox = {} if entry is None else {lane.outbox_key(): entry}
        values = dict.fromkeys(deleted) | gates | {name: each.encode() for name, each in outbox.items()}
        writes = {key: NewValue(new.encode())} | {name.encode(): NewValue(value) for name, value in values.items()}
        added_at = self._store.boottime()
        await commit_if_unchanged(self._node, {key: found.version}, writes, self._timeout_s)
        if outbox:
            with suppress(DHTError):  # Others relay an entry that is left behind.
                await lane.relay_committed(outbox, added_at)
        return True
