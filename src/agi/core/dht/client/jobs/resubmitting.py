"""Submits a job again when its script goes on to replace one of its inputs (J17, jobs/finders.py)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from agi.core.dht.client.api.transactions import Transaction, after_commit, seconds_left
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.batches import Batcher
from agi.core.dht.client.jobs.submissions import JobOptions, Submitter
from agi.core.dht.errors import JobChanged, OutcomeUnknown, StorageFull, Unavailable
from agi.core.dht.jobs import finders
from agi.core.dht.jobs.digests import Inputs
from agi.core.dht.jobs.gates import Dependency, read_dependencies
from agi.core.dht.jobs.records import JOB_ID_BYTES
from agi.core.dht.protocol.registers.queues import StoredJob


class _Submission(NamedTuple):
    job: Dependency
    body: bytes
    inputs: Inputs
    options: JobOptions


@asynccontextmanager
async def resubmitting_users(
    submitter: Submitter, jobs: Sequence[StoredJob], options: JobOptions, tx: Transaction | None
) -> AsyncIterator[None]:
    """Encloses a submission. Afterwards it submits again those earlier jobs whose inputs it has replaced.
    Raises JobChanged if the client has had to forget such a job."""
    manager = submitter.manager

    async def follow_up() -> None:
        manager.finders.note_new(submitter.written)
        while due := manager.finders.take_due():
            try:
                await _resubmit_all(submitter, [*due.values()])
            except BaseException:
                manager.finders.put_back(due)
                raise

    async def follow_commit() -> None:
        assert tx is not None
        await asyncio.wait([manager.later(follow_up())], timeout=seconds_left(tx))

    try:
        yield
    except BaseException:  # The jobs may have been stored despite the error, so a retry would replace nothing.
        manager.finders.note_new(submitter.written)
        raise
    finally:
        manager.finders.check_forgotten(submitter.written)
    if (unfollowed := manager.finders.take_unfollowed()) is not None:
        manager.finders.note_new(submitter.written)
        raise _beyond_limit(*unfollowed)
    _remember(submitter, jobs, options)
    if not manager.finders:
        return
    if tx is not None:
        after_commit(tx, follow_commit)
        return
    try:
        await follow_up()
    except (Unavailable, StorageFull) as error:  # These would promise that nothing was written.
        raise OutcomeUnknown(f"the jobs were submitted, but not the earlier ones that use them: {error}") from error


def _beyond_limit(queue: str, key: str) -> JobChanged:
    return JobChanged(
        f"in queue {queue!r:.100}, a new job with the key {key!r:.100} may leave an earlier job of this client stale, "
        "which depends on it through postpone(after=). A client can repeat only its last "
        f"{finders.REMEMBERED_BYTES_MAX >> 20} MiB of such submissions: submit those jobs after their inputs, and run "
        "the script again"
    )


def _remember(submitter: Submitter, jobs: Sequence[StoredJob], options: JobOptions) -> None:
    remembered = submitter.manager.finders
    upstream = remembered.among(options.after)
    for each in jobs if options.if_changed == "rerun" else ():
        if used := upstream + submitter.found.get(each.id, []):
            job = Dependency(submitter.lanes.plain.keys.name, each.id[:JOB_ID_BYTES])
            submission = _Submission(job, each.body, submitter.comparison.inputs[each.id], options)
            remembered.remember(job, used, submission, len(each.body))


async def _resubmit_all(submitter: Submitter, due: list[_Submission]) -> None:
    """Repeats each call for its due jobs, in the script's order."""
    due.sort(key=lambda each: each.options.serial)
    for _, group in groupby(due, lambda each: each.options.serial):
        call = [*group]
        await _resubmit(submitter.of_queue(call[0].job.queue), call)


async def _resubmit(submitter: Submitter, call: list[_Submission]) -> None:
    """Leaves out the jobs that are gone, or that anything but this call has defined since."""
    options = replace(call[0].options, retry=False)
    stored = await read_dependencies(submitter.store, [*options.after, *(each.job for each in call)])
    for job, digest in options.gate(b"").inputs:
        record = stored[job]
        if record is not None and record.differs_from(digest):
            return
    keys = {}
    for each in call:
        record = stored[each.job]
        if record is not None and record.inputs is not None and record.inputs.has_own_inputs_of(each.inputs):
            keys[record.key] = each
    bodies = [each.body for each in keys.values()]
    jobs = submitter.new_jobs(bodies, options, [*keys], [each.inputs for each in keys.values()])
    try:
        await Batcher(submitter, options).submit_keyed(jobs, submitter.timeout or queue_timeout_s())
    finally:
        submitter.manager.finders.note_new(submitter.written)
    await submitter.advance()
