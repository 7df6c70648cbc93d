"""Every result of a campaign follows from the present results of its dependencies. Mutants break J17 and J21."""

from __future__ import annotations

import asyncio
import itertools
from unittest import mock

import pytest
from cluster import Cluster
from job_graphs_support import DAY_MS, FIELDS_OF_0_18, LARGE, drop_fields, end, joining, leftovers, states
from queue_crashes import in_virtual_time
from random_campaigns import RERUN, run_campaign

from agi.core.dht import JobChanged, JobFailed
from agi.core.dht.client.jobs import attempts, dependencies, input_checks
from agi.core.dht.jobs import finders
from agi.core.dht.jobs.gates import Gate
from agi.core.dht.jobs.origins import Finding
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.queues import admin

LASTING = {"result_ttl": 100 * 86400}
run_seed = in_virtual_time()(run_campaign)


@pytest.mark.parametrize("seed", [41, 293])
def test_a_random_campaign_ends_without_a_stale_result(seed) -> None:
    run_seed(seed)


@pytest.mark.heavy
@pytest.mark.parametrize("first", range(100, 200, 25))
def test_many_random_campaigns_end_without_a_stale_result(first) -> None:
    for seed in range(first, first + 25):
        in_virtual_time(3 if seed == first else 1)(run_campaign)(seed)


def recording(queue, ran):
    """Like `joining`, but the result of a job without dependencies differs each time."""
    runs = itertools.count()

    async def run(body):
        job = queue.current_job()
        ran.append(job.key)
        return await joining(queue)(body) + (b"" if await job.dependencies() else b"%d" % next(runs))

    return run


# --- what has not changed


@pytest.mark.parametrize("options", [{}, RERUN])
@pytest.mark.parametrize("body", [b"", LARGE], ids=["small", "large"])
def test_an_expired_step_runs_alone_although_its_result_varies(options, body) -> None:
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")
        ran = []
        function = recording(queue, ran)

        async def script():
            step = await queue.submit(b"", key="step", **options)
            join = await queue.submit(body, key="join", after=[step], **options, **LASTING)
            last = await queue.submit(b"", key="last", after=[join], **options, **LASTING)
            await queue.work(function, idle=0)
            return await join.result(0), await last.result(0), (await join.status()).attempts

        first = await script()
        cluster.pass_time(2 * DAY_MS)
        assert await script() == first == (body + b"0", body + b"0", 1)
        assert ran == ["step", "join", "last", "step"]
        assert await leftovers(client) == []

    in_virtual_time()(run)()


