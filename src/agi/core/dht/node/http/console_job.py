"""The console's page of one job: its row in the queue's list, its result, its questions and the commands for it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress

from agi.core.dht import system
from agi.core.dht.jobs.awaited import AwaitedJobs
from agi.core.dht.jobs.gates import find_gate, gate_of
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.lookup import AddedJob, find_entry, find_job
from agi.core.dht.jobs.records import JobRecord, Phase
from agi.core.dht.node.http.console_jobs import Row, due_fields, fields_of, gate_fields
from agi.core.dht.node.http.console_values import result_text, shortened, text_of
from agi.core.dht.queues.entries import PREVIEW_BYTES, preview_of
from agi.core.dht.runs.runs import Runs, StoredQuestion

AWAITED_MAX = 50
"""How many of the jobs that a blocked job waits for are shown."""
LOOKUP_BYTES = 16 << 20
"""How much of a queue's jobs a lookup searches."""
ENTRY_SEARCH_S = 2.0
"""How long to search a backlog for a submitted job's entry. Without it, the page still has the job's record."""
NAME_CHARACTERS = 200


def queue_command(queue: str, options: str, action: str) -> str:
    """Returns an `agi-dht queue` command that can be pasted into a shell. `options` make it reach the cluster."""
    if queue.startswith("-"):
        return f"agi-dht queue {action}{options} -- {system.quote(queue)}"
    return f"agi-dht queue {system.quote(queue)} {action}{options}"


class JobPage:
    """Describes the jobs of one queue.

    Args:
        may_read: whether the user may see the jobs of a queue.
        command: returns the command for this queue with an action.
    """

    def __init__(self, lanes: Lanes, may_read: Callable[[str], bool], command: Callable[[str], str]) -> None:
        self._lanes = lanes
        self._store = lanes.plain.store
        self._keys = lanes.plain.keys
        self._may_read = may_read
        self._command = command
        self._now_ms = self._store.wall_ms()

    async def of(self, name: str) -> Row:
        """Returns the job with an id or key. Raises InvalidKey, NotFound."""
        job = await find_job(self._lanes.plain, name, LOOKUP_BYTES)
        if isinstance(job, JobRecord):
            row = await self._submitted(job)
        else:
            row = {"id": job.stored.id.hex(), "key": job.stored.key, "attempts": job.attempts, "error": job.error}
            row |= self._place(job)
        if row["state"] in ("dead", "failed", "cancelled"):
            row["retry"] = self._command(f"--retry {row['id']}")
        return row

    async def _submitted(self, record: JobRecord) -> Row:
        job_id = record.job_id
        row = {"id": job_id, "state": record.state, **fields_of(record), "traceback": record.traceback}
        row["print"] = self._command(f"--job {row['id']}")
        if record.state == "done" and record.result is not None:
            return row | {"result": result_text(record.result)}

        if (entry := await self._entry_of(record)) is not None:
            row |= self._place(entry) | {"is_cancelled": record.state == "cancelled"}
        elif record.stage and (stored := await find_gate(self._store, self._keys, record.entry)) is not None:
            gate = gate_of(stored)
            row |= _body_fields(gate.body)
            if record.is_gated:
                found = await AwaitedJobs(self._store, self._may_read).among(gate.awaited, AWAITED_MAX + 1)
                row |= gate_fields(record, gate, self._now_ms)
                row |= {"waits_for": found[:AWAITED_MAX], "waits_for_more": len(found) > AWAITED_MAX}
        if record.is_gated:
            row = {"waits_for": [], **row, "state": "blocked"}
        if record.phase is Phase.QUEUED:
            row["is_unplaced"] = entry is None
            row["resolve"] = "" if record.history else self._command(f"--resolve {job_id} --result RESULT")
        questions = await Runs(self._store, self._keys).questions(record)
        return row | {"questions": [*map(self._question, questions)]}

    async def _entry_of(self, record: JobRecord) -> AddedJob | None:
        with suppress(TimeoutError):
            async with asyncio.timeout(ENTRY_SEARCH_S):
                return await find_entry(self._lanes.lane(record.priority), record, LOOKUP_BYTES)
        return None

    def _place(self, job: AddedJob) -> Row:
        row = {"state": job.state, "worker": job.worker, **_body_fields(job.stored.body)}
        if job.state == "delayed":
            return row | due_fields(job.at_ms, self._now_ms)
        return row | {"seconds": max(0, self._now_ms - job.at_ms) / 1000}

    def _question(self, question: StoredQuestion) -> Row:
        row = {"id": question.id, "name": shortened(question.name, NAME_CHARACTERS)}
        command = self._command(f"--answer {question.job_id} {question.id} JSON")
        shown = {"payload": result_text(question.payload), "command": command}
        return row | shown | due_fields(question.deadline_ms, self._now_ms)


def _body_fields(body: bytes) -> Row:
    return {"body": preview_of(body), "long_body": text_of(body) if len(body) > PREVIEW_BYTES else ""}
