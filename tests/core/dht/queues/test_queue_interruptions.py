"""Job queues whose calls are cancelled, whose functions misbehave, and whose jobs move during a dump."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from typing import Any
from unittest import mock

import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster
from queue_scenarios import fail_next, run_all

from agi.core.dht import DHTClient, InvalidRequest, Queue
from agi.core.dht.jobs import backup


@pytest.fixture
async def client() -> AsyncIterator[DHTClient]:
    async with Cluster(1, factor=1) as cluster:
        yield await cluster.client()


def stall(queue: Queue, step: str) -> tuple[asyncio.Event, asyncio.Event]:
    """Returns an event for when the worker reaches this step, and one that lets it continue."""
    stalled = asyncio.Event()
    resume = asyncio.Event()
    run = getattr(queue._working, step)

    async def slow(*arguments: Any, **options: Any) -> Any:
        stalled.set()
        await resume.wait()
        return await run(*arguments, **options)

    setattr(queue._working, step, slow)
    return stalled, resume


@pytest.mark.parametrize("then", ["nothing", "repeat", "close"])
@pytest.mark.parametrize(("call", "step"), [("done", "change"), ("fail", "_add"), ("fail", "_remove_job")])
async def test_a_cancelled_call_still_finishes_its_job(call: str, step: str, then: str) -> None:
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        observer = await cluster.client()
        queue = client.queue("jobs")
        await queue.add(b"job")
        job = await queue.take()
        assert job is not None
        finish = job.done if call == "done" else lambda: job.fail("why", delay=7200)
        stalled, resume = stall(queue, step)
        finishing = asyncio.create_task(finish())
        await stalled.wait()
        finishing.cancel()
        await asyncio.wait([finishing])
        resume.set()
        if then != "nothing":
            await (finish() if then == "repeat" else client.close())
        status = await observer.queue("jobs").join(timeout=WAIT_S)
        assert (status.done, status.delayed) == ((1, 0) if call == "done" else (0, 1))


async def test_worker_cancelled_while_reporting_a_failure_does_not_duplicate_the_job(client: DHTClient) -> None:
    queue = client.queue("jobs")
    await queue.add(b"job")
    stalled, resume = stall(queue, "_remove_job")
    working = asyncio.create_task(queue.work(mock.AsyncMock(side_effect=LookupError)))
    await stalled.wait()
    working.cancel()
    await asyncio.wait([working])
    resume.set()
    await asyncio.gather(*client._queues._tasks)
    status = await queue.status()
    assert (status.waiting, status.delayed, status.running) == (0, 1, ())


async def test_an_exception_that_cannot_be_printed_fails_only_its_job(client: DHTClient) -> None:
    class Unprintable(Exception):
        def __repr__(self) -> str:
            raise TypeError

    queue = client.queue("jobs", tries=1)
    await queue.add_many([b"bad", b"good"])
    assert await queue.work(mock.AsyncMock(side_effect=[Unprintable(), None]), idle=0) == 1
    assert [job.error async for job in queue.dead()] == ["Unprintable"]


def test_a_function_that_cannot_run_jobs_is_refused_before_it_takes_one() -> None:
    def generator(body: bytes) -> Iterator[bytes]:
        yield body

    cluster = ThreadedCluster(1)
    try:
        with cluster.client() as client:
            queue = client.queue("jobs", tries=1)
            queue.add(b"job")
            for function in (None, generator):
                with pytest.raises(InvalidRequest, match="requires a function"):
                    queue.work(function, idle=0)
            assert queue.status().waiting == 1
    finally:
        cluster.stop()


@pytest.mark.parametrize("via", ["retry", "retry_dead"])
@pytest.mark.parametrize("moves", [1, 2, 3, 6, backup.ROUNDS])
async def test_dump_includes_or_reports_a_job_that_keeps_moving(client: DHTClient, via: str, moves: int) -> None:
    queue = client.queue("jobs", tries=100 if via == "retry" else 1)
    await queue.add(b"elusive")
    await fail_next(queue, delay=1000)
    outside = backup.QueueDump._outside
    left = moves

    async def evaded(dump: backup.QueueDump) -> AsyncIterator[Any]:
        """The job is in the head record while the other keys are read, and outside it at all other times."""
        nonlocal left
        left -= 1
        if left >= 0:
            await (
                queue._adding.sweep(await queue._adding.now_ms() + 2_000_000) if via == "retry" else queue.retry_dead()
            )
        async for entry in outside(dump):
            yield entry
        if left >= 0:
            await fail_next(queue, delay=1000)

    with mock.patch.object(backup.QueueDump, "_outside", evaded):
        dump = [whole async for whole in client.iterate_whole("queue:jobs:")]
    found = any(b"elusive" in whole.entry.value for whole in dump)
    assert (found, any(whole.lacks for whole in dump)) == (moves < backup.ROUNDS, moves >= backup.ROUNDS)


@pytest.mark.parametrize("slow", [False, True])
async def test_a_dump_of_a_busy_queue_is_complete_unless_its_marks_expire(client: DHTClient, slow: bool) -> None:
    queue = client.queue("jobs", tries=2)
    outside = backup.QueueDump._outside
    await queue.add(b"first")
    await run_all(queue)

    async def busy(dump: backup.QueueDump) -> AsyncIterator[Any]:
        """A new job fails, is retried and succeeds, and the dump never sees it."""
        await queue.add(b"new")
        await fail_next(queue, delay=1000)
        await queue._adding.sweep(await queue._adding.now_ms() + 2_000_000)
        job = await queue.take()
        assert job is not None
        await job.done()
        async for entry in outside(dump):
            yield entry

    with (
        mock.patch.object(backup.QueueDump, "_outside", busy),
        mock.patch.object(backup, "RETRY_MARK_S", 0 if slow else backup.RETRY_MARK_S),
    ):
        assert any([whole.lacks async for whole in client.iterate_whole("queue:jobs:")]) == slow