@in_virtual_time()
async def test_a_running_job_outlasts_the_check_of_its_input(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")

    async def script():
        handles = []
        for key in ("step", "data", "training"):
            handles.append(await queue.submit(key.encode(), key=key, after=handles[-1:], **RERUN))
        return handles

    await script()
    for _ in range(2):
        await (await queue.take(timeout=5)).done(b"data")
    training = await queue.take(timeout=5)
    await asyncio.sleep(1)
    cluster.pass_time(2 * DAY_MS)
    *_, handle = await script()
    [data] = await training.dependencies()
    assert (await data.result(), await states([data])) == (b"data", ["done"])
    await training.done(b"model")
    ran = []
    await queue.work(recording(queue, ran), idle=0)
    assert (await handle.result(0), ran) == (b"model", ["step"])


@in_virtual_time()
async def test_a_withheld_result_outlasts_the_failure_of_an_expired_step(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    ran = []

    async def script():
        step = await queue.submit(b"", key="step", **RERUN)
        return step, await queue.submit(b"", key="join", after=[step], **RERUN, **LASTING)

    await script()
    await queue.work(recording(queue, ran), idle=0)
    cluster.pass_time(2 * DAY_MS)
    step, join = await script()
    await end(queue, step, "failed")
    with pytest.raises(JobFailed, match="'step'"):
        await join.result(5)
    await script()
    await queue.work(recording(queue, ran), idle=0)
    assert (await join.result(0), ran) == (b"0", ["step", "join", "step"])


@pytest.mark.parametrize("has_origins", [True, False])
def test_a_missing_dependency_reruns_nothing_and_hides_no_change(has_origins) -> None:
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")

        async def evaluate(**options):
            after = [queue.handle(key="model"), queue.handle(key="data")]
            handle = await queue.submit(b"", key="case", after=after, **options, **LASTING)
            await queue.work(joining(queue), idle=0)
            return await handle.result(0)

        await queue.submit(b"1", key="model")
        await queue.submit(b"a", key="data", **LASTING)
        assert await evaluate() == b"1a"
        if not has_origins:
            await drop_fields(client, FIELDS_OF_0_18)
        cluster.pass_time(2 * DAY_MS)
        assert [await evaluate(), await evaluate(**RERUN)] == [b"1a"] * 2
        await queue.submit(b"2", key="model")
        with pytest.raises(JobChanged):
            await evaluate()
        assert await evaluate(**RERUN) == b"2a"
        cluster.pass_time(2 * DAY_MS)
        await queue.submit(b"b", key="data", **RERUN)
        with pytest.raises(JobChanged):
            await evaluate()
        with pytest.raises(JobFailed, match=r"'model'.*has expired"):
            await evaluate(**RERUN)

    in_virtual_time()(run)()


@in_virtual_time()
async def children_are_not_inputs(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    ran = []

    async def function(body):
        job = queue.current_job()
        ran.append(job.key)
        if job.key == "parent" and not await job.dependencies():
            return await job.postpone(after=[await queue.submit(b"1", key="child", **RERUN)])
        return await joining(queue)(body)

    for _ in range(2):
        await queue.submit(b"", key="parent", **RERUN)
        await queue.work(function, idle=0)
        await queue.submit(b"2", key="child", **RERUN)
    assert ran == ["parent", "child", "parent", "child"]


# --- what has changed


@pytest.mark.parametrize("in_transaction", [False, True])
def test_an_answer_that_comes_after_the_script_reaches_everything_downstream(in_transaction) -> None:
    an_answer_reaches_everything_downstream(in_transaction)


@in_virtual_time()
async def an_answer_reaches_everything_downstream(cluster: Cluster, in_transaction=False) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")

    async def submit(_=None):
        approval = await queue.submit(b"", key="approval", delay=3600, **RERUN)
        step = await queue.submit(LARGE, key="step", after=[approval], **RERUN, **LASTING)
        return approval, await queue.submit(b"", key="last", after=[step], **RERUN, **LASTING)

    for answer, runs in (b"yes", 2), (b"yes", 0), (b"no", 2):
        approval, last = await (client.transact(submit) if in_transaction else submit())
        await approval.resolve(answer)
        assert await queue.work(joining(queue), idle=0) == runs
        assert await last.result(0) == LARGE + answer
        await asyncio.sleep(1)
        assert len([key async for key in client.iterate_keys("queue:jobs:~value:")]) == 2
        cluster.pass_time(2 * DAY_MS)


@in_virtual_time()
async def a_running_join_follows_a_correction(cluster: Cluster) -> None:
    """The correction has run to its end before the script reaches the join."""
    client = await cluster.client()
    frames, joins = client.queue("frames"), client.queue("joins")
    await frames.submit(b"typo", key="frame")
    await frames.work(joining(frames), idle=0)
    await joins.submit(b"", key="movie")
    await (await joins.take()).postpone(after=[frames.handle(key="frame")])
    job = await joins.take(timeout=5)
    await frames.submit(b"dusk", key="frame", **RERUN)
    await frames.work(joining(frames), idle=0)
    movie = await joins.submit(b"", key="movie", **RERUN)
    await job.done(b"typo")
    job = await joins.take(timeout=5)
    assert job is not None
    assert await job.dependencies() == []
    await job.done(b"dusk")
    assert await movie.result(0) == b"dusk"


@in_virtual_time()
async def test_an_approval_does_not_outlast_the_plan_that_it_was_given_for(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    for amount in (b"10", b"10000"):
        plan = await queue.submit(b"", key="plan", delay=3600, **RERUN)
        await plan.resolve(amount)
        approval = await queue.submit(b"", key="approval", after=[plan], delay=3600, **RERUN, **LASTING)
        assert await states([approval]) == ["waiting"]
        await approval.resolve(b"yes")
        await asyncio.sleep(1)
        cluster.pass_time(2 * DAY_MS)


class Film:
    """A script whose join comes before the frames that it finds, as does the poster that follows the join."""

    def __init__(self, client) -> None:
        self.queue = client.queue("film")
        self.ran = []

    async def function(self, body):
        job = self.queue.current_job()
        self.ran.append(job.key)
        if job.key == "join" and not await job.dependencies():
            return await job.postpone(after=[self.queue.handle(key=key) for key in "12"])
        return await joining(self.queue)(body)

    async def submit(self, frames, pause_s=0):
        join = await self.queue.submit(b"join:", key="join", **RERUN)
        self.poster = await self.queue.submit(b"poster:", key="poster", after=[join], **RERUN)
        for key, body in zip("12", frames, strict=True):
            await self.queue.submit(body, key=key, **RERUN)
            await asyncio.sleep(pause_s)

    async def result(self):
        await self.queue.work(self.function, idle=0)
        return await self.poster.result(0)


@in_virtual_time()
async def a_join_follows_inputs_that_come_later(cluster: Cluster, how: str = "plain") -> None:
    first = Film(await cluster.client())
    await first.submit([b"a", b"b"])
    assert await first.result() == b"poster:join:ab"
    client = await cluster.client()
    film = Film(client)
    if how == "in a transaction":
        await client.transact(lambda _: film.submit([b"c", b"d"]))
    elif how == "beside a worker":
        worker = asyncio.create_task(first.queue.work(first.function, idle=3))
        await film.submit([b"c", b"d"], pause_s=2)
        await worker
    else:
        await film.submit([b"c", b"d"])
    assert await film.result() == b"poster:join:cd"
    film.ran.clear()
    await film.submit([b"c", b"d"])
    assert await film.result() == b"poster:join:cd"
    assert not film.ran


@pytest.mark.parametrize("how", ["plain", "in a transaction", "beside a worker"])
def test_a_join_follows_inputs_that_its_script_corrects_later(how) -> None:
    a_join_follows_inputs_that_come_later(how)


@pytest.mark.parametrize("ending", ["pruned", "redefined"])
def test_a_correction_brings_back_no_earlier_job(ending) -> None:
    @in_virtual_time()
    async def scenario(cluster: Cluster) -> None:
        film = Film(await cluster.client())
        other = (await cluster.client()).queue("film")
        for _ in range(2):
            await film.submit([b"a", b"b"])
            await film.result()
        if ending == "pruned":
            await other.prune([other.handle(key=key) for key in "12"])
        else:
            await (await other.submit(b"new", key="join", **RERUN)).resolve(b"new")
        film.ran.clear()
        await film.queue.submit(b"c", key="1", **RERUN)
        await film.queue.work(film.function, idle=0)
        assert film.ran == ["1"]

    scenario()


@pytest.mark.parametrize("limit", range(0, 3000, 500))
@pytest.mark.parametrize("is_transaction", [False, True])
def test_a_join_that_its_client_cannot_remember_is_not_silently_stale(limit, is_transaction) -> None:
    @in_virtual_time()
    async def scenario(cluster: Cluster) -> None:
        client = await cluster.client()
        film = Film(client)
        for _ in range(3):
            await film.submit([b"a", b"b"])
            assert await film.result() == b"poster:join:ab"
        await film.queue.submit(b"", key="unrelated", **RERUN)
        correction = (
            client.transact(lambda _: film.submit([b"c", b"b"])) if is_transaction else film.submit([b"c", b"b"])
        )
        if limit < 2500:
            with pytest.raises(JobChanged, match=r"the key '1' .* after their inputs"):
                await correction
            await film.queue.submit(b"c", key="1", **RERUN)
            await film.submit([b"c", b"b"])
        else:
            await correction
        assert await film.result() == b"poster:join:cb"

    with mock.patch.object(finders, "REMEMBERED_BYTES_MAX", limit):
        scenario()


# --- reports on unsuccessful jobs


class Evaluation:
    """A case that fails with `error`, a step that expires, a report on both, and a job that publishes the report."""

    def __init__(self, client) -> None:
        self.queue = client.queue("jobs", tries=1)
        self.error = "first"
        self.ran = []

    async def function(self, body):
        job = self.queue.current_job()
        self.ran.append(job.key)
        if job.key == "case":
            return await job.fail(self.error) if self.error else None
        if job.key == "report":
            case, _ = await job.dependencies()
            return ((await case.status()).error or "passed").encode()
        return await joining(self.queue)(body)

    async def run(self, *, publishes=False, **options):
        self.ran.clear()
        case = await self.queue.submit(b"", key="case", **options, **LASTING)
        step = await self.queue.submit(b"", key="step", **options)
        last = await self.queue.submit(b"", key="report", after=[case, step], any_outcome=True, **options, **LASTING)
        if publishes:
            last = await self.queue.submit(b"", key="publish", after=[last], **options)
        await self.queue.work(self.function, idle=0)
        return await last.result(0)


@in_virtual_time()
async def test_a_report_follows_each_retry(cluster: Cluster) -> None:
    evaluation = Evaluation(await cluster.client())
    await evaluation.run()
    assert (await evaluation.run(retry=True), evaluation.ran) == (b"first", ["case", "report"])
    cluster.pass_time(2 * DAY_MS)
    assert (await evaluation.run(if_changed="rerun"), evaluation.ran) == (b"first", ["step"])
    evaluation.error = ""
    assert await evaluation.run(retry=True) == b"passed"


@in_virtual_time()
async def test_the_job_after_a_retried_report_has_changed(cluster: Cluster) -> None:
    evaluation = Evaluation(await cluster.client())
    await evaluation.run(publishes=True)
    evaluation.error = "second"
    with pytest.raises(JobChanged, match="'publish'"):
        await evaluation.run(publishes=True, retry=True)
    assert await evaluation.run(publishes=True, **RERUN) == b"second"


@pytest.mark.parametrize("options", [{}, RERUN])
@pytest.mark.parametrize("expired", [{"report"}, {"step"}, {"report", "step"}], ids=["report", "step", "both"])
def test_expired_jobs_run_alone_after_a_report_was_retried(options, expired) -> None:
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        ran = []

        async def submit(key, after, **options):
            ttl = 86400 * (1 if key in expired else 100)
            return await queue.submit(b"", key=key, after=after, any_outcome=key == "report", result_ttl=ttl, **options)

        async def script(**options):
            handles = []
            for key in ("case", "report", "step", "last"):
                handles.append(await submit(key, handles[-1:], **options))
            return handles

        async def function(_):
            ran.append(queue.current_job().key)

        case, *_ = await script()
        await end(queue, case, "failed")
        await queue.work(function, idle=0)
        await script(**RERUN)
        await queue.work(function, idle=0)
        await asyncio.sleep(1)
        cluster.pass_time(2 * DAY_MS)
        ran.clear()
        for _ in range(2):
            await script(**options)
            await queue.work(function, idle=0)
        assert sorted(ran) == sorted(expired)

    in_virtual_time()(run)()


# --- failed jobs


@in_virtual_time()
async def test_a_job_that_its_dependency_has_failed_counts_until_it_is_retried(cluster: Cluster) -> None:
    client = await cluster.client()
    frames, joins = client.queue("frames"), client.queue("joins")
    frame = await frames.submit(b"")
    join = await joins.submit(b"", after=[frame])
    last = await joins.submit(b"", after=[join])
    await (await joins.submit(b"", after=[frame])).cancel()
    await end(frames, frame, "failed")
    assert (await joins.join()).failed == 2
    await frames.retry_dead()
    await frames.work(joining(frames), idle=0)
    assert [(await each.status()).failed for each in (frames, joins)] == [0, 2]
    for handle, left in (join, 1), (last, 0):
        await handle.retry()
        await joins.work(joining(joins), idle=0)
        assert (await joins.status()).failed == left


@in_virtual_time()
async def test_join_finds_a_failed_job_behind_any_number_of_cancelled_ones(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    frame = await client.queue("frames").submit(b"")
    jobs = sorted(await queue.submit_many([b""] * 260, after=[frame]), key=lambda each: each.id)
    await queue.cancel_many(jobs[:-1])
    await end(client.queue("frames"), frame, "failed")
    with mock.patch.object(admin, "COUNT_MAX", 10):
        assert (await queue.join()).failed == 1


# --- each rule has a scenario, which catches its mutant

MUTANTS = {
    "J21": (an_answer_reaches_everything_downstream, attempts, "origin_of_attempt", lambda *_: None),
    "J21 for children": (children_are_not_inputs, Gate, "found", property(lambda gate: gate.after)),
    "J17": (an_answer_reaches_everything_downstream, input_checks, "compare", lambda *_, **__: Finding.SAME),
    "J17 at the gate": (an_answer_reaches_everything_downstream, dependencies, "is_confirmed", lambda *_: False),
    "J17 for later inputs": (a_join_follows_inputs_that_come_later, finders.Finders, "note_new", lambda *_: None),
    "J17 for running jobs": (a_running_join_follows_a_correction, JobRecord, "doubted", lambda record: record),
}


@pytest.mark.parametrize("scenario", [children_are_not_inputs, a_running_join_follows_a_correction])
def test_a_rule_holds(scenario) -> None:
    scenario()


@pytest.mark.mutation
@pytest.mark.parametrize("rule", MUTANTS)
def test_a_rule_is_needed(rule) -> None:
    scenario, owner, name, mutant = MUTANTS[rule]
    with mock.patch.object(owner, name, mutant), pytest.raises(AssertionError):
        scenario()
