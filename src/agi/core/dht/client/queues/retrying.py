"""Retries a job together with the unsuccessful jobs that it needs."""

from __future__ import annotations

from agi.core.dht.client.queues.submissions import Submitter
from agi.core.dht.errors import NotFound
from agi.core.dht.queues.gates import Dependency, find_gate, gate_of, read_dependencies
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.records import JobRecord, dependency_name
from agi.core.dht.queues.runs import Runs
from agi.core.dht.queues.submitted import JobRecords

_Job = tuple[Dependency, JobRecord]


async def retry(submitter: Submitter, job_id: str, digest: bytes, *, dependencies: bool) -> bool:
    """Retries a job after the children that it awaits, and with `dependencies` also after the jobs in its gate, at any
    depth. Returns whether it was failed or cancelled, and does not differ from `digest`. Raises NotFound."""
    keys = submitter.lanes.plain.keys
    record = await JobRecords(submitter.store, keys).get(job_id)
    if not record.is_unsuccessful or record.differs_from(digest):
        return False
    root = Dependency(keys.name, bytes.fromhex(job_id))
    for job, needed in (await _needed_first(submitter, (root, record), dependencies=dependencies))[:-1]:
        await submitter.of_queue(job.queue).retry(needed.job_id, needed.digest)
    return await submitter.retry(job_id, digest)


async def _needed_first(submitter: Submitter, root: _Job, *, dependencies: bool) -> list[_Job]:
    """Returns the jobs to retry, each after those that it needs, which would otherwise make it fail again."""
    ordered = []
    seen = set()
    stack = [(root, False)]
    while stack:
        job, is_expanded = stack.pop()
        if is_expanded:
            ordered.append(job)
        elif job[0] not in seen:
            seen.add(job[0])
            stack.append((job, True))
            stack += [(each, False) for each in await _unsuccessful_inputs(submitter, *job, dependencies=dependencies)]
    return ordered


async def _unsuccessful_inputs(
    submitter: Submitter, job: Dependency, record: JobRecord, *, dependencies: bool
) -> list[_Job]:
    """Raises NotFound if a child is gone, because the run would only fail again."""
    store = submitter.store
    keys = QueueKeys(job.queue)
    if record.cancels_dependencies and (dependencies or record.history):  # That may still be spreading.
        await submitter.manager.resolver.advance(job.queue, [record.entry])
    children = await Runs(store, keys).awaited_children(record)
    digests = dict.fromkeys(children, b"")
    if dependencies and (gate := await find_gate(store, keys, record.entry)) is not None:
        digests |= gate_of(gate).inputs
    found = await read_dependencies(store, digests)
    if gone := [child for child in children if found[child] is None]:
        raise NotFound(
            f"job {record.name} cannot be resumed, because its child {dependency_name(gone[0], None)} has expired or "
            "was deleted: submit it again"
        )
    inputs = [(each, stored) for each, stored in found.items() if stored is not None]
    return [
        (each, stored) for each, stored in inputs if stored.is_unsuccessful and not stored.differs_from(digests[each])
    ]
