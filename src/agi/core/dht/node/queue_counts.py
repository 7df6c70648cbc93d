"""Remembers how many delayed, blocked and dead-lettered jobs a queue has, because counting takes a scan of every node.

A job enters or leaves the dead-letter queue only with a change of its lane's head record, and a lane's first delayed
job sets the due time there. Further delayed jobs leave no trace, so a lane that has any is counted each time.
"""

from __future__ import annotations

from typing import NamedTuple

import xxhash
from msgspec.structs import replace

from agi.core.dht.jobs.lanes import blocked_jobs
from agi.core.dht.protocol.registers.queues import QueueHead, pack
from agi.core.dht.queues.admin import count_stored
from agi.core.dht.queues.operations import QueueSteps

RECOUNT_S = 600.0
"""How long a count is kept. A client may have crashed between storing a job and changing the head record."""


class _Count(NamedTuple):
    jobs: int
    head_digest: int
    counted_at: float


class StoredJobCounts:
    """The counts of the queues that one node polls, by key prefix."""

    def __init__(self) -> None:
        self._counts: dict[str, _Count] = {}

    async def count(self, steps: QueueSteps, head: QueueHead, prefix: str) -> int:
        """Like `count_stored`, but scans only if the count may have changed."""
        digest = xxhash.xxh3_64_intdigest(pack(replace(head, waiting=[], woken=[], slots=b"")))
        has_delayed = prefix == steps.keys.later and (head.due_ms or head.sweeping_until_ms)
        known = self._counts.get(prefix)
        if known is None or known.head_digest != digest or has_delayed:
            known = self._counts[prefix] = _Count(
                await count_stored(steps, head, prefix), digest, steps.store.boottime()
            )
        return known.jobs

    async def count_blocked(self, steps: QueueSteps) -> int:
        """Like `blocked_jobs`, but scans only if the queue had any, or a producer has announced some."""
        keys = steps.keys
        known = self._counts.get(keys.gates)
        if known is None or known.jobs or (await steps.store.get([keys.new_gates]))[keys.new_gates] is not None:
            known = self._counts[keys.gates] = _Count(await blocked_jobs(steps), 0, steps.store.boottime())
        return known.jobs

    def drop_old(self, now: float) -> None:
        self._counts = {prefix: each for prefix, each in self._counts.items() if now < each.counted_at + RECOUNT_S}
