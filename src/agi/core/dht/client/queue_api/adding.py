"""The methods of `Queue` that add jobs without handles."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterable
from datetime import timedelta

from agi.core.dht.client.api.transactions import Transaction
from agi.core.dht.client.queue_api.base import OVERTIME_S, QueueBase
from agi.core.dht.client.queues.transactions import post_commit_actions
from agi.core.dht.client.type_variables import Body, Returned
from agi.core.dht.errors import InvalidKey, InvalidRequest, OutcomeUnknown
from agi.core.dht.queues.additions import TAKEOVER_S
from agi.core.dht.queues.arguments import seconds_of
from agi.core.dht.types import check_timeout


class AddingCalls(QueueBase[Body, Returned]):
    async def add(
        self,
        body: Body,
        *,
        delay: float | timedelta = 0.0,
        key: str = "",
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Appends a job to the queue, immediately or after `delay` seconds.

        `key` is an idempotency key: within one day, a job with the same key is added only once. Inside a transaction's
        function, or with its `tx`, the job is added if and only if the transaction commits. A signal handler is never
        part of the transaction. Finding a delayed job takes a scan, which needs a majority of every replica set.

        Pass `tx` if the queue belongs to another client of the same cluster, or if the call is made in a thread that
        the function started. Without it, another client's queue accepts only a job with a `key`, and adds it
        immediately. In a task that outlives the function, the call waits for the outcome, and raises InvalidRequest
        unless that run has committed.

        Raises InvalidValue, InvalidKey, Unavailable, and OutcomeUnknown if the job may have been added. That comes at
        most 40 s after a lost reply, whatever the `timeout`. With a `key`, retrying is safe.
        """
        delay_s = seconds_of("delay", delay)
        steps = self._within(timeout)
        encoded = self._codecs.encode_body(body)
        if not isinstance(key, str):
            raise InvalidKey(f"a job's idempotency key must be a str; got {key!r:.40}")
        if tx := await self._transaction(tx, timeout, idempotent=bool(key)):
            self._add_on_commit(tx, [encoded], delay_s, key)
            return
        try:  # Each request has the whole timeout, and so reports its own error if it is the first.
            async with asyncio.timeout(None if timeout is None else check_timeout(timeout) + OVERTIME_S) as limit:
                if key:
                    await steps.add_once(encoded, delay_s, key, min(TAKEOVER_S, (timeout or math.inf) / 3))
                else:
                    await steps.add([encoded], delay_s)
        except TimeoutError:
            if not limit.expired():
                raise
            raise OutcomeUnknown(f"the job may have been added, but that was not confirmed in {timeout:g} s") from None
        await steps.finish_follow_ups()

    async def add_many(
        self,
        bodies: Iterable[Body],
        *,
        delay: float | timedelta = 0.0,
        timeout: float | None = None,
        tx: Transaction | None = None,
    ) -> None:
        """Appends any number of jobs, in order.

        Up to 4,096 jobs or 4 MiB are added atomically, unless they have a `delay`. If a larger or delayed call
        fails, some of its jobs may have been added, which a transaction rules out.
        `timeout` applies to each request. In a transaction, as in `add`, the jobs count towards its size limit.
        """
        if isinstance(bodies, bytes | str):
            raise InvalidRequest("add_many() takes a list of bodies: use add() for a single job")
        delay_s = seconds_of("delay", delay)
        encoded = map(self._codecs.encode_body, bodies)
        if tx := await self._transaction(tx, timeout):
            self._add_on_commit(tx, encoded, delay_s, "")
        else:
            steps = self._within(timeout)
            await steps.add(encoded, delay_s)
            await steps.finish_follow_ups()

    def _add_on_commit(self, tx: Transaction, bodies: Iterable[bytes], delay_s: float, key: str) -> None:
        manager, lanes = self._for_transaction(tx)
        post_commit_actions(tx).add(tx, manager, lanes.plain, *lanes.plain.outbox_entry(bodies, delay_s, key))
