"""The console's pages of a run's steps and children. Both begin with the newest, and `after` counts from the oldest, so
a page keeps its rows while the run goes on."""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Any, NamedTuple, TypeVar

from agi.core.dht.jobs.gates import Dependency, read_permitted
from agi.core.dht.jobs.records import History, JobRecord, checked_job_id
from agi.core.dht.node.http.console_job import NAME_CHARACTERS
from agi.core.dht.node.http.console_jobs import Row
from agi.core.dht.node.http.console_values import shortened
from agi.core.dht.node.http.console_viewer import Viewer
from agi.core.dht.queues.texts import ERROR_BYTES
from agi.core.dht.runs.runs import Runs, RunStep

T = TypeVar("T")

ROWS_MAX = 50
RUNS_KEPT = 4
"""How many runs' steps stay in memory. Reading them takes the whole history, with all of its values."""


class _Kept(NamedTuple):
    history: History | None
    steps: list[RunStep]


class RunPages:
    """Reads a run's history again only once it has changed, and one history at a time."""

    def __init__(self) -> None:
        self._kept: dict[tuple[str, str], _Kept] = {}
        self._reading = asyncio.Lock()

    async def steps(self, viewer: Viewer) -> dict[str, Any]:
        steps, fields = _page(await self._steps_of(viewer), viewer.asked_number("after"))
        names = "name", "kind", "state", "error", "queue"
        rows = [{name: getattr(step, name) for name in names} | {"children": len(step.children)} for step in steps]
        return {"steps": rows, **fields}

    async def children(self, viewer: Viewer) -> dict[str, Any]:
        every = [(step, child) for step in await self._steps_of(viewer) for child in step.children]
        children, fields = _page(every, viewer.asked_number("after"))
        jobs = [Dependency(step.queue, bytes.fromhex(child)) for step, child in children]
        store = viewer.source.jobs(viewer.asked("queue")).store
        records = await read_permitted(store, (job for job in jobs if viewer.may_read_queue(job.queue)))
        rows = [
            {"step": step.name, "queue": job.queue, "id": child, "state": "unknown"}
            | (_child_fields(records[job]) if job in records else {})
            for (step, child), job in zip(children, jobs, strict=True)
        ]
        return {"children": rows, **fields}

    async def _steps_of(self, viewer: Viewer) -> list[RunStep]:
        name = queue, job_id = viewer.readable_queue(), checked_job_id(viewer.asked("id"))
        records = viewer.source.jobs(queue)
        async with self._reading:
            record = await records.get(job_id)
            kept = self._kept.pop(name, None)
            if kept is None or kept.history != record.history:
                kept = _Kept(record.history, [*map(_shortened, await Runs.of(records).steps(record))])
            self._kept[name] = kept
            if len(self._kept) > RUNS_KEPT:
                del self._kept[next(iter(self._kept))]
        return kept.steps


def _page(rows: list[T], after: int) -> tuple[list[T], Row]:
    """Returns the rows below position `after`, or the last ones, and the fields that lead to the next page."""
    end = min(after or len(rows), len(rows))
    start = max(0, end - ROWS_MAX)
    return rows[start:end][::-1], {"count": len(rows), "first": end, "next": str(start or "")}


def _shortened(step: RunStep) -> RunStep:
    return replace(step, name=shortened(step.name, NAME_CHARACTERS), error=shortened(step.error, ERROR_BYTES))


def _child_fields(record: JobRecord | None) -> Row:
    if record is None:
        return {"state": "expired"}
    return {"state": "blocked" if record.is_gated else record.state, "error": record.error}
