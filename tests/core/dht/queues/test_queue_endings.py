"""Jobs whose transaction, attempt or worker ends while they are still in use."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import signal
import threading
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from cluster import WAIT_S, Cluster, ThreadedCluster
from queue_crashes import cut_off, in_virtual_time
from queue_scenarios import run_all
from queues.queue_races_support import slowly

from agi.core.dht import ClientClosed, InvalidRequest, JobCancelled, JobLost, Transaction
from agi.core.dht.protocol.registers.queues import head_of
from agi.core.dht.queues.operations import EXCUSED_FAILURES_MAX


@pytest.mark.parametrize("call", ["add", "add with a key", "add_many", "done"])
@pytest.mark.parametrize("ending", ["raises", "conflicts", "commits"])
def test_a_task_that_outlives_a_run_acts_only_if_that_run_commits(call: str, ending: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")
        tasks = list[asyncio.Task[None]]()
        await queue.add(b"first")
        job = await queue.take()
        calls: dict[str, Any] = {
            "add": lambda: queue.add(b"job"),
            "add with a key": lambda: queue.add(b"job", key="key"),
            "add_many": lambda: queue.add_many([b"job"]),
            "done": job.done,
        }

        async def change(tx: Transaction) -> None:
            tx.put("stock", await tx.get("stock") or b"")
            if not tasks:
                if ending == "conflicts":
                    await client.put("stock", b"changed", if_absent=True)
                tasks.append(asyncio.create_task(calls[call]()))  # It starts before the outcome is known.
                if ending == "raises":
                    raise LookupError

        with contextlib.suppress(LookupError):
            await client.transact(change)
        with contextlib.nullcontext() if ending == "commits" else pytest.raises(InvalidRequest, match="has ended"):
            await tasks[0]
        status = await queue.status()
        assert status.waiting + status.done == (ending == "commits")

    run()


@pytest.mark.parametrize("late", ["function", "commit", "dead letter"])
def test_a_job_is_not_both_committed_and_dead_lettered(late: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs", tries=1)
        commits = list[asyncio.Task[None]]()
        await queue.add(b"job")

        async def book(tx: Transaction) -> None:
            await queue.current_job().done()
            tx.put("balance", b"25")
            await asyncio.sleep(1.5 * (late == "function"))

        async def function(_: bytes) -> None:
            commits.append(asyncio.create_task(client.transact(book, timeout=10)))  # Like a thread, it goes on.
            await asyncio.Event().wait()

        with (
            slowly(client._steps, "operate", 1.5 * (late != "function")),
            slowly(queue._working, "_dead_letter", 5 * (late == "dead letter")),
        ):
            await queue.work(function, idle=0, time_limit=1)
            with pytest.raises(JobLost) if late == "function" else contextlib.nullcontext():
                await commits[0]
        expected = (None, 1) if late == "function" else (b"25", 0)
        assert (await client.get("balance"), (await queue.status()).dead) == expected

    run()


@pytest.mark.parametrize("caller", ["job", "signal handler"])
def test_a_shutdown_does_not_excuse_the_job_that_began_it(caller: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        await queue.add(b"job")

        async def function(_: bytes) -> None:
            queue.stop() if caller == "job" else signal.raise_signal(signal.SIGINT)
            raise LookupError

        before = signal.signal(signal.SIGINT, lambda *_: queue.stop())
        try:
            await queue.work(function)
        finally:
            signal.signal(signal.SIGINT, before)
        status = await queue.status()
        assert (status.dead, status.waiting) == ((1, 0) if caller == "job" else (0, 1))

    run()


def test_a_job_that_stops_its_workers_from_elsewhere_is_dead_lettered_in_the_end() -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        runs = list[bytes]()
        await client.queue("jobs").add_many([b"bad", b"good"])

        async def function(body: bytes) -> None:
            runs.append(body)
            if body == b"bad":
                contextvars.Context().run(queue.stop)  # As a thread would that the job has alerted.
                raise LookupError

        for _ in range(EXCUSED_FAILURES_MAX + 2):
            queue = client.queue("jobs", tries=1)
            await queue.work(function, idle=0)
        assert runs == [b"bad"] * (EXCUSED_FAILURES_MAX + 1) + [b"good"]
        assert (await queue.status()).dead == 1
        await queue.delete()
        assert await client.scan("queue:jobs:job-") == []

    run()


def test_a_job_that_stops_its_worker_excuses_no_earlier_failure() -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        await queue.add_many([b"bad", b"last"])

        async def function(body: bytes) -> None:
            if body == b"bad":
                raise LookupError
            queue.stop()

        assert await queue.work(function) == 1
        assert [job.body async for job in queue.dead()] == [b"bad"]

    run()


def test_a_signal_handler_can_ask_for_the_job_that_it_interrupts() -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        seen = []
        await queue.add(b"job")

        async def function(_: bytes) -> None:
            signal.raise_signal(signal.SIGINT)

        before = signal.signal(signal.SIGINT, lambda *_: seen.append(queue.current_job().body))
        try:
            assert await queue.work(function, idle=0) == 1
            assert seen == [b"job"]
        finally:
            signal.signal(signal.SIGINT, before)

    run()


@pytest.mark.parametrize("turns", range(4))
def test_idle_tasks_register_again_after_a_command_that_meets_the_read_of_a_renewal(turns: int) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        ran = asyncio.Queue[bytes]()
        working = asyncio.create_task(queue.work(ran.put, concurrency=4))
        await asyncio.sleep(1)
        consumer = queue._consumer
        heads = await consumer.view.read()
        with mock.patch.object(consumer.steps, "not_idle"):
            await consumer.worker.pass_on()  # Any command removes the worker from the idle ones.
        with mock.patch.object(consumer.view, "read", return_value=heads):
            renewing = asyncio.create_task(consumer.worker._requeue_abandoned())
            for _ in range(turns):
                await asyncio.sleep(0)
            consumer.manager.register_again(consumer.worker.name)
            await renewing
        await asyncio.sleep(0.5)
        await queue.add(b"job")
        assert await asyncio.wait_for(ran.get(), 1) == b"job"
        queue.stop()
        await working

    run()


def test_failing_jobs_do_not_pause_their_worker() -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        starts = list[float]()
        await queue.add_many([b"job"] * 20)

        async def function(_: bytes) -> None:
            starts.append(asyncio.get_running_loop().time())
            await asyncio.sleep(0.2)
            raise LookupError

        await queue.work(function, idle=0)
        assert starts[-1] - starts[0] < 19 * 0.22
        assert (await queue.status()).dead == len(starts) == 20

    run()


@pytest.mark.parametrize("has_successor", [False, True])
def test_a_job_that_fails_early_in_a_shutdown_keeps_its_place(has_successor: bool) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        other = (await cluster.client()).queue("jobs")
        await queue.add_many([b"1", b"2"])

        async def function(body: bytes) -> None:
            await asyncio.sleep(1 if body == b"1" else 100)
            raise OSError

        working = asyncio.create_task(queue.work(function, concurrency=2))
        await asyncio.sleep(0.5)
        queue.stop()
        if has_successor:
            job = await other.take(timeout=3)
            assert job.body == b"1"
            assert not working.done()
            await job.done()
        await working
        assert await run_all(other) == [b"1", b"2"][has_successor:]

    run()


def test_blocking_clients() -> None:
    """One cluster serves several checks, because it needs a thread and real time."""
    cluster = ThreadedCluster(1)
    try:
        with cluster.client() as client, cluster.client() as other:
            queue = other.queue("jobs", tries=1)
            with mock.patch.object(queue._inner._adding, "relay_committed") as in_the_wrong_loop:
                client.transact(lambda tx: queue.add(b"job", tx=tx))
            in_the_wrong_loop.assert_not_called()

            def stop_and_fail(_: bytes) -> None:
                queue.stop()
                raise LookupError

            queue.work(stop_and_fail, idle=0)
            assert queue.status().dead == 1

            def interrupted(tx: Any) -> None:
                queue.add(b"by the function")
                signal.raise_signal(signal.SIGINT)

            def handler(*_: object) -> None:
                queue.add(b"by the handler")
                raise SystemExit

            before = signal.signal(signal.SIGINT, handler)
            try:
                with pytest.raises(SystemExit):
                    other.transact(interrupted)
            finally:
                assert signal.signal(signal.SIGINT, before) is handler
            job = other.queue("jobs").take(timeout=0)
            assert job.body == b"by the handler"
            assert not queue.status().waiting
            job.done()

            queue = other.queue("strays", tries=1)
            release = threading.Event()
            shared = list[bool]()
            queue.add_many([b"hangs", b"next"])

            def hang(body: bytes) -> None:
                if body == b"next":  # A crash now may be the fault of the thread that hangs.
                    shared.extend(job.shared for job in head_of(client.get("queue:strays:head")).taken)
                    release.set()
                release.wait(WAIT_S)

            queue.work(hang, idle=0, time_limit=0.3)
            assert release.wait(WAIT_S)
            assert all(shared)

            def generator(tx: Any) -> Iterator[None]:
                yield tx.put("key", b"")

            with pytest.raises(InvalidRequest, match="without `yield`"):
                client.transact(generator)
    finally:
        cluster.stop()


@pytest.mark.parametrize("then", [None, "done", "fail"])
@pytest.mark.parametrize("ending", ["cancelled", "cancelled and noticed", "retried", "deleted"])
def test_a_taken_job_that_no_transaction_can_complete_frees_its_place(ending: str, then: str | None) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")
        handle = await queue.submit(b"job")
        job = await queue.take()
        await (queue.delete() if ending == "deleted" else handle.cancel())
        if ending == "retried":
            await handle.retry()
        await asyncio.sleep(5 * (ending == "cancelled and noticed"))
        with pytest.raises((JobCancelled, JobLost)):
            await client.transact(lambda tx: job.done(tx=tx))
        await queue.set_limits(running=1)
        if then is not None:
            await getattr(job, then)()
        if ending != "retried":
            await queue.join(timeout=5)
        await queue.submit(b"next")
        bodies = []
        while each := await queue.take(timeout=60):
            bodies.append(each.body)
            await each.done()
        assert bodies == [b"job"] * (ending == "retried") + [b"next"]
        await queue.join(timeout=0)

    run()


@pytest.mark.parametrize("call", ["add", "submit"])
def test_closing_a_client_during_a_take_uses_up_no_attempt(call: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        cluster.rule(lambda *_: (0.002,))
        for step in range(14):
            await getattr(queue, call)(b"job")
            client = await cluster.client()
            taking = asyncio.create_task(client.queue("jobs").take())
            await asyncio.sleep(0.002 * step)
            await client.close()
            await asyncio.gather(taking, return_exceptions=True)
            job = await queue.take(timeout=0)
            assert job, step
            await job.done()

    run()


@in_virtual_time()
async def test_closing_a_client_ends_the_jobs_that_it_requeues(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs", tries=1)
    await queue.add_many([b"taken", b"running"])
    await queue.submit(b"running")
    job = await queue.take()
    working = asyncio.create_task(queue.work(lambda _: asyncio.Event().wait(), concurrency=2))
    await asyncio.sleep(1)
    await client.close()
    for call in (lambda: working, job.done, job.fail):
        with pytest.raises(ClientClosed):
            await call()
    assert (await (await cluster.client()).queue("jobs").status()).waiting == 3


@pytest.mark.parametrize("call", ["add", "submit"])
@pytest.mark.parametrize("ending", ["cancel", "stop", "close"])
@pytest.mark.parametrize("concurrency", [1, 2])
def test_a_job_that_has_just_succeeded_does_not_run_again(call: str, ending: str, concurrency: int) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        other = await cluster.client()
        ran = asyncio.Queue[bytes]()
        cluster.rule(lambda *_: (0.002,))

        async def function(body: bytes) -> None:
            await asyncio.sleep(1)
            ran.put_nowait(body)

        for step in range(6):
            client = await cluster.client()
            queue = client.queue(f"jobs {step}")
            handle = await getattr(other.queue(queue.name), call)(b"job")
            working = asyncio.create_task(queue.work(function, concurrency=concurrency))
            await ran.get()
            if step:
                await asyncio.sleep(0.002 * (step - 1))
            {"cancel": working.cancel, "stop": queue.stop, "close": bool}[ending]()
            await client.close()
            await asyncio.gather(working, return_exceptions=True)
            assert (await other.queue(queue.name).join(timeout=0)).done == 1
            assert handle is None or await handle.result(0) is None

    run()


@pytest.mark.parametrize("call", ["add", "submit"])
@pytest.mark.parametrize("ending", ["cancel", "close", "outage"])
def test_a_job_that_swallows_its_cancellation_runs_again(call: str, ending: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        client = await cluster.client(host="worker")
        await getattr(queue, call)(b"job")

        async def function(_: bytes) -> None:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

        working = asyncio.create_task(client.queue("jobs", lease=5).work(function))
        await asyncio.sleep(1)
        if ending == "close":
            await client.close()
        elif ending == "outage":
            asyncio.get_running_loop().call_later(6, cut_off(cluster, "worker"))
            await asyncio.sleep(30)
        working.cancel()
        await asyncio.gather(working, return_exceptions=True)
        assert await queue.take(timeout=30)

    run()


@pytest.mark.parametrize("ending", ["close", "cancel and close", "cancel, then close"])
def test_closing_a_client_lets_its_jobs_clean_up(ending: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")
        cleaned = asyncio.Event()
        await queue.add(b"job")

        async def function(_: bytes) -> None:
            try:
                await asyncio.Event().wait()
            finally:
                await asyncio.sleep(0.1)
                cleaned.set()

        working = asyncio.create_task(queue.work(function, concurrency=2))
        await asyncio.sleep(1)
        if ending != "close":
            working.cancel()
        if ending == "cancel, then close":
            await asyncio.sleep(0.05)
        await client.close()
        await asyncio.gather(working, return_exceptions=True)
        assert cleaned.is_set()

    run()


@in_virtual_time()
async def test_a_worker_that_starts_while_its_client_closes_takes_no_job(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1)
    cluster.rule(lambda *_: (0.002,))
    for step in range(8):
        await queue.add(b"job")
        client = await cluster.client()
        await client.queue("other").take(timeout=0)  # Its worker prolongs the closing.
        taking = asyncio.create_task(client.queue("jobs").take())
        await asyncio.sleep(0.002 * step)
        await client.close()
        await asyncio.gather(taking, return_exceptions=True)
        job = await queue.take(timeout=0)
        assert job, step
        await job.done()
