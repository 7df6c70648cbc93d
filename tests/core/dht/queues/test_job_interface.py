"""Codecs, `map`, `retry`, cancelling in bulk, and following many jobs, in virtual time."""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import functools
import itertools
import random
import threading
import zoneinfo
from unittest import mock

import numpy as np
import pytest
from cluster import Cluster, ThreadedCluster
from queue_crashes import cut_off, in_virtual_time
from queues.job_interface_support import Request, echo, now, working
from waiting import until

from agi.core.dht import (
    Arrays,
    DHTError,
    InvalidRequest,
    InvalidValue,
    JobCancelled,
    JobFailed,
    Json,
    NotFound,
    OutcomeUnknown,
    Overloaded,
    TimedOut,
)
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.jobs import follower
from agi.core.dht.client.jobs.periodic import new_schedule
from agi.core.dht.client.queue_api import handles
from agi.core.dht.jobs.lanes import Lanes
from agi.core.dht.protocol.registers import queue_transitions
from agi.core.dht.protocol.registers import queues as head
from agi.core.dht.queues.operations import EXCUSED_FAILURES_MAX
from agi.core.dht.queues.schedules import tick_after
from agi.core.dht.queues.settings import QueueLimits
from agi.core.dht.queues.tickets import Tickets
from agi.core.dht.runtime.retry import TIMEOUT_S
from agi.core.dht.runtime.tasks import cancel_all


@in_virtual_time()
async def test_codecs_convert_bodies_and_results(cluster: Cluster) -> None:
    client = await cluster.client()
    seen = []
    queue = client.queue("jobs", tries=1, codec=Json(Request), result_codec=Arrays())

    async def function(request):
        seen.append(queue.current_job().body)
        return np.arange(request.size) if request.size else None

    await queue.add(Request(1))
    await queue.add_many([Request(2)])
    await queue.schedule("tick", Request(3), every=0.5)
    await asyncio.sleep(0.5)
    array, nothing = await queue.submit_many([Request(4), Request(0)])
    foreign = await client.queue("jobs").submit(b"not JSON")
    await queue.work(function, idle=0)
    assert seen[:5] == [Request(size) for size in (1, 2, 4, 0, 3)]
    assert (await array.result()).tolist() == [0, 1, 2, 3]
    assert await nothing.result() is None
    with pytest.raises(JobFailed, match="cannot be read as JSON"):
        await foreign.result()
    with pytest.raises(InvalidValue, match="pass `result_codec`"):
        await client.queue("jobs", codec=Json(Request)).handle(array.id).result()
    for codec in (Json, "json", 1):
        with pytest.raises(InvalidRequest, match="a codec must be an object"):
            client.queue("jobs", codec=codec)


@in_virtual_time()
async def test_map_keeps_the_order_and_few_jobs_outstanding(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1, codec=Json())
    pulled = itertools.count()

    async def function(number):
        await asyncio.sleep(number % 3)
        return 100 / (40 - number)

    async with working(queue, function, concurrency=4):
        results = []
        with pytest.raises(JobFailed, match="ZeroDivisionError"):
            async for result in queue.map((next(pulled) for _ in itertools.count()), buffersize=8):
                results.append(result)
        assert results == [100 / (40 - number) for number in range(40)]
        assert next(pulled) <= 48
        await queue.join(timeout=0.5)  # The others were cancelled.
        with pytest.raises(TimedOut, match=r"map\(\) did not finish within 2.5 s"):
            _ = [result async for result in queue.map([2] * 5, timeout=2.5)]
    with pytest.raises(InvalidRequest, match="buffersize must be"):
        queue.map([], buffersize=0)


