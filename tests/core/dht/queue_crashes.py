"""Job queue scenarios in virtual time, in which a worker's process crashes or the cluster is unavailable. They pass on
the product, and catch its mutants."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import math
import random
from collections.abc import Awaitable, Callable
from typing import Any
from unittest import mock

from cluster import LOST, Cluster
from queue_scenarios import fail_next, run_all
from still_time import StillLoop

from agi.core.dht import DHTClient, JobLost, Queue, Transaction
from agi.core.dht.client.queues import isolation
from agi.core.dht.protocol.registers.queues import ADDED, AddJobs
from agi.core.dht.queues import admin


def in_virtual_time(nodes: int = 1) -> Callable[[Callable[..., Awaitable[None]]], Callable[..., None]]:
    """Runs a scenario that takes a cluster, and then the arguments of its caller."""

    def decorate(run: Callable[..., Awaitable[None]]) -> Callable[..., None]:
        async def main(*arguments: Any) -> None:
            async with Cluster(nodes, factor=min(nodes, 3)) as cluster, asyncio.timeout(600):
                await run(cluster, *arguments)

        def call(*arguments: Any) -> None:
            with asyncio.Runner(loop_factory=StillLoop) as runner:
                runner.run(main(*arguments))

        call.__name__ = call.__qualname__ = run.__name__
        return call

    return decorate


def cut_off(cluster: Cluster, host: str) -> Callable[[], None]:
    return cluster.rule(lambda source, target, _: LOST if host in (source, target) else None)


@in_virtual_time()
async def only_the_culprit_is_dead_lettered(cluster: Cluster, seed: int) -> None:
    """A process works on two queues, and is restarted after each crash. Jobs may outlast their isolation."""
    rng = random.Random(seed)
    observer = await cluster.client()
    seconds = {b"%d" % number: rng.choice((0.01, 0.3, 1.5)) for number in range(5)}
    seconds |= {b"culprit": (0.05, 1.2)[seed % 2], b"lone": 1.5}
    done: set[bytes] = set()
    await observer.queue("mixed").add_many(rng.sample(sorted(seconds.keys() - {b"lone"}), 6))
    await observer.queue("other").add(b"lone")

    async def run(crashed: asyncio.Future[None], host: str, body: bytes) -> None:
        await asyncio.sleep(seconds[body])
        if body != b"culprit":
            done.add(body)
            return
        cut_off(cluster, host)
        crashed.set_result(None)
        await asyncio.Event().wait()

    with mock.patch.object(isolation, "ISOLATION_MAX_S", 0.5):
        for life in itertools.count():
            client = await cluster.client(host=f"life{life}")
            crashed = asyncio.get_running_loop().create_future()
            function = functools.partial(run, crashed, f"life{life}")
            queues = ("other", "mixed")[:: -1 if seed % 4 == 3 else 1]
            calls = []
            for name in queues:  # The second call begins when the first has a job.
                queue = client.queue(name, lease=1, tries=1)
                calls.append(asyncio.create_task(queue.work(function, concurrency=6, idle=0)))
                await asyncio.sleep(0.1)
            await asyncio.wait([crashed, asyncio.ensure_future(asyncio.wait(calls))], return_when="FIRST_COMPLETED")
            if not crashed.done():
                break
            for call in calls:
                call.cancel()
            await client.close()
            await asyncio.sleep(1)
    assert [job.body for name in queues async for job in observer.queue(name).dead()] == [b"culprit"]
    assert done == seconds.keys() - {b"culprit"}


async def order(queue: Queue, client: DHTClient, job: Any = None) -> None:
    """Completes a job in a transaction that counts its commits."""

    async def change(tx: Transaction) -> None:
        tx.put("orders", b"x" + (await tx.get("orders") or b""))
        await (job or queue.current_job()).done(tx=tx)

    await client.transact(change)


@in_virtual_time()
async def a_worker_crashes_after_completing_a_job_in_a_transaction(cluster: Cluster, _: int) -> None:
    crashing = await cluster.client(host="crashing")
    client = await cluster.client()
    queue = crashing.queue("jobs", lease=1)
    await queue.add(b"job")
    job = await queue.take()
    with mock.patch.object(job._delivery, "acknowledge_committed", mock.AsyncMock()):
        await order(queue, crashing, job)
    cut_off(cluster, "crashing")
    queue = client.queue("jobs", lease=1)
    assert await run_all(queue) == []
    status = await queue.status()
    assert (status.done, status.dead, await client.get("orders")) == (1, 0, b"x")


@in_virtual_time()
async def two_deliveries_of_a_job_are_completed_in_transactions(cluster: Cluster, _: int) -> None:
    client = await cluster.client()
    first = client.queue("jobs")
    second = client.queue("jobs")
    await first.add(b"job")
    jobs = [await first.take()]
    assert first._consumer.worker is not None
    await client.delete(first._keys.worker(first._consumer.worker.name))  # It does not know that it has lost its job.
    jobs.append(await second.take())
    await order(first, client, jobs[0])
    with contextlib.suppress(JobLost):
        await order(second, client, jobs[1])
    assert ((await second.join(timeout=5)).done, await client.get("orders")) == (1, b"x")


@in_virtual_time()
async def a_queue_is_used_while_it_is_retired(cluster: Cluster, _: int) -> None:
    """The queue gets a job at each step of being marked as finished and removed. The job must not be lost."""
    client = await cluster.client()
    for number, (retired, step, kind) in enumerate(
        itertools.product((0, 1), ("count", "replace", "remove"), ("waiting", "delayed", "dead"))
    ):
        queue = client.queue(f"jobs {number}")
        user = client.queue(f"jobs {number}", tries=1)
        steps = queue._adding
        used = False
        await steps.now_ms()  # This creates the head record.
        if retired:
            await admin.retire(steps, math.inf)

        async def use(user: Queue = user, kind: str = kind) -> None:
            nonlocal used
            if not used:
                used = True
                await user.add(b"job", delay=0.2 * (kind == "delayed"))
                if kind == "dead":
                    await fail_next(user)

        call = getattr(steps.store, step)

        async def late(*arguments: Any, call: Any = call, use: Any = use) -> Any:
            await use()
            return await call(*arguments)

        with mock.patch.object(steps.store, step, late):
            await admin.retire(steps, 0)
        await use()
        assert not admin.is_finished(await steps.head(), steps.store.wall_ms(), math.inf)
        await user.retry_dead()
        job = await user.take(timeout=1)
        assert job is not None
        assert job.body == b"job"
        await job.done()


@in_virtual_time()
async def a_move_into_the_queue_is_interrupted(cluster: Cluster, _: int) -> None:
    """A sweep or `retry_dead` stalls before one of its steps, while another client moves a different set of jobs."""
    client = await cluster.client()
    bodies = [b"%d" % number for number in range(5)]
    for source, step in itertools.product(("delayed", "dead"), ("append", "delete")):
        stalling, other = (client.queue(f"{source} {step}", tries=1) for _ in range(2))

        async def store(jobs: list[bytes], source: str = source, queue: Queue = other) -> None:
            await queue.add_many(jobs, delay=0.01 * (source == "delayed"))
            for _ in jobs if source == "dead" else ():
                await fail_next(queue)
            await asyncio.sleep(0.1)

        await store(bodies)
        owner = stalling._adding if step == "append" else stalling._adding.store
        resume = asyncio.Event()
        call = getattr(owner, step)
        change = stalling._adding.store.change

        async def late(*arguments: Any, call: Any = call, resume: asyncio.Event = resume, **options: Any) -> Any:
            await resume.wait()
            return await call(*arguments, **options)

        move = Queue.repair if source == "delayed" else Queue.retry_dead
        with mock.patch.object(owner, step, late):
            moving = asyncio.create_task(move(stalling))
            await asyncio.sleep(0.1)
            with mock.patch.object(stalling._adding.store, "change", functools.partial(late, call=change)):
                await other.add(b"last", delay=0.01)
                await asyncio.sleep(6)
                for _ in range(ADDED):  # The head record forgets the first addition.
                    await other._adding.change(AddJobs(other._adding.store.new_id()))
                await move(other)
                resume.set()
                await moving
        assert sorted(await run_all(other)) == [*bodies, b"last"]
        assert (await other._adding.head()).swept_keys is None
        assert not (await other.status()).dead
