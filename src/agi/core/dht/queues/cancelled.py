"""Takes cancelled jobs out of a lane's status.

Cancelling a job changes only its record. Its entry stays in the lane until it reaches the front (J7), so the counts of
the lane include it. A status checks the records of the first entries, and says how many it has left unchecked.
"""

from __future__ import annotations

from contextlib import aclosing
from dataclasses import replace

from agi.core.dht.protocol.registers.queues import QueueHead
from agi.core.dht.queues.admin import COUNT_MAX, QueueStatus
from agi.core.dht.queues.entries import EntryReader
from agi.core.dht.queues.gates import records_of
from agi.core.dht.queues.keys import time_of
from agi.core.dht.queues.records import ENTRY_ID_BYTES
from agi.core.dht.queues.submitted import LaneSteps, is_void

CHECKED_JOBS = 200
"""How many of a lane's waiting jobs are checked, and how many of its delayed ones."""


async def without_cancelled(lane: LaneSteps, head: QueueHead, stored: QueueStatus) -> tuple[QueueStatus, bool]:
    """Corrects the status of a lane's entries. Also returns whether its first entry can be discarded."""
    waiting = await _first_waiting(lane, head)
    delayed = await _first_delayed(lane) if stored.delayed else []
    records = await records_of(lane.store, lane.keys, [entry for entry, _ in waiting + delayed])
    live_waiting = [since_ms for entry, since_ms in waiting if not is_void(records[entry])]
    live_delayed = [due_ms for entry, due_ms in delayed if not is_void(records[entry])]
    unchecked_waiting = stored.waiting - len(waiting)
    unchecked_delayed = max(0, stored.delayed - len(delayed))
    status = replace(stored, unchecked=unchecked_waiting + unchecked_delayed)
    if len(live_waiting) + len(live_delayed) == len(waiting) + len(delayed):
        return status, False

    # An unchecked job has waited no longer than the last one that was checked.
    times = [
        *live_waiting,
        *(since_ms for _, since_ms in waiting[-1:] if unchecked_waiting),
        *live_delayed,
        *(due_ms for _, due_ms in delayed[-1:] if unchecked_delayed),
    ]
    is_timed = times and times[0] > 1  # A dump stores some waiting jobs under the time 1.
    status = replace(
        status,
        waiting=len(live_waiting) + unchecked_waiting,
        delayed=len(live_delayed) + unchecked_delayed if stored.delayed < COUNT_MAX else COUNT_MAX,
        oldest_s=max(0, lane.store.wall_ms() - times[0]) / 1000 if is_timed else 0.0,
    )
    return status, bool(waiting) and is_void(records[waiting[0][0]])


async def _first_waiting(lane: LaneSteps, head: QueueHead) -> list[tuple[bytes, int]]:
    """Returns the id of each entry, and when it was enqueued."""
    found = []
    async with aclosing(EntryReader().waiting(lane, head)) as jobs:
        async for _, job in jobs:
            found.append((job.id, job.added_ms))
            if len(found) == CHECKED_JOBS:
                break
    return found


async def _first_delayed(lane: LaneSteps) -> list[tuple[bytes, int]]:
    """Returns the id of each entry, and when it is due."""
    later = lane.keys.later
    keys = await lane.store.first_keys(later, f"{later}~", CHECKED_JOBS)
    ids = [key.removeprefix(later).split(":")[1][-2 * ENTRY_ID_BYTES :] for key in keys]
    return [(bytes.fromhex(entry), time_of(key, later)) for entry, key in zip(ids, keys, strict=True)]
