"""Reads and extends the histories of a queue's runs, and shows and answers their questions (J22, J24)."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import partial
from typing import Literal, NamedTuple

from msgspec.structs import replace

from agi.core.dht.errors import AccessDenied, InvalidRequest, InvalidValue, NotFound, StorageCorrupt
from agi.core.dht.jobs.gates import PAGE, Dependency, entry_pages
from agi.core.dht.jobs.records import JOB_ID_BYTES, History, JobRecord, Result, checked_job_id, job_id_of
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.runs import histories
from agi.core.dht.runs.histories import INDEX, Answer, Call, CallKind, Outcome, decode_index, decode_prompt
from agi.core.dht.runs.history_parts import chunk_key, chunk_prefix, job_of_chunk

PROMPT_BYTES_MAX = 1024 * 1024
"""The largest payload of a question, and the largest answer."""
QUESTION_ID_DIGITS = 18


@dataclass(frozen=True, slots=True)
class RunStep:
    """A `step`, `gather` or `ask` call of a run, from `JobHandle.steps`.

    Attributes:
        kind: "step", "gather" or "ask".
        state: "done", "failed" or "waiting". A failed call is listed only if the run has gone on without it.
        error: the first failure's error, or an empty string.
        queue, children: the queue and the ids of the jobs that a `gather` has submitted.
    """

    name: str
    kind: CallKind
    state: Literal["done", "failed", "waiting"]
    error: str = ""
    queue: str = ""
    children: tuple[str, ...] = ()


class StoredQuestion(NamedTuple):
    """A question that can be answered, with its payload still encoded."""

    id: str
    job_id: str
    job_key: str
    name: str
    payload: Result
    deadline_ms: int


class Runs:
    """The histories of one queue's jobs."""

    def __init__(self, store: QueueStore, keys: QueueKeys) -> None:
        self._store = store
        self._keys = keys
        self._records = JobRecords(store, keys)

    @classmethod
    def of(cls, records: JobRecords) -> Runs:
        return cls(records.store, records.keys)

    def chunk_values(self, record: JobRecord, chunks: Mapping[bytes, bytes]) -> dict[str, bytes]:
        """Converts a job's chunks from a mapping by id to a mapping by key."""
        record_key = self._keys.record(record.job_id)
        return {chunk_key(record_key, chunk): value for chunk, value in chunks.items()}

    async def calls(self, record: JobRecord) -> dict[str, Call]:
        """Returns a job's calls by name. It takes a request for each index chunk. Raises NotFound, StorageCorrupt."""
        if record.history is None:
            return {}
        newest_first: list[bytes] = []
        ids = record.history.chunks
        while ids:
            chunks = [chunk for chunk in await self._read(record, ids) if chunk is not None]
            if len(chunks) < len(ids):
                if (await self._records.get(record.job_id)).history is None:  # See `freeing_histories`.
                    raise NotFound(f"the history of job {record.name} has just been deleted")
                raise StorageCorrupt(f"a part of the history of job {record.name} is missing: submit it again")
            ids = decode_index(chunks.pop(0)) if ids[0].startswith(INDEX) else []
            newest_first += reversed(chunks)
        return histories.calls_in(record.history, reversed(newest_first))

    async def _read(self, record: JobRecord, ids: Sequence[bytes]) -> list[bytes | None]:
        keys = [chunk_key(self._keys.record(record.job_id), each) for each in ids]
        found = await self._store.get(keys)
        return [found[key] for key in keys]

    async def extend(
        self,
        known: JobRecord,
        entries: Sequence[Call | Answer],
        is_wanted: Callable[[JobRecord], bool],
        first: History | None = None,
        then: Callable[[JobRecord], JobRecord] = lambda record: record,
    ) -> tuple[bool, JobRecord | None]:
        """Adds entries to a job's history, or to `first` if it has none, unless its record no longer wants them. The
        same write applies `then`. Returns whether it has added them, and the record. After a lost reply they may be
        added twice, which changes nothing."""

        def extended(old: History | None, new: History, record: JobRecord) -> JobRecord:
            return then(replace(record, history=new)) if record.history == old and is_wanted(record) else record

        record: JobRecord | None = known
        while record is not None and is_wanted(record):
            old = record.history or first
            assert old is not None
            new, chunks = histories.extended(old, entries, self._store.new_id)
            if chunks:
                await self._store.put(self.chunk_values(known, chunks))
            record = await self._records.update(record, partial(extended, record.history, new))
            if record is not None and record.history == new:
                self._records.report_outcome(record)
                return True, record
        return False, record

    async def steps(self, record: JobRecord) -> list[RunStep]:
        """Describes a job's calls, in the order in which they were first stored."""
        calls = (await self.calls(record)).values()
        return [_described(call) for call in calls if call.has_ended or call.kind != "step"]

    @asynccontextmanager
    async def freeing_histories(self) -> AsyncIterator[None]:
        """After the block, frees the histories of the runs that are done or gone. The nodes would take hours to do so.
        The chunks are listed before the records are read, so none belongs to a later run with the same id."""
        try:
            listed = await self._store.list_keys(chunk_prefix(self._keys))
        except AccessDenied:  # The role may not list them, or the node is older.
            listed = []
        yield
        for start in range(0, len(listed), PAGE):
            job_ids = {key: job_id for key in listed[start : start + PAGE] if (job_id := job_of_chunk(key))}
            records = await self._records.read(set(job_ids.values()))
            ended = {job_id for job_id, record in records.items() if record is None or record.state == "done"}
            await self._store.delete([key for key, job_id in job_ids.items() if job_id in ended])

    # --- questions

    async def questions(self, record: JobRecord) -> list[StoredQuestion]:
        """Returns a job's questions that can still be answered."""
        if record.history is None or not record.is_pending:
            return []
        asked = record.history.answerable(self._store.wall_ms())
        values = await self._read(record, [each.id for each in asked]) if asked else []
        found = []
        for question, value in zip(asked, values, strict=True):
            if value is not None:
                name, payload = decode_prompt(value)
                described = record.job_id, record.key, name, result_of(payload), question.deadline_ms
                found.append(StoredQuestion(question.id.hex(), *described))
        return found

    async def all_questions(self, after: str = "") -> AsyncGenerator[StoredQuestion]:
        """Yields the open questions of the queue whose `job_id + id` exceeds `after`, in that order. It reads only the
        jobs that have some."""
        first = after and checked_job_id(after[: 2 * JOB_ID_BYTES])
        last_id = ""
        async for entries in entry_pages(self._store, self._keys.unanswered, first=first):
            job_ids = [each for each in dict.fromkeys(map(job_id_of, entries)) if each != last_id]
            last_id = job_ids[-1] if job_ids else last_id
            for record in filter(None, (await self._records.read(job_ids)).values()):
                for question in sorted(await self.questions(record)):
                    if question.job_id + question.id > after:
                        yield question

    async def answer(self, job_id: str, question_id: str, answer: Result) -> tuple[bool, JobRecord]:
        """Closes a question with an answer (J24). Returns whether it has this answer, and the job's record. Raises
        NotFound, InvalidRequest."""
        entry = Answer(_checked_question_id(question_id), checked_prompt(answer, "an answer"))

        def is_open(record: JobRecord) -> bool:
            asked = record.history.answerable(self._store.wall_ms()) if record.history else []
            return record.is_pending and any(each.id == entry.question for each in asked)

        is_added, record = await self.extend(await self._records.get(job_id), [entry], is_open)
        if record is None:
            raise self._records.not_found(job_id)
        if is_added:
            return True, record
        calls = (await self.calls(record)).values()
        return any(call.ids == [entry.question] and call.outcomes == [entry.outcome] for call in calls), record


