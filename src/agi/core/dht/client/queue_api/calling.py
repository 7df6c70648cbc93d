"""Tells which job is making a call."""

from __future__ import annotations

from contextvars import ContextVar

from agi.core.dht.client.jobs.consumer import JobDelivery
from agi.core.dht.client.queue_api.base import QueueBase, manager_of_queue
from agi.core.dht.queues.arguments import checked_group
from agi.core.dht.runtime.signal_handlers import hide_from_handlers, wrap_handlers

_calling_job: ContextVar[JobDelivery | None] = ContextVar("the job that makes a call", default=None)
"""The running job, also in a blocking job's thread, but not in a signal handler that interrupts it."""
hide_from_handlers(_calling_job)


def attribute_calls_to(delivery: JobDelivery) -> None:
    """Marks the current context as running a job's function, so that `stop` knows its caller (Q15)."""
    wrap_handlers()
    _calling_job.set(delivery)


def group_for(queue: QueueBase, group: object) -> str:
    """Returns the group of a new job. Raises InvalidRequest.

    The calling job's group is the default only in its own queue. In another, it would change the order of the jobs, and
    shut out older workers (J28). Another client may belong to another cluster.
    """
    if group is not None:
        return checked_group(group)
    caller = _calling_job.get()
    if caller is None or caller.steps.keys.name != queue.name or not caller.worker.belongs_to(manager_of_queue(queue)):
        return ""
    return caller.job.stored.group


def calling_job() -> JobDelivery | None:
    """Returns the job whose function is making this call."""
    return _calling_job.get()
