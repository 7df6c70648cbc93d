"""What job queues guarantee about order, crashes, shutdowns, outages and transactions, mostly in virtual time."""

from __future__ import annotations

import asyncio
import shutil
from collections import Counter
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster
from queue_crashes import cut_off, in_virtual_time, only_the_culprit_is_dead_lettered, order
from queue_scenarios import run_all

from agi.core.dht import (
    FolderUnusable,
    InvalidRequest,
    JobLost,
    OutcomeUnknown,
    Queue,
    SyncDHTClient,
    SyncTransaction,
    TimedOut,
    Transaction,
    Unavailable,
)
from agi.core.dht.client.queues.isolation import ISOLATION_MAX_S


def now() -> float:
    return asyncio.get_running_loop().time()


async def crash_with(queue: Queue, jobs: int, times: int = 1) -> None:
    """Lets workers without a lease take the first jobs, so that these become suspects."""
    for life in range(times):
        for number in range(jobs):
            await queue._working.take(f"crashes {life}", number)
        await queue.repair()


async def stop(working: asyncio.Task[Any]) -> None:
    working.cancel()
    await asyncio.wait([working])


@in_virtual_time()
async def test_a_delayed_job_waits_until_it_is_due_and_then_joins_the_back(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.add(b"delayed", delay=2)
    assert await queue.take(timeout=1.9) is None
    await queue.add_many([b"1", b"2", b"3"])
    await asyncio.sleep(0.2)
    assert await run_all(queue) == [b"1", b"2", b"3", b"delayed"]


@in_virtual_time()
async def test_running_job_keeps_its_lease_through_many_renewals(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", lease=1)
    other = (await cluster.client()).queue("jobs", lease=1)
    await queue.add(b"job")
    working = asyncio.create_task(queue.work(lambda _: asyncio.sleep(20), idle=0))
    await asyncio.sleep(0.1)
    assert await other.take(timeout=21) is None
    assert await working == 1


@in_virtual_time()
async def test_idle_workers_do_not_poll_and_outlast_an_outage(cluster: Cluster) -> None:
    queue = (await cluster.client(host="worker")).queue("jobs")
    ran = asyncio.Queue[bytes]()
    working = asyncio.create_task(queue.work(ran.put))
    await asyncio.sleep(1)
    with mock.patch.object(queue._patient, "_retry", wraps=queue._patient._retry) as requests:
        await asyncio.sleep(20)
    assert requests.call_count <= 14, "a few requests in every 10 s"
    await cluster.down(0)
    await asyncio.sleep(40)
    await cluster.up(0)
    await (await cluster.client()).queue("jobs").add(b"job")
    assert await asyncio.wait_for(ran.get(), 15) == b"job"
    await stop(working)


@in_virtual_time()
async def test_idle_tasks_and_priorities_add_no_requests(cluster: Cluster) -> None:
    queues = [(await cluster.client()).queue("jobs") for _ in range(2)]
    working = [asyncio.create_task(queue.work(lambda _: asyncio.sleep(0), concurrency=8)) for queue in queues]
    for priority in ("high", "normal", "low"):
        await queues[0].submit(b"job", priority=priority)
    await asyncio.sleep(1)
    with mock.patch.object(queues[0]._patient, "_retry", wraps=queues[0]._patient._retry) as requests:
        await asyncio.sleep(60)
    assert requests.call_count <= 7 * 4, "every 8 to 10 s: the renewal, the head records, the leases and the outbox"
    for task in working:
        await stop(task)


@in_virtual_time()
async def test_job_of_a_dead_worker_is_redelivered_after_one_lease(cluster: Cluster) -> None:
    old = (await cluster.client()).queue("jobs")
    assert await old.take(timeout=0) is None
    for number, asking in enumerate([old, None]):
        dying = (await cluster.client(host=f"dying {number}")).queue("jobs", lease=1)
        await dying.add(b"interrupted")
        assert await dying.take() is not None
        cut_off(cluster, f"dying {number}")
        await asyncio.sleep(1.1)
        if asking is None:  # A new process finds the job although others are waiting.
            asking = (await cluster.client()).queue("jobs")
            await asking.add(b"fresh")
        job = await asking.take(timeout=0)
        assert job is not None
        assert (job.body, job.tries, job.attempt) == (b"interrupted", 1, 2)
        await job.done()


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2, 8))
def test_only_the_job_that_crashes_workers_is_dead_lettered(seed: int) -> None:
    only_the_culprit_is_dead_lettered(seed)


