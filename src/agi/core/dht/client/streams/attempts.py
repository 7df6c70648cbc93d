"""Tells whether the job attempt that opens a writer has been superseded (E10)."""

from __future__ import annotations

import asyncio

from agi.core.dht.client.core.base import ClientCore
from agi.core.dht.client.jobs.consumer import JobDelivery
from agi.core.dht.errors import AccessDenied
from agi.core.dht.jobs.lane_steps import attempt_id_of
from agi.core.dht.jobs.records import record_of
from agi.core.dht.protocol.formats.record import HEADER


async def is_superseded(delivery: JobDelivery, core: ClientCore, timeout: float) -> bool:
    """Returns whether a later attempt of this job may have started.

    It reads the job's record with the stream's client, because the job's client may have another event loop, which the
    caller may be blocking. Without a record, the worker's lease decides.
    """
    if delivery.attempt is not None:
        try:
            (stored,) = await core.read_quorum_many([delivery.steps.keys.record(delivery.job.id).encode()], timeout)
        except AccessDenied:
            stored = None
        if stored is not None:
            return record_of(stored[HEADER:]).last_attempt != attempt_id_of(delivery.job)
    if delivery.task is not None and delivery.task.get_loop() is asyncio.get_running_loop():
        delivery.worker.check_lease()
    return not delivery.done and (delivery.worker.lost or not delivery.is_held)
