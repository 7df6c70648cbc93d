"""Submits jobs. One transaction writes a job's record and its outbox entry, so neither exists without the other."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import TypeVar

from msgspec.structs import replace

from agi.core.dht.client.api.features import require
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.api.transactions import (
    Transaction,
    after_commit,
    put_fresh,
    seconds_left,
    widen,
)
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.holds import pages
from agi.core.dht.client.jobs.input_checks import InputCheck, next_serial
from agi.core.dht.client.jobs.keyed import Comparison, IfChanged, Verdict
from agi.core.dht.client.jobs.large_results import delete_result
from agi.core.dht.client.jobs.manager import JobManager
from agi.core.dht.client.jobs.record_writes import put_record, transact_until_known
from agi.core.dht.client.queues.transactions import post_commit_actions
from agi.core.dht.client.queues.worker import POLL_S
from agi.core.dht.errors import InvalidValue, OutcomeUnknown, StorageFull, Unavailable
from agi.core.dht.jobs.digests import Inputs
from agi.core.dht.jobs.gates import (
    DEPENDENCY_OVERHEAD,
    DIGEST_OVERHEAD,
    PAGE,
    Dependency,
    Gate,
)
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.origins import found_in
from agi.core.dht.jobs.records import (
    ENTRY_ID_BYTES,
    JOB_ID_BYTES,
    NEW,
    JobRecord,
    Parent,
    Phase,
    job_id_of,
    new_entry_id,
    next_entry_id,
    record_of,
)
from agi.core.dht.jobs.retries import prepare_retry
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.features import GROUPS
from agi.core.dht.protocol.registers.queues import StoredJob
from agi.core.dht.protocol.registers.transaction_terms import BYTES_MAX, KEYS_MAX
from agi.core.dht.queues.additions import checked_body, in_batches
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.queues.outbox import OutboxEntry
from agi.core.dht.runtime.tasks import all_of

_log = logging.getLogger("agi.core.dht.client")

T = TypeVar("T")

SUBMITTED_BYTES_MAX = BYTES_MAX - 16 * 1024
"""The largest body of a submitted job. It leaves room in the transaction for the job's record."""
BATCH_JOBS = 30
BATCH_BYTES = 512 * 1024
"""What one transaction holds, unless its submission is fast (client/jobs/batches.py). It can commit in one round."""
KEYS_PER_READ = 480
OPENED_LANES_MAX = 1024
"""How many lanes a client remembers having opened."""


@dataclass(frozen=True)
class JobOptions:
    """The validated options of a submission. `digests`, `tolerated` and `after_keys` are as in a `Gate`, and
    `parent` and `is_awaited` as in a `JobRecord`."""

    priority: str
    keep_s: float
    delay_s: float = 0.0
    key: str = ""
    after: tuple[Dependency, ...] = ()
    retry: bool = False
    if_changed: IfChanged = "keep"
    digests: tuple[bytes, ...] = ()
    tolerated: int = 0
    after_keys: tuple[str, ...] = ()
    group: str = ""
    parent: Parent | None = None
    is_awaited: bool = False
    serial: int = field(default_factory=next_serial, compare=False)

    @cached_property
    def gate_bytes(self) -> int:
        overhead = DEPENDENCY_OVERHEAD + DIGEST_OVERHEAD * any(self.digests)
        return sum(len(each.queue.encode()) + overhead for each in self.after)

    @property
    def has_many_inputs(self) -> bool:
        """Whether reading the dependencies takes several requests, which may outlast the timeout of a transaction."""
        return len(self.after) > PAGE

    @property
    def reads_first(self) -> bool:
        """Whether the jobs must pass `Submitter.without_existing`, which finds those to retry and checks inputs."""
        return self.retry or self.has_many_inputs

    def gate(self, body: bytes, watched: Sequence[Dependency] = ()) -> Gate:
        digests = [*self.digests] if any(self.digests) else []
        return Gate(
            [*self.after], body, self.delay_s, digests, self.tolerated, watched=[*watched], after_keys=self.after_keys
        )

    def check_gate_size(self, body_bytes: int) -> None:
        if self.after and (size := self.gate_bytes + body_bytes) > SUBMITTED_BYTES_MAX:
            raise InvalidValue(
                f"a job's body and dependencies must be at most {SUBMITTED_BYTES_MAX} bytes together; got {size}: "
                "join some of the dependencies in another job first"
            )


