"""Predicts the record of a job that a worker has just taken, which saves a read.

A producer usually submits all its jobs with the same options. The job's start is a compare-and-swap (J3), which
corrects a wrong prediction before the function runs.
"""

from __future__ import annotations

from agi.core.dht.jobs.records import ID_PREFIX_BYTES, JobRecord
from agi.core.dht.protocol.registers.queues import StoredJob

PRODUCERS_MAX = 256


class Predictions:
    """The last record of each recent producer of one lane, which is known by the prefix of its entry ids."""

    def __init__(self) -> None:
        self._last: dict[bytes, JobRecord] = {}

    def predict(self, job: StoredJob) -> JobRecord | None:
        last = self._last.get(job.id[:ID_PREFIX_BYTES])
        return None if last is None else _as_submitted(job.id, job.group, last)

    def learn(self, record: JobRecord) -> None:
        """Notes a record that was read before its job started."""
        if record != _as_submitted(record.entry, record.group, record):
            return
        if len(self._last) >= PRODUCERS_MAX:
            self._last.clear()
        self._last[record.entry[:ID_PREFIX_BYTES]] = record

    def check(self, expected: JobRecord, found: JobRecord | None) -> None:
        """Notes the record that a start has found. After a surprise, the producer's next job is read, which also finds
        a run of cancelled jobs (J7)."""
        if found is None or not found.is_pending or (found.keep_s, found.stage) != (expected.keep_s, expected.stage):
            self._last.pop(expected.entry[:ID_PREFIX_BYTES], None)


def _as_submitted(entry: bytes, group: str, like: JobRecord) -> JobRecord:
    return JobRecord(entry, like.priority, like.keep_s, group=group)
