"""The console shows a run, and answers, resumes and cancels it, whether a node or `agi-dht console` serves it."""

from __future__ import annotations

import asyncio
import contextlib
from pathlib import Path
from unittest import mock

import pytest
from certificates import Certificates
from cluster import Cluster
from node.console_support import page_of, restricted_page
from queues.runs_support import WAIT_S, Agents, error_of, eventually, questions_of

from agi.core.dht.node.http import console_runs
from agi.core.dht.runs.runs import Runs

servers = pytest.mark.parametrize("server", ["node", "command"])


@contextlib.asynccontextmanager
async def serving(cluster):
    """Runs an agent that plans, gathers the tools that its body names, asks and publishes."""
    agents = Agents(None, cluster, await cluster.client())

    async def agent(job, tools):
        await job.step("plan", agents.do, "plan")
        found = await job.gather("research", tools, queue=agents.tools)
        answer = await job.ask("publish?", {"found": found}, timeout=3600)
        return [answer, await job.step("publish", agents.do, "publish")]

    agents.serve(agent)
    try:
        yield agents
    finally:
        agents.broken.clear()
        await agents.stop()


async def has_started(agents, tool):
    async def is_logged():
        return tool in agents.log

    await eventually(is_logged)


async def is_in(page, queue, name, state):
    async def has_state():
        return (await page.job(queue, name))["state"] == state

    await eventually(has_state)


@servers
async def test_a_run_is_shown_and_answered(server):
    async with Cluster(3) as cluster, serving(cluster) as agents:
        page = await page_of(cluster, server)
        run = await agents.runs.submit(["a", "b"])
        (question,) = await questions_of(run)
        await is_in(page, "runs", run.id, "blocked")
        of_run = {"queue": "runs", "id": run.id}

        job = await page.job("runs", run.id)
        (asked,) = job["questions"]
        assert (job["body"], asked["name"], asked["payload"]) == ('["a","b"]', "publish?", "{'found': ['A', 'B']}")
        assert asked["seconds"] == pytest.approx(3600, abs=5)
        (row,) = (await page.get("jobs", queue="runs", state="blocked"))["jobs"]
        assert (row["asks"], row["children"]) == (1, 0)
        steps = [(each["name"], each["state"]) for each in (await page.get("steps", **of_run))["steps"]]
        assert steps == [("publish?", "waiting"), ("research", "done"), ("plan", "done")]
        children = (await page.get("children", **of_run))["children"]
        assert [each["id"] for each in children] == [*reversed((await run.steps())[1].children)]
        assert {(each["step"], each["queue"], each["state"]) for each in children} == {("research", "tools", "done")}

        for wrong in ("yes", "", "1" * 30, "[" * 5000):
            await page.post("answer", 400, **of_run, question=question.id, answer=wrong)
        await page.post("answer", 400, **of_run, question="7", answer="true")
        for answer, counts in [('{"ok": "sí"}', True), ('{"ok":"sí"}', True), ("false", False)]:
            answered = await page.post("answer", **of_run, question=question.id, answer=answer)
            assert answered == {"answered": counts} or (await run.status()).state == "done"
        assert await run.result(WAIT_S) == [{"ok": "sí"}, "publish"]
        assert (await page.get("steps", **of_run))["steps"] == []


@servers
async def test_an_answer_keeps_its_type_and_closes_only_its_own_question(server):
    answers = {"true": True, '"true"': "true", "1": 1, "1.0": 1.0, "null": None, '"a+b &c"': "a+b &c"}
    async with Cluster(1) as cluster:
        agents = Agents(None, cluster, await cluster.client())
        page = await page_of(cluster, server)

        async def agent(job, count):
            return [repr(await job.ask(str(turn), "the same")) for turn in range(count)]

        agents.serve(agent)
        run = await agents.runs.submit(len(answers))
        earlier = []
        for text in answers:
            (question,) = await questions_of(run)
            for stale in earlier:
                late = await page.post("answer", queue="runs", id=run.id, question=stale, answer='"late"')
                assert late == {"answered": False}
            await page.post("answer", queue="runs", id=run.id, question=question.id, answer=text)
            earlier.append(question.id)
        assert await run.result(WAIT_S) == [*map(repr, answers.values())]
        await agents.stop()


