"""Fetches the results that would expire before a slow loop over `as_completed` reaches them."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import NamedTuple

from msgspec.structs import replace

from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.errors import DHTError
from agi.core.dht.jobs.records import JobRecord, Result, record_of
from agi.core.dht.jobs.submitted import JobRecords

FIRST_CHECK_S = 0.1
"""A result that is yielded within this time costs no extra read."""
MARGIN_S = 30.0
"""How long before its expiry a result is fetched, unless that is more than half of its TTL."""
CONCURRENT_CHECKS = 16


class StoredResult(NamedTuple):
    """Where a job's result is stored, and the function that keeps it in memory."""

    store: ClientQueueStore
    records: JobRecords
    job_id: str
    keep: Callable[[JobRecord], None]


class ResultRescuer:
    """Watches the results that one call has yet to yield, each under a number of the caller's choice."""

    def __init__(self) -> None:
        self._timers: dict[int, asyncio.TimerHandle] = {}
        self._due: dict[int, StoredResult] = {}
        self._checks: dict[int, asyncio.Task[None]] = {}

    def watch(self, number: int, result: StoredResult, after_s: float = FIRST_CHECK_S) -> None:
        if number not in self._timers:
            self._timers[number] = asyncio.get_running_loop().call_later(after_s, self._on_due, number, result)

    def forget(self, number: int) -> None:
        self._due.pop(number, None)
        for pending in (self._timers.pop(number, None), self._checks.get(number)):
            if pending is not None:
                pending.cancel()

    def close(self) -> None:
        for number in (*self._timers, *self._due, *self._checks):
            self.forget(number)

    def _on_due(self, number: int, result: StoredResult) -> None:
        del self._timers[number]
        self._due[number] = result
        self._start_check()

    def _start_check(self) -> None:
        def on_done(_: object) -> None:
            self._checks.pop(number, None)
            self._start_check()

        if self._due and len(self._checks) < CONCURRENT_CHECKS:
            number = next(iter(self._due))
            result = self._due.pop(number)
            self._checks[number] = asyncio.create_task(self._check(number, result), name="expiring result")
            self._checks[number].add_done_callback(on_done)

    async def _check(self, number: int, result: StoredResult) -> None:
        store, records, job_id, keep = result
        with contextlib.suppress(DHTError):  # The handle's own read reports it.
            (entry,) = (await store.get_entries([records.key_of(job_id)])).values()
            if entry is None or not entry.expires_ms:
                return
            record = record_of(entry.value)
            if record.result is None:
                return
            spare_s = (entry.expires_ms - store.wall_ms()) / 1000 - min(MARGIN_S, record.keep_s / 2)
            if spare_s > FIRST_CHECK_S:
                self.watch(number, result, spare_s)
            else:
                keep(replace(record, result=Result(record.result.is_bytes, await records.value_of(record))))
