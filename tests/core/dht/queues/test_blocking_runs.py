"""Runs whose function or steps block, on a real local store."""

from __future__ import annotations

import asyncio
import dataclasses
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import HANG_S, blocking_until

from agi.core.dht import TEXT, DHTClient, JobFailed, Json, StepFailed, SyncDHTClient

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


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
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
