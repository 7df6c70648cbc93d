"""The record of a submitted job, and its state machine (J1 to J3 in design/protocol.md).

    NEW -> BLOCKED -> QUEUED <-> RUNNING -> DEAD -> FAILED
     |                ^  ^                   |
     +----------------+  +---- retry_dead ---+

The first four phases can also end in DONE or CANCELLED, and the first two in FAILED. An entry never leaves these three.
A record starts over only with a new entry, in NEW or QUEUED, or a run in BLOCKED. `NEXT_PHASES` has every step, and
each write of a record goes through `checked_step`.

Each transition is a pure function that returns the record unchanged if it does not apply, so a retry is harmless.
Only a hold and its release always change it.
"""

from __future__ import annotations

import enum
import hashlib
from typing import Literal, NamedTuple, TypeAlias, get_args

import msgspec
from msgspec.structs import astuple, replace

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.jobs.digests import Inputs, Origin
from agi.core.dht.parts.journals import RUN_MARK
from agi.core.dht.protocol.formats.chunked_list import mark_as_moved
from agi.core.dht.protocol.invariants import violated
from agi.core.dht.queues.arguments import idempotency_key_of
from agi.core.dht.queues.texts import job_name, truncate_error
from agi.core.dht.runtime.decoders import msgpack_decoder

JobState: TypeAlias = Literal["waiting", "running", "done", "failed", "cancelled"]
STATES: tuple[str, ...] = get_args(JobState)

JOB_ID_BYTES = 12
"""The length of a submitted job's id. The id of its entry in the queue adds random bytes to it, because a new job gets
the same job id if it reuses an expired idempotency key."""
ENTRY_ID_BYTES = 16
ID_PREFIX_BYTES = 4
"""The length of the prefix that the ids of a client's jobs share, unless they have idempotency keys."""
FAILED_RECORD_BYTES = 3600
"""A full store accepts a record of this size, so a traceback loses its first lines if the record would exceed it."""
HOLD_S = 366 * 86400.0
"""What is added to `keep_s` while other jobs depend on a job. It is the longest `result_ttl`, so the sum shows the
hold."""
NEW, BLOCKED, READY, DROPPED = 1, 2, 3, 4
"""The stages of a job with dependencies: it has yet to hold them, waits for them, has entered its lane, or was dropped
from the dead-letter queue."""
_SHORT_LAYOUTS = 12, 15, 20, 23
"""A record is stored with the first of these numbers of fields that omits only defaults. A new field goes last, and
must be one that a job can do without, because an earlier release drops it when it writes the record. It cannot read one
with a history, a group or a parent."""


class Phase(enum.Enum):
    """Where a job's entry is. It is stored as the record's `state` and `stage`."""

    NEW = "has yet to hold its dependencies"
    BLOCKED = "waits for them"
    QUEUED = "waits in its lane"
    RUNNING = "has started"
    DEAD = "has failed, and has a dead letter"
    FAILED = "has failed, and has none"
    CANCELLED = "was cancelled"
    DONE = "has a result"


NEXT_PHASES = {
    Phase.NEW: {Phase.BLOCKED, Phase.QUEUED, Phase.FAILED, Phase.CANCELLED, Phase.DONE},
    Phase.BLOCKED: {Phase.QUEUED, Phase.FAILED, Phase.CANCELLED, Phase.DONE},
    Phase.QUEUED: {Phase.RUNNING, Phase.DEAD, Phase.CANCELLED, Phase.DONE},
    Phase.RUNNING: {Phase.QUEUED, Phase.DEAD, Phase.CANCELLED, Phase.DONE},
    Phase.DEAD: {Phase.QUEUED, Phase.FAILED},
    Phase.FAILED: set(),
    Phase.CANCELLED: set(),
    Phase.DONE: set(),
}


class AttemptId(NamedTuple):
    """Identifies one attempt, by its worker and that worker's sequence number for it."""

    worker: str
    number: int


class Cause(NamedTuple):
    """The job whose outcome has stopped another."""

    queue: str
    job: bytes


class Parent(NamedTuple):
    """The entry of the run that has submitted a job, and waits for it."""

    queue: str
    entry: bytes


