"""The state of a `Queue` object, and what its groups of methods share."""

from __future__ import annotations

import asyncio
import contextlib
import math
from collections.abc import AsyncIterator
from datetime import timedelta
from functools import cached_property
from typing import Any, Generic

from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.api.transactions import Transaction, belongs_to, client_of, enclosing_transaction
from agi.core.dht.client.arguments import queue_timeout_s
from agi.core.dht.client.jobs.consumer import JobConsumer
from agi.core.dht.client.jobs.manager import JobManager
from agi.core.dht.client.jobs.periodic import StoredQueueSettings
from agi.core.dht.client.jobs.results import JobCodecs
from agi.core.dht.client.jobs.submissions import Submitter
from agi.core.dht.client.queue_api.handles import JobHandleContext
from agi.core.dht.client.queues.work_loop import WorkLoop
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.errors import InvalidRequest, InvalidTTL
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.jobs.submitted import JobRecords
from agi.core.dht.protocol.registers.locks import LEASE_MS_MAX
from agi.core.dht.queues.arguments import in_seconds
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.operations import QueueSteps
from agi.core.dht.runtime.loop_affinity import Unsendable
from agi.core.dht.types import check_timeout, whole_number

LEASE_S_MIN = 1.0
OVERTIME_S = 0.25
SILENT_OVERTIME_S = 2.0
"""How long after its timeout a call ends if the cluster is unreachable, and if it is merely silent."""


class QueueBase(Unsendable, Generic[Body, Returned]):
    def __init__(
        self, manager: JobManager, name: str, *, lease: float | timedelta, tries: int, codecs: JobCodecs
    ) -> None:
        lease_s = in_seconds(lease)
        count = whole_number(tries)
        if lease_s is None or not LEASE_S_MIN <= lease_s <= LEASE_MS_MAX / 1000:
            raise InvalidTTL(
                f"lease must be between {LEASE_S_MIN:g} and {LEASE_MS_MAX // 1000} seconds; got {lease!r:.40}"
            )
        if count is None or count < 1:
            raise InvalidRequest(f"tries must be a positive integer; got {tries!r:.40}")
        self.name = name
        self._manager = manager
        self._attempts = count
        self._codecs = codecs
        self._keys = QueueKeys(name)
        self._adding = self._steps(queue_timeout_s())
        self._patient = ClientQueueStore(manager.client, math.inf, manager.later, manager.traffic)
        self._working = QueueSteps(self._patient, self._keys, count)
        self._consumer = JobConsumer(manager, self._working, lease_s, lambda names: self._settings.tick(names), codecs)
        self._lanes = Lanes(self._adding, manager.prepare)
        self._loops: list[WorkLoop] = []
        self._stopped = False

    def __repr__(self) -> str:
        return f"<Queue {self.name!r}>"

    def _steps(self, retry_for_s: float) -> QueueSteps:
        manager = self._manager
        store = ClientQueueStore(manager.client, retry_for_s, manager.later, manager.traffic)
        steps = QueueSteps(store, self._keys, self._attempts)
        manager.prepare(steps)
        return steps

    @cached_property
    def _settings(self) -> StoredQueueSettings:
        return StoredQueueSettings(Submitter(self._manager, self._lanes))

    @cached_property
    def _handle_context(self) -> JobHandleContext:
        stores = self._adding.store, self._patient
        records, patient = (JobRecords(store, self._keys) for store in stores)
        return JobHandleContext(
            records, patient, self._manager.follower, Submitter(self._manager, self._lanes), self._codecs, self._patient
        )

    def _within(self, timeout: float | None) -> QueueSteps:
        return self._adding if timeout is None else self._steps(check_timeout(timeout))

    def _for_transaction(self, tx: Transaction | None) -> tuple[JobManager, Lanes]:
        """Returns the manager of the transaction's client, and this queue's lanes there. That client may have a
        different event loop, so it is the one that must move the jobs from the outbox into the queue."""
        if tx is None or belongs_to(tx, self._manager.core):
            return self._manager, self._lanes
        client: Any = client_of(tx)  # Its `queue` is defined above this module.
        queue: QueueBase = client.queue(self.name)
        return queue._manager, queue._lanes

    async def _transaction(self, tx: object, timeout: float | None, *, idempotent: bool = False) -> Transaction | None:
        """Returns the transaction that new jobs belong to: `tx`, or else the one that this client is running."""
        if tx is None:
            current = await enclosing_transaction()
            if current is None:
                return None
            if belongs_to(current, self._manager.core):
                return current
            if idempotent:  # The other client may use another cluster.
                return None
            raise InvalidRequest("inside another client's transaction, add jobs with `tx=tx` or an idempotency key")
        if not isinstance(tx, Transaction):
            raise InvalidRequest(f"tx must be the argument of a transaction's function; got {tx!r:.40}")
        if timeout is not None:
            raise InvalidRequest("timeout cannot be combined with tx: pass it to transact()")
        return tx

    @contextlib.asynccontextmanager
    async def _timeout_in_outage(self, seconds: float) -> AsyncIterator[None]:
        """Cancels the block, without an error, if `seconds` have passed and the cluster is unavailable. A working
        cluster gets extra time to answer, so that even a timeout of 0 finds a waiting job. Raises FolderUnusable."""
        loop = asyncio.get_running_loop()
        core = self._manager.core
        failures = self._patient.failures
        until = loop.time() + seconds
        timer: asyncio.TimerHandle | None = None

        def check() -> None:
            nonlocal timer
            if not core.connected:  # The block raises ClientClosed.
                return
            session = core.live()
            is_late = loop.time() >= until + SILENT_OVERTIME_S
            is_silent = session.dispatcher.liveness.suspects_outage(core.clock.monotonic())
            has_failed = not session.cluster.up or self._patient.failures > failures
            if has_failed or (is_late and is_silent):
                limit.reschedule(loop.time())
            else:
                timer = loop.call_later(OVERTIME_S, check)

        def begin_overtime() -> None:
            nonlocal failures, timer
            failures = self._patient.failures
            timer = loop.call_later(OVERTIME_S, check)

        if seconds < math.inf:
            timer = loop.call_at(until, begin_overtime)
        try:
            async with asyncio.timeout(None) as limit:
                yield
        except TimeoutError:
            if not limit.expired():
                raise
            self._patient.check_directory()
        finally:
            if timer is not None:
                timer.cancel()


def manager_of_queue(queue: QueueBase) -> JobManager:
    return queue._manager


def context_of(queue: QueueBase) -> JobHandleContext:
    return queue._handle_context


def records_of(queue: QueueBase) -> JobRecords:
    return queue._handle_context.records


def lanes_of(queue: QueueBase) -> Lanes:
    return queue._lanes
