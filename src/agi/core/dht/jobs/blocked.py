"""Counts a queue's blocked jobs, without reading those that have entered their lanes.

A job keeps its gate until it has ended, so a blocked job also has a mark. Marks are only an index: the record decides,
and the poll of the gates (J13) corrects them. New jobs, loaded ones and those of version 0.17.0 have none yet. A count
therefore reads all gates, unless a poll or the queue's first producer has vouched for the marks, and the first gates
have theirs.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Collection

from agi.core.dht.jobs.gates import entry_pages, gate_pages, records_of
from agi.core.dht.jobs.records import HOLD_S
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore

SAMPLED_GATES = 16
VOUCHED_S = 86400.0


async def mark_blocked(store: QueueStore, keys: QueueKeys, entries: Collection[bytes]) -> None:
    if entries:
        await store.put_if_room(dict.fromkeys(map(keys.blocked_mark, entries), b""), HOLD_S)


async def unmark_blocked(store: QueueStore, keys: QueueKeys, entries: Collection[bytes]) -> None:
    if entries:
        await store.delete([*map(keys.blocked_mark, entries)])


async def vouch_for_marks(store: QueueStore, keys: QueueKeys) -> None:
    """Notes that no blocked job lacks its mark."""
    if (await store.get([keys.all_marked]))[keys.all_marked] is None:
        await store.put_if_room({keys.all_marked: b""}, VOUCHED_S)


def marked_pages(store: QueueStore, keys: QueueKeys) -> AsyncIterator[list[bytes]]:
    return entry_pages(store, keys.blocked_marks)


async def count_blocked(store: QueueStore, keys: QueueKeys, most: int) -> int:
    """Returns the number of jobs that wait for their dependencies, up to `most`."""
    sample: list[bytes] = []
    async for entries in gate_pages(store, keys, SAMPLED_GATES):
        sample += entries
        if len(sample) >= SAMPLED_GATES:
            break
    blocked = await _blocked_among(store, keys, sample)
    if len(sample) < SAMPLED_GATES:
        return min(len(blocked), most)
    marks = await store.get([keys.all_marked, *map(keys.blocked_mark, blocked)])
    count = 0
    async for entries in (gate_pages if None in marks.values() else marked_pages)(store, keys):
        count += len(await _blocked_among(store, keys, entries))
        if count >= most:
            return most
    return count


async def _blocked_among(store: QueueStore, keys: QueueKeys, entries: list[bytes]) -> list[bytes]:
    records = await records_of(store, keys, entries)
    return [entry for entry, record in records.items() if record is not None and record.is_gated]
