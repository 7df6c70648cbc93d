"""Loads a dumped head record into a queue."""

from __future__ import annotations

from functools import partial

from agi.core.dht.client.api.features import require
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.queue_api.base import lanes_of, manager_of_queue
from agi.core.dht.client.queue_api.queue import Queue
from agi.core.dht.jobs import backup
from agi.core.dht.protocol.features import GROUPS
from agi.core.dht.protocol.registers.queues import NextJobs, head_of


async def restore_head(queue: Queue, dumped: bytes, priority: str = "") -> int:
    """Merges the jobs of a dumped head record into a queue that may be in use, skipping those that the queue already
    has. The dump's other keys must already be stored. `priority` selects the lane to which the record belongs, if
    any. Returns the number of missing chunks, which workers will dead-letter."""
    manager = manager_of_queue(queue)
    lanes = lanes_of(queue)
    steps = lanes.lane(priority) if priority else lanes.plain
    if head_of(dumped).groups:
        await require(manager.core, GROUPS)
    name = steps.store.new_id()
    store = ClientQueueStore(manager.client, queue_timeout_s(), manager.later)
    missing = await backup.QueueDump(store, steps.keys).missing_chunks(dumped)
    while True:  # Each repetition means that another load has finished.
        new = await backup.QueueDump(store, steps.keys).new_jobs(dumped)
        try:
            await manager.client.update(steps.keys.head, partial(new.merged_into, name=name))
        except backup.ConcurrentLoad:
            continue
        break
    await steps.change(NextJobs(""))  # This wakes a worker.
    if priority:
        await store.delete([steps.keys.all_marked])  # A dump has no marks of blocked jobs.
        await lanes.announce()
    await manager.flush()
    return missing
