"""Retries a job together with the unsuccessful jobs that it needs."""

from __future__ import annotations

from agi.core.dht.client.jobs.submissions import Submitter
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.jobs.retries import needed_first
from agi.core.dht.jobs.submitted import JobRecords


async def retry(submitter: Submitter, job_id: str, digest: bytes, *, dependencies: bool) -> bool:
    """Retries a job after those of `needed_first`. Returns whether it was failed or cancelled, and does not differ from
    `digest`. Raises NotFound."""

    async def spread_cancellation(queue: str, cancelled: JobRecord) -> None:
        await submitter.manager.resolver.advance(queue, [cancelled.entry])

    keys = submitter.lanes.plain.keys
    record = await JobRecords(submitter.store, keys).get(job_id)
    if not record.is_unsuccessful or record.differs_from(digest):
        return False
    first = await needed_first(
        submitter.store,
        keys.name,
        record,
        submitter.manager.children_of,
        spread_cancellation,
        dependencies=dependencies,
    )
    for job, needed in first:
        await submitter.of_queue(job.queue).retry(needed.job_id, needed.digest)
    return await submitter.retry(job_id, digest)
