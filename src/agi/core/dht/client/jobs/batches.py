"""Submits the jobs of one call, such as `submit_many` or `map`, in batches, with one transaction each."""

from __future__ import annotations

from functools import partial
from typing import TypeVar

from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.core.turns import CallTurn, Kind
from agi.core.dht.client.jobs.submissions import BATCH_BYTES, BATCH_JOBS, KEYS_PER_READ, JobOptions, Submitter
from agi.core.dht.client.queues.transactions import RelayOrder, post_commit_actions
from agi.core.dht.errors import StorageFull
from agi.core.dht.jobs.advisory_leases import do_under_lease
from agi.core.dht.jobs.records import job_id_of
from agi.core.dht.jobs.room import check_room_for_copies
from agi.core.dht.protocol.registers.queues import StoredJob
from agi.core.dht.queues.additions import in_batches
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runtime.retry import retry_until_known

T = TypeVar("T", bytes, StoredJob)

BULK_JOBS = 120
BULK_BYTES = 128 * 1024
"""What one transaction holds while a submission is fast. Its pace says little about the time for many bytes."""
BULK_S = 1.0
BULK_TIMEOUT_SHARE = 0.25
"""A submission is fast if, at the pace of its last transaction, BULK_JOBS take less than this time and this share of
the timeout. A crowd of producers therefore keeps to small transactions, which do not overload the nodes."""


class Batcher:
    """The transactions of one call, whose jobs enter the queue in order."""

    def __init__(self, submitter: Submitter, options: JobOptions) -> None:
        self._submitter = submitter
        self._options = options
        self._is_fast = False
        self._order = RelayOrder()

    def first_batch(self, jobs: list[T]) -> list[T]:
        """Returns those of the jobs, or bodies, that the next transaction holds."""
        usual = next(in_batches(jobs, BATCH_JOBS, BATCH_BYTES))
        may_replace = self._submitter.comparison.retried or self._options.if_changed == "rerun"
        if self._options.after or may_replace:  # Such a job has up to three keys.
            return usual[: max(1, BATCH_BYTES // (self._options.gate_bytes + 1))]
        return max(usual, next(in_batches(jobs, BULK_JOBS, BULK_BYTES)), key=len) if self._is_fast else usual

    async def submit(self, jobs: list[StoredJob], seconds: float, *, has_more: bool = False) -> None:
        """Submits jobs from `Submitter.new_jobs`. Repeating the call submits no job twice.

        Args:
            seconds: applies to each transaction.
            has_more: whether another call follows at once. This one then returns before its jobs are in the queue.
        """
        self._order.overlaps = has_more
        count = 0
        try:
            while count < len(jobs):
                batch = self.first_batch(jobs[count : count + BULK_JOBS])
                count += len(batch)
                await self._commit(batch, seconds)
        except StorageFull:  # The full nodes need not be those of the head record, which the workers ask.
            lane = self._submitter.lanes.lane(self._options.priority)
            await lane.follow_up(lane.drop_kept_bodies).wait()
            raise

    async def submit_keyed(self, jobs: list[StoredJob], seconds: float) -> None:
        """Like `submit`, for jobs that may exist already. Except in a race, JobChanged comes before any write."""
        is_checked = len(jobs) > KEYS_PER_READ and self._options.if_changed == "raise"
        left = {job.id for job in (await self._submitter.without_existing(jobs, self._options) if is_checked else jobs)}
        for start in range(0, len(jobs), KEYS_PER_READ):
            page = jobs[start : start + KEYS_PER_READ]
            if left.isdisjoint(job.id for job in page):
                continue
            find = partial(self._submitter.without_existing, page, self._options)
            if len(page) == 1:
                await self.submit(await find(), seconds)
            else:
                lease = self._submitter.lanes.plain.keys.advisory_lease(job_id_of(page[0].id))
                await do_under_lease(self._submitter.store, lease, find, partial(self.submit, seconds=seconds))

    async def _commit(self, batch: list[StoredJob], seconds: float) -> None:
        manager = self._submitter.manager
        began = manager.core.clock.monotonic()
        self._is_fast = False
        if self._options.after:
            keys = self._submitter.lanes.plain.keys.of_lane(self._options.priority)
            await check_room_for_copies(QueueSteps(self._submitter.store, keys, 1), batch)
        with await self._turn(seconds) as turn:  # It covers all attempts.
            await self._submitter.transact(partial(self._write, batch=batch), turn.timeout or seconds)
        s_per_job = (manager.core.clock.monotonic() - began) / max(len(batch), BATCH_JOBS)
        self._is_fast = s_per_job * BULK_JOBS < min(BULK_S, BULK_TIMEOUT_SHARE * seconds)

    async def _turn(self, seconds: float) -> CallTurn:
        core = self._submitter.manager.core
        if self._submitter.timeout is not None:
            return await core.turn(Kind.TRANSACTION, self._submitter.timeout)
        # In an outage, the window gives up on its waiters sooner than a submission does.
        return await retry_until_known(lambda _: core.turn(Kind.TRANSACTION, None), seconds)

    async def _write(self, tx: Transaction, batch: list[StoredJob]) -> None:
        await self._submitter.write(tx, batch, self._options)
        post_commit_actions(tx).order = self._order
