"""The state of a submitted job, as its handle reports it."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from agi.core.dht.client.jobs.results import decode_progress, decode_result
from agi.core.dht.jobs.records import AttemptId, JobRecord, JobState
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.runs.runs import Runs, StoredQuestion
from agi.core.dht.runtime.pickles import loads_older_pickles


@dataclass(frozen=True, slots=True)
class Question:
    """A question of `Job.ask` that awaits its answer.

    Attributes:
        id: what `JobHandle.answer` takes. No other question has it, even after the job is submitted again.
        job_id, job_key: those of the run that asks.
        deadline: when it times out, in seconds since the Unix epoch.
    """

    id: str
    job_id: str
    job_key: str
    name: str
    payload: Any
    deadline: float


def question_of(stored: StoredQuestion) -> Question:
    payload = decode_result(stored.payload)
    return Question(stored.id, stored.job_id, stored.job_key, stored.name, payload, stored.deadline_ms / 1000)


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class JobStatus:
    """The state of a submitted job.

    Attributes:
        state: "waiting", "running", "done", "failed" or "cancelled". A job also waits for its delay, or for a retry.
        key: its idempotency key, or an empty string.
        attempts: how often it has started.
        progress: what its latest attempt has last reported, or None.
        error: the error of its last failed attempt, or an empty string.
        blocked: whether it is waiting for its dependencies, its children or an answer.
        worker: the host and process that are running it, or an empty string.
        seconds: how long that attempt has been running.
        questions: those of `Job.ask` that await an answer.
        group: its group, or None.
    """

    id: str
    state: JobState
    priority: str
    key: str
    attempts: int
    progress: Any
    error: str
    blocked: bool = False
    worker: str = ""
    seconds: float = 0.0
    questions: tuple[Question, ...] = ()
    group: str | None = None


async def status_of(
    records: JobRecords, job_id: str, record: JobRecord, places: dict[AttemptId, tuple[str, float]]
) -> JobStatus:
    """Describes a job. `places` caches the running attempts between calls."""
    place = "", 0.0
    if record.state == "running" and record.last_attempt is not None:
        if record.last_attempt not in places:
            places |= await records.places(record.priority)
        place = places.get(record.last_attempt, place)
    details = record.attempts, decode_progress(record.progress), record.error, record.is_gated
    questions = tuple(map(question_of, await Runs.of(records).questions(record))) if record.history else ()
    return JobStatus(
        job_id, record.state, record.priority, record.key, *details, *place, questions, record.group or None
    )
