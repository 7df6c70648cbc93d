"""Keeps garbage collection ahead of the writers, in the manner of the pacer of Go's garbage collector.

A cycle is a round and the scan that follows it. The pacer compares the store's growth since the last cycle began with
its size at that time, and responds in three stages:

1. Between cycles, growth by a quarter starts the next one early.
2. During a cycle, growth by a quarter gives collection as much time as requests get.
3. During a cycle, growth by half gives it most of the time, and delays the replies to conditional writes, until
   collection has made up for it. Plain deletes and puts with a TTL are delayed too, if the store has garbage.

Each cycle thus leaves less than a fixed share of the store as new garbage, so the store levels off.
Growth counts only new records that can become garbage, so overwrites and plain inserts cause none of this.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from agi.core.dht.protocol.registers.consensus import (
    ADD,
    ADD_IN_WINDOW,
    COMMIT,
    COMMIT_ALL,
    IF_VERSION,
    PUT,
    RATE_LIMIT,
    STREAM,
)
from agi.core.dht.protocol.wire.messages import Op
from agi.core.dht.types import LOCK_PREFIX

GROWTH_RECORDS_MIN = 100_000
"""A store must grow by more records than this to get an early round."""
REMOVALS_PER_WRITE = 4
"""During a cycle, writers may add one further record for this many that were removed."""
THROTTLED_KEYS_PER_S = 500
"""The rate of writes that one coordinator acknowledges while collection is behind."""


def count_throttled_keys(ops: list[Op]) -> int:
    """Returns how many keys a batch may add to the store, which determines its delay. Writes that are conditional on a
    version add none. A batch that touches a lock counts as 0, because a lease renewal must be answered in time."""
    if any(op.key.startswith(LOCK_PREFIX) for op in ops):
        return 0
    keys = 0
    for op in ops:
        if op.kind in (PUT, ADD, ADD_IN_WINDOW, COMMIT, COMMIT_ALL, STREAM, RATE_LIMIT) and op.condition != IF_VERSION:
            keys += 1 if op.tx is None else max(1, len(op.tx.keys))
    return keys


def may_throttle(keys: list[bytes]) -> bool:
    """Returns whether a plain write of these keys may be delayed.

    A queue worker's write may not, because it renews a lease.
    """
    return not any(key.startswith(b"queue:") and b":worker" in key for key in keys)


class _StoreCounts(NamedTuple):
    """The counts that were passed to one call of `CollectionPacer.observe`."""

    records: int
    removed: int
    flagged: int


class CollectionPacer:
    """The pacer of one node. Times are monotonic.

    Attributes:
        active: whether a cycle is in progress. The caller sets it.
        has_garbage: whether this cycle has much to remove. The caller sets it. Otherwise growth may be a bulk load of
            keys with long TTLs.
        began: when the last cycle began.
        delayed: the number of writes whose replies were delayed.
    """

    def __init__(self) -> None:
        self.active = False
        self.has_garbage = False
        self.began = -inf
        self.delayed = 0
        self._at_cycle_start: _StoreCounts | None = None
        self._latest = _StoreCounts(0, 0, 0)
        self._free_at = -inf
        """When the last delayed reply is due. The next one queues behind it."""

    def observe(self, records: int, removed: int, flagged: int) -> None:
        """Records the latest counts: the stored records, the records that collection has removed so far, and the writes
        so far whose records have an expiry, a tombstone or consensus state."""
        self._latest = _StoreCounts(records, removed, flagged)
        if self._at_cycle_start is None:  # Before the first cycle, growth counts from startup.
            self._at_cycle_start = self._latest

    def begin(self, now: float) -> None:
        """Notes that a cycle begins."""
        self._at_cycle_start = self._latest
        self.began = now
        self.has_garbage = False

    @property
    def is_due(self) -> bool:
        """Whether the store has grown enough for an early cycle."""
        return self._has_grown(share=0.25, credit=0)

    @property
    def is_urgent(self) -> bool:
        """Whether collection is as urgent as client requests: a cycle is in progress, and the store has already grown
        enough for the next one."""
        return self.active and self.is_due

    @property
    def share(self) -> float:
        """How many seconds garbage collection may run for each second of other work."""
        if self.is_behind:
            return 8.0
        if self.is_urgent:
            return 1.0
        return 0.2 if self.active else 0.0

    @property
    def is_behind(self) -> bool:
        """Whether writers are being slowed down."""
        return self.active and self._has_grown(share=0.5, credit=1 / REMOVALS_PER_WRITE)

    def delay_s(self, keys: int, now: float, longest_s: float) -> float:
        """Returns by how long to delay the reply to a write of this many keys."""
        if not self.is_behind:
            return 0.0
        self.delayed += keys
        self._free_at = max(self._free_at, now)
        # The reply must arrive before its deadline, even if that exceeds the rate.
        delay_s = min(self._free_at - now + keys / THROTTLED_KEYS_PER_S, longest_s)
        self._free_at = max(self._free_at, now + delay_s)
        return delay_s

    def _has_grown(self, share: float, credit: float) -> bool:
        """Whether the store has gained more potential garbage during this cycle than `share` times its initial record
        count. Each record removed meanwhile raises that threshold by `credit`."""
        start = self._at_cycle_start
        if start is None:
            return False
        removed = self._latest.removed - start.removed
        inserted = self._latest.records - start.records + removed
        # Inserts without flags never become garbage, and flagged overwrites add no record. Each count is thus a bound.
        possible_garbage = min(inserted, self._latest.flagged - start.flagged)
        allowed = max(GROWTH_RECORDS_MIN, share * start.records) + credit * removed
        return possible_garbage > allowed
