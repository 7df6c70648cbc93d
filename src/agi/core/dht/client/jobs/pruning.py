"""Deletes the jobs of keys that a campaign no longer has."""

from __future__ import annotations

from collections import deque
from collections.abc import Collection
from functools import partial

from agi.core.dht.client.api.transactions import Transaction, after_commit
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.submissions import BATCH_JOBS, Submitter
from agi.core.dht.jobs.gates import read_gates
from agi.core.dht.jobs.records import JobRecord, record_of
from agi.core.dht.jobs.submitted import JobRecords

MARK_TTL_S = 3600.0
"""How long a worker can learn that its job was pruned. It normally does so at once."""


async def prune(submitter: Submitter, kept: Collection[str]) -> int:
    """Deletes a queue's jobs that have keys, except for some ids and the jobs that are held. Returns their number."""
    keys = submitter.lanes.plain.keys
    is_marked = False

    async def note_mark() -> None:
        nonlocal is_marked
        is_marked = True  # Concurrent calls would conflict on the mark in each of their transactions.

    async def delete(job_ids: Collection[str], tx: Transaction) -> list[JobRecord]:
        """Returns the records that it has found, and deletes those that are not held."""
        found = await tx.get_many(map(keys.record, job_ids))
        records = {key: record_of(value) for key, value in found.items() if value is not None}
        for key, record in records.items():
            if not record.is_held:
                tx.delete(key)
                submitter.discard(tx, record)
        # Whatever the state, a worker may not know yet that its attempt was cancelled or replaced.
        if not is_marked and not all(record.is_held for record in records.values()):
            tx.put(keys.pruned, b"", MARK_TTL_S)
            after_commit(tx, note_mark)
        return [*records.values()]

    async def delete_unheld(job_ids: Collection[str]) -> set[str]:
        """Returns the jobs that are held. Deleting a job releases its dependencies, so it tries those again."""
        due = deque(job_ids)
        held = set[str]()
        while batch := [due.popleft() for _ in range(min(len(due), BATCH_JOBS))]:
            records = await submitter.transact(partial(delete, batch), queue_timeout_s())
            held.update(record.job_id for record in records if record.is_held)
            deleted = [record.entry for record in records if record.stage and not record.is_held]
            async for gates in read_gates(submitter.store, keys, deleted):
                released = held.intersection(job.job.hex() for gate in gates.values() for job in gate.awaited)
                held -= released
                due += sorted(released)
            await submitter.advance()
        return held

    scan = JobRecords(submitter.store, keys).scan()
    left = unwanted = [job_id async for job_id, record in scan if record.key and job_id not in kept]
    while True:  # Another process may have deleted a gate before it was read.
        held = await delete_unheld(left)
        if len(held) in (0, len(left)):
            await submitter.lanes.discard_cancelled()
            return len(unwanted) - len(held)
        left = sorted(held)