@pytest.mark.parametrize("crashes", [1, 2, 3])
@pytest.mark.parametrize("long", [b"other", b"suspect"])
def test_isolating_a_suspect_job_delays_no_job_for_long(crashes: int, long: bytes) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        started = dict[bytes, float]()
        queue = client.queue("jobs")
        other = client.queue("other")

        async def function(body: bytes) -> None:
            started[body] = now()
            await asyncio.sleep(1000 if body == long else 0.01)

        await other.add(b"other")
        await queue.add_many([b"suspect", b"second suspect", b"fresh"])
        await crash_with(queue, 2, crashes)
        began = now()
        calls = [asyncio.create_task(other.work(function))]
        await asyncio.sleep(0.5)
        calls.append(asyncio.create_task(queue.work(function, concurrency=4)))
        await asyncio.sleep(ISOLATION_MAX_S + 1)
        if crashes == 1:
            assert started[b"suspect"] < began + 1, "one crash makes no suspect"
        elif long == b"other":
            assert started[b"suspect"] > began + ISOLATION_MAX_S - 0.1, "it waits for the jobs of other queues too"
        if (crashes, long) == (3, b"suspect"):  # They could not both be excused, so another process must run one.
            job = await (await cluster.client()).queue("jobs").take(timeout=0)
            assert job is not None
            assert job.body == b"second suspect"
            assert b"second suspect" not in started
            started[job.body] = now()
        assert started.keys() == {b"other", b"suspect", b"second suspect", b"fresh"}
        for call in calls:
            await stop(call)

    run()


@pytest.mark.parametrize("end", ["stop", "cancel", "fail", "fail just before"])
def test_jobs_are_requeued_in_order_without_using_an_attempt(end: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        signal = asyncio.Event()
        bodies = [b"%d" % number + b" " * 600 * (number % 2) for number in range(6)]
        for body in bodies:
            await queue.add(body)

        async def function(body: bytes) -> None:
            try:
                await signal.wait()
            finally:
                await asyncio.sleep(0.001 * (int(body) * 3 % 4))
            raise ChildProcessError

        working = asyncio.create_task(queue.work(function, concurrency=4, grace=0.5))
        await asyncio.sleep(0.1)
        if end.startswith("fail"):
            signal.set()
            await asyncio.sleep(0.1 * (end != "fail"))
        (working.cancel if end == "cancel" else queue.stop)()
        await asyncio.wait([working])
        await asyncio.sleep(0.1)
        jobs = [await queue.take(timeout=0) for _ in bodies]
        assert [job and (job.body, job.tries) for job in jobs] == [(body, 0) for body in bodies]

    run()


@in_virtual_time()
async def test_a_job_over_its_time_limit_has_the_grace_period_to_clean_up(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1)
    cleaned = list[bytes]()
    await queue.add_many([b"3", b"1000"])

    async def function(body: bytes) -> None:
        try:
            await asyncio.sleep(1000)
        finally:
            await asyncio.sleep(int(body))
            cleaned.append(body)

    assert await queue.work(function, idle=0, time_limit=1, grace=4) == 0
    assert (cleaned, (await queue.status()).dead) == ([b"3"], 2)


@in_virtual_time()
async def test_the_jobs_of_a_slow_transaction_are_left_to_its_client(cluster: Cluster) -> None:
    client = await cluster.client()
    other = (await cluster.client()).queue("jobs")
    queue = client.queue("jobs")
    relay = other._adding.relay

    async def change(tx: Transaction) -> None:
        await queue.add(b"job", delay=1)
        await asyncio.sleep(8)

    async def overtaken(key: str, value: bytes) -> None:
        await other._adding.relay_abandoned()
        await asyncio.sleep(0.1)
        await relay(key, value)

    with mock.patch.object(queue._adding, "relay", overtaken):
        await client.transact(change, timeout=20)
    await asyncio.sleep(2)
    assert await run_all(queue) == [b"job"]


@pytest.mark.parametrize(("fault", "late_s"), [("down", 0.5), ("no quorum", 1.0), ("partition", 2.5)])
def test_calls_return_by_their_timeout_in_an_outage(fault: str, late_s: float) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client(host="worker")).queue("jobs")
        await queue.add(b"job")
        heal = cut_off(cluster, "worker" if fault == "partition" else "")
        down = range({"down": 3, "no quorum": 2, "partition": 0}[fault])
        for number in down:
            await cluster.down(number)
        for _ in range(2):
            began = now()
            with pytest.raises(TimedOut, match="the cluster is unavailable"):
                await queue.take(timeout=1)
            assert began + 31 <= now() < began + 31 + late_s
        for call, errors in (
            (lambda: queue.join(timeout=1), TimedOut),
            (lambda: queue.add(b"lost", key="key", delay=100, timeout=1), (Unavailable, OutcomeUnknown)),
        ):
            began = now()
            with pytest.raises(errors):
                await call()
            assert now() < began + 1 + late_s
        heal()
        for number in down:
            await cluster.up(number, wait=False)
        job = await queue.take(timeout=30)
        assert job is not None
        assert (job.body, job.tries) == (b"job", 0)

    run()