async def children_of(records: JobRecords, record: JobRecord) -> list[Dependency]:
    """The `ChildrenOf` that the layer of jobs is given."""
    return awaited_children(await Runs.of(records).calls(record))


def awaited_children(calls: Mapping[str, Call]) -> list[Dependency]:
    """Returns the children whose outcomes a history lacks."""
    return [Dependency(call.queue, child) for call in calls.values() for child in call.awaited_children]


def outcome_of(result: Result) -> Outcome:
    return Outcome("bytes" if result.is_bytes else "msgpack", result.value)


def result_of(outcome: Outcome) -> Result:
    return Result(outcome.kind == "bytes", outcome.value)


def checked_prompt(value: Result, what: str) -> Outcome:
    """Returns a question's payload or its answer. Raises InvalidValue if it is too large."""
    if len(value.value) > PROMPT_BYTES_MAX:
        raise InvalidValue(f"{what} must be at most {PROMPT_BYTES_MAX} bytes; got {len(value.value)}")
    return outcome_of(value)


def _checked_question_id(given: object) -> bytes:
    if not isinstance(given, str) or len(given) != QUESTION_ID_DIGITS or given.strip("0123456789abcdef"):
        raise InvalidRequest(
            f"a question's id must be {QUESTION_ID_DIGITS} hexadecimal digits, as its job's status shows; "
            f"got {given!r:.40}"
        )
    return bytes.fromhex(given)


def _described(call: Call) -> RunStep:
    children = tuple(each.hex() for each in call.ids) if call.kind == "gather" else ()
    if not call.has_ended:
        return RunStep(call.name, call.kind, "waiting", "", call.queue, children)
    if call.failures:
        return RunStep(call.name, call.kind, "failed", call.failures[0].value.decode(), call.queue, children)
    return RunStep(call.name, call.kind, "done", "", call.queue, children)
