"""Job queues, with clients and real nodes in one event loop. The simulation tests their guarantees under faults."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import AsyncIterator
from typing import Any
from unittest import mock

import msgspec
import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster

from agi.core.dht import (
    DHTClient,
    InvalidKey,
    InvalidRequest,
    InvalidTTL,
    InvalidValue,
    JobLost,
    Queue,
    TimedOut,
    Transaction,
)
from agi.core.dht.client.queues import transactions as effects
from agi.core.dht.client.queues import work_loop
from agi.core.dht.protocol.registers.queues import StoredJob, pack
from agi.core.dht.queues import admin
from agi.core.dht.queues.additions import BODY_BYTES_MAX
from agi.core.dht.queues.admin import QueueStatus
from agi.core.dht.runtime.clock import SystemClock


@pytest.fixture
async def client() -> AsyncIterator[DHTClient]:
    async with Cluster(3) as cluster:
        yield await cluster.client()


async def bodies(queue: Queue, count: int) -> list[bytes]:
    """Takes and completes this many jobs."""
    found = []
    for _ in range(count):
        job = await queue.take(timeout=WAIT_S)
        assert job is not None
        found.append(job.body)
        await job.done()
    return found


async def test_jobs_start_in_order_and_delayed_ones_when_due(client: DHTClient) -> None:
    queue = client.queue("jobs")
    await queue.add(b"late", delay=0.1)
    await queue.add_many([b"1", b"2"])
    await queue.add(b"3" * 1000)
    assert await bodies(queue, 4) == [b"1", b"2", b"3" * 1000, b"late"]
    assert await queue.take(timeout=0) is None


async def test_a_waiting_worker_learns_of_a_job_immediately(client: DHTClient) -> None:
    queue = client.queue("jobs")
    for number in range(3):
        taking = asyncio.create_task(bodies(queue, 1))
        await asyncio.sleep(0.05)
        await client.queue("jobs").add(b"%d" % number)
        async with asyncio.timeout(2):
            assert await taking == [b"%d" % number]


async def test_idempotency_key_deduplicates_additions(client: DHTClient) -> None:
    queue = client.queue("jobs")
    await asyncio.gather(*(queue.add(b"charge", key="order 7") for _ in range(3)))
    await queue.add(b"charge", key="order 7", delay=0.01)
    done: list[bytes] = []

    async def charge(body: bytes) -> None:
        done.append(body)

    assert await queue.work(charge, concurrency=2, idle=0.1) == 1
    await queue.add(b"charge", key="order 7")
    assert await queue.take(timeout=0) is None
    assert done == [b"charge"]


async def test_failing_job_is_retried_and_stops_no_worker(client: DHTClient, caplog: pytest.LogCaptureFixture) -> None:
    queue = client.queue("jobs", tries=3)
    tries: list[bytes] = []

    async def function(body: bytes) -> None:
        tries.append(body)
        if body == b"bad":
            raise KeyError(body)

    await queue.add_many([b"bad", b"good"])
    job = await queue.take()
    assert job is not None
    await job.fail("not yet")
    job = await queue.take()
    assert job is not None
    assert (job.body, job.tries) == (b"bad", 1)
    await job.fail("not yet", delay=0.01)
    assert await queue.work(function, idle=0.2) == 1
    assert tries == [b"good", b"bad"]
    assert "raise KeyError(body)" in caplog.text, "the log shows where"
    with pytest.raises(InvalidRequest, match="already finished"):
        await job.done()


async def test_jobs_added_during_a_long_job_run_concurrently(client: DHTClient) -> None:
    queue = client.queue("jobs")
    together = asyncio.Barrier(3)

    async def function(body: bytes) -> None:
        if body == b"plan":
            await asyncio.sleep(0.1)  # The idle time of the others is over then.
            await queue.add_many([b"part"] * 3)
        else:
            await together.wait()

    await queue.add(b"plan")
    async with asyncio.timeout(WAIT_S):
        assert await queue.work(function, concurrency=3, idle=0) == 4
    assert await queue.take(timeout=0) is None


async def test_jobs_of_a_dead_worker_go_to_others(client: DHTClient) -> None:
    dead = client.queue("jobs", lease=1)
    living = client.queue("jobs", lease=1)
    await dead.add_many([b"job"])
    job = await dead.take()
    assert job is not None
    job._delivery.worker._lease._steps = None  # type: ignore[assignment]  # It cannot renew its lease any more.
    taking = asyncio.create_task(living.take())
    again = await taking
    assert again is not None
    assert (again.body, again.tries) == (b"job", 1)
    assert job._delivery.worker.lost, "a worker stops its jobs before others get them"
    with pytest.raises(JobLost, match="may have been redelivered"):
        await job.done()
    await again.done()


async def test_outage_longer_than_lease_and_idle_stops_no_worker(client: DHTClient) -> None:
    queue = client.queue("jobs", lease=1)
    await queue.add_many([b"1", b"2", b"3"])
    store: Any = queue._working.store
    known = store._retry
    reached = asyncio.Event()

    async def once_reached(*arguments: object, **options: object) -> object:
        await reached.wait()
        return await known(*arguments, **options)

    async def function(body: bytes) -> None:
        if body == b"1":
            reached.clear()
            asyncio.get_running_loop().call_later(1.0, reached.set)

    reached.set()
    store._retry = once_reached
    assert await queue.work(function, idle=0.1) == 3


async def test_dead_lettered_job_can_be_retried_repeatedly(client: DHTClient) -> None:
    queue = client.queue("jobs", tries=1)
    await queue.add(b"job", key="order 7")
    for _ in range(3):
        job = await queue.take(timeout=WAIT_S)
        assert job is not None
        await job.fail("\udcff\u3042" * 1000)  # Like a file name that is not valid UTF-8.
        assert await queue.retry_dead() == 1
    assert await bodies(queue, 1) == [b"job"]


async def test_a_job_that_kills_its_workers_is_dead_lettered(client: DHTClient) -> None:
    queue = client.queue("jobs", tries=3)
    await queue.add_many([b"poison", b"good"])
    for number in range(3):
        job, _ = await queue._working.take(f"dies{number}", 1)
        assert job is not None
        assert (job.stored.body, job.tries) == (b"poison", number)
        await queue.repair()  # It has no lease.
    assert await bodies(queue, 1) == [b"good"]
    assert [(job.body, job.tries, job.error) async for job in queue.dead()] == [(b"poison", 3, "its workers died")]


class Clock(SystemClock):
    """The clock of a machine that is an hour ahead, and sleeps."""

    slept_s = 0.0

    def wall_ms(self) -> int:
        return super().wall_ms() + 3_600_000

    def boottime(self) -> float:
        return super().boottime() + self.slept_s


async def test_suspended_worker_with_a_wrong_clock_restarts_its_job() -> None:
    async with Cluster(3) as cluster:
        clock = Clock()
        client = await cluster.client(clock=clock)
        begun: list[bytes] = []
        ended: list[bytes] = []

        async def function(body: bytes) -> None:
            begun.append(body)
            if len(begun) == 1:
                clock.slept_s = 3600.0
                await asyncio.sleep(60)  # It is stopped, because others may have the job.
            ended.append(body)

        await client.queue("jobs").add(b"job")
        assert await client.queue("jobs", lease=2).work(function, idle=5) == 1
        assert (begun, ended) == ([b"job", b"job"], [b"job"])


async def test_cancelled_work_releases_its_jobs(client: DHTClient) -> None:
    queue = client.queue("jobs")
    await queue.add_many([b"%d" % number for number in range(40)])
    done: list[bytes] = []

    async def function(body: bytes) -> None:
        await asyncio.sleep(0.001)
        done.append(body)

    for pause_s in (0.005, 0.0071, 0.0093):
        working = asyncio.create_task(queue.work(function, concurrency=4))
        await asyncio.sleep(pause_s)
        working.cancel()
        await asyncio.wait((working,))
    await queue.work(function, idle=0.1)
    assert set(done) == {b"%d" % number for number in range(40)}
    assert (await queue.status()).running == ()
    assert not any(w.held for w in client._queues.workers.values())


async def test_closing_a_client_requeues_its_jobs() -> None:
    async with Cluster(3) as cluster:
        first = await cluster.client()
        second = await cluster.client()
        await first.queue("jobs").add(b"job")
        assert await first.queue("jobs").take() is not None
        await first.close()
        job = await second.queue("jobs").take(timeout=WAIT_S)
        assert job is not None
        assert job.tries == 0


async def test_a_copy_of_a_long_queue_has_all_jobs(client: DHTClient) -> None:
    queue = client.queue("jobs")
    jobs = [b"%d" % number + b" " * 600 for number in range(60)]
    for job in jobs:  # Each gets its own chunk, and there are enough for an index chunk.
        await queue.add(job)
    await queue.add(b"late", delay=0.1)
    held = await queue.take()
    assert held is not None
    copied = [whole.entry async for whole in client.iterate_whole("queue:jobs:")]
    assert await client.delete_prefix("queue:jobs:") == len(copied) + 1 > 50, "the copy has all keys but the lease"
    assert (await queue.status()).waiting == 0
    for entry in copied:
        await client.put(entry.key, entry.value)
    done: list[bytes] = []

    async def function(body: bytes) -> None:
        done.append(body)

    await client.queue("jobs").repair()
    assert await client.queue("jobs").work(function, idle=1) == 61
    assert done == [*jobs, b"late"]


async def test_operators_inspect_and_repair_a_queue(client: DHTClient) -> None:
    queue = client.queue("jobs", tries=1)
    await queue.add_many([b"1", b"2", b"3"])
    await queue.add(b"late", delay=100)
    first = await queue.take()
    second = await queue.take()
    assert first is not None
    assert second is not None
    await first.fail(KeyError("why"))
    status = await queue.status()
    assert (status.waiting, status.delayed, status.dead, status.done) == (1, 1, 1, 0)
    assert [(job.tries, job.seconds < 5) for job in status.running] == [(0, True)]
    assert 0 <= status.oldest_s < 5
    assert [(job.body, job.error) async for job in queue.dead()] == [(b"1", "'why'")]
    assert await queue.retry_dead() == 1
    assert await queue.drop_dead() == 0
    await second.done()
    assert await bodies(queue, 2) == [b"3", b"1"]
    for name in ("00", "11"):
        await client.put(f"queue:jobs:piece:{name}", b"left by a dead producer")
    await queue.add_many([b"x"] * 100)
    assert await queue.repair() == (0, 0), "its producer may still come back"
    await asyncio.sleep(0.01)
    assert await admin.repair(queue._adding, 0.005) == (0, 2)
    assert len(await bodies(queue, 100)) == 100


async def test_invalid_calls_explain_what_to_do(client: DHTClient) -> None:
    queue = client.queue("jobs")
    with pytest.raises(InvalidValue, match="store it with `put`"):
        await queue.add(bytes(BODY_BYTES_MAX + 1))
    with pytest.raises(InvalidValue, match=r"json\.dumps"):
        await queue.add("text")  # type: ignore[arg-type]
    with pytest.raises(InvalidKey, match="a str"):
        await queue.add(b"job", key=12)  # type: ignore[arg-type]
    with pytest.raises(InvalidRequest, match="for a single job"):
        await queue.add_many(b"one")  # type: ignore[arg-type]
    with pytest.raises(InvalidKey):
        client.queue("")
    with pytest.raises(InvalidTTL, match="lease"):
        client.queue("jobs", lease=0.1)
    with pytest.raises(InvalidRequest, match="delay"):
        await queue.add(b"job", delay=float("nan"))
    await queue.add(b"job")
    with pytest.raises(InvalidRequest, match="async def"):
        await queue.work(len)  # type: ignore[arg-type]
    assert await bodies(queue, 1) == [b"job"], "it was given back"
    await client.put("queue:other:head", b"a value of somebody else")
    with pytest.raises(InvalidRequest, match="a value that is not a queue"):
        await client.queue("other").add(b"job")
    assert await client.get("queue:other:head") == b"a value of somebody else"


def test_blocking_client_supports_the_same_queue_operations() -> None:
    done: list[bytes] = []
    cluster = ThreadedCluster(3)
    try:
        with cluster.client() as client:
            queue = client.queue("jobs")
            queue.add_many(b"%d" % number for number in range(200))
            queue.add(b"200")
            job = queue.take()
            assert job is not None
            assert job.body == b"0"
            job.done()
            assert queue.work(done.append, concurrency=4, idle=0) == 200
            queue = client.queue("empty", tries=1)
            queue.add(b"ends an iterator")
            queue.add(b"ends the program")
            assert queue.work(lambda body: next(iter(())) if b"iter" in body else sys.exit(3), idle=0) == 0
            assert {job.error for job in queue.dead()} == {
                "RuntimeError('StopIteration()')",
                "RuntimeError('SystemExit(3)')",
            }
            queue.add(b"job")
            with pytest.raises(InvalidRequest, match="a plain function"):
                queue.work(asyncio.sleep)
            threads: list[threading.Thread] = []
            assert queue.work(lambda _: threads.append(threading.current_thread()), idle=0) == 1, "it was given back"
            assert threads[0].daemon, "Ctrl-C ends a program whose job does not end"
    finally:
        cluster.stop()
    assert sorted(done, key=int) == [b"%d" % number for number in range(1, 201)]


async def test_job_added_as_the_last_task_goes_idle_is_still_run(
    client: DHTClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue("jobs")
    started = asyncio.Event()
    done = list[bytes]()

    async def is_drained() -> bool:
        if not started.is_set():  # The job arrives while the answer is on its way.
            await queue.add(b"job")
            await started.wait()
        return True

    async def function(body: bytes) -> None:
        started.set()
        await asyncio.sleep(0.05)
        done.append(body)

    monkeypatch.setattr(queue._consumer, "is_drained", is_drained)
    monkeypatch.setattr(work_loop, "WIND_DOWN_S", 0.0)
    assert await queue.work(function, concurrency=2, idle=0) == len(done) == 1


async def test_a_job_is_added_if_and_only_if_its_transaction_commits(client: DHTClient) -> None:
    queue = client.queue("jobs")
    runs = list[None]()

    async def order(tx: Transaction) -> None:
        runs.append(None)
        await tx.get("stock")
        await queue.add(b"run %d" % len(runs), tx=tx)
        await queue.add(b"keyed", key="once", tx=tx)
        await queue.add_many([b"later"], delay=100, tx=tx)
        if len(runs) == 1:
            await client.put("stock", b"changed", if_absent=True)
        if len(runs) == 3:
            raise LookupError
        tx.put("stock", b"sold")

    with mock.patch.object(effects, "RELAY_WAIT_S", WAIT_S):
        await client.transact(order, timeout=WAIT_S)
    with pytest.raises(LookupError):
        await client.transact(order)
    assert await bodies(queue, 2) == [b"run 2", b"keyed"]
    status = await queue.join(timeout=WAIT_S)
    assert (status.delayed, status.done) == (1, 2)


async def test_a_dead_letter_record_of_an_earlier_version_is_retried_once(client: DHTClient) -> None:
    record = msgspec.msgpack.encode([pack(StoredJob(bytes(8), b"job", tries=5)), "why", 1])
    await client.put(f"queue:jobs:job-dead:{bytes(8).hex()}", record)
    queue = client.queue("jobs")
    assert (await queue.retry_dead(), await queue.retry_dead()) == (1, 0)
    assert await bodies(queue, 1) == [b"job"]


def test_threads_have_time_limits_transactions_and_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(effects, "RELAY_WAIT_S", WAIT_S)
    cluster = ThreadedCluster(1)
    hung = threading.Event()
    seen = list[tuple[int, threading.Thread]]()
    try:
        with cluster.client() as client:
            queue = client.queue("jobs", tries=1)

            def roll_back(_: object) -> None:
                queue.add(b"never committed")
                raise LookupError

            with pytest.raises(LookupError):
                client.transact(roll_back)
            assert not queue.status().waiting
            client.transact(lambda tx: queue.add_many([b"hangs", b"stops"], tx=tx))
            with pytest.raises(TimedOut, match="not drained"):
                queue.join(timeout=0)

            def progress(status: QueueStatus) -> None:
                seen.append((status.waiting, threading.current_thread()))
                assert queue.work(lambda body: hung.wait() if body == b"hangs" else queue.stop(), time_limit=0.5) == 1

            assert queue.join(progress=progress).done == 1
            assert seen == [(2, threading.current_thread())]
            assert [(job.body, job.error) for job in queue.dead()] == [
                (b"hangs", "it exceeded its time limit of 0.5 s")
            ]
    finally:
        hung.set()
        cluster.stop()


async def test_a_stopped_worker_starts_no_watch(client: DHTClient) -> None:
    """A worker can lose its lease between a poll and the wait that follows. Nothing would ever cancel that watch."""
    queue = client.queue("jobs")
    assert await queue.take(timeout=0) is None
    await queue._consumer.worker.close()
    await queue._consumer.worker.listen()
    assert [task for task in asyncio.all_tasks() if task.get_name().endswith(": listen")] == []
