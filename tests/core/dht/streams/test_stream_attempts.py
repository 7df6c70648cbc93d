"""An old attempt of a job does not fence the writer of a later one, whenever it opens its own (E10)."""

from __future__ import annotations

import asyncio
import contextlib
import threading

import pytest
from cluster import LOST
from streams.streams_support import cut_off, values_of
from waiting import HANG_S, blocking_until, until

from agi.core.dht import FenceRejected, JobLost, SyncDHTClient
from agi.core.dht.protocol.registers.consensus import STREAM
from agi.core.dht.protocol.wire.messages import Update


async def write(stream, *values):
    async with stream.writer("w") as writer:
        for value in values:
            await writer.write(value)


@contextlib.asynccontextmanager
async def working(queue, function):
    task = asyncio.create_task(queue.work(function, grace=0))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait([task])


@contextlib.asynccontextmanager
async def old_attempt(cluster, client, call, late):
    """Makes a job's first attempt lose its lease. Yields the task in which that attempt goes on, as a thread would."""
    old = await cluster.client(host="old")
    tasks = []

    async def hang(body):
        tasks.append(asyncio.create_task(late(old.stream("s"))))
        await asyncio.Event().wait()

    await getattr(client.queue("q"), call)(b"")
    async with working(old.queue("q", lease=1), hang):
        await until(lambda: tasks)
        heal = cut_off(cluster, "old")
        await asyncio.sleep(3)
    heal()
    await asyncio.sleep(5)
    yield tasks[0]


@pytest.mark.parametrize("call", ["add", "submit"])
@pytest.mark.parametrize("has_ended", [False, True])
async def test_an_old_attempt_cannot_take_the_name_of_a_later_one(cluster, client, call, has_ended):
    may_open, may_end = asyncio.Event(), asyncio.Event()

    async def late(stream):
        await may_open.wait()
        await write(stream, b"old")

    async def live(body):
        async with client.stream("s").writer("w") as writer:
            await writer.write(b"new")
            await may_end.wait()
            await writer.write(b"end")

    async with old_attempt(cluster, client, call, late) as old, working(client.queue("q"), live):
        await until(lambda: values_of(client.stream("s").read()))
        if has_ended:
            may_end.set()
            await client.queue("q").join()
        may_open.set()
        with pytest.raises(FenceRejected, match="attempt"):
            await old
        may_end.set()
        await client.queue("q").join()
    assert await values_of(client.stream("s").read()) == [None, b"new", b"end"]


@pytest.mark.parametrize("call", ["add", "submit"])
async def test_the_later_attempt_wins_if_the_old_one_begins_just_before_it(cluster, client, call):
    may_open = asyncio.Event()
    attempts = []

    async def late(stream):
        await may_open.wait()
        await write(stream, b"old")

    async def live(body):
        attempts.append(body)
        await write(client.stream("s"), b"new")

    def delay_beginning(source, _, message):
        if source == "client" and type(message) is Update and any(op.kind == STREAM for op in message.ops):
            may_open.set()
            return LOST
        return None

    async with old_attempt(cluster, client, call, late) as old:
        heal = cluster.rule(delay_beginning)
        async with working(client.queue("q"), live):
            await old
            heal()
            await client.queue("q").join()
    assert await values_of(client.stream("s").read()) == [None, b"old", None, b"new"]
    assert len(attempts) == 1


@pytest.mark.parametrize("call", ["add", "submit"])
async def test_a_task_that_outlives_its_finished_job_may_write(client, call):
    queue = client.queue("q")
    tasks = []

    async def later():
        await queue.join()
        await write(client.stream("s"), b"2")

    async def start(body):
        await write(client.stream("s"), b"1")
        tasks.append(asyncio.create_task(later()))

    await getattr(queue, call)(b"")
    await queue.work(start, idle=0)
    await tasks[0]
    assert await values_of(client.stream("s").read()) == [None, b"1", None, b"2"]


@pytest.mark.real_time
@pytest.mark.parametrize("call", ["add", "submit"])
def test_a_thread_that_outlives_its_attempt_cannot_replace_the_retrys_events(tmp_path, call):
    has_started, has_retried = threading.Event(), threading.Event()
    errors = []

    def answer(body):
        if has_started.is_set():
            with other.stream("s").writer("w") as writer:
                writer.write(b"new")
            has_retried.set()
            return
        has_started.set()
        has_retried.wait(HANG_S)
        try:
            with other.stream("s").writer("w") as writer:
                writer.write(b"old")
            errors.append(None)
        except FenceRejected as error:
            errors.append(type(error))

    state = tmp_path / "state"
    with SyncDHTClient.open(state, timeout=HANG_S) as client, SyncDHTClient.open(state, timeout=HANG_S) as other:
        queue = client.queue("q")
        getattr(queue, call)(b"")
        worker = threading.Thread(target=queue.work, args=[answer], kwargs={"grace": 0})
        worker.start()
        assert has_started.wait(HANG_S)
        queue.stop()  # It hands the job back, and leaves its thread running.
        worker.join(HANG_S)
        client.queue("q").work(answer, idle=0)
        assert blocking_until(lambda: errors) == [FenceRejected]
        assert [event.value for event in client.stream("s").read()] == [None, b"new"]


@pytest.mark.parametrize("ending", ["return", "done"])
async def test_an_old_attempt_cannot_end_the_job_during_its_retry(cluster, client, ending):
    """E12: its result arrives during the retry, whose followers would end with half of the text."""
    old = await cluster.client(host="old")
    queue = old.queue("q", lease=1)
    heals = []

    async def cut_off_at_the_end(body):
        await write(old.stream("s"), b"old")
        heals.append(cut_off(cluster, "old"))
        if ending == "done":
            await queue.current_job().done(b"old")
        return b"old"

    async def live(body):
        async with client.stream("s").writer("w") as writer:
            await writer.write(b"new")
            heals[0]()
            await asyncio.sleep(20)
            await writer.write(b"end")
        return b"new"

    job = await client.queue("q").submit(b"")
    async with working(queue, cut_off_at_the_end):
        await until(lambda: heals)
        async with working(client.queue("q"), live):
            shown = await values_of(client.stream("s").follow(until=job))
    assert (shown, await job.result()) == ([None, b"old", None, b"new", b"end"], b"new")


async def test_an_old_attempt_cannot_end_the_job_in_a_transaction_either(cluster, client):
    """E12: the nodes' clocks step forward, so its lease has expired although its worker still counts on it."""
    old = await cluster.client(host="old")
    queue = old.queue("q", lease=600)
    is_retried = asyncio.Event()
    has_tried = asyncio.Event()

    async def overtaken(body):
        await write(old.stream("s"), b"old")
        cluster.pass_time(1_200_000)
        async with working(client.queue("q"), live):
            await is_retried.wait()
            with contextlib.suppress(JobLost):
                await old.transact(lambda tx: queue.current_job().done(b"old", tx=tx))
            has_tried.set()
            await job.result()

    async def live(body):
        is_retried.set()
        await has_tried.wait()
        return b"new"

    job = await client.queue("q").submit(b"")
    async with working(queue, overtaken):
        assert await job.result() == b"new"
