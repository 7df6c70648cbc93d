"""Helpers for the tests of jobs that wait for other jobs."""

from __future__ import annotations

import asyncio
import itertools
from functools import partial

import msgspec
from cluster import LOST, Cluster

from agi.core.dht.jobs.records import record_of

DAY_MS = 86_400_000
LARGE = bytes(70_000)
FIELDS_OF_0_17 = 15
FIELDS_OF_0_18 = 20


def joining(queue):
    """Returns a job function whose result is its body and its dependencies' results."""

    async def run(body):
        return body + b"".join([await each.result(0) for each in await queue.current_job().dependencies()])

    return run


async def states(handles):
    return [(await each.status()).state for each in handles]


async def leftovers(client):
    """Returns the gates, edges, marks and holds in the store."""
    return [
        each.key
        async for each in client.iterate("queue:")
        if ":job-pending:" in each.key
        or ":~edge:" in each.key
        or ":~claim:blocked:" in each.key
        or (":~state:" in each.key and record_of(each.value).is_held)
    ]


async def drop_fields(client, count, *jobs):
    """Cuts some records, by default all, to the fields that an earlier release writes."""

    async def overwrite(key, value, tx):
        tx.put(key, value, keep_ttl=True)

    async for each in client.iterate("queue:"):
        if ":~state:" in each.key and (not jobs or any(job.id in each.key for job in jobs)):
            stored = msgspec.msgpack.encode(msgspec.msgpack.decode(each.value)[:count])
            await client.transact(partial(overwrite, each.key, stored))


async def end(queue, handle, outcome):
    """Gives the only waiting job of a queue an outcome."""
    if outcome == "cancelled":
        await handle.cancel()
        await queue.cancel_many([handle])
    elif outcome == "deleted":
        await queue.delete()
    else:
        job = await queue.take(timeout=1)
        await (job.done(b"+") if outcome == "done" else job.fail("the cause", retry=False))


def crash_after(cluster: Cluster, host: str, count: int) -> asyncio.Event:
    """Cuts a host off once it has sent this many messages, and then sets the event."""
    crashed = asyncio.Event()
    sent = itertools.count()

    def rule(source, target, _):
        if source == host and next(sent) >= count:
            crashed.set()
        return LOST if crashed.is_set() and host in (source, target) else None

    cluster.rule(rule)
    return crashed