@in_virtual_time()
async def test_the_timeout_of_add_covers_all_its_requests(cluster: Cluster) -> None:
    queue = (await cluster.client(host="far")).queue("jobs")
    cluster.rule(lambda source, *_: [0.6] if source == "far" else None)
    began = now()
    with pytest.raises(OutcomeUnknown):
        await queue.add(b"job", key="key", delay=1, timeout=1)
    assert now() < began + 1.5


@pytest.mark.long
@pytest.mark.posix
def test_deleting_the_directory_fails_waiting_calls(tmp_path: Path) -> None:
    with SyncDHTClient.open(str(tmp_path / "store"), timeout=2) as client:
        queue = client.queue("jobs")
        queue.add(b"job", delay=1000, timeout=WAIT_S)
        shutil.rmtree(tmp_path / "store")
        with pytest.raises(FolderUnusable, match="deleted"):
            queue.take(timeout=6 * WAIT_S)
        for call in (lambda: queue.take(timeout=0), lambda: queue.join(timeout=0.1, progress=print)):
            with pytest.raises(FolderUnusable, match="deleted"):
                call()


@in_virtual_time(3)
async def test_a_job_is_done_if_and_only_if_its_transaction_commits(cluster: Cluster) -> None:
    client = await cluster.client()
    seen = list[tuple[str, int]]()
    queue = client.queue("jobs")
    await queue.add(b"job", key="key")

    async def rolled_back(_: Transaction) -> None:
        await client.queue("jobs").current_job().done()
        raise LookupError

    async def function(_: bytes) -> None:
        job = queue.current_job()
        seen.append((job.id, job.attempt))
        with pytest.raises(InvalidRequest, match="current_job"):
            client.queue("other").current_job()
        await (client.transact(rolled_back) if job.attempt == 1 else order(queue, client))
        raise LookupError  # This no longer fails the job.

    assert await queue.work(function, idle=0) == 1
    assert seen == [(seen[0][0], 1), (seen[0][0], 2)]
    assert await client.get("orders") == b"x"
    assert (await queue.status()).done == 1
    [mark] = [entry async for entry in client.iterate_entries("queue:jobs:job-done:")]
    assert mark.expires_ms is not None
    assert mark.expires_ms - mark.updated_ms < 86_500_000


@in_virtual_time()
async def test_a_job_whose_commit_was_not_confirmed_is_not_dead_lettered(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs", tries=1)
    await queue.add(b"job")

    async def function(_: bytes) -> None:
        with mock.patch("agi.core.dht.client.queues.transactions.after_commit"):
            await order(queue, client)
        raise OutcomeUnknown

    await queue.work(function, idle=0)
    status = await queue.status()
    assert (status.done, status.dead) == (1, 0)


@in_virtual_time()
async def test_a_transaction_cannot_complete_a_job_that_is_lost_or_not_its_clients(cluster: Cluster) -> None:
    client = await cluster.client(host="worker")
    other = await cluster.client()
    queue = client.queue("jobs", lease=1)
    await queue.add(b"job")
    job = await queue.take()
    with pytest.raises(InvalidRequest, match="the client that took the job"):
        await order(queue, other, job)
    heal = cut_off(cluster, "worker")
    await asyncio.sleep(1)
    heal()
    with pytest.raises(JobLost):
        await order(queue, client, job)
    assert await other.get("orders") is None


def test_worker_threads_can_access_and_finish_their_current_job() -> None:
    cluster = ThreadedCluster(1)
    ids = Counter[str]()
    try:
        with cluster.client() as client:
            queue = client.queue("jobs", tries=2)
            queue.add_many([b"commit", b"done", b"fail"])

            def complete(tx: SyncTransaction) -> None:
                tx.put("result", queue.current_job().body)
                queue.current_job().done(tx=tx)

            def function(body: bytes) -> None:
                job = client.queue("jobs").current_job()
                ids[job.id] += 1
                assert (job.body, job.attempt) == (body, ids[job.id])
                if body == b"commit":
                    client.transact(complete, timeout=WAIT_S)
                else:
                    job.done() if body == b"done" else job.fail("why")

            assert queue.work(function, concurrency=3, idle=0) == 2
            assert sorted(ids.values()) == [1, 1, 2]
            assert client.get("result") == b"commit"
            assert [(job.body, job.error) for job in queue.dead()] == [(b"fail", "why")]
            with pytest.raises(InvalidRequest, match="current_job"):
                queue.current_job()
    finally:
        cluster.stop()
