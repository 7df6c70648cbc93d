"""Blocks a running job again, until further jobs are done (J19)."""

from __future__ import annotations

import asyncio
import dataclasses
from collections.abc import Awaitable, Callable, Sequence, Set
from functools import partial
from typing import TypeAlias

from msgspec.structs import replace

from agi.core.dht.client.api.transactions import Transaction, put_fresh, widen
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.attempts import Attempt
from agi.core.dht.client.jobs.consumer import JobDelivery
from agi.core.dht.client.jobs.record_writes import put_record, transact_when_possible
from agi.core.dht.client.jobs.submissions import JobOptions, Submitter
from agi.core.dht.errors import InvalidRequest, JobCancelled, JobLost
from agi.core.dht.jobs.blocked import mark_blocked
from agi.core.dht.jobs.gates import Dependency, Gate, keys_that_fit
from agi.core.dht.jobs.origins import seen_of
from agi.core.dht.jobs.records import JobRecord, Parent, record_of

AWAITED_CHILDREN_MAX = 8
"""Up to this many children each wake their run, which costs less than marking one after another (J11)."""
MoreWrites: TypeAlias = Callable[[Transaction, JobRecord], Awaitable[JobRecord]]
"""Adds writes to a postponement's transaction, and returns the job's record with its own changes."""


