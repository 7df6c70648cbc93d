"""A worker's attempt at a submitted job: it keeps the job's record up to date, and stops if the job is cancelled."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress

from msgspec.structs import replace

from agi.core.dht.client.api.base import KeyValueClient
from agi.core.dht.client.api.transactions import Transaction, after_commit, put_fresh, widen
from agi.core.dht.client.jobs.input_checks import next_serial
from agi.core.dht.client.jobs.large_results import RESULT_OUTLIVES_S, align_result_ttl
from agi.core.dht.client.jobs.record_writes import put_record, transact_when_possible
from agi.core.dht.errors import JobCancelled, JobLost
from agi.core.dht.jobs.digests import Origin
from agi.core.dht.jobs.gates import Gate, gate_of, read_permitted
from agi.core.dht.jobs.lane_steps import LaneSteps, SubmittedJob, attempt_id_of
from agi.core.dht.jobs.origins import origin_of_attempt
from agi.core.dht.jobs.records import JobRecord, Result, next_entry_id, record_of
from agi.core.dht.jobs.submitted import JobRecords


class Attempt:
    """One attempt at a submitted job.

    Args:
        advance_later: takes the next step of the gate of a queue's entry, in the background.
        interrupt: cancels the job's function, if `work` is running it.

    Attributes:
        cancelled: whether the job is known to have been cancelled.
        has_writer: whether it has opened a stream's writer, whose events a later attempt replaces (E12).
        next_entry: the entry that the job gets if this attempt puts it behind a gate again.
        serial: is less than that of each submission that the job's function makes.
        origin: what a job with a key has found in its dependencies at the start of this attempt (J21).
    """

    def __init__(
        self,
        client: KeyValueClient,
        advance_later: Callable[[str, bytes], None],
        steps: LaneSteps,
        job: SubmittedJob,
        check_lease: Callable[[], bool],
        interrupt: Callable[[], None],
    ) -> None:
        self.job = job
        self._client = client
        self._advance_later = advance_later
        self._check_lease = check_lease
        self._steps = steps
        self.cancelled = False
        self.has_writer = False
        self.next_entry = b""
        self.serial = next_serial()
        self.origin: Origin | None = None
        self._records = steps.records
        self._key = steps.keys.record(job.id)
        self._latest_record = job.record
        self._interrupt = interrupt

    @property
    def latest(self) -> JobRecord:
        """The job's record, as this attempt has last seen it."""
        return self._latest_record

    @property
    def completes_job(self) -> bool:
        """Whether the job counts as done when this attempt succeeds. If two copies of an entry run (Q12), the one that
        started last counts."""
        return not self.cancelled and self._latest_record.last_attempt == attempt_id_of(self.job)

    async def start(self) -> bool:
        """Marks the job as running, and returns whether it may run. A cancellation or a lost lease forbids it."""
        record = await self._change(lambda each: each.started(attempt_id_of(self.job)) if self._check_lease() else each)
        self._steps.predictions.check(self.job.record, record)
        if record is None or record.state != "running":
            return False
        if record.stage and record.inputs is not None:
            with suppress(JobLost):  # Its result will be refused too.
                gate = await self.gate()
                if gate.seen is None and record.history is not None:  # Its steps have used the inputs of that time.
                    gate = replace(gate, seen=record.history.seen)
                self.origin = origin_of_attempt(record, gate, await read_permitted(self._steps.store, gate.after))
        return not self.cancelled and self._check_lease()

    async def gate(self) -> Gate:
        """Returns the job's gate, which is empty if it has no dependencies. Raises JobLost if the job has ended."""
        key = self._steps.keys.gate(self._latest_record.entry)
        if (value := (await self._steps.store.get([key]))[key]) is not None:
            return gate_of(value)
        if self._latest_record.stage:
            raise JobLost(f"job {self.job.name} has ended, so it no longer holds its dependencies")
        return Gate([], b"", 0)

    def is_superseded_by(self, record: JobRecord | None, *, is_pruned: bool) -> bool:
        """Returns whether the job was cancelled, even if it was retried since, or was replaced or pruned. The job of a
        deleted queue runs on."""
        if record is None:
            return is_pruned and bool(self._latest_record.key)
        return record.state == "cancelled" or record.entry not in (self.job.stored.id, self.next_entry)

    async def record(self) -> JobRecord | None:
        return await self._records.record_of_entry(self.job.stored.id)

    async def is_pending(self) -> bool:
        """Returns whether the job still has this attempt's entry, and no outcome."""
        record = await self.record()
        return record is not None and record.is_pending

    async def is_running_elsewhere(self) -> bool:
        """Returns whether another attempt at the same entry is in flight."""
        record = await self.record()
        if record is None or record.state != "running" or record.last_attempt == attempt_id_of(self.job):
            return False
        return await self._records.is_in_flight(record)

    async def report(self, encoded: bytes) -> None:
        await self._change(lambda each: each.with_progress(attempt_id_of(self.job), encoded))

    async def finish(self, result: Result) -> None:
        """Stores the result, unless the job has an outcome already. Raises JobLost (E12)."""

        def finished(record: JobRecord, stored: Result) -> JobRecord:
            return record if self._is_overtaken(record) else record.finished(stored, self.origin)

        record, version = await self._records.finish(self._latest_record, result, finished)
        self.note(record)
        if record is not None and self._is_overtaken(record):
            raise self._overtaken_error()
        if record is not None and record.is_pending:
            await transact_when_possible(self._client, self._withhold_stored)
        if record is not None and record.state == "cancelled":  # Acknowledging the job would drop its body.
            await self._steps.keep_bodies([(self.job.stored, record)])
        if record is not None and self._records.large_result_key(record):
            self._steps.store.later(align_result_ttl(self._client, self._records, record, version))

    def _is_overtaken(self, record: JobRecord) -> bool:
        return self.has_writer and record.is_pending and record.last_attempt != attempt_id_of(self.job)

    def _overtaken_error(self) -> JobLost:
        return JobLost(f"a later attempt of job {self.job.name} has started, which replaces the events of this one")

    async def _withhold_stored(self, tx: Transaction) -> None:
        value = await tx.get(self._key)
        record = None if value is None else record_of(value)
        if record is not None and record.entry == self.job.stored.id and record.is_pending:
            with suppress(JobLost):
                await self._withhold(tx, record, record)

    async def _withhold(self, tx: Transaction, old: JobRecord, finished: JobRecord) -> None:
        """Puts a doubted job behind a gate again, where its inputs confirm or refute its result (J17)."""
        keys = self._steps.keys
        gate = (await self.gate()).starting_over()
        entry = self.next_entry = self.next_entry or next_entry_id(old.entry, self._steps.store.new_id())
        put_record(tx, keys, old, finished.gated_again(entry).withholding(finished))
        put_fresh(tx, keys.gate(entry), gate.encode())
        widen(tx)

        async def advance() -> None:
            for each in (entry, old.entry):  # The new entry holds the inputs before the old one releases them.
                self._advance_later(keys.name, each)

        after_commit(tx, advance)

    async def give_up(self, error: str, traceback: str) -> None:
        """Marks the job as failed for good, even if it has attempts left."""
        await self._change(self.failing(error, traceback))

    def failing(self, error: str, traceback: str) -> Callable[[JobRecord], JobRecord]:
        return lambda record: record.failed(error, traceback, self.job.stored.added_ms)

    async def finish_on_commit(self, tx: Transaction, result: Result, *, is_repeat: bool) -> None:
        """Makes a transaction store the result. Raises JobCancelled, or JobLost if the job has another outcome.

        Args:
            is_repeat: whether this transaction has finished the job already.
        """
        value = await tx.get(self._key)
        record = None if value is None else record_of(value)
        if is_repeat and record is not None and record.entry == self.next_entry:
            return
        if record is None or record.entry != self._latest_record.entry:
            raise JobLost(f"job {self.job.name} has expired, or its queue was deleted")
        if record.state == "cancelled":
            raise self.cancellation()
        if not record.is_pending and not is_repeat:
            raise JobLost(f"job {self.job.name} was already finished by another attempt")
        if self._is_overtaken(record):
            raise self._overtaken_error()
        result, values = self._records.split_result(record, result)
        for key, large in values.items():
            tx.put(key, large, record.keep_s + RESULT_OUTLIVES_S)
        finished = record.finished(result, self.origin)
        if finished.is_pending:
            await self._withhold(tx, record, finished)
            return
        put_record(tx, self._steps.keys, record, finished)
        if self.origin is not None:  # That of a large join may outgrow the ordinary limits.
            widen(tx)

        async def report() -> None:
            self._records.report_outcome(finished)

        after_commit(tx, report)

    def cancellation(self) -> JobCancelled:
        return JobCancelled(f"job {self.job.name} was cancelled, so nothing was written")

    async def _change(self, transition: Callable[[JobRecord], JobRecord]) -> JobRecord | None:
        record = await self._records.change(self._latest_record.entry, transition, self._latest_record)
        self.note(record)
        return record

    def note(self, record: JobRecord | None) -> None:
        if record is not None:
            self._latest_record = record
            if record.state == "cancelled":
                self.cancel()

    def cancel(self) -> None:
        if not self.cancelled:
            self.cancelled = True
            self._interrupt()


async def interrupt_cancelled(records: JobRecords, attempts: Collection[Attempt]) -> None:
    """Reads the records of the attempts' jobs, and interrupts each attempt that is superseded."""
    if running := [attempt for attempt in attempts if not attempt.cancelled]:
        found = await records.read([attempt.job.id for attempt in running])
        is_pruned = None in found.values() and await records.were_pruned()
        for attempt in running:
            if attempt.is_superseded_by(found[attempt.job.id], is_pruned=is_pruned):
                attempt.cancel()
