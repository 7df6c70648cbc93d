"""The queue records that may use the reserve of a full store, because a worker must write before it can free space."""

from __future__ import annotations

import re

from agi.core.dht.errors import UNREADABLE
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.registers.consensus import GROWTH_ALWAYS
from agi.core.dht.protocol.registers.queues import job_of

_WORKER = re.compile(rb"queue:[^:]+:(?:worker|worker-bell|job-spared):")
_PROGRESS = re.compile(rb"queue:[^:]+:(?:head\Z|job-key:)")
_FAILURE = re.compile(rb"queue:[^:]+:job-(?:dead|retry|(later)):")


def is_worker_record(key: bytes, record: bytes) -> bool:
    """Whether the record is a worker's lease, its wake-up key, or the excuse of a crash."""
    return len(record) <= GROWTH_ALWAYS and _WORKER.match(key) is not None


def records_progress(key: bytes) -> bool:
    """Whether workers overwrite this key when they take or complete a job. Only producers create it."""
    return _PROGRESS.match(key) is not None


def is_failure_record(key: bytes, record: bytes) -> bool:
    """Whether the record is a small retry or dead letter. Copies of large jobs could use up a disk's reserve before
    the originals are reclaimed."""
    if len(record) > GROWTH_ALWAYS or (match := _FAILURE.match(key)) is None:
        return False
    try:
        return not match[1] or job_of(record[HEADER:]).tries > 0
    except UNREADABLE:
        return False
