"""Job queue scenarios that force one interleaving each. They pass on the product, and catch its mutants."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster
from still_time import StillLoop

from agi.core.dht import DHTClient, Queue, TimedOut, Transaction
from agi.core.dht.client.queue_api.restoring import restore_head
from agi.core.dht.client.queues import failures
from agi.core.dht.queues.leases import new_lease


def scenario(run: Callable[[DHTClient], Awaitable[None]]) -> Callable[[int], None]:
    async def main() -> None:
        async with Cluster(1, factor=1) as cluster, asyncio.timeout(2 * WAIT_S):
            await run(await cluster.client())

    @functools.wraps(run)
    def in_virtual_time(_: int) -> None:  # On a busy machine, short leases and grace periods would run out.
        with asyncio.Runner(loop_factory=StillLoop) as runner:
            runner.run(main())

    return in_virtual_time


async def run_all(queue: Queue) -> list[bytes]:
    done: list[bytes] = []

    async def function(body: bytes) -> None:
        done.append(body)

    await queue.work(function, idle=0)
    return done


async def fail_next(queue: Queue, delay: float = 0.0) -> None:
    job = await queue.take(timeout=WAIT_S)
    assert job is not None
    await job.fail("why", delay=delay)


@scenario
async def a_dead_workers_lease_does_not_expire(client: DHTClient) -> None:
    """Nodes that do not know which of their clocks is right let records expire hours later."""
    dead = client.queue("jobs", lease=1)
    living = client.queue("jobs", lease=1)
    await dead.add(b"job")
    assert await dead._working.take("dies", 1)
    await client.put(dead._keys.worker("dies"), new_lease("there", 1, bytes(8)), ttl_seconds=3600)
    job = await living.take(timeout=WAIT_S)
    assert job is not None
    assert job.tries == 1


@scenario
async def a_delayed_job_becomes_due(client: DHTClient) -> None:
    await client.queue("jobs").add(b"job", delay=0.05)
    assert await client.queue("jobs").take(timeout=WAIT_S) is not None


@scenario
async def a_retried_job_fails_again_at_once(client: DHTClient) -> None:
    queue = client.queue("jobs", tries=1)
    await queue.add(b"job")
    await fail_next(queue)
    delete = queue._adding.store.delete

    async def late(keys: list[str]) -> None:
        await fail_next(queue)
        await delete(keys)

    with mock.patch.object(queue._adding.store, "delete", late):
        assert await queue.retry_dead() == 1
    assert (await queue.status()).dead == 1


@scenario
async def a_chunk_is_missing(client: DHTClient) -> None:
    queue = client.queue("jobs")
    large = b"large" * 200
    await queue.add(large)
    await queue.add(b"small")
    [chunk] = [entry async for entry in client.iterate_entries("queue:jobs:piece:")]
    await client.delete(chunk.key)
    assert [chunk.key in whole.lacks async for whole in client.iterate_whole("queue:jobs:")] == [True]
    assert await run_all(queue) == [b"small"]
    assert [chunk.key in job.error async for job in queue.dead()] == [True]
    assert await queue.retry_dead() == 0
    await client.put(chunk.key, chunk.value)
    assert await queue.retry_dead() == 1
    assert await run_all(queue) == [large]


def stall_additions(queue: Queue) -> tuple[asyncio.Event, asyncio.Event]:
    """Returns an event for when the queue object is about to enqueue a job, and one that lets it continue."""
    stalled = asyncio.Event()
    resume = asyncio.Event()
    append = queue._adding.append

    async def slow(*arguments: Any, **options: Any) -> None:
        stalled.set()
        await resume.wait()
        await append(*arguments, **options)

    queue._adding.append = slow  # type: ignore[method-assign, assignment]
    return stalled, resume


@scenario
async def producers_contend_for_a_key(client: DHTClient) -> None:
    first = client.queue("jobs")
    stalled, resume = stall_additions(first)
    adding = [asyncio.create_task(first.add(b"job", key="key"))]
    await stalled.wait()
    adding += [asyncio.create_task(client.queue("jobs").add(b"job", key="key")) for _ in range(3)]
    await asyncio.wait(adding, timeout=0.2)
    resume.set()
    await asyncio.gather(*adding)
    assert (await first.status()).waiting == 1


@scenario
async def a_stalled_producer_is_taken_over(client: DHTClient) -> None:
    first = client.queue("jobs")
    second = client.queue("jobs")
    stalled, resume = stall_additions(first)
    adding = asyncio.create_task(first.add(b"first", key="key"))
    await stalled.wait()
    await second._adding.add_once(b"second", 0, "key", takeover_s=0)
    resume.set()
    await adding
    job = await second.take(timeout=0)
    assert job is not None
    assert job.body == b"second"
    assert await second.take(timeout=0) is None


@scenario
async def a_client_crashes_after_its_commit(client: DHTClient) -> None:
    queue = client.queue("jobs")

    async def order(tx: Transaction) -> None:
        await queue.add(b"job", tx=tx)

    with mock.patch.object(queue._adding, "relay", mock.AsyncMock()):
        await client.transact(order)
    await client._steps.close()  # This waits until the intents are resolved.
    with pytest.raises(TimedOut):
        await queue.join(timeout=0)
    await queue.repair()
    assert (await queue.status()).waiting == 1
    assert await run_all(queue) == [b"job"]


@scenario
async def a_worker_crashes_with_several_jobs(client: DHTClient) -> None:
    queue = client.queue("jobs", tries=1)
    await queue.add_many([b"suspect"] * 3 + [b"other"] * 4)
    for crash in range(2):
        for number in range(3):
            await queue._working.take(f"crashes {crash}", number)
        await queue.repair()
    running: list[bytes] = []
    started: list[bytes] = []
    together = asyncio.Barrier(4)

    async def function(body: bytes) -> None:
        started.append(body)
        running.append(body)
        shared = len(running) > 1
        await (together.wait() if body == b"afterwards" else asyncio.sleep(0.03))
        running.remove(body)
        assert body != b"suspect" or not (shared or running)
        if body == b"suspect" and started.count(body) == 3:
            await queue.add_many([b"afterwards"] * 4)

    assert await queue.work(function, concurrency=8, idle=0) == 11


@scenario
async def jobs_come_back_after_the_idle_timeout(client: DHTClient) -> None:
    queue = client.queue("jobs")
    attempts = list[bytes]()
    await queue.add(b"next week", delay=7 * 86400)
    await queue.add(b"job")
    await queue._working.renew("crashes", "there", 60)
    await queue._working.take("crashes", 1)

    async def function(body: bytes) -> None:
        attempts.append(body)
        assert len(attempts) > 1

    with mock.patch.object(failures, "RETRY_S", 0.1):
        waiting = [asyncio.create_task(queue.work(function, idle=0)), asyncio.create_task(queue.join())]
        assert not (await asyncio.wait(waiting, timeout=0.2))[0]
        await client.delete(queue._keys.worker("crashes"))
        await queue.repair()
        count, status = await asyncio.gather(*waiting)
    assert (count, status.done, status.delayed) == (1, 1, 1)


@scenario
async def a_worker_is_stopped(client: DHTClient) -> None:
    queue = client.queue("jobs")
    started = asyncio.Barrier(3)
    stopped = asyncio.Event()
    await queue.add_many([b"short", b"long", b"next"])

    async def function(body: bytes) -> None:
        await started.wait()
        await (stopped if body == b"short" else asyncio.Event()).wait()

    working = asyncio.create_task(queue.work(function, concurrency=2, grace=0.2))
    await started.wait()
    queue.stop()
    stopped.set()
    assert await working == 1
    assert await queue.work(function) == 0
    jobs = [await client.queue("jobs").take(timeout=1) for _ in range(2)]
    assert {job and (job.body, job.tries) for job in jobs} == {(b"long", 0), (b"next", 0)}


def a_job_blocks_the_event_loop(_: int) -> None:
    """The client has no custom transport, so it has a lease keeper."""
    attempts: list[bytes] = []

    async def function(body: bytes) -> None:
        attempts.append(body)
        if len(attempts) == 1:
            threading.Event().wait(3.5)
            await asyncio.sleep(0.3)

    async def main() -> None:
        async with await DHTClient.open(",".join(cluster.cluster.addresses)) as client:
            queue = client.queue("jobs", lease=3, tries=1)
            await queue.add(b"job")
            assert await queue.work(function, idle=0) == 1

    cluster = ThreadedCluster(1)
    try:
        asyncio.run(main())
    finally:
        cluster.stop()
    assert attempts == [b"job"]


@scenario
async def jobs_move_during_a_dump(client: DHTClient) -> None:
    queue = client.queue("jobs")
    large = [b"%d" % number + b" " * 600 for number in range(60)]
    for body in large:  # Each gets its own chunk, and there are enough for an index chunk.
        await queue.add(body)
    await queue.add(b"delayed", delay=1000)
    dump: dict[str, bytes] = {}
    async for whole in client.iterate_whole("queue:jobs:"):
        if not dump:
            await queue._adding.sweep(await queue._adding.now_ms() + 2_000_000)
            for _ in range(30):
                await fail_next(queue, delay=1000)
            await client._queues.flush()
            await queue._adding.sweep(await queue._adding.now_ms() + 2_000_000)
        assert not whole.lacks
        dump[whole.entry.key.replace("jobs", "copy")] = whole.entry.value
    await client.put_many(dump)
    assert sorted(await run_all(client.queue("copy"))) == sorted([*large, b"delayed"])
    assert (await client.queue("copy").status()).dead == 0


@scenario
async def a_dump_is_loaded_into_a_queue_in_use(client: DHTClient) -> None:
    queue = client.queue("jobs")
    await queue.add_many([b"done since", b"in both"])
    dumped = await client.get(queue._keys.head)
    job = await queue.take()
    assert job is not None
    assert dumped is not None
    await job.done()
    await queue.add(b"new")
    await restore_head(queue, dumped)
    assert await run_all(queue) == [b"done since", b"in both", b"new"]
