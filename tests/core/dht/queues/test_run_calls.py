"""What `step`, `gather` and `ask` do in each case that an application can meet (J22 to J24)."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
from collections import Counter

import pydantic
import pytest
from queues.runs_support import WAIT_S, error_of, eventually, questions_of, returning, simulated

from agi.core.dht import InvalidRequest, InvalidValue, JobFailed, Json, NotFound, RunStep, StepFailed
from agi.core.dht.client.runs import runner
from agi.core.dht.runs import histories


@simulated
async def test_a_swallowed_wait_still_waits(agents):
    async def agent(job, body):
        try:
            return await job.ask("ok?")
        except BaseException:  # noqa: BLE001  # That is the mistake under test.
            with pytest.raises(asyncio.CancelledError):
                await job.step("skip", agents.do, "skip")
            return "skipped"

    agents.serve(agent)
    run = await agents.runs.submit(0)
    [question] = await questions_of(run)
    assert await run.answer(question.id, "yes")
    assert await run.result(WAIT_S) == "yes"
    assert not agents.log


@simulated
async def test_cleanup_runs_at_each_wait_but_its_steps_only_at_the_end(agents):
    async def agent(job, body):
        try:
            async with agents.client.lock("held"), asyncio.TaskGroup() as group:
                tasks = [group.create_task(job.gather(name, [name], queue=agents.tools)) for name in "ab"]
                group.create_task(job.step("long", asyncio.sleep, 1))
            return [task.result() for task in tasks]
        finally:
            agents.log.append("finally")
            await job.step("clean", agents.do, "clean")

    agents.serve(agent)
    assert await (await agents.runs.submit(0)).result(WAIT_S) == [["A"], ["B"]]
    assert agents.log in (["finally", *tools, "finally", "clean"] for tools in ("ab", "ba"))


@pytest.mark.parametrize("fail_delay", [None, 0, 1])
@simulated
async def test_attempts_count_from_the_last_new_step(agents, fail_delay):
    async def fail_once(turn):
        agents.log.append(turn)
        if agents.log.count(turn) == 1:
            raise ConnectionError

    async def agent(job, body):
        for turn in range(12):
            try:
                await job.step(f"turn {turn}", fail_once, turn)
            except StepFailed as error:
                if fail_delay is None:
                    raise
                return await job.fail(error, delay=fail_delay)
        return "done"

    agents.serve(agent)
    assert await (await agents.runs.submit(0)).result(WAIT_S) == "done"
    assert len(agents.log) == 24


@simulated
async def test_no_call_outlives_its_attempt(agents):
    tasks = []

    async def agent(job, body):
        tasks.append(asyncio.create_task(job.ask("never")))
        tasks.append(asyncio.create_task(job.step("slow", asyncio.sleep, 1000)))
        await asyncio.gather(job.step("bad", agents.do, "bad"), *tasks[-2:])

    agents.broken.add("bad")
    agents.serve(agent)
    assert "ConnectionError" in await error_of(await agents.runs.submit(0))
    assert [task.cancelled() for task in tasks] == [True] * 6


@simulated
async def test_a_retry_resumes_at_the_step_that_has_failed(agents):
    async def agent(job, body):
        await job.step("a", agents.do, "a")
        try:
            return await job.step("b", agents.do, "b")
        finally:
            await job.step("clean", agents.do, "clean")

    agents.broken.add("b")
    agents.serve(agent)
    run = await agents.runs.submit(0)
    assert "the step 'b' has failed: ConnectionError" in await error_of(run)
    assert await run.steps() == [RunStep("a", "step", "done"), RunStep("clean", "step", "done")]
    agents.broken.clear()
    assert await run.retry()
    assert await run.result(WAIT_S) == "b"
    assert Counter(agents.log) == {"a": 1, "clean": 1, "b": 2}
    assert await run.steps() == []


@pytest.mark.parametrize("undo", ["step", "steps at once", "gather", "ask"])
@simulated
async def test_a_failed_step_does_not_run_again_after_its_handler_has_acted(agents, undo):
    async def agent(job, body):
        await job.step("charge", agents.do, "charge")
        try:
            return await job.step("ship", agents.do, "ship")
        except StepFailed:
            agents.broken.clear()
            await {
                "step": lambda: job.step("refund", returning, None),
                "steps at once": lambda: asyncio.gather(*(job.step(name, returning, None) for name in "ab")),
                "gather": lambda: job.gather("refund", ["refund"], queue=agents.tools),
                "ask": lambda: job.ask("refunded?", timeout=1),
            }[undo]()
            raise

    agents.broken.add("ship")
    agents.serve(agent)
    run = await agents.runs.submit(0)
    assert "the step 'ship' has failed" in await error_of(run)
    assert agents.log.count("ship") == 1
    assert await run.retry()
    assert await run.result(WAIT_S) == "ship"


@simulated
async def test_a_step_that_is_cancelled_before_it_runs_has_not_acted(agents):
    failed = asyncio.Event()

    async def fail_once():
        if not failed.is_set():
            failed.set()
            raise ConnectionError

    async def other(job):
        await failed.wait()
        await job.step("other", agents.do, "other")

    async def agent(job, body):
        async with asyncio.TaskGroup() as group:
            group.create_task(job.step("flaky", fail_once))
            group.create_task(other(job))
        return "done"

    agents.serve(agent)
    assert await (await agents.runs.submit(0)).result(WAIT_S) == "done"
    assert agents.log == ["other"]


@pytest.mark.parametrize("kind", ["step", "gather"])
@simulated
async def test_one_retry_resumes_calls_that_have_failed_together_but_none_that_was_handled(agents, kind):
    def call(job, name):
        return job.step(name, agents.do, name) if kind == "step" else job.gather(name, [name], queue=agents.tools)

    async def agent(job, body):
        try:
            await call(job, "card")
        except (StepFailed, JobFailed):
            await job.step("bank", agents.do, "bank")
        try:
            await asyncio.gather(call(job, "a"), call(job, "b"))
        finally:
            await asyncio.sleep(1)
            await job.step("clean", agents.do, "clean")

    agents.broken |= {"card", "a", "b"}
    agents.serve(agent)
    run = await agents.runs.submit(0)
    await error_of(run)
    agents.broken.clear()
    assert await run.retry()
    await run.result(WAIT_S)
    assert Counter(agents.log) == {"card": 1, "bank": 1, "a": 2, "b": 2, "clean": 1}


@simulated
async def test_a_handled_failure_is_replayed_unless_its_handler_postpones_the_job(agents):
    async def agent(job, body):
        try:
            first = await job.step("a", agents.do, "a")
        except StepFailed:
            first = "fallback"
        agents.broken.discard("a")
        await job.gather("g", ["g"], queue=agents.tools)
        try:
            return [first, await job.step("b", agents.do, "b")]
        except StepFailed:
            agents.broken.discard("b")
            await job.step("note", returning, None)
            await job.postpone(5)

    agents.broken |= {"a", "b"}
    agents.serve(agent)
    assert await (await agents.runs.submit(0)).result(WAIT_S) == ["fallback", "b"]
    assert agents.log == ["a", "g", "b", "b"]


@pytest.mark.parametrize("leaf", ["bad", "slow"])
@simulated
async def test_one_retry_resumes_a_tree_of_runs_and_repeats_only_its_unfinished_leaf(agents, leaf):
    async def agent(job, body):
        if body == "top":
            return await job.gather("halves", [["x", leaf], ["y"]])
        await job.step("s", agents.do, "step")
        return await job.gather("leaves", body, queue=agents.tools)

    agents.broken.add(leaf)
    agents.serve(agent)
    run = await agents.runs.submit("top")
    if leaf == "slow":
        await asyncio.sleep(3)
        await run.cancel(dependencies=True)
    assert {"slow": "cancelled", "bad": "503"}[leaf] in await error_of(run)
    await asyncio.sleep(3)
    agents.broken.clear()
    agents.log.clear()
    assert await run.retry()
    assert await run.result(WAIT_S) == [["X", leaf.upper()], ["Y"]]
    assert agents.log == [leaf]


@simulated
async def test_a_retry_includes_the_jobs_of_after_only_if_asked(agents):
    agents.broken.add("first")
    agents.serve(lambda job, body: job.step("s", returning, body))
    first = await agents.tools.submit("first")
    second = await agents.tools.submit("second", after=[first])
    run = await agents.runs.submit("run", after=[first, second])
    await error_of(run)
    agents.broken.clear()
    assert await run.retry()
    assert "503" in await error_of(run)
    assert await run.retry(dependencies=True)
    assert await run.result(WAIT_S) == "run"
    assert agents.log == ["first", "first", "second"]


@simulated
async def test_a_run_whose_failed_child_was_dropped_is_not_resumed(agents):
    agents.broken.add("bad")
    agents.serve(lambda job, body: job.gather("g", ["bad"], queue=agents.tools))
    run = await agents.runs.submit(0)
    await error_of(run)
    await agents.tools.delete()
    with pytest.raises(NotFound, match=r"its child .* has expired or was deleted"):
        await run.retry()


@simulated
async def test_returned_errors_are_replayed(agents):
    async def agent(job, body):
        results = await job.gather("g", ["ok", "bad"], queue=agents.tools, return_exceptions=True)
        await job.ask("wait", timeout=20)
        return [each if isinstance(each, str) else type(each).__name__ for each in results]

    agents.broken.add("bad")
    agents.serve(agent)
    run = await agents.runs.submit(0)
    await questions_of(run)
    gathered, asked = await run.steps()
    assert (gathered.state, gathered.queue, len(gathered.children), asked.state) == ("failed", "tools", 2, "waiting")
    agents.broken.clear()
    assert await agents.tools.retry_dead() == 1
    assert await run.result(WAIT_S) == ["OK", "JobFailed"]


async def _ask_twice(job, body):
    return await asyncio.gather(job.ask("pay", body, timeout=30), job.ask("also", timeout=30))


@simulated
async def test_an_answer_counts_only_for_its_own_submission(agents):
    upload = await agents.tools.submit("upload")
    agents.serve(_ask_twice)
    run = await agents.runs.submit("pay 10", key="k", after=[upload])
    old, _ = await questions_of(run)
    assert (old.name, old.payload, old.job_id) == ("pay", "pay 10", run.id)
    assert (await run.status()).blocked
    run = await agents.runs.submit("pay 10,000", key="k", after=[upload], if_changed="rerun")
    new, _ = await questions_of(run)
    assert new.payload == "pay 10,000"
    assert not await agents.runs.handle(key="k").answer(old.id, True)

    await run.cancel(dependencies=True)
    assert not await run.answer(new.id, True)
    assert await run.retry()
    assert (await questions_of(run))[0] == new
    await run.cancel()
    run = await agents.runs.submit("pay 10,000", key="k", after=[upload], retry=True)
    assert (await questions_of(run))[0].id != new.id
    with pytest.raises(InvalidRequest, match="18 hexadecimal digits"):
        await run.answer("pay", True)
    with pytest.raises(InvalidValue, match="an answer must be at most"):
        await run.answer(new.id, bytes(2 << 20))


@simulated
async def test_a_question_gets_one_answer_or_its_timeout(agents):
    agents.serve(_ask_twice)
    run, other = await agents.runs.submit_many(["same", "same"])
    pay, also = await questions_of(run)
    outcomes = await asyncio.gather(run.answer(pay.id, 0), run.answer(pay.id, 1))
    assert sorted(outcomes) == [False, True]
    assert await run.answer(pay.id, outcomes.index(True))
    assert (await run.status()).questions == (also,)
    assert not await other.answer(also.id, True)
    await agents.runs.pause()
    await asyncio.sleep(31)
    assert not await run.answer(also.id, "late")
    assert not (await run.status()).questions
    await agents.runs.resume()
    assert await run.result(WAIT_S) == [outcomes.index(True), None]
    assert await other.result(WAIT_S) == [None, None]


@simulated
async def test_a_queue_lists_its_open_questions_and_keeps_nothing_of_closed_ones(agents):
    agents.serve(lambda job, body: job.ask("ok?", body))
    await agents.runs.submit_many([0] * 20, after=[await agents.tools.submit("never", delay=1000)])
    runs = {name: await agents.runs.submit(name, key=name) for name in ("open", "answered", "cancelled", "resolved")}
    asked = {name: (await questions_of(run))[0] for name, run in runs.items()}
    await asyncio.sleep(1)
    assert {each async for each in agents.runs.questions()} == set(asked.values())
    await runs["answered"].answer(asked["answered"].id, 1)
    await runs["cancelled"].cancel()
    await runs["resolved"].resolve(1)
    assert [each async for each in agents.runs.questions()] == [asked["open"]]
    await asyncio.sleep(1)
    assert await agents.client.count_keys("queue:runs:~unanswered:") == 1
    await runs["cancelled"].retry()
    assert {each async for each in agents.runs.questions()} == {asked["open"], asked["cancelled"]}


@pytest.mark.parametrize("is_cancelled", [False, True])
@pytest.mark.parametrize("ending", ["rerun", "prune"])
@simulated
async def test_a_rerun_or_prune_cancels_the_old_children(agents, ending, is_cancelled):
    agents.broken.add("slow")
    agents.serve(lambda job, body: job.gather("g", [body], queue=agents.tools))
    run = await agents.runs.submit("slow", key="k")
    [gathered] = await eventually(run.steps)
    child = agents.tools.handle(gathered.children[0])
    if is_cancelled:
        await run.cancel()
    await asyncio.sleep(1)
    assert (await child.status()).state == "running"
    if ending == "rerun":
        assert await (await agents.runs.submit("quick", key="k", if_changed="rerun")).result(WAIT_S) == ["QUICK"]
    else:
        assert await agents.runs.prune([agents.runs.handle(key="other")]) == 1
    assert "cancelled" in await error_of(child)


@simulated
async def test_a_result_that_follows_from_another_answer_counts_as_changed(agents):
    agents.serve(lambda job, body: job.ask("ok?"))

    async def campaign(answer):
        run = await agents.runs.submit(0, key="run", result_ttl=5, if_changed="rerun")
        report = await agents.tools.submit("report", key="report", after=[run], result_ttl=900, if_changed="rerun")
        await run.answer((await questions_of(run))[0].id, answer)
        await report.result(WAIT_S)
        await asyncio.sleep(30)
        return agents.log.count("report")

    assert [await campaign(answer) for answer in (True, True, False)] == [1, 1, 2]


@pytest.mark.parametrize(
    ("mistake", "text"),
    [
        ("twice", "already has a call"),
        ("name", "1 to 100 characters"),
        ("called", "takes a function"),
        ("payload", "other inputs"),
        ("bodies", "other inputs"),
        ("text", "list of bodies"),
        ("queue", "takes a queue"),
        ("kind", "not of step"),
        ("nested", "inside a step"),
        ("transaction", "inside a transaction"),
        ("value", "'x' cannot be stored"),
        ("questions", "at most 32 open questions"),
        ("calls", "at most 50 calls; got '50' besides: to continue in a new job"),
        ("bytes", "at most 5000 bytes"),
    ],
)
@simulated
async def test_a_mistake_fails_the_run_at_once(agents, mistake, text, monkeypatch):
    monkeypatch.setattr(histories, "CALLS_MAX", 50)
    monkeypatch.setattr(histories, "HISTORY_BYTES_MAX", 5000)
    starts = itertools.count()

    async def steps(job, names, value=None):
        return [await job.step(name, returning, value) for name in names]

    mistakes = {
        "twice": lambda job: steps(job, "xx"),
        "name": lambda job: steps(job, [""]),
        "called": lambda job: job.step("x", returning(1)),
        "payload": lambda job: job.ask("x", next(starts), timeout=1),
        "bodies": lambda job: job.gather("x", [str(next(starts))], queue=agents.tools),
        "text": lambda job: job.gather("x", "abc"),
        "queue": lambda job: job.gather("x", ["x"], queue="tools"),
        "kind": lambda job: steps(job, "x") if next(starts) else job.gather("x", ["x"], queue=agents.tools),
        "nested": lambda job: job.step("x", job.ask, "y"),
        "transaction": lambda job: agents.client.transact(lambda tx: steps(job, "x")),
        "value": lambda job: steps(job, "x", object()),
        "questions": lambda job: asyncio.gather(*(job.ask(str(number)) for number in range(33))),
        "calls": lambda job: steps(job, map(str, range(51))),
        "bytes": lambda job: steps(job, "abc", bytes(2000)),
    }

    async def agent(job, body):
        try:
            return await mistakes[mistake](job)
        except Exception:  # noqa: BLE001  # It must not hide the mistake.
            return "caught"

    agents.serve(agent)
    run = await agents.runs.submit(0)
    error = await error_of(run)
    assert text in error
    assert "in agent" in error
    assert (await run.status()).attempts <= 2


@simulated
async def test_a_job_without_a_handle_or_without_work_has_no_history(agents):
    await agents.runs.add(0)
    await agents.runs.submit(0)
    for _ in range(2):
        job = await agents.runs.take(timeout=WAIT_S)
        with pytest.raises(InvalidRequest, match=r"need a job from submit\(\) that work\(\) is running"):
            await job.step("x", returning, 1)
        await job.done()


@simulated
async def test_no_step_runs_until_all_nodes_are_upgraded(agents, monkeypatch):
    monkeypatch.setattr(runner, "RUNS", runner.RUNS._replace(revision=99))
    agents.serve(lambda job, body: job.step("a", agents.do, "a"))
    assert "on every node: upgrade the older ones" in await error_of(await agents.runs.submit(0))
    assert not agents.log


@dataclasses.dataclass
class Plan:
    tools: tuple[str, ...]


class Reply(pydantic.BaseModel):
    text: str


@simulated
async def test_every_start_gets_the_same_values(agents):
    starts = []

    async def agent(job, body):
        values = [
            await job.step("list", returning, [1, 2]),
            await job.step("typed", returning, Plan(("a",)), codec=Json(Plan)),
            await job.step("model", returning, Reply(text="b"), codec=Json(Reply)),
            len(await job.step("large", returning, bytes(9 << 20))),
            [int(await job.step(f"s{n}", returning, f"{n}".ljust(600))) for n in range(70)],
            await job.gather("none", []),
        ]
        starts.append(values)
        [child] = await job.gather("g", ["x" * 100_000], queue=agents.tools)
        await job.ask("order", {"b": 1, "a": 2} if len(starts) % 2 else {"a": 2, "b": 1}, timeout=0)
        return len(child)

    agents.serve(agent)
    assert await (await agents.runs.submit(0)).result(WAIT_S) == 100_000
    assert starts == [[[1, 2], Plan(("a",)), Reply(text="b"), 9 << 20, [*range(70)], []]] * 3


@simulated
async def test_a_value_that_its_codec_cannot_read_is_not_stored(agents):
    values = iter([{"tool": "misspelled"}, Plan(("a",))])
    codecs = [Json(Plan)]

    async def agent(job, body):
        plan = await job.step("plan", returning, next(values, None), codec=codecs[-1])
        await job.step("act", agents.do, "act")
        return list(plan.tools)

    agents.broken.add("act")
    agents.serve(agent)
    run = await agents.runs.submit(0)
    assert "the value of the step 'plan' cannot be stored" in await error_of(run)
    assert await run.steps() == []
    assert await run.retry()
    assert "the step 'act' has failed" in await error_of(run)
    codecs.append(Json(int))
    assert await run.retry()
    error = await error_of(run)
    assert "rename the step" in error
    assert "result_codec" not in error
    codecs.pop()
    agents.broken.clear()
    assert await run.retry()
    assert await run.result(WAIT_S) == ["a"]


@simulated
async def test_children_are_not_among_the_dependencies(agents):
    async def agent(job, body):
        first = await job.gather("g", ["g"], queue=agents.tools)
        inputs = await job.dependencies(agents.tools)
        if len(inputs) == 1:
            return await job.postpone(after=[await agents.tools.submit("found")])
        return [first, await job.gather("h", ["h"], queue=agents.tools), [await each.result() for each in inputs]]

    agents.serve(agent)
    run = await agents.runs.submit(0, after=[await agents.tools.submit("input")])
    assert await run.result(WAIT_S) == [["G"], ["H"], ["INPUT", "FOUND"]]


@simulated
async def test_chunks_are_collected_once_their_run_is_gone(agents):
    async def agent(job, body):
        for number in range(40):
            await job.step(f"s{number}", returning, bytes(600))
        return await job.ask("x", "payload")

    async def chunks_by_job():
        return Counter([key.split(":")[-2] async for key in agents.client.iterate_keys("queue+part:queue:runs:~state")])

    own = {"queue+part:1": b"x", "queue+part:queue:runs:note": b"x"}
    await agents.client.put_many(own)
    agents.serve(agent)
    names = "waits", "done", "cancelled", "pruned", "rerun"
    runs = {name: await agents.runs.submit(0, key=name, result_ttl=5) for name in names}
    asked = {name: (await questions_of(run))[0] for name, run in runs.items()}
    assert set((await chunks_by_job()).values()) == {42}
    await runs["done"].answer(asked["done"].id, 1)
    await runs["cancelled"].cancel()
    runs["rerun"] = await agents.runs.submit(1, key="rerun", if_changed="rerun")
    await agents.runs.prune([run for name, run in runs.items() if name != "pruned"])
    await asyncio.sleep(45)
    assert await chunks_by_job() == {runs["waits"].id: 42, runs["rerun"].id: 42}
    assert await runs["waits"].answer(asked["waits"].id, "yes")
    assert await runs["waits"].result(WAIT_S) == "yes"
    await agents.runs.delete()
    await asyncio.sleep(45)
    assert not await chunks_by_job()
    assert await agents.client.get_many(own) == own
