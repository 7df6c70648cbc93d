"""Writes the record of a job in a transaction."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TypeVar

from agi.core.dht.client.api.base import KeyValueClient
from agi.core.dht.client.api.queue_store import PAUSE_S
from agi.core.dht.client.api.transactions import Transaction, TransactionCalls, is_inside, put_fresh, transact_in_turn
from agi.core.dht.client.core.turns import context_in_turn
from agi.core.dht.errors import Overloaded, StorageFull
from agi.core.dht.jobs.records import JobRecord, checked_step
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.runtime.retry import retry_until_known

T = TypeVar("T")


async def transact_until_known(
    client: KeyValueClient, change: Callable[[Transaction], Awaitable[T]], seconds: float, *, lock: str = ""
) -> T:
    """Runs an idempotent transaction until its outcome is known. It is not part of the caller's transaction. With
    `lock`, it first waits for its turn on that key."""
    assert isinstance(client, TransactionCalls)
    run = partial(transact_in_turn, client, lock) if lock else client.transact
    steps = retry_until_known(lambda timeout: run(change, timeout=timeout), seconds)
    return await (asyncio.create_task(steps, context=context_in_turn()) if is_inside() else steps)


async def transact_when_possible(client: KeyValueClient, change: Callable[[Transaction], Awaitable[T]]) -> T:
    """Like `transact_until_known`, for a worker, which outlasts outages, overload and a full store."""
    while True:
        with suppress(Overloaded, StorageFull):
            return await transact_until_known(client, change, math.inf)
        await asyncio.sleep(PAUSE_S)


def put_record(tx: Transaction, keys: QueueKeys, old: JobRecord | None, new: JobRecord) -> None:
    """Replaces the record `old`, which the transaction has read. None stands for one that is absent."""
    ttl_s = checked_step(old, new)
    if old is None:
        put_fresh(tx, keys.record(new.job_id), new.encode())
    elif new != old:
        tx.put(keys.record(new.job_id), new.encode(), ttl_s or None, keep_ttl=ttl_s is None)
