"""Keeps the jobs that leave their gates within a store's limit.

A gate keeps its body until its job has ended, so enqueuing the job copies the body. A nearly full store therefore gets
one small batch of copies at a time, and admits a blocked job only if that leaves room for its copy.
"""

from __future__ import annotations

from collections.abc import AsyncIterator

from agi.core.dht.protocol.registers.queues import StoredJob
from agi.core.dht.protocol.space import SMALL_BYTES
from agi.core.dht.queues.additions import in_batches
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.types import VALUE_BYTES_MAX

SCARCE_COPY_BYTES = 64 * 1024
"""What a nearly full store copies at a time, unless a single body is larger."""
PROBE_TTL_S = 60.0


async def batches_that_fit(
    lane: QueueSteps, batches: list[list[StoredJob]], delay_s: float
) -> AsyncIterator[list[StoredJob]]:
    """Yields the jobs to enqueue now. The caller enqueues each batch before it asks for the next."""
    unchecked = 0
    for batch in batches:
        unchecked += _size_of(batch)
        if unchecked > SMALL_BYTES:
            unchecked = 0
            if await lane.store.is_full(lane.keys.head):
                head = await lane.head()
                if not (head.ready or head.taken or (delay_s and head.due_ms)):
                    yield next(in_batches(batch, len(batch), SCARCE_COPY_BYTES))
                return
        yield batch


async def check_room_for_copies(lane: QueueSteps, jobs: list[StoredJob]) -> None:
    """Raises StorageFull unless the store has room for the gates of these jobs, and for one batch of copies."""
    store = lane.store
    if _size_of(jobs) <= SMALL_BYTES or not await store.is_full(lane.keys.head):
        return
    size = _size_of(jobs) + max(len(job.body) for job in jobs) + SCARCE_COPY_BYTES
    probe = lane.keys.results + store.new_id().hex()
    await store.put({probe: bytes(min(size, VALUE_BYTES_MAX))}, PROBE_TTL_S)
    await store.delete([probe])


def _size_of(jobs: list[StoredJob]) -> int:
    return sum(len(job.id) + len(job.body) for job in jobs)
