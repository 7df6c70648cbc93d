"""Runs whose function or steps block, on a real local store."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht import TEXT, DHTClient, JobCancelled, JobFailed, Json, StepFailed, SyncDHTClient

pytestmark = pytest.mark.real_time


@dataclasses.dataclass
class Plan:
    tools: list[str]


@pytest.fixture
def client(tmp_path):
    with SyncDHTClient.open(str(tmp_path / "state"), connect_timeout=HANG_S) as opened:
        yield opened


@pytest.fixture
def serve():
    """Starts workers, and stops them at the end."""
    queues = []
    with ThreadPoolExecutor() as pool:

        def start(queue, function):
            queues.append(queue)
            pool.submit(queue.work, function)

        yield start
        for queue in queues:
            queue.stop()


def test_a_blocking_run_steps_gathers_and_asks_in_its_own_thread(client, serve):
    runs = client.queue("runs", codec=Json())
    tools = client.queue("tools", codec=TEXT)
    events = []

    def plan(thread):
        events.append("plan")
        assert threading.current_thread() is thread
        return Plan(tools=["a", "b"])

    def agent(body):
        job = runs.current_job()
        try:
            planned = job.step("plan", plan, threading.current_thread(), codec=Json(Plan))
            found = job.gather("research", planned.tools, queue=tools)
            return [found, job.ask("publish?", found)]
        except Exception:  # noqa: BLE001  # It must not catch a wait.
            return "caught"
        finally:
            threading.Event().wait(0.05)
            events.append("ended")

    def tool(body):
        events.append("tool")
        return body.upper()

    serve(runs, agent)
    serve(tools, tool)
    run = runs.submit(0)
    blocking_until(lambda: list(runs.questions()))
    [question] = run.status().questions
    assert [each.name for each in run.steps()] == ["plan", "research", "publish?"]
    assert run.answer(question.id, question.payload)
    assert run.result(HANG_S) == [["A", "B"], ["A", "B"]]
    assert events == ["plan", "ended", "tool", "tool", "ended", "ended"]


def test_a_blocking_run_resumes_after_failures(client, serve):
    runs = client.queue("runs", codec=Json(), tries=1)
    calls = Counter()

    def fail_once(name):
        calls[name] += 1
        if calls[name] == 1:
            raise ConnectionError("503")
        return name

    def agent(body):
        job = runs.current_job()
        if body == "child":
            return fail_once("child")
        try:
            job.step("postponed", fail_once, "postponed")
        except StepFailed:
            job.step("note", int)
            return job.postpone(0)
        try:
            return [job.step("step", fail_once, "step"), job.gather("children", ["child"])]
        finally:
            job.step("clean", calls.update, ["clean"])

    serve(runs, agent)
    run = runs.submit("run")
    for cause in ("the step 'step' has failed", "of 'children' has failed"):
        with pytest.raises(JobFailed, match=cause):
            run.result(HANG_S)
        assert run.retry()
    assert run.result(HANG_S) == ["step", ["child"]]
    assert calls == {"postponed": 2, "step": 2, "child": 2, "clean": 1}


def test_a_blocking_run_that_swallows_a_wait_still_waits(client, serve):
    runs = client.queue("runs")
    ran = []

    def agent(body):
        job = runs.current_job()
        try:
            return job.ask("ok?")
        except BaseException:  # noqa: BLE001  # That is the mistake under test.
            with contextlib.suppress(asyncio.CancelledError):
                job.step("skip", ran.append, "skip")
            return "skipped"

    serve(runs, agent)
    run = runs.submit(b"")
    blocking_until(lambda: run.status().questions)
    [question] = run.status().questions
    assert run.answer(question.id, "yes")
    assert run.result(HANG_S) == "yes"
    assert not run.answer(question.id, "no")
    assert not ran


def test_every_start_of_a_blocking_run_gets_the_same_values_and_errors(client, serve):
    runs = client.queue("runs", codec=Json(), tries=1)
    tools = client.queue("tools", codec=Json(), tries=1)
    attempts = itertools.count()
    starts = []

    def agent(body):
        job = runs.current_job()
        try:
            first = job.step("flaky", lambda: 1 / next(attempts))
        except StepFailed:
            first = "fallback"
        large = len(job.step("large", bytes, 3 << 20))
        renamed = job.step(f"version {len(starts)}", len, starts)
        children = job.gather("inverses", [2, 0], queue=tools, return_exceptions=True)
        starts.append([first, large, children[0], type(children[1])])
        return [renamed, job.ask("late?", timeout=0)]

    serve(runs, agent)
    serve(tools, lambda number: 1 / number)
    assert runs.submit(0).result(HANG_S) == [1, None]
    assert starts == [["fallback", 3 << 20, 0.5, JobFailed]] * 2


@pytest.mark.parametrize("ending", ["raise", "fail"])
def test_a_blocking_step_does_not_run_again_after_its_handler_has_acted(client, serve, ending):
    runs = client.queue("runs")
    attempts = itertools.count()

    def agent(body):
        job = runs.current_job()
        try:
            return job.step("ship", lambda: 1 / next(attempts))
        except StepFailed as error:
            job.step("refund", int)
            if ending == "raise":
                raise
            return job.fail(error, retry=False)

    serve(runs, agent)
    run = runs.submit(b"")
    with pytest.raises(JobFailed, match="the step 'ship' has failed"):
        run.result(HANG_S)
    assert run.retry()
    assert run.result(HANG_S) == 1


def test_the_attempts_of_a_blocking_run_count_from_its_last_new_step(client, serve):
    runs = client.queue("runs", tries=2)
    attempts = itertools.count()

    def agent(body):
        job = runs.current_job()
        try:
            return [job.step(f"turn {turn}", lambda: 1 // (next(attempts) % 2)) for turn in range(5)]
        except StepFailed as error:
            return job.fail(error)

    serve(runs, agent)
    assert runs.submit(b"").result(HANG_S) == [1] * 5


def test_a_cancelled_blocking_run_stores_no_further_step_and_resumes(client, serve):
    runs = client.queue("runs")
    ran = []

    def cancel_once(job):
        ran.append("slow")
        if len(ran) == 2:
            runs.handle(job.id).cancel()

    def agent(body):
        job = runs.current_job()
        job.step("first", ran.append, "first")
        job.step("slow", cancel_once, job)
        job.step("last", ran.append, "last")

    serve(runs, agent)
    run = runs.submit(b"")
    with pytest.raises(JobCancelled):
        run.result(HANG_S)
    assert run.retry()
    run.result(HANG_S)
    assert ran == ["first", "slow", "slow", "last"]


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        (lambda client, job: [job.step("x", int), job.step("x", int)], "already has a call"),
        (lambda client, job: job.step("x", object), "cannot be stored"),
        (lambda client, job: job.step("x", asyncio.sleep, 0), "takes a plain function"),
        (lambda client, job: job.step("x", job.ask, "y"), "inside a step"),
        (lambda client, job: client.transact(lambda tx: job.step("x", int)), "inside a transaction"),
        (lambda client, job: job.gather("x", [b""], queue="tools"), "takes a queue"),
    ],
)
def test_a_mistake_fails_a_blocking_run_at_once(client, serve, mistake, text):
    runs = client.queue("runs")

    def agent(body):
        try:
            return mistake(client, runs.current_job())
        except Exception:  # noqa: BLE001  # It must not hide the mistake.
            return "caught"

    serve(runs, agent)
    run = runs.submit(b"")
    with pytest.raises(JobFailed, match=f"(?s){text}.*in agent"):
        run.result(HANG_S)
    assert run.status().attempts == 1


def test_blocking_steps_of_a_coroutine_stall_neither_the_worker_nor_each_other(tmp_path):
    count = 40
    all_running = threading.Barrier(count, timeout=HANG_S)

    async def program(client):
        runs = client.queue("runs", tries=1)
        await client.put("key", b"value")

        async def agent(body):
            job = runs.current_job()
            place = await job.step("block", all_running.wait)
            with pytest.raises(StepFailed, match="StopIteration"):
                await job.step("empty", next, iter(()))
            return [place, await job.step("lambda", lambda: client.get("key"))]

        handles = await runs.submit_many([b""] * count)
        await runs.work(agent, concurrency=count, idle=0)
        assert sorted([await each.result(HANG_S) for each in handles]) == [[n, b"value"] for n in range(count)]

    async def main():
        async with await DHTClient.open(str(tmp_path / "state"), connect_timeout=HANG_S) as client:
            await program(client)

    asyncio.run(main())