class Result(msgspec.Struct, array_like=True, frozen=True):
    """What a job has returned.

    Attributes:
        is_bytes: whether the value is the returned bytes themselves, rather than MessagePack.
        key_suffix: if the value is too large for the record, the end of the key that stores it. Otherwise empty.
    """

    is_bytes: bool
    value: bytes = b""
    key_suffix: str = ""


class OpenQuestion(NamedTuple):
    """`id` is also that of the chunk with its prompt."""

    id: bytes
    deadline_ms: int


class History(msgspec.Struct, array_like=True, frozen=True):
    """What a run keeps in its job's record. runs/histories.py reads and extends it.

    Attributes:
        run: a random id, which tells this run from another job with the same key.
        seen: as in a `Gate`, for the inputs that the run had when it made its first call.
        count, size: the number of its entries, and their bytes.
    """

    run: bytes
    seen: tuple[int, bytes] | None = None
    count: int = 0
    size: int = 0
    chunks: list[bytes] = []
    tail: bytes = b""
    questions: list[OpenQuestion] = []

    def answerable(self, now_ms: int) -> list[OpenQuestion]:
        return [each for each in self.questions if now_ms < each.deadline_ms]


class JobRecord(msgspec.Struct, array_like=True, frozen=True):
    """The state of a submitted job.

    Attributes:
        entry: the id of the job's entry in the queue. An older entry with the same job id must not run.
        keep_s: how long the record is kept after the job is done or cancelled, or its dead letter is dropped.
        key: the idempotency key, or an empty string.
        attempts: how often the job has started.
        progress: what that attempt has reported, as MessagePack.
        error: why the last failed attempt failed.
        traceback: that of the last attempt, if the job has failed.
        added_ms: the time in the key of its dead letter, if the job has failed. Version 0.11.1 stored none.
        stage: NEW, BLOCKED, READY or DROPPED if the job has dependencies, and otherwise 0.
        hold_revision: counts its holds and releases, so that one which was overtaken by another fails (J12).
        is_awaited: whether the writer of the outcome should wake the dependents.
        digest: tells a job with a key from others that have had this key (J18). It is empty if the inputs are unknown.
        inputs: what a submission of the same key is compared with (J16).
        cancels_dependencies: whether the job's cancellation extends to the jobs that only it waits for (J20).
        failures: the digest of its unsuccessful dependencies, if it has entered its lane despite some (J21).
        cause: the first job upstream that has stopped it.
        origin: how its `result` or its `earlier` one came about (J21).
        earlier: a result that is withheld until the job's inputs have confirmed it (J17).
        is_doubted: whether its inputs may have changed since it first started, so that its result must be withheld.
        history: the calls of a run, until it has a result (J22).
        group: its group, or an empty string.
        parent: the run that has held it from the start, without an edge (J23).
    """

    entry: bytes
    priority: str
    keep_s: float
    key: str = ""
    state: JobState = "waiting"
    attempts: int = 0
    last_attempt: AttemptId | None = None
    progress: bytes = b""
    error: str = ""
    result: Result | None = None
    traceback: str = ""
    added_ms: int = 0
    stage: int = 0
    hold_revision: int = 0
    is_awaited: bool = False
    digest: bytes = b""
    inputs: Inputs | None = None
    cancels_dependencies: bool = False
    failures: bytes = b""
    cause: Cause | None = None
    origin: Origin | None = None
    earlier: Result | None = None
    is_doubted: bool = False
    history: History | None = None
    group: str = ""
    parent: Parent | None = None

    @property
    def job_id(self) -> str:
        return job_id_of(self.entry)

    @property
    def name(self) -> str:
        return job_name(self.job_id, self.key)

    @property
    def phase(self) -> Phase:
        if self.is_pending and self.stage in (NEW, BLOCKED):
            return Phase.NEW if self.stage == NEW else Phase.BLOCKED
        if self.state == "failed":
            return Phase.FAILED if self.stage in (NEW, BLOCKED, DROPPED) else Phase.DEAD
        return Phase.QUEUED if self.state == "waiting" else Phase[self.state.upper()]

    @property
    def is_pending(self) -> bool:
        """Whether the job has no outcome yet."""
        return self.state in ("waiting", "running")

    @property
    def is_unsuccessful(self) -> bool:
        return self.state in ("failed", "cancelled")

    @property
    def is_final(self) -> bool:
        """Whether the job's entry can never run again. That of a failed job can, while it is in the dead-letter
        queue."""
        return self.state in ("done", "cancelled")

    @property
    def expires(self) -> bool:
        """Whether the record gets its TTL."""
        return not NEXT_PHASES[self.phase]

    @property
    def is_gated(self) -> bool:
        return self.phase in (Phase.NEW, Phase.BLOCKED)

    @property
    def is_new(self) -> bool:
        return self.phase is Phase.NEW

    @property
    def is_held(self) -> bool:
        return self.keep_s > HOLD_S

    @property
    def may_have_edges(self) -> bool:
        return self.parent is None or self.hold_revision > 0

    @property
    def own_keep_s(self) -> float:
        """The job's `result_ttl`."""
        return self.keep_s - HOLD_S if self.is_held else self.keep_s

    def awaits_answer(self, now_ms: int) -> bool:
        return self.history is not None and bool(self.history.answerable(now_ms))

    def differs_from(self, digest: bytes) -> bool:
        """Returns whether the job is known to be another than the one with this digest."""
        return len(digest) == len(self.digest) and digest != self.digest

    def with_inputs(self, inputs: Inputs) -> JobRecord:
        return replace(self, inputs=inputs, digest=self.digest or inputs.digest)

    def doubted(self) -> JobRecord:
        return replace(self, is_doubted=True) if self.is_pending else self

    def withholding(self, old: JobRecord) -> JobRecord:
        """Gives a new job the result of the one that it replaces, to be confirmed or dropped at its gate."""
        withheld = replace(self, stage=NEW, earlier=old.result or old.earlier, origin=old.origin, is_doubted=False)
        return replace(
            withheld, attempts=old.attempts, last_attempt=old.last_attempt, progress=old.progress, failures=old.failures
        )

    def restored(self) -> JobRecord:
        """Makes a blocked job done with its withheld result."""
        return self.resolved(self.earlier, self.origin) if self.is_gated and self.earlier is not None else self

    def held(self) -> JobRecord:
        return replace(self, keep_s=self.own_keep_s + HOLD_S, hold_revision=self.hold_revision + 1)

    def released(self) -> JobRecord:
        return replace(self, keep_s=self.own_keep_s, hold_revision=self.hold_revision + 1, parent=None)

    def held_by(self, parent: Parent, *, is_awaited: bool) -> JobRecord:
        """Makes a record that is yet to be stored that of a run's child."""
        return replace(self, keep_s=self.keep_s + HOLD_S, parent=parent, is_awaited=is_awaited)

    def without_parent(self) -> JobRecord:
        """Ends the hold of a child's run. That releases the child, unless another job has ever held it."""
        return replace(self.held(), parent=None) if self.may_have_edges else self.released()

    def awaited(self) -> JobRecord:
        return replace(self, is_awaited=True) if self.is_pending else self

    def blocked(self) -> JobRecord:
        return replace(self, stage=BLOCKED) if self.is_new else self

    def ready(self, failures: bytes = b"") -> JobRecord:
        if not self.is_gated:
            return self
        ready = replace(self, stage=READY, failures=failures if self.key else b"", origin=None)
        if self.earlier is None:
            return ready
        return replace(ready, earlier=None, attempts=0, last_attempt=None, progress=b"")

    def dropped(self) -> JobRecord:
        return replace(self, stage=DROPPED) if self.state == "failed" and self.stage == READY else self

    def gated_again(self, entry: bytes) -> JobRecord:
        """Makes a job start over as `entry`: it holds its dependencies, and then checks them."""
        return replace(self.retried(entry), stage=NEW, error="")

    def stopped_by(
        self, job: tuple[str, bytes], dependency: JobRecord | None, digest: bytes = b"", key: str = ""
    ) -> JobRecord:
        """Gives a blocked job the outcome of a dependency that it cannot use. The error names the first cause, by `key`
        if it is missing."""
        if not self.is_gated:
            return self
        name = dependency_name(job, dependency, key)
        if dependency is None:
            return replace(self, state="failed", error=f"the dependency {name} is unknown, has expired or was deleted")
        cause = Cause(*job)
        if dependency.differs_from(digest):
            error = f"the dependency {name} was replaced by a job with other inputs"
            return replace(self, state="failed", error=error, cause=cause)
        if dependency.stage in (NEW, BLOCKED) and dependency.error:
            error = dependency.error
            cause = dependency.cause or cause
        elif dependency.state == "cancelled":
            error = f"the dependency {name} was cancelled"
        else:
            error = f"the dependency {name} has failed: {dependency.error}"
        return replace(self, state=dependency.state, error=truncate_error(error), cause=cause)

    def replaced_by(self, new: JobRecord) -> JobRecord:
        """Returns the record of a new job with this one's key, and with its dependents."""
        keep_s = new.keep_s + (HOLD_S if self.is_held else 0)
        return replace(new, keep_s=keep_s, hold_revision=self.hold_revision, is_awaited=self.is_awaited)

    def started(self, attempt: AttemptId) -> JobRecord:
        if not self.is_pending or self.is_gated or self.last_attempt == attempt:
            return self
        return replace(self, state="running", attempts=self.attempts + 1, last_attempt=attempt, progress=b"")

    def with_progress(self, attempt: AttemptId, progress: bytes) -> JobRecord:
        return replace(self, progress=progress) if self.state == "running" and self.last_attempt == attempt else self

    def finished(self, result: Result, origin: Origin | None = None) -> JobRecord:
        """Stores an attempt's result. The first result wins, even from an attempt whose worker is presumed dead. That
        of a doubted job is withheld, and the job stays running until it gets a new entry (J17)."""
        if self.is_pending and self.is_doubted and origin is not None:
            return replace(self, earlier=result, origin=origin, history=None)
        return self.resolved(result, origin)

    def resolved(self, result: Result, origin: Origin | None = None) -> JobRecord:
        if not self.is_pending:
            return self
        return replace(self, state="done", result=result, origin=origin, earlier=None, is_doubted=False, history=None)

    def cancelled(self, *, dependencies: bool = False) -> JobRecord:
        if not self.is_pending:
            return self
        return replace(self, state="cancelled", cancels_dependencies=dependencies)

    def awaiting_retry(self, attempt: AttemptId, error: str) -> JobRecord:
        if self.state != "running" or self.last_attempt != attempt:
            return self
        return replace(self, state="waiting", error=truncate_error(error))

    def failed(self, error: str, traceback: str = "", added_ms: int = 0) -> JobRecord:
        if not self.is_pending:
            return self
        failed = replace(self, state="failed", error=truncate_error(error), added_ms=added_ms)
        return replace(failed, traceback=_last_lines(traceback, FAILED_RECORD_BYTES - len(failed.encode())))

    def requeued_if_failed(self) -> JobRecord:
        return replace(self, state="waiting", traceback="") if self.phase is Phase.DEAD else self

    def retried(self, entry: bytes) -> JobRecord:
        """Makes a failed or cancelled job wait again as a new entry, so that its old one stays without effect."""
        waiting = replace(self, state="waiting", entry=entry, last_attempt=None, traceback="")
        return replace(waiting, cancels_dependencies=False, cause=None)

    def encode(self) -> bytes:
        fields = astuple(self)
        for count, defaults in _OMITTED:
            if fields[count:] == defaults:
                return self._encoded(fields[:count])
        return RUN_MARK + self._encoded(fields if self.parent else fields[:-1] if self.group else fields[:-2])

    def _encoded(self, fields: tuple[object, ...]) -> bytes:
        """A full store must accept the origin of a large join. It is smaller than the gate, which is deleted next."""
        encoded = _encode(fields)
        if self.origin is None or len(encoded) <= FAILED_RECORD_BYTES:
            return encoded
        is_otherwise_small = len(encoded) - len(_encode(self.origin)) <= FAILED_RECORD_BYTES
        return mark_as_moved(encoded) if is_otherwise_small else encoded