class Postponement:
    """Gives the job of an attempt a new entry, whose gate has its old dependencies and then the new ones.

    Args:
        is_born_blocked: whether it waits only for children that the same transaction submits, and holds (J23).
    """

    def __init__(self, submitter: Submitter, attempt: Attempt, gate: Gate, *, is_born_blocked: bool = False) -> None:
        self._is_born_blocked = is_born_blocked
        self._had_gate = bool(attempt.latest.stage)
        self._submitter = submitter
        self._attempt = attempt
        self._gate = gate
        self._entry = attempt.next_entry = submitter.next_entry(attempt.job.stored.id)

    @classmethod
    async def of(
        cls,
        submitter: Submitter,
        attempt: Attempt,
        after: Sequence[tuple[Dependency, bytes]],
        keys: Sequence[str],
        children: Set[Dependency],
        delay_s: float,
        *,
        any_outcome: bool,
    ) -> Postponement:
        """Checks the arguments. Raises InvalidRequest, InvalidValue, AccessDenied.

        Args:
            after: the jobs to wait for, each with its digest.
            keys: those of their keys that are known.
            children: the jobs in `after` that the attempt has submitted.
        """
        try:
            old = await attempt.gate()
        except JobLost:  # `write` finds out why.
            old = Gate([], b"", 0)
        known = set(old.after)
        new = [each for each in after if each[0] not in known]
        if not new and not delay_s:
            raise InvalidRequest("after has no job that this one has not waited for, so it would run again at once")
        jobs = tuple(job for job, _ in old.inputs + new)
        digests = tuple(digest for _, digest in old.inputs + new)
        tolerated = len(jobs) if any_outcome else old.tolerated
        options = JobOptions(attempt.job.record.priority, 0, delay_s, after=jobs, digests=digests, tolerated=tolerated)
        options.check_gate_size(len(attempt.job.stored.body))
        await submitter.check_access(options)
        after_keys = keys_that_fit([*keys, *old.after_keys])
        gate = replace(options.gate(attempt.job.stored.body), added=old.added + len(new), after_keys=after_keys)
        if attempt.job.key:
            are_found = old.are_found.ljust(old.added, b"\0") + bytes(job not in children for job, _ in new)
            seen = None if attempt.origin is None else seen_of(attempt.origin.used)
            gate = replace(gate, are_found=are_found, seen=seen)
        return cls(submitter, attempt, replace(gate, run=old.run, gathered=old.gathered, asks=old.asks))

    @classmethod
    async def of_run(
        cls,
        submitter: Submitter,
        attempt: Attempt,
        run: bytes,
        children: list[Dependency],
        *,
        are_new: bool,
        asks: bool,
    ) -> Postponement:
        """Makes a run wait for its children and its answers. Raises InvalidValue, AccessDenied, JobLost."""
        old = await attempt.gate() if attempt.latest.stage else Gate([], b"", 0)
        body = attempt.job.stored.body
        options = JobOptions(attempt.job.record.priority, 0, after=(*old.after, *children), digests=(*old.digests,))
        options.check_gate_size(len(body))
        is_born_blocked = are_new and not asks and not old.after
        if not is_born_blocked:
            await submitter.check_access(options)
        gate = replace(old, body=body, delay_s=0, watched=[], run=run, gathered=children, asks=asks)
        return cls(submitter, attempt, gate, is_born_blocked=is_born_blocked)

    def for_children(self, options: JobOptions) -> JobOptions:
        """Completes the options of the children that the transaction submits."""
        if not self._is_born_blocked:
            return options
        parent = Parent(self._submitter.lanes.plain.keys.name, self._entry)
        return dataclasses.replace(options, parent=parent, is_awaited=self._awaits_each_child)

    @property
    def _awaits_each_child(self) -> bool:
        return len(self._gate.gathered) <= AWAITED_CHILDREN_MAX

    async def commit(self, delivery: JobDelivery) -> None:
        """Postpones the job in a transaction of its own, and removes its old entry. Raises JobLost."""
        try:
            await self._conclude(delivery, self._submitter.transact(self.write, queue_timeout_s()))
        except JobLost:
            await delivery.discard()
            raise

    async def commit_waits(self, delivery: JobDelivery, more: MoreWrites) -> None:
        """Like `commit`, but outlasts outages, and keeps the old entry if it raises JobLost."""
        await self._conclude(
            delivery, transact_when_possible(self._submitter.manager.client, partial(self.write, more=more))
        )

    async def _conclude(self, delivery: JobDelivery, transaction: Awaitable[None]) -> None:
        try:
            await transaction
        except JobCancelled:
            await self.cancel_dependencies()
            await delivery.discard()
        else:
            await self.advance()
            await delivery.drop()

    async def write(self, tx: Transaction, more: MoreWrites | None = None) -> None:
        """Raises JobCancelled, or JobLost if the job has another outcome or entry."""
        keys = self._submitter.lanes.plain.keys
        job = self._attempt.job
        await self._submitter.open_lane(job.record.priority, is_for_gates=True)
        value = await tx.get(keys.record(job.id))
        record = None if value is None else record_of(value)
        if record is not None and record.entry == self._entry:  # An earlier run of the transaction has committed.
            return
        if record is not None and record.entry == job.stored.id and record.state == "cancelled":
            raise self._attempt.cancellation()
        if record is None or record.entry != job.stored.id or not record.is_pending:
            raise JobLost(f"job {job.name} was finished, postponed or replaced by another process")
        changed = record if more is None else await more(tx, record)
        gated = changed.gated_again(self._entry)
        put_record(tx, keys, record, gated.blocked() if self._is_born_blocked else gated)
        put_fresh(tx, keys.gate(self._entry), self._gate.encode())
        widen(tx)

    async def advance(self) -> None:
        """Holds the dependencies for the new entry, and only then releases them for the old one. If that fails, a
        poll does it."""
        manager = self._submitter.manager
        plain = self._submitter.lanes.plain
        queue = plain.keys.name
        entries = [] if self._is_born_blocked and self._awaits_each_child else [self._entry]
        if self._had_gate:
            entries.append(self._attempt.job.stored.id)

        async def steps() -> None:
            for entry in entries:
                await manager.resolver.advance(queue, [entry])

        if self._is_born_blocked:  # Their order is free, so they can share a batch with those of other runs.
            manager.later(mark_blocked(plain.store, plain.keys, [self._entry]))
            for entry in entries:
                manager.resolver.advance_later(queue, entry)
        else:
            await asyncio.wait([manager.later(steps())])

    async def cancel_dependencies(self) -> None:
        """Extends a cancellation with `dependencies=True`, which has come first, to the new dependencies."""
        record = await self._attempt.record()
        if record is not None and record.cancels_dependencies:
            await self._submitter.manager.resolver.cancel_unheld(self._gate.cancelled_with)
