"""Administrative calls are interrupted before each of their requests in turn."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from unittest import mock

import pytest
from cluster import Cluster
from queue_crashes import in_virtual_time

from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.errors import NotFound, Unavailable

CALLS = {
    "retry_dead": lambda queue, ids: queue.retry_dead(),
    "drop_dead": lambda queue, ids: queue.drop_dead(),
    "retry": lambda queue, ids: queue.handle(ids[0]).retry(),
    "cancel_many": lambda queue, ids: queue.cancel_many(ids),
    "repair": lambda queue, ids: queue.repair(),
    "delete": lambda queue, ids: queue.delete(),
}


async def is_interrupted(client, call, requests: int) -> bool:
    stopped = asyncio.Event()
    count = itertools.count()
    send = ClientQueueStore._retry

    async def stopping(store, *given, **options):
        if store._client is client and next(count) >= requests:
            stopped.set()
            raise asyncio.CancelledError
        return await send(store, *given, **options)

    with mock.patch.object(ClientQueueStore, "_retry", stopping):
        await asyncio.gather(call, return_exceptions=True)
        await client.close()
    return stopped.is_set()


@pytest.mark.parametrize(
    "name", [name if name == "retry_dead" else pytest.param(name, marks=pytest.mark.heavy) for name in CALLS]
)
async def test_no_job_waits_forever_or_escapes_its_limits(name: str) -> None:
    """J9."""
    async with Cluster(1) as cluster:
        client = await cluster.client()
        for requests in itertools.count():
            queue = client.queue(f"q{requests}", tries=1)
            job = mock.AsyncMock(return_value=b"")
            handles = await queue.submit_many([b"a", b"b"])
            await queue.work(mock.AsyncMock(side_effect=ValueError), idle=0)
            handles.append(await queue.submit(b"c"))
            await queue.add(b"d")
            await queue.set_limits(running=1)
            admin = await cluster.client(host=f"admin{requests}")
            call = CALLS[name](admin.queue(queue.name), [each.id for each in handles])
            was_interrupted = await is_interrupted(admin, call, requests)
            assert await queue.limits() or not (await queue.status()).waiting
            await queue.work(job, idle=15)
            assert len({each.args for each in job.call_args_list}) == job.call_count
            for handle in handles:
                with suppress(NotFound):
                    assert (await handle.status()).state != "waiting", requests
            if not was_interrupted:
                break
        assert requests


@in_virtual_time()
async def test_a_job_that_is_retried_after_a_failed_drop_does_not_expire(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1)
    await queue.submit(b"job", result_ttl=30)
    await (await queue.take()).fail()
    with mock.patch.object(ClientQueueStore, "delete", side_effect=Unavailable("down")), pytest.raises(Unavailable):
        await queue.drop_dead()
    assert await queue.retry_dead() == 1
    await asyncio.sleep(60)
    assert await queue.take(timeout=1)
