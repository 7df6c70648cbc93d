"""Takes cancelled jobs out of a lane's status.

Cancelling a job changes only its record. Its entry stays in the lane until it reaches the front (J7), so the counts of
the lane include it. A status checks the records of the first entries, and says how many it has left unchecked.
"""

from __future__ import annotations

from collections import Counter
from contextlib import aclosing
from dataclasses import replace

from agi.core.dht.jobs.gates import records_of
from agi.core.dht.jobs.lane_steps import LaneSteps, is_void
from agi.core.dht.jobs.records import ENTRY_ID_BYTES
from agi.core.dht.protocol.registers.queues import GroupKey, QueueHead, length_of
from agi.core.dht.queues.admin import COUNT_MAX, GroupStatus, QueueStatus
from agi.core.dht.queues.entries import EntryReader
from agi.core.dht.queues.keys import time_of

CHECKED_JOBS = 200
"""How many of a lane's waiting jobs are checked, and how many of its delayed ones."""
CHECKED_GROUPED_JOBS = 1000
"""How many waiting jobs are checked in all groups of a lane together."""


async def without_cancelled(lane: LaneSteps, head: QueueHead, stored: QueueStatus) -> tuple[QueueStatus, bool]:
    """Corrects the status of a lane's entries. Also returns whether a list's first entry can be discarded."""
    fronts = await _first_waiting(lane, head)
    waiting = [entry for entries in fronts.values() for entry in entries]
    delayed = await _first_delayed(lane) if stored.delayed else []
    records = await records_of(lane.store, lane.keys, [entry for entry, _ in waiting + delayed])
    live_waiting = [since_ms for entry, since_ms in waiting if not is_void(records[entry])]
    live_delayed = [due_ms for entry, due_ms in delayed if not is_void(records[entry])]
    unchecked_waiting = stored.waiting - len(waiting)
    unchecked_delayed = max(0, stored.delayed - len(delayed))
    status = replace(stored, unchecked=unchecked_waiting + unchecked_delayed)
    if head.has_groups:  # The list whose job has waited longest may be any of them.
        live_waiting.sort()
        cancelled = Counter(key for key, entries in fronts.items() for entry, _ in entries if is_void(records[entry]))
        groups = {
            name: GroupStatus(each.waiting - cancelled[name], each.running) for name, each in stored.groups.items()
        }
        status = replace(status, groups={name: each for name, each in groups.items() if each.waiting or each.running})
    elif len(live_waiting) + len(live_delayed) == len(waiting) + len(delayed):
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
    return status, any(is_void(records[entries[0][0]]) for entries in fronts.values() if entries)


async def _first_waiting(lane: LaneSteps, head: QueueHead) -> dict[GroupKey, list[tuple[bytes, int]]]:
    """Returns the id of each list's first entries, and when they were enqueued. Short lists come first, and leave the
    rest of their share to the longer ones."""
    reader = EntryReader()
    lists = sorted(head.lists.items(), key=lambda item: length_of(item[1]))
    fronts: dict[GroupKey, list[tuple[bytes, int]]] = {}
    left = CHECKED_GROUPED_JOBS
    for key, waiting in lists:
        share = min(CHECKED_JOBS, left // (len(lists) - len(fronts)))
        found = fronts[key] = []
        async with aclosing(reader.waiting(lane, QueueHead(waiting.runs, waiting.again))) as jobs:
            async for _, job in jobs:
                found.append((job.id, job.added_ms))
                if len(found) >= share:
                    break
        left -= len(found)
    return fronts


async def _first_delayed(lane: LaneSteps) -> list[tuple[bytes, int]]:
    """Returns the id of each entry, and when it is due."""
    later = lane.keys.later
    keys = await lane.store.first_keys(later, f"{later}~", CHECKED_JOBS)
    ids = [key.removeprefix(later).split(":")[1][-2 * ENTRY_ID_BYTES :] for key in keys]
    return [(bytes.fromhex(entry), time_of(key, later)) for entry, key in zip(ids, keys, strict=True)]