@servers
@pytest.mark.parametrize("broken", ["plan", "b", "publish"])
async def test_a_failed_run_resumes_and_repeats_nothing_that_had_finished(server, broken):
    async with Cluster(3) as cluster, serving(cluster) as agents:
        page = await page_of(cluster, server)
        agents.broken.add(broken)
        run = await agents.runs.submit(["a", "b"])

        async def approve():
            await run.answer((await questions_of(run))[0].id, True)

        approval = asyncio.create_task(approve())
        await error_of(run)
        job = await page.job("runs", run.id)
        assert (job["state"], job["can_retry"]) == ("dead", True)
        agents.broken.clear()
        presses = await asyncio.gather(*(page.post("retry", queue="runs", id=run.id) for _ in range(2)))
        assert sorted(each["retried"] for each in presses) == [False, True]
        assert await run.result(WAIT_S) == [True, "publish"]
        await approval
        assert sorted(name for name in agents.log if name != broken) == sorted({"plan", "a", "b", "publish"} - {broken})
        assert [(await queue.status()).dead for queue in (agents.runs, agents.tools)] == [0, 0]


@servers
@pytest.mark.parametrize("children", ["", "1"])
async def test_a_run_is_cancelled_with_or_without_its_children_and_resumed(server, children):
    async with Cluster(3) as cluster, serving(cluster) as agents:
        page = await page_of(cluster, server)
        agents.broken.add("slow")
        run = await agents.runs.submit(["slow"])
        await has_started(agents, "slow")
        await is_in(page, "runs", run.id, "blocked")
        (row,) = (await page.get("jobs", queue="runs", state="blocked"))["jobs"]
        (child,) = row["waits_for"]
        assert (row["children"], child["queue"]) == (1, "tools")

        assert await page.post("cancel", queue="runs", id=run.id, children=children) == {"cancelled": True}
        if children and server == "node":  # The workers would cancel the children after their retry.
            await page.post("retry", 503, queue="runs", id=run.id)
        await asyncio.sleep(30)
        assert (await agents.tools.handle(child["id"]).status()).state == ("cancelled" if children else "running")

        agents.broken.clear()
        assert await page.post("retry", queue="runs", id=run.id) == {"retried": True}
        assert (await questions_of(run))[0].payload == {"found": ["SLOW"]}


async def test_a_long_history_is_paged_and_read_once(monkeypatch):
    monkeypatch.setattr(console_runs, "ROWS_MAX", 30)
    async with Cluster(1) as cluster:
        agents = Agents(None, cluster, await cluster.client())

        async def agent(job, body):
            for number in range(100):
                await job.step(str(number), agents.do, "v" * 600)
            await job.ask("more?", ["x"] * 50_000, timeout=3600)

        agents.serve(agent)
        run = await agents.runs.submit(0)
        await questions_of(run)
        page = await page_of(cluster)
        assert (await page.job("runs", run.id))["questions"][0]["payload"] is None
        names = []
        after = ""
        with mock.patch.object(Runs, "calls", autospec=True, side_effect=Runs.calls) as reads:
            for _ in range(4):
                found = await page.get("steps", queue="runs", id=run.id, after=after)
                names += [step["name"] for step in found["steps"]]
                after = found["next"]
        assert (after, reads.call_count) == ("", 1)
        assert names == ["more?", *map(str, range(99, -1, -1))]
        await agents.stop()


@pytest.mark.real_time
async def test_a_role_changes_only_the_queues_that_it_may_write(tmp_path: Path):
    async with Cluster(1, certificates=Certificates(tmp_path)) as cluster, serving(cluster) as agents:
        agents.broken |= {"b", "slow"}
        asking, failed, gathering = await agents.runs.submit_many([["a"], ["b"], ["slow"]])
        (question,) = await questions_of(asking)
        await error_of(failed)
        answer = {"queue": "runs", "id": asking.id, "question": question.id, "answer": "true"}

        page = await restricted_page(cluster, ("queue:",))
        await is_in(page, "runs", gathering.id, "blocked")
        await page.post("answer", 403, **answer)
        await page.post("retry", 403, queue="runs", id=failed.id)
        assert (await asking.status()).questions
        await page.post("cancel", 403, queue="runs", id=gathering.id)

        page = await restricted_page(cluster, ("queue:tools:",), ("queue:tools:",))
        for name in ("jobs", "groups", "steps", "children"):
            await page.get(name, 403, queue="runs", id=failed.id)

        page = await restricted_page(cluster, ("queue:runs:",), ("queue:runs:",))
        (child,) = (await page.get("children", queue="runs", id=failed.id))["children"]
        assert (child["state"], child.get("error")) == ("unknown", None)
        await page.post("retry", 403, queue="runs", id=failed.id)
        await page.post("cancel", 403, queue="runs", id=gathering.id, children=1)
        assert [(await each.status()).state for each in (failed, gathering)] == ["failed", "waiting"]
        assert (await agents.tools.status()).dead == 1
        assert await page.post("answer", **answer) == {"answered": True}
        assert await page.post("cancel", queue="runs", id=gathering.id) == {"cancelled": True}