class Submitter:
    """Submits jobs to one queue.

    Attributes:
        timeout: the caller's own, or None for the default.
        store: makes the requests before the transactions, with that timeout.
    """

    def __init__(self, manager: JobManager, lanes: Lanes, timeout: float | None = None) -> None:
        self.manager = manager
        self.lanes = lanes
        self.timeout = timeout
        self.store = lanes.plain.store
        if timeout is not None:
            self.store = ClientQueueStore(manager.client, timeout, manager.later, manager.traffic)
        self._fresh: set[bytes] = set()
        """The entry ids of the jobs that cannot exist yet: their ids are random, and no transaction has had them."""
        self._keys: dict[bytes, str] = {}
        """The idempotency keys of the last `new_jobs`."""
        self.comparison = Comparison({}, "keep", retry=False)
        """That of the last `new_jobs`."""
        self.digests: dict[bytes, bytes] = {}
        """For the entry id of a new job, the digest of the stored job that has its key."""
        self.has_adopted = False
        """Whether the inputs of a job could not be compared."""
        self.gated: dict[bytes, None] = {}
        """The entries for `advance`."""
        self.found: dict[bytes, list[Dependency]] = {}
        """For the entry id of a new job, the inputs that the stored job with its key has found."""
        self.written: dict[Dependency, str] = {}
        """The jobs that a transaction has created or replaced, even if it has not committed, with their keys."""
        self._checked: dict[bytes, JobRecord] = {}
        """The stored jobs with many inputs that `without_existing` has just checked, by the entries of the new ones."""

    def of_queue(self, name: str) -> Submitter:
        """Returns a new submitter with the same store, for any queue."""
        lanes = Lanes(QueueSteps(self.lanes.plain.store, QueueKeys(name), 1), self.manager.prepare)
        return Submitter(self.manager, lanes, self.timeout)

    async def submit_on_commit(self, tx: Transaction, jobs: list[StoredJob], options: JobOptions) -> None:
        """Writes jobs in a transaction, so that they are submitted if it commits. Its limits rise to fit them."""
        widen(tx, len(jobs))
        await self.write(tx, jobs, options)
        widen(tx)

        async def advance() -> None:
            await asyncio.wait([self.manager.later(self.advance())], timeout=seconds_left(tx))

        if self.gated or self.has_adopted:
            after_commit(tx, advance)

    async def advance(self) -> None:
        """Makes the submitted jobs hold their dependencies, and enqueues those that need not wait."""
        entries, self.gated = [*self.gated], {}
        name = self.lanes.plain.keys.name
        if self.has_adopted and name not in self.manager.warned_queues:
            self.manager.warned_queues.add(name)
            _log.warning("jobs of %r have no digest of their inputs yet, so they count as unchanged this once", name)
        resolver = self.manager.resolver.within(self.timeout)
        lease = job_id_of(next(iter(self._keys), b""))  # Only jobs with keys can have several producers.
        try:
            await resolver.advance(name, entries, is_submission=True, lease=lease)
        except (Unavailable, StorageFull) as error:  # These would promise that nothing was written.
            raise OutcomeUnknown(f"the jobs were submitted, but do not hold their dependencies yet: {error}") from error

    async def check_access(self, options: JobOptions) -> None:
        """Raises AccessDenied, before anything is submitted, unless this client may hold jobs of the other queues."""
        for queue in sorted({job.queue for job in options.after} - {self.lanes.plain.keys.name}):
            await self.store.remove(QueueKeys(queue).edges, b"")  # No such key exists.

    async def without_existing(
        self, jobs: list[StoredJob], options: JobOptions, tx: Transaction | None = None
    ) -> list[StoredJob]:
        """Omits the jobs that need no write, which costs less than a transaction that finds them. Raises JobChanged."""
        records = JobRecords(self.store, self.lanes.plain.keys)
        comparison = self.comparison
        left = []
        refused = {}
        for page in pages(jobs, KEYS_PER_READ):
            found = await records.read([job_id_of(job.id) for job in page])
            olds = {job.id: old for job in page if (old := found[job_id_of(job.id)])}
            await self._check_inputs(olds, options, tx)
            self._checked = olds if options.has_many_inputs else {}
            dead = []
            for job in page:
                comparison.retried.pop(job.id, None)
                if (old := found[job_id_of(job.id)]) is None:
                    left.append(job)
                    continue
                if options.retry and old.is_unsuccessful:
                    comparison.retried[job.id] = old.entry
                verdict = self._verdict(job, old)
                if verdict is Verdict.REFUSE:
                    refused[job.id] = old
                elif verdict is not Verdict.KEEP:
                    left.append(job)
                if verdict is Verdict.REPLACE and old.phase is Phase.DEAD:
                    dead.append(old)
            await all_of(map(records.await_dead_letter, dead))
        self._refuse(refused)
        return left

    async def _check_inputs(
        self, olds: dict[bytes, JobRecord], options: JobOptions, tx: Transaction | None = None
    ) -> None:
        """Compares the stored jobs of some new entries with their dependencies, as `tx` has left those."""
        if olds and options.if_changed != "keep":
            check = InputCheck(self.store, self.lanes.plain.keys, options.gate(b"").inputs, tx)
            await check.run(self.comparison, olds)

    def _verdict(self, job: StoredJob, old: JobRecord) -> Verdict:
        """Decides about a job whose key `old` has, and notes what the submission needs to know of `old`."""
        if old.is_new:  # Its producer may have crashed.
            self.gated[old.entry] = None
        self.digests[job.id] = old.digest
        if old.origin is not None and old.origin.found:
            self.found[job.id] = found_in(old.origin)
        return self.comparison.verdict(job.id, old)

    def _refuse(self, refused: dict[bytes, JobRecord]) -> None:
        if refused:
            raise self.comparison.refusal(self.lanes.plain.keys.name, refused)

    async def retry(self, job_id: str, digest: bytes) -> bool:
        """Gives a failed or cancelled job a new entry in its lane (J1). Returns whether it had one of these states,
        and does not differ from `digest`. Raises NotFound."""
        if (retry := await prepare_retry(self.lanes, job_id, digest)) is None:
            return False
        lane = retry.lane
        old = retry.old

        async def change(tx: Transaction) -> bool:
            await self.open_lane(old.priority, is_for_gates=retry.gate is not None, is_for_groups=bool(old.group))
            if (value := await tx.get(lane.keys.record(job_id))) is None:
                raise lane.records.not_found(job_id)
            record = record_of(value)
            if not retry.applies_to(record):
                return record.entry == retry.entry  # An earlier run of this function may have committed.
            writes = retry.writes(record)
            put_record(tx, lane.keys, record, writes.record)
            for key in writes.deleted:
                tx.delete(key)
            for key, gate in writes.gates.items():
                put_fresh(tx, key, gate)
            if writes.outbox is not None:
                post_commit_actions(tx).add(tx, self.manager, lane, lane.outbox_key(), writes.outbox)
            return True

        is_retried = await self.transact(change, queue_timeout_s())
        if is_retried and retry.gate is not None:
            self.gated |= dict.fromkeys([retry.entry, old.entry])
            await self.advance()
        return is_retried

    async def transact(self, change: Callable[[Transaction], Awaitable[T]], seconds: float, *, lock: str = "") -> T:
        return await transact_until_known(self.manager.client, change, seconds, lock=lock)

    def new_jobs(
        self, bodies: list[bytes], options: JobOptions, keys: list[str] | None = None, inputs: Sequence[Inputs] = ()
    ) -> list[StoredJob]:
        keys = [options.key] * len(bodies) if keys is None else keys
        rng = self.manager.core.rng
        now_ms = self.lanes.plain.store.arrival_ms(is_submitted=True)
        id_prefix = self.manager.follower.id_prefix
        ids = [new_entry_id(key, id_prefix + rng.randbytes(ENTRY_ID_BYTES - len(id_prefix))) for key in keys]
        jobs = [
            StoredJob(each, checked_job_body(body), added_ms=now_ms, group=options.group)
            for each, body in zip(ids, bodies, strict=True)
        ]
        options.check_gate_size(max(map(len, bodies), default=0))
        self.comparison = Comparison(dict(zip(ids, inputs, strict=False)), options.if_changed, retry=options.retry)
        self._keys = {each: key for each, key in zip(ids, keys, strict=True) if key}
        self._fresh.update(each for each in ids if each not in self._keys)
        return jobs

    async def write(self, tx: Transaction, jobs: list[StoredJob], options: JobOptions) -> None:
        """Writes the jobs in the transaction, except those that already exist because of an earlier submission with the
        same idempotency key, or an earlier attempt of this submission. Raises JobChanged, before it writes any."""
        lane = self.lanes.lane(options.priority)
        await self.open_lane(options.priority, is_for_gates=bool(options.after), is_for_groups=bool(options.group))
        keys = {lane.keys.record(job_id_of(job.id)): job for job in jobs}
        found: dict[str, bytes | None] = {}
        for page in () if self._fresh.issuperset(job.id for job in jobs) else pages([*keys], KEYS_MAX):
            found |= await tx.get_many(page)
        self._fresh.difference_update(job.id for job in jobs)
        olds = {keys[key].id: record_of(value) for key, value in found.items() if value is not None}
        await self._check_inputs({job: old for job, old in olds.items() if old != self._checked.get(job)}, options, tx)
        verdicts = {job.id: self._verdict(job, olds[job.id]) for job in jobs if job.id in olds}
        self._refuse({entry: olds[entry] for entry, verdict in verdicts.items() if verdict is Verdict.REFUSE})
        new = []
        for job in keys.values():
            verdict = verdicts.get(job.id)
            if verdict is Verdict.ADOPT:
                self._adopt(tx, job, olds[job.id])
            elif verdict is Verdict.DOUBT:
                put_record(tx, lane.keys, olds[job.id], olds[job.id].doubted())
            elif verdict is not Verdict.KEEP:
                record = self._put_record(tx, job, olds.get(job.id), options)
                entry = record.entry
                if record.stage:
                    await self._put_gate(tx, record, job.body, options)
                else:
                    new.append(job if entry == job.id else replace(job, id=entry))
        for batch in in_batches(new, KEYS_MAX, BYTES_MAX):
            post_commit_actions(tx).add(tx, self.manager, lane, lane.outbox_key(), OutboxEntry(batch, options.delay_s))

    async def _put_gate(self, tx: Transaction, record: JobRecord, body: bytes, options: JobOptions) -> None:
        watched = [] if record.origin is None else found_in(record.origin)
        put_fresh(tx, self.lanes.plain.keys.gate(record.entry), options.gate(body, watched).encode())
        self.gated[record.entry] = None
        if watched:  # The caller has allowed neither for these nor for a gate.
            await self.open_lane(options.priority, is_for_gates=True)
            widen(tx)

    def _adopt(self, tx: Transaction, job: StoredJob, old: JobRecord) -> None:
        record = old.with_inputs(self.comparison.inputs[job.id])
        put_record(tx, self.lanes.plain.keys, old, record)
        self.digests[job.id] = record.digest
        self.has_adopted |= old.origin is None

    def _put_record(self, tx: Transaction, job: StoredJob, old: JobRecord | None, options: JobOptions) -> JobRecord:
        """Writes a job's record, in place of `old` if there is one, and returns it."""
        record = JobRecord(
            # An earlier run of this transaction may have committed `job.id`, and an entry never returns (Q10).
            job.id if old is None else self.next_entry(old.entry),
            options.priority,
            options.keep_s,
            self._keys.get(job.id, options.key),
            stage=NEW if options.after else 0,
            digest=self.comparison.digest(job.id, old),
            inputs=self.comparison.inputs.get(job.id),
            group=options.group,
        )
        if options.parent is not None:
            record = record.held_by(options.parent, is_awaited=options.is_awaited)
        self.digests[job.id] = record.digest
        if record.key:
            self.written[Dependency(self.lanes.plain.keys.name, job.id[:JOB_ID_BYTES])] = record.key
        if old is not None and self.comparison.may_restore(job.id, old):
            record = record.withholding(old)
        put_record(tx, self.lanes.plain.keys, old, record if old is None else old.replaced_by(record))
        if old is not None:
            self.discard(tx, old, keeps_result=record.earlier is not None)
        return record

    def next_entry(self, entry: bytes) -> bytes:
        return next_entry_id(entry, self.lanes.plain.store.new_id())

    def discard(self, tx: Transaction, old: JobRecord, *, keeps_result: bool = False) -> None:
        """Deletes what a job has besides its record, which the transaction replaces or deletes. Its entry in a lane
        becomes void (J2)."""
        keys = self.lanes.lane(old.priority).keys
        records = JobRecords(self.store, keys)

        async def clean_up() -> None:
            if old.phase is Phase.RUNNING:
                records.interrupt(old)
            else:  # After a crash, the result expires.
                deleting = self.manager.later(delete_result(self.manager.client, records.large_result_key(old)))
                await asyncio.wait([deleting], timeout=seconds_left(tx))

        async def cancel_children() -> None:
            cancelling = self.manager.later(self.manager.resolver.cancel_children(keys, old))
            await asyncio.wait([cancelling], timeout=seconds_left(tx))

        if old.phase is Phase.DEAD:
            tx.delete(keys.dead_job(StoredJob(old.entry, b"", added_ms=old.added_ms)))
        elif old.phase in (Phase.FAILED, Phase.CANCELLED):
            tx.delete(keys.closed_gate(old.entry) if old.stage else keys.cancelled + old.entry.hex())
        if old.phase is Phase.RUNNING or (records.large_result_key(old) and not keeps_result):
            after_commit(tx, clean_up)
        if old.history is not None and old.expires:  # Otherwise closing its gate cancels them (J23).
            after_commit(tx, cancel_children)
        if old.stage:
            self.gated[old.entry] = None

    async def open_lane(self, priority: str, *, is_for_gates: bool = False, is_for_groups: bool = False) -> None:
        """Creates the lane for a priority, unless this client has recently done so. Workers also discover a new lane
        when they poll. Call it in a transaction, whose deadline limits the wait behind other callers."""
        opened = self.manager.opened_lanes
        now = self.manager.core.clock.monotonic()
        keys = self.lanes.lane(priority).keys
        name = keys.head, is_for_gates, is_for_groups
        if now < opened.get(name, now):
            return
        async with self.manager.opening_lanes.setdefault(name, asyncio.Lock()):
            if now >= opened.get(name, now):
                if is_for_groups:
                    await require(self.manager.core, GROUPS)
                await self.lanes.open(priority, is_for_gates=is_for_gates, is_for_groups=is_for_groups)
                if len(opened) >= OPENED_LANES_MAX:
                    opened.clear()
                opened[name] = now + POLL_S


def checked_job_body(body: object) -> bytes:
    """Validates the body of a job to submit, and returns it as bytes. Raises InvalidValue."""
    size = memoryview(body).nbytes if isinstance(body, bytes | bytearray | memoryview) else 0
    if size > SUBMITTED_BYTES_MAX:
        raise InvalidValue(
            f"the body of a submitted job must be at most {SUBMITTED_BYTES_MAX} bytes; got {size}: store it under a "
            "key, and submit that key"
        )
    return checked_body(body)
