"""Blocks a running job again, until further jobs are done (J19)."""

from __future__ import annotations

import asyncio
from collections.abc import Set

from msgspec.structs import replace

from agi.core.dht.client.api.transactions import Transaction, put_fresh, widen
from agi.core.dht.client.queues.attempts import Attempt
from agi.core.dht.client.queues.handles import JobHandle, dependency_of, digests_of, keys_of
from agi.core.dht.client.queues.record_writes import put_record
from agi.core.dht.client.queues.submissions import JobOptions, Submitter
from agi.core.dht.errors import InvalidRequest, JobLost
from agi.core.dht.queues.gates import Dependency, Gate, keys_that_fit
from agi.core.dht.queues.origins import seen_of
from agi.core.dht.queues.records import record_of


class Postponement:
    """Gives the job of an attempt a new entry, whose gate has its old dependencies and then the new ones."""

    def __init__(self, submitter: Submitter, attempt: Attempt, gate: Gate) -> None:
        self._submitter = submitter
        self._attempt = attempt
        self._gate = gate
        self._entry = attempt.next_entry = submitter.next_entry(attempt.job.stored.id)

    @classmethod
    async def of(
        cls,
        submitter: Submitter,
        attempt: Attempt,
        after: list[JobHandle],
        children: Set[Dependency],
        delay_s: float,
        *,
        any_outcome: bool,
    ) -> Postponement:
        """Checks the arguments. Raises InvalidRequest, InvalidValue, AccessDenied.

        Args:
            children: the jobs in `after` that the attempt has submitted.
        """
        try:
            old = await attempt.gate()
        except JobLost:  # `write` finds out why.
            old = Gate([], b"", 0)
        known = set(old.after)
        new = [each for each in zip(map(dependency_of, after), digests_of(after), strict=True) if each[0] not in known]
        if not new and not delay_s:
            raise InvalidRequest("after has no job that this one has not waited for, so it would run again at once")
        jobs = tuple(job for job, _ in old.inputs + new)
        digests = tuple(digest for _, digest in old.inputs + new)
        tolerated = len(jobs) if any_outcome else old.tolerated
        options = JobOptions(attempt.job.record.priority, 0, delay_s, after=jobs, digests=digests, tolerated=tolerated)
        options.check_gate_size(len(attempt.job.stored.body))
        await submitter.check_access(options)
        after_keys = keys_that_fit([*keys_of(after), *old.after_keys])
        gate = replace(options.gate(attempt.job.stored.body), added=old.added + len(new), after_keys=after_keys)
        if attempt.job.key:
            are_found = old.are_found.ljust(old.added, b"\0") + bytes(job not in children for job, _ in new)
            seen = None if attempt.origin is None else seen_of(attempt.origin.used)
            gate = replace(gate, are_found=are_found, seen=seen)
        return cls(submitter, attempt, gate)

    async def write(self, tx: Transaction) -> None:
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
        put_record(tx, keys, record, record.gated_again(self._entry))
        put_fresh(tx, keys.gate(self._entry), self._gate.encode())
        widen(tx)

    async def advance(self) -> None:
        """Holds the dependencies for the new entry, and only then releases them for the old one. If that fails, a
        poll does it."""
        manager = self._submitter.manager

        async def steps() -> None:
            for entry in (self._entry, self._attempt.job.stored.id):
                await manager.resolver.advance(self._submitter.lanes.plain.keys.name, [entry])

        await asyncio.wait([manager.later(steps())])

    async def cancel_dependencies(self) -> None:
        """Extends a cancellation with `dependencies=True`, which has come first, to the new dependencies."""
        record = await self._attempt.record()
        if record is not None and record.cancels_dependencies:
            await self._submitter.manager.resolver.cancel_unheld(self._gate.inputs)
