"""Sweeps, which move delayed and dead-lettered jobs into the queue (Q8, Q20)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import xxhash

from agi.core.dht.protocol.registers.queues import AddJobs, JobsDue, QueueHead, SweptKeys
from agi.core.dht.queues.additions import JOB_CHUNK_BYTES, AdditionSteps, in_batches
from agi.core.dht.queues.keys import QueueKeys, time_of
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runtime.tasks import first_of

LEASE_RENEWAL_S = 1.0
"""How often a relay or a sweep renews its lease. Most of them end before the first renewal."""
SWEEP_JOBS = 500


class SweepSteps(AdditionSteps):
    """The operations that move delayed and dead-lettered jobs from their own keys into the queue.

    Attributes:
        is_closing: returns whether a sweep should leave its remaining batches to another process.
    """

    def __init__(self, store: QueueStore, keys: QueueKeys) -> None:
        super().__init__(store, keys)
        self.is_closing: Callable[[], bool] = bool

    async def sweep(
        self, now_ms: int, name: int = 0, first: Callable[[QueueHead], Awaitable[object]] | None = None
    ) -> None:
        """Sweeps for delayed jobs and enqueues those that are due. `name` is the sweep's id, if the head record
        assigned it. The sweep stops if another client has taken it over, or if the queue was deleted.

        Args:
            first: other work to run first under the sweep's lease. It is called with the head record.
        """
        later = self.keys.later

        async def sweep() -> None:
            head = await self.head()
            await self.finish_interrupted(head, name)
            if first is not None:
                await first(head)
            while found := await self.store.scan(later, f"{later}{now_ms + 1:013d}", SWEEP_JOBS):
                keys = (key for key, _ in found)
                # One chunk moves at a time, because a full store has little room for copies.
                for jobs in in_batches([job for _, job in found], SWEEP_JOBS, JOB_CHUNK_BYTES):
                    if not await self.enqueue_stored({next(keys): job for job in jobs}, head, name):
                        return
                if self.is_closing():
                    break
            await self.change(JobsDue(await self.next_due_ms(), name))

        async def keep() -> None:
            while True:
                await asyncio.sleep(LEASE_RENEWAL_S)
                await self.change(AddJobs(self.store.new_id(), sweep=name, fenced=True))

        await first_of(sweep(), keep())

    async def enqueue_stored(self, jobs: dict[str, bytes], head: QueueHead, sweep: int) -> bool:
        """Moves encoded jobs from their keys into the queue, exactly once even if the caller stops halfway (Q20).
        Returns False, and moves nothing, if the caller's sweep is over."""
        # The id is the same in another sweep, so a repeat is also recognized by it.
        addition = xxhash.xxh3_64_digest(" ".join(jobs).encode() + head.loaded)
        swept_keys = SweptKeys(min(jobs), max(jobs), list(map(_hash_of, jobs))) if sweep else None
        if not await self.append(list(jobs.values()), addition, sweep, swept_keys, moved=True):
            return False
        await self.store.delete(list(jobs))
        return True

    async def finish_interrupted(self, head: QueueHead, sweep: int) -> None:
        """Deletes the keys of a batch that an interrupted sweep has already enqueued."""
        if (swept_keys := head.swept_keys) is None:
            return
        hashes = set(swept_keys.hashes)
        async for found in self.pages(swept_keys.first, swept_keys.last + "\0", SWEEP_JOBS):
            if keys := [key for key, _ in found if _hash_of(key) in hashes]:
                await self.store.delete(keys)

    async def schedule_sweep(self) -> None:
        """Sets the due time in the head record, for a producer that crashed after storing a delayed job."""
        due_ms = await self.next_due_ms()
        if not due_ms:
            return
        head = await self.head()
        if not 0 < head.due_ms <= due_ms:
            await self.change(JobsDue(due_ms))

    async def next_due_ms(self) -> int:
        """Returns when the first delayed job is due, or 0 if there is none."""
        key = await self.store.first_key(self.keys.later, f"{self.keys.later}~")
        return 0 if key is None else time_of(key, self.keys.later)


def _hash_of(key: str) -> int:
    return xxhash.xxh3_64_intdigest(key.encode())