_OMITTED = [(count, astuple(JobRecord(b"", "", 0))[count:]) for count in _SHORT_LAYOUTS]
_encode = msgspec.msgpack.Encoder().encode
_decode = msgpack_decoder(JobRecord)


def checked_step(old: JobRecord | None, new: JobRecord, *, is_dropped: bool = False) -> float | None:
    """Checks a change of a record before it is written (J1, J10). Returns the TTL to write it with: 0 for none, or None
    to leave its expiry time.

    Args:
        is_dropped: whether the job's dead letter is gone. Without dependencies, only its record's TTL shows that.
    """
    if old is None or old.entry != new.entry:
        is_waiting_run = new.phase is Phase.BLOCKED and new.history is not None
        if new.phase not in (Phase.NEW, Phase.QUEUED) and not is_waiting_run:
            violated("J1", f"an entry must begin as NEW or QUEUED; got {new.phase.name}")
        return 0
    if new.phase is not old.phase and new.phase not in NEXT_PHASES[old.phase]:
        violated("J1", f"a job that {old.phase.value} must not become {new.phase.name}")
    if old.phase is new.phase is Phase.DEAD:
        return new.keep_s if is_dropped else None
    if old.expires and old.hold_revision == new.hold_revision:  # Its large result would not follow a new TTL (J14).
        return None
    return new.keep_s if new.expires else 0


