"""Fair shares between the groups of a lane (J25 to J27 in design/protocol.md).

Each busy group has its own list of waiting jobs in the head record, and a worker gets its job from the list with the
fewest running ones. Every command rewrites that record, so further groups share a fixed number of lists. All of a
group's jobs belong to one list at a time, which keeps their order and their limit.
"""

from __future__ import annotations

from functools import cache

import xxhash

from agi.core.dht.protocol.formats.chunked_list import Segment, adjacent, inline_excess
from agi.core.dht.protocol.registers.queues import (
    GroupedJob,
    GroupKey,
    GroupList,
    QueueHead,
    first_unskipped_job,
)

GROUPS_MAX = 64
"""How many groups of a lane have a list of their own."""
SHARED_LISTS = 32
OVERTAKES_MAX = 8
"""How many new groups may go before the one whose turn it is. A group is new again whenever it has run out of jobs, so
without a bound, two such groups could starve a third."""
GROUP_FOLD = 8
"""How many of a list's segments move into an index chunk. It is less than FOLD, because there are many lists."""
GROUPS_INLINE_JOBS = 512
"""How many jobs all lists together keep inline. It is more than INLINE_MEMBERS, because each spill moves only one
list's."""


def use_groups(head: QueueHead) -> None:
    if not head.groups:
        head.groups[""] = GroupList(running=len(head.taken))


def _shared_list(group: str) -> tuple[int, int]:
    """Returns the key of the list that a group would share, and the group's bit in its filter."""
    rest, bit = divmod(xxhash.xxh3_64_intdigest(group.encode()), 64)
    return 1 + rest % SHARED_LISTS, 1 << bit


def key_of(head: QueueHead, group: str) -> GroupKey | None:
    """Returns the list that has a group's jobs, or None if it certainly has none."""
    if not group or group in head.groups:
        return group
    key, bit = _shared_list(group)
    return key if key in head.groups and head.groups[key].names & bit else None


def open_list(head: QueueHead, group: GroupKey, names: int = 0) -> GroupKey:
    """Returns the list to which a group's jobs are added, and creates it if necessary (J27). Jobs that come from a
    shared list have its key and `names`, and the caller must then call `rejoin_shared_lists`."""
    if not group:
        if head.has_groups and not (head.runs or head.again or head.groups[""].running):
            head.groups[""] = _new_list(head)
        return ""
    use_groups(head)
    if isinstance(group, int):
        return _open_shared_list(head, group, names)
    if (key := key_of(head, group)) is not None:
        return key
    if sum(isinstance(each, str) for each in head.groups) > GROUPS_MAX:
        return _open_shared_list(head, *_shared_list(group))
    head.groups[group] = _new_list(head)
    return group


def _open_shared_list(head: QueueHead, key: int, names: int) -> int:
    if key not in head.groups:
        head.groups[key] = _new_list(head)
    head.groups[key].names |= names
    return key


def rejoin_shared_lists(head: QueueHead) -> None:
    """Moves each group that may also have jobs in a shared list into that list. Only restored jobs cause that."""
    for group in [key for key in head.groups if key and isinstance(key, str)]:
        key, bit = _shared_list(group)
        if (shared := head.groups.get(key)) is not None and shared.names & bit:
            own = head.groups.pop(group)
            shared.runs += own.runs
            shared.again += own.again
            shared.running += own.running
            for job in head.taken:
                if isinstance(job, GroupedJob) and job.source == group:
                    job.source = key


def close_idle_lists(head: QueueHead) -> None:
    for key in [key for key, each in head.groups.items() if not (each.runs or each.again or each.running) and key]:
        del head.groups[key]


def _new_list(head: QueueHead) -> GroupList:
    return GroupList(turn=_next_turn(head), is_new=True)


def _next_turn(head: QueueHead) -> int:
    return 1 + max([each.turn for each in head.groups.values()])


def open_lists(head: QueueHead, crash_limit: int) -> list[GroupKey]:
    """Returns the lists from which a worker may take a job (J26)."""
    cap = head.running_per_group
    return [
        key
        for key, jobs in head.lists.items()
        if (jobs.runs or first_unskipped_job(head, crash_limit, key) is not None)
        and not (cap and key and head.groups[key].running >= cap)
    ]


def next_list(head: QueueHead, crash_limit: int) -> tuple[GroupKey, GroupKey] | None:
    """Returns the list that has the next job, and the list whose turn it is. They differ if a new one goes first. Both
    have the fewest running jobs (J25)."""
    lists = head.groups
    if not (keys := open_lists(head, crash_limit)):
        return None
    fewest, _, due = min([(lists[key].running, lists[key].turn, key) for key in keys])
    new = [(lists[key].turn, key) for key in keys if lists[key].is_new and lists[key].running == fewest]
    return (min(new)[1] if new and lists[due].overtaken < OVERTAKES_MAX else due), due


def count_start(head: QueueHead, key: GroupKey, due: GroupKey) -> None:
    """Notes that a job of the list `key` has started, when it was the turn of `due`."""
    head.groups[due].overtaken += 1
    served = head.groups[key]
    served.running += 1
    served.turn = _next_turn(head)
    served.is_new = False
    served.overtaken = 0


def excess_of_lists(head: QueueHead) -> list[Segment]:
    """Like `chunked_list.excess`, for all lists together."""
    lists = head.lists.values()
    pinned = cache(head.partly_taken_chunks)
    for jobs in lists:
        if len(jobs.runs) >= GROUP_FOLD + 2 and (folded := adjacent(jobs.runs[1:-1], GROUP_FOLD, pinned())):
            return folded
    return inline_excess([run for jobs in lists for run in jobs.runs], GROUPS_INLINE_JOBS)