@in_virtual_time()
async def test_map_times_out_although_results_are_ready(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    async with working(queue), asyncio.timeout(10):
        with pytest.raises(TimedOut, match="within 2 s"):
            async for _ in queue.map(itertools.repeat(b""), buffersize=4, timeout=2):
                await asyncio.sleep(0.3)


@in_virtual_time()
async def test_whenever_map_is_cancelled_or_its_client_closes_no_job_is_left_to_run(cluster: Cluster) -> None:
    observer = (await cluster.client()).queue("jobs")
    for closes, seconds in itertools.product((False, True), (1, *(step / 1000 for step in range(1, 15)))):
        client = await cluster.client()
        reading = asyncio.ensure_future(anext(client.queue("jobs").map([b""] * 5)))
        await asyncio.sleep(seconds)
        await (client.close() if closes else cancel_all([reading]))
        await asyncio.gather(reading, return_exceptions=True)
        assert {job.state async for job in observer.jobs()} == {"cancelled"}


@in_virtual_time()
async def test_a_cancelled_job_or_a_closed_client_holds_up_no_limited_queue(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    leaver = await cluster.client()
    starts = []

    async def function(_):
        starts.append(now())

    await queue.set_limits(running=1, per_second=0.5)
    for handle in (await queue.submit_many([b""] * 10))[1::2]:
        await handle.cancel()
    await leaver.queue("jobs").take()
    async with working(queue, function):
        await asyncio.sleep(4.1)
        await leaver.close()
        closed_at = now()
        await queue.join(timeout=30)
    assert [start - closed_at for start in starts] == pytest.approx([0, 2, 4, 6, 8], abs=0.5)


def test_reserved_starts_count_under_a_slow_rate() -> None:
    limits = QueueLimits(per_second=1 / 60)
    assert Tickets(last_start_ms=120_000).next_start_ms(limits, 0) == 180_000
    assert Tickets(last_start_ms=3_600_000).next_start_ms(limits, 0) == 0


def test_the_blocking_client_has_the_same_interface(nodes: ThreadedCluster) -> None:
    with nodes.client() as client:
        queue = client.queue("interface", codec=Json())
        queue.pause()
        first, second = queue.submit_many([1, 2])
        assert queue.is_paused()
        assert queue.take(timeout=0) is None
        assert {first, queue.handle(first.id), second} == {first, second}
        assert first != second
        assert queue.cancel_many([first, second.id, "0" * 24]) == 2
        assert first.retry()
        assert not first.retry()
        queue.resume()
        worker = threading.Thread(target=queue.work, args=(lambda number: 2 * number,))
        worker.start()
        try:
            bodies = (client.incr("interface") for _ in range(5))  # This runs in the calling thread.
            assert list(queue.map(bodies, buffersize=2)) == [2, 4, 6, 8, 10]
            assert first.result() == 2
        finally:
            queue.stop()
            worker.join()


@in_virtual_time()
async def test_a_failure_shows_the_workers_traceback(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1)

    async def function(body):
        raise ValueError("é" * int(body))

    short, long = await queue.submit_many([b"1", b"5000"])
    await queue.work(function, idle=0)
    with pytest.raises(JobFailed, match=r"(?s)ValueError\('é'\).*Traceback.*in function.*raise ValueError") as caught:
        await short.result()
    assert "work_loop.py" not in str(caught.value)
    with pytest.raises(JobFailed) as caught:
        await long.result()
    assert len(str(caught.value).encode()) < 4000
    assert "in function" in str(caught.value)


@pytest.mark.parametrize("where", ["head", "chunk", "delayed", "discarded", "running", "dead"])
def test_a_job_can_be_retried_wherever_it_ended(where: str) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        runs = []
        body = bytes(2000 if where == "chunk" else 10)
        handle = await queue.submit(body, delay=5 * (where == "delayed"))
        assert not await handle.retry()
        job = await queue.take() if where in ("running", "dead") else None
        await (job.fail("no") if where == "dead" else handle.cancel())
        if where == "discarded":
            assert await queue.take(timeout=0) is None
        with pytest.raises((JobCancelled, JobFailed)):
            await handle.result()
        assert sorted(await asyncio.gather(handle.retry(), queue.handle(handle.id).retry())) == [False, True]
        if where == "running":
            await asyncio.sleep(3)
            assert job.cancelled
            await job.done("stale")

        async def function(body):
            runs.append(body)
            return body

        await queue.work(function, idle=6)
        assert await handle.result(0) == body
        assert runs == [body]
        assert not await handle.retry()
        assert not (await queue.status()).dead

    run()


@in_virtual_time()
async def test_a_dropped_job_cannot_be_retried(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", tries=1)
    handle = await queue.submit(b"")
    await (await queue.take()).fail()
    await queue.drop_dead()
    with pytest.raises(NotFound, match="its body was dropped"):
        await handle.retry()
    assert (await handle.status()).state == "failed"


@in_virtual_time()
async def test_cancelled_jobs_leave_a_queue_that_starts_none(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    await queue.set_limits(per_second=1 / 3600)
    assert await queue.cancel_many(await queue.submit_many([b""] * 300)) == 300
    assert (await queue.status()).waiting == 0
    await (await queue.submit(b"")).cancel()
    consumer = await cluster.client()
    assert await consumer.queue("jobs").take(timeout=0) is None
    first, second = await queue.submit_many([b"first", b"second"])
    async with working(consumer.queue("jobs")):
        assert await first.result(1) == b"first"  # The cancelled job has used up no start.
        await second.cancel()
        await queue.join(timeout=13)
    await consumer.close()  # Its worker would stay for a while, and go on with an empty queue after the deletion.
    await queue.pause()
    await queue.delete()
    for pause_s in (0, 0.01, 100):
        await asyncio.sleep(pause_s)
        assert [key async for key in client.iterate_keys("queue:") if ":worker" not in key] == []


@in_virtual_time()
async def test_workers_that_choose_together_keep_the_order_of_added_and_submitted_jobs(cluster: Cluster) -> None:
    client = await cluster.client()
    order = []
    queue = client.queue("jobs")

    async def enqueue(_):
        await queue.add_many([b"part"] * 20)
        await queue.submit(b"summary")

    async def function(body):
        order.append(body)
        await asyncio.sleep(1)

    await queue.submit(b"first")
    await client.transact(enqueue)
    await queue.work(function, concurrency=3, idle=0)
    assert order[0] == b"first"
    assert order.index(b"summary") == 21


def test_the_order_of_added_and_submitted_jobs_needs_the_head_record() -> None:
    """J6."""
    with mock.patch.object(queue_transitions, "_count_at_front", lambda *_: 1), pytest.raises(AssertionError):
        test_workers_that_choose_together_keep_the_order_of_added_and_submitted_jobs()


@in_virtual_time()
async def test_limits_hold_on_nodes_that_ignore_the_new_fields(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    running = set()
    peaks = []
    apply = queue_transitions._next_jobs

    def older(state, command, *rest):
        command.within = command.discard = None
        apply(state, command, *rest)

    async def function(body):
        running.add(body)
        peaks.append(len(running))
        await asyncio.sleep(0.01)
        running.remove(body)

    await queue.set_limits(running=1)
    with mock.patch.dict(queue_transitions._CHANGES, {head.NextJobs: older}):
        await queue.cancel_many(await queue.submit_many([b""] * 20))
        async with working(queue, function, concurrency=4), working((await cluster.client()).queue("jobs"), function):
            for number in range(60):
                await queue.add(b"%d" % number)
                await asyncio.sleep(number / 4000)
            await queue.join(timeout=5)
    assert peaks == [1] * 60


# --- following jobs


@pytest.mark.parametrize("kind", ["own", "foreign"])
def test_many_jobs_are_followed_with_few_subscriptions_and_reads(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(follower, "NARROW_RANGES_MAX", 4)

    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        other = await cluster.client()
        queue = client.queue("jobs")
        reads = []
        read = follower.JobRecords.get
        submitted = await (queue if kind == "own" else other.queue("jobs")).submit_many([b""] * 300, delay=1000)
        completed = queue.as_completed([queue.handle(each.id) for each in submitted], timeout=100)

        async def counted(records, job_id):
            reads.append(records)
            return await read(records, job_id)

        with mock.patch.object(follower.JobRecords, "get", counted):
            waiting = asyncio.ensure_future(anext(completed))
            await asyncio.sleep(5)
            assert len(client._core.subscriptions()) <= 5
            assert len(reads) < 4 * 300
            for handle in random.Random(1).sample(submitted, 20):
                await other.queue("jobs").handle(handle.id).cancel()
                assert await asyncio.wait_for(waiting, 0.1) == handle
                waiting = asyncio.ensure_future(anext(completed))
        with pytest.raises(TimedOut, match="280 of 300 jobs"):
            await waiting
        await asyncio.sleep(25)
        assert len(client._core.subscriptions()) == 0

    run()


@in_virtual_time(3)
async def test_a_result_arrives_after_a_partition(cluster: Cluster) -> None:
    queue = (await cluster.client(host="cut")).queue("jobs")
    waiting = asyncio.create_task((await queue.submit(b"job")).result())
    await asyncio.sleep(1)
    heal = cut_off(cluster, "cut")
    await (await cluster.client()).queue("jobs").work(echo, idle=0)
    await asyncio.sleep(45)
    heal()
    assert await asyncio.wait_for(waiting, 12) == b"job"


@in_virtual_time()
async def test_result_looks_once_more_before_it_times_out(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    with mock.patch.object(follower.JobFollower, "_subscribe"):
        async with working(queue):
            assert await (await queue.submit(b"job", delay=0.2)).result(0.5) == b"job"


@in_virtual_time()
async def test_large_results_stay_neither_in_memory_nor_in_the_store(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    submitted = await queue.submit_many([bytes(size) for size in (100_000, *[1000] * 30)], result_ttl=60)
    await queue.work(echo, idle=0)
    with mock.patch.object(handles, "BUFFERED_BYTES_MAX", 5000):
        kept = []
        async for handle in queue.as_completed(submitted):
            kept.append(handle._done is not None)
            assert len(await handle.result()) >= 1000
    assert 0 < sum(kept) <= 6
    assert not any(each._done and each._done.result.value for each in submitted)
    cluster.pass_time(62_000)
    assert [key async for key in client.iterate_keys("queue:jobs:~") if not key.endswith(":head")] == []


# --- schedules


@in_virtual_time()
async def test_a_schedule_that_fails_delays_no_other(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    runs = []
    await queue.schedule("broken", cron="* * * * * *")
    await queue.schedule("often", every=0.5)

    def only_intervals(schedule, now_ms):
        if schedule.cron:
            raise InvalidRequest("unknown time zone")
        return tick_after(schedule, now_ms)

    async def function(_):
        runs.append(now())

    with mock.patch("agi.core.dht.client.jobs.periodic.tick_after", only_intervals):
        async with working(queue, function):
            await asyncio.sleep(10.25)
    assert len(runs) == 20


def test_time_zones_need_no_database_on_the_host() -> None:
    zoneinfo.ZoneInfo.clear_cache()
    zoneinfo.reset_tzpath([])
    try:
        assert (
            tick_after(new_schedule("name", b"", None, "0 1 * * *", "Europe/Paris", "normal", True, 1), 1) == 86_400_000
        )
    finally:
        zoneinfo.reset_tzpath()


@in_virtual_time()
async def test_no_tick_overlaps_a_cancelled_run_that_is_still_ending(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    spans = []

    async def function(_):
        spans.append(now())
        with contextlib.suppress(asyncio.CancelledError):
            await queue.handle(queue.current_job().id).cancel()
            await asyncio.sleep(10)
        await asyncio.sleep(3.5)

    await queue.schedule("tick", every=1, overlap=False)
    async with working(queue, function, concurrency=4):
        await asyncio.sleep(10)
    assert [round(later - start) for start, later in itertools.pairwise(spans)] == [4, 4]


# --- workers


@in_virtual_time()
async def test_a_worker_survives_overload_on_every_path(cluster: Cluster) -> None:
    client = await cluster.client()
    producer = (await cluster.client()).queue("jobs")
    rng = random.Random(1)
    queue = client.queue("jobs", tries=2)

    async def function(body):
        if body == b"fails":
            raise ValueError
        return bytes(100_000)

    await producer.set_limits(running=2, per_second=50)
    await producer.schedule("tick", every=5)
    await producer.add_many([b"", b"fails"] * 5)
    submitted = await producer.submit_many([b""] * 30, delay=0.1) + await producer.submit_many(
        [b""] * 9, priority="low"
    )
    await producer.cancel_many(submitted[3:9])
    calls = ("get", "get_many", "put_many", "delete_many", "compare_and_set", "transact", "touch")
    with contextlib.ExitStack() as stack:
        for owner, name in [*((client, name) for name in calls), (client._core, "execute")]:
            stack.enter_context(mock.patch.object(owner, name, sometimes_overloaded(getattr(owner, name), rng)))
        async with working(queue, function, concurrency=3):
            assert len([each async for each in producer.as_completed(submitted, timeout=200)]) == 39
            assert (await producer.join(timeout=200)).dead == 5


def sometimes_overloaded(call, rng):
    async def refused(*arguments, **options):
        if rng.random() < 0.2:
            raise Overloaded("too much work")
        return await call(*arguments, **options)

    return refused


@pytest.mark.parametrize(
    ("thread", "ending", "runs"),
    [("other", "raises", 2), ("other", "hangs", EXCUSED_FAILURES_MAX + 4), ("own", "hangs", EXCUSED_FAILURES_MAX + 4)],
)
def test_a_job_that_always_stops_its_worker_is_dead_lettered_only_if_it_raises(
    thread: str, ending: str, runs: int
) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        started = []
        await client.queue("jobs").add(b"bad")

        async def function(body):
            started.append(body)
            if thread == "own":
                queue.stop()
            else:
                await asyncio.get_running_loop().run_in_executor(None, contextvars.Context().run, queue.stop)
            await asyncio.sleep(100 if ending == "hangs" else 0)
            raise ValueError

        for _ in range(EXCUSED_FAILURES_MAX + 4):
            queue = client.queue("jobs", tries=2)
            await queue.work(function, idle=0, grace=1)
        assert len(started) == runs
        assert (await queue.status()).dead == (ending == "raises")

    run()


@pytest.mark.parametrize(("count", "every", "size"), [(256, 60, 1), (100, 0.1, 1), (8, 60, 1 << 20)])
def test_jobs_start_promptly_beside_many_schedules(count: int, every: float, size: int) -> None:
    @in_virtual_time()
    async def scenario(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        ran = set()

        async def note(body):
            ran.add(body.strip())

        for number in range(count):
            await queue.schedule(f"s{number}", (b"%d" % number).ljust(size), every=every)
        await asyncio.sleep(every)
        cluster.rule(lambda *_: [0.002])
        async with contextlib.AsyncExitStack() as workers:
            for _ in range(3):
                await workers.enter_async_context(working((await cluster.client()).queue("jobs"), note, concurrency=8))
            await asyncio.sleep(0.1)
            await (await queue.submit(b"urgent", priority="high")).result(timeout=1)
            await until(lambda: len(ran) == count + 1, timeout_s=5, every_s=0.1)

    scenario()


@in_virtual_time()
async def test_ticks_are_punctual_when_several_workers_share_many_schedules(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    delays = []
    cluster.rule(lambda *_: [0.001])

    async def note(worker, _):
        delays.append(worker._manager.now_ms() / 1000 - int(worker.current_job().key.partition("@")[2]) / 1000)

    async with contextlib.AsyncExitStack() as stack:
        for _ in range(4):
            worker = (await cluster.client()).queue("jobs")
            await stack.enter_async_context(working(worker, functools.partial(note, worker), concurrency=2))
        for number in range(60):  # They are due in quick succession, so each worker sees another set.
            await queue.schedule(f"s{number}", every=10)
        await until(lambda: len(delays) >= 120, timeout_s=30, every_s=0.1)
    assert max(delays) < 0.5


@pytest.mark.parametrize("call", ["add", "submit"])
def test_an_idle_worker_is_woken_although_the_reply_to_an_addition_is_lost(call: str) -> None:
    @in_virtual_time()
    async def scenario(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        change = ClientQueueStore._change
        added = []
        await queue.cancel_many([await queue.submit(b"")])  # This creates the lane.

        async def lose_first_reply(store, key, command, timeout):
            answer = await change(store, key, command, timeout)
            if isinstance(command, head.AddJobs) and not added:
                added.append(now())
                raise OutcomeUnknown("no reply")
            return answer

        taking = asyncio.create_task((await cluster.client()).queue("jobs").take())
        await asyncio.sleep(2)
        with mock.patch.object(ClientQueueStore, "_change", lose_first_reply):
            await getattr(queue, call)(b"job")
        assert (await taking).body == b"job"
        assert now() - added[0] < 0.5

    scenario()


@in_virtual_time()
async def test_a_recovered_job_that_waits_to_run_alone_obeys_a_pause(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs", lease=3)
    started = []
    release = asyncio.Event()
    await queue.add_many([b"recovered", b"slow"])
    await queue._working.take("crashes", 0)
    await queue.repair()
    await (await cluster.client(host="dead")).queue("jobs", lease=1).take()
    cut_off(cluster, "dead")

    async def run(body):
        started.append(body)
        await release.wait()

    async with working(queue, run, concurrency=2):
        await until(lambda: queue._manager.isolation.blocks_new_jobs(queue._manager.core.clock.monotonic()))
        await queue.pause()
        release.set()
        await asyncio.sleep(5)
        assert started == [b"slow"]
        await queue.resume()
        await until(lambda: started == [b"slow", b"recovered"], timeout_s=1)


@in_virtual_time()
async def test_concurrent_calls_on_new_queues_all_succeed(cluster: Cluster) -> None:
    client = await cluster.client()
    cluster.rule(lambda *_: [0.002])
    queues = [client.queue(f"tenant {number}") for number in range(150)]
    await asyncio.gather(*(queues[0].submit(b"job", key=f"key {number}") for number in range(300)))
    await asyncio.gather(*(queue.submit(b"job") for queue in queues))
    assert [each.waiting for each in await asyncio.gather(*(queue.status() for queue in queues))] == [301] + [1] * 149


@in_virtual_time()
async def test_calls_that_wait_for_one_lane_to_open_time_out_together(cluster: Cluster) -> None:
    first = (await cluster.client()).queue("jobs")
    handles = await first.submit_many([b"job"] * 20)
    await first.cancel_many(handles)
    queue = (await cluster.client(host="other")).queue("jobs")

    async def unavailable(*_, **__):
        await asyncio.sleep(TIMEOUT_S)
        raise TimedOut("no quorum")

    for calls in ([queue.submit(b"job") for _ in handles], [queue.handle(each.id).retry() for each in handles]):
        began = now()
        with mock.patch.object(Lanes, "open", unavailable):
            errors = await asyncio.gather(*calls, return_exceptions=True)
        assert all(isinstance(error, DHTError) for error in errors)
        assert now() - began < 2 * TIMEOUT_S, calls[0].__name__
    assert await queue.handle(handles[0].id).retry()


@in_virtual_time()
async def test_a_queue_is_drained_once_its_awaited_retries_are_cancelled(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    handles = await queue.submit_many([b"job"] * 70)
    for _ in handles:
        await (await queue.take()).fail("later", delay=100)
    assert await queue.cancel_many(handles[:-1]) == 69
    with pytest.raises(TimedOut):
        await queue.join(timeout=1)
    await handles[-1].cancel()
    await queue.join(timeout=1)