def record_of(value: bytes) -> JobRecord:
    """Decodes a job's record. Raises InvalidRequest if the value is not one."""
    try:
        return _decode(value.removeprefix(RUN_MARK))
    except UNREADABLE:
        raise InvalidRequest("a job's key contains a value that is not a job's record") from None


def new_entry_id(key: str, random: bytes) -> bytes:
    """Returns the id of a new job's entry in the queue, given ENTRY_ID_BYTES random bytes. The first JOB_ID_BYTES are
    the job's id, which is derived from the idempotency key if there is one."""
    if not key:
        return random
    return hashlib.blake2b(key.encode(), digest_size=JOB_ID_BYTES).digest() + random[JOB_ID_BYTES:]


def next_entry_id(entry: bytes, random: bytes) -> bytes:
    """Returns another entry id of the same job."""
    return (entry[:JOB_ID_BYTES] + random)[:ENTRY_ID_BYTES]


def job_id_for_key(key: str) -> str:
    """Returns the id of the job with an idempotency key."""
    return job_id_of(new_entry_id(key, b""))


def job_id_of(entry: bytes) -> str:
    return entry[:JOB_ID_BYTES].hex()


def dependency_name(job: tuple[str, bytes], record: JobRecord | None, key: str = "") -> str:
    """Like `job_name`, with the job's queue."""
    queue, job_id = job
    return f"{job_name(job_id.hex(), key if record is None else record.key)} in {queue!r:.100}"


