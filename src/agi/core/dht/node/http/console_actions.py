"""The console's writes. Each needs the right to write the queue, and those of any children that it changes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.jobs.gates import find_gate, gate_of
from agi.core.dht.jobs.records import Result, checked_job_id
from agi.core.dht.node.http.console_viewer import Viewer


async def _cancel(viewer: Viewer, queue: str) -> dict[str, bool]:
    """With `children`, it also cancels the jobs that only this one waits for."""
    job_id = checked_job_id(viewer.asked("id"))
    viewer.authorize_queue_write(queue, job_id)
    await viewer.check_queue_exists(queue)
    if with_children := bool(viewer.asked("children")):
        records = viewer.source.jobs(queue)
        gate = await find_gate(records.store, records.keys, (await records.get(job_id)).entry)
        for other in sorted({job.queue for job, _ in gate_of(gate).cancelled_with} if gate else ()):
            viewer.authorize_queue_write(other, f"cancel the children of {job_id}")
    return {"cancelled": await viewer.source.cancel(queue, job_id, dependencies=with_children)}


async def _answer(viewer: Viewer, queue: str) -> dict[str, bool]:
    """Answers a run's `question` with an `answer` in JSON, which the run gets decoded."""
    job_id = checked_job_id(viewer.asked("id"))
    viewer.authorize_queue_write(queue, f"answer {job_id}")
    text = viewer.asked("answer")
    try:
        answer = Result(False, msgspec.msgpack.encode(msgspec.json.decode(text)))
    except (*UNREADABLE, OverflowError):
        raise InvalidRequest(f'an answer must be JSON, such as true or "yes"; got {text!r:.40}') from None
    return {"answered": await viewer.source.answer(queue, job_id, viewer.asked("question"), answer)}


async def _retry(viewer: Viewer, queue: str) -> dict[str, bool]:
    """Retries a failed or cancelled job. A run resumes, with the children that it awaits."""
    job_id = checked_job_id(viewer.asked("id"))
    viewer.authorize_queue_write(queue, f"retry {job_id}")
    authorize = partial(viewer.authorize_queue_write, what=f"retry the children of {job_id}")
    return {"retried": await viewer.source.retry(queue, job_id, authorize)}


async def _set_paused(viewer: Viewer, queue: str, *, is_paused: bool) -> dict[str, bool]:
    viewer.authorize_queue_write(queue, "pause" if is_paused else "resume")
    await viewer.check_queue_exists(queue)
    await viewer.source.lanes(queue).set_paused(is_paused)
    return {"paused": is_paused}


ACTIONS: dict[str, Callable[[Viewer, str], Awaitable[dict[str, bool]]]] = {
    "/console/cancel": _cancel,
    "/console/answer": _answer,
    "/console/retry": _retry,
    "/console/pause": partial(_set_paused, is_paused=True),
    "/console/resume": partial(_set_paused, is_paused=False),
}