def is_job_id(name: object) -> bool:
    return isinstance(name, str) and len(name) == 2 * JOB_ID_BYTES and not name.strip("0123456789abcdef")


def checked_job_id(job_id: object) -> str:
    """Raises InvalidRequest unless the argument has the form of a submitted job's id."""
    if not isinstance(job_id, str) or not is_job_id(job_id):
        raise InvalidRequest(
            f"a job's id must be {2 * JOB_ID_BYTES} hexadecimal digits, as submit() returns; got {job_id!r:.60}"
        )
    return job_id


def job_id_named(job_id: str, key: str) -> str:
    """Returns the id of the job that a caller names by its id or by its key. Raises InvalidRequest or InvalidKey."""
    if idempotency_key_of(key) and job_id:
        raise InvalidRequest("a job must be named by its id or by its key, not both")
    return job_id_for_key(key) if key else checked_job_id(job_id)


def checked_state(state: str | None) -> str | None:
    """Raises InvalidRequest unless the argument is a job's state or None."""
    if state is not None and state not in STATES:
        raise InvalidRequest(f"state must be one of {', '.join(STATES)}; got {state!r:.40}")
    return state


def _last_lines(text: str, size: int) -> str:
    r"""Returns the end of a text in at most `size` bytes.

    >>> _last_lines("first\nsecond\nthird", 14), _last_lines("text", 4), _last_lines("text", -1)
    ('...\nthird', 'text', '')
    """
    encoded = text.encode(errors="replace")
    if len(encoded) <= size:
        return encoded.decode()
    end = encoded[len(encoded) - size + 4 :].decode(errors="ignore")
    return end and f"...\n{end.partition(chr(10))[2] or end}"
