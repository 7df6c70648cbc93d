"""The holds of a run's children, which have no edges (J23), beside the jobs that come to depend on them."""

from __future__ import annotations

import asyncio
import itertools
from functools import partial
from unittest import mock

import pytest
from queues.job_graphs_support import leftovers
from queues.runs_support import WAIT_S, eventually, simulated

from agi.core.dht import DHTError, JobFailed, NotFound, StepFailed
from agi.core.dht.client.jobs.holds import Holds
from agi.core.dht.client.jobs.postponing import AWAITED_CHILDREN_MAX
from agi.core.dht.jobs.records import JobRecord
from agi.core.dht.jobs.submitted import INLINE_RESULT_BYTES
from agi.core.dht.testing.simulation import free_clients

RESULT_TTL_S = 3
SOON_S = 1
"""Far less than the interval of the poll, which makes up for a lost wake-up."""


async def waiting_run(agents, bodies):
    agents.broken.add("slow")
    agents.serve(lambda job, body: job.gather("g", bodies, queue=agents.tools))
    run = await agents.runs.submit(0, result_ttl=RESULT_TTL_S)
    [gathered] = await eventually(run.steps)
    await asyncio.sleep(SOON_S)
    return run, [*map(agents.tools.handle, gathered.children)]


async def check_that_all_expire(agents, children):
    await asyncio.sleep(SOON_S + RESULT_TTL_S)
    for child in children:
        with pytest.raises(NotFound):
            await agents.tools.handle(child.id).status()
    assert await leftovers(agents.client) == []


@pytest.mark.parametrize("count", [2, AWAITED_CHILDREN_MAX + 1])
@simulated
async def test_the_last_child_wakes_its_run_and_no_result_expires_before(agents, count):
    bodies = ["slow", *"abcdefghijk"][:count]
    run, children = await waiting_run(agents, bodies)
    assert (await agents.runs.status()).blocked == 1
    await asyncio.sleep(2 * RESULT_TTL_S)
    agents.broken.clear()
    assert await run.result(SOON_S) == [body.upper() for body in bodies]
    await check_that_all_expire(agents, children)


@pytest.mark.parametrize(("first", "is_retried"), [*itertools.product(["run", "other"], [False, True])])
@simulated
async def test_a_shared_child_lasts_until_both_of_its_dependents_have_ended(agents, first, is_retried):
    run, children = await waiting_run(agents, ["slow", "quick"])
    others = agents.client.queue("others")
    other = await others.submit(b"", after=children[1:])
    if is_retried:  # Its new entry holds the children by edges.
        await run.cancel()
        assert await run.retry()

    async def end_run():
        agents.broken.clear()
        assert await run.result(WAIT_S) == ["SLOW", "QUICK"]

    async def end_other():
        job = await others.take(timeout=WAIT_S)
        await job.done(await children[1].result(0))
        assert await other.result(WAIT_S) == "QUICK"

    for end in (end_run, end_other) if first == "run" else (end_other, end_run):
        await asyncio.sleep(2 * RESULT_TTL_S)
        await end()
    await check_that_all_expire(agents, children)


@simulated
async def test_a_cancellation_spares_the_child_that_another_job_waits_for(agents):
    run, children = await waiting_run(agents, ["slow", "slow"])
    other = await agents.tools.submit("other", after=children[:1])
    await run.cancel(dependencies=True)
    await asyncio.sleep(SOON_S)
    assert [(await child.status()).state for child in children] == ["running", "cancelled"]
    agents.broken.clear()
    assert await other.result(SOON_S) == "OTHER"
    await check_that_all_expire(agents, children)


@simulated
async def test_a_child_wakes_its_run_and_another_dependent(agents):
    run, children = await waiting_run(agents, ["slow"])
    other = await agents.tools.submit("other", after=children)
    agents.broken.clear()
    assert await asyncio.gather(run.result(SOON_S), other.result(SOON_S)) == [["SLOW"], "OTHER"]


@simulated
async def test_a_cancelled_dependent_spares_a_runs_child(agents):
    run, children = await waiting_run(agents, ["slow"])
    await (await agents.tools.submit("other", after=children)).cancel(dependencies=True)
    await asyncio.sleep(SOON_S)
    agents.broken.clear()
    assert await run.result(WAIT_S) == ["SLOW"]


@pytest.mark.parametrize("ending", ["raise", "fail"])
@simulated
async def test_a_child_that_fails_after_its_handler_has_acted_wakes_its_run(agents, ending):
    async def agent(job, is_child):
        if not is_child:
            return await job.gather("g", [True], queue=agents.runs)
        try:
            return await job.step("ship", agents.do, "ship")
        except StepFailed as error:
            await job.step("refund", agents.do, "refund")
            if ending == "raise":
                raise
            return await job.fail(error, retry=False)

    agents.broken.add("ship")
    agents.serve(agent)
    with pytest.raises(JobFailed, match="the step 'ship' has failed"):
        await (await agents.runs.submit(False)).result(SOON_S)


@pytest.mark.parametrize("ending", ["cancelled", "resolved", "deleted", "dropped"])
@simulated
async def test_a_run_releases_its_children_however_it_ends(agents, ending):
    agents.broken.add("bad")
    run, children = await waiting_run(agents, ["slow", "bad", "large" * INLINE_RESULT_BYTES])
    if ending == "cancelled":
        await run.cancel()
    elif ending == "resolved":
        await run.resolve(0)
    elif ending == "deleted":
        await agents.runs.delete()
    agents.broken.clear()
    await asyncio.sleep(SOON_S)
    assert await agents.runs.drop_dead() == (ending == "dropped")
    await agents.tools.drop_dead()
    await check_that_all_expire(agents, children)


@simulated
async def test_a_child_that_waits_for_its_run_fails(agents):
    async def agent(job, parent):
        if parent:
            return await job.postpone(after=[agents.runs.handle(parent)])
        return await job.gather("g", [job.id], queue=agents.runs)

    agents.serve(agent)
    with pytest.raises(JobFailed, match="cycle"):
        await (await agents.runs.submit("")).result(SOON_S)


async def needed_by_none(self, stored):
    return set()


shared = partial(test_a_shared_child_lasts_until_both_of_its_dependents_have_ended, is_retried=False)
MUTANTS = {
    "a release overlooks the parent": ((Holds, "_needed_by_parents", needed_by_none), partial(shared, first="other")),
    "the parent overlooks edges": ((JobRecord, "without_parent", JobRecord.released), partial(shared, first="run")),
    "a child wakes only its parent": (
        (JobRecord, "may_have_edges", property(lambda record: record.parent is None)),
        test_a_child_wakes_its_run_and_another_dependent,
    ),
}


@pytest.mark.mutation
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_broken_rule_is_found(mutant):
    patch, test = MUTANTS[mutant]
    with mock.patch.object(*patch), pytest.raises(DHTError):
        test()
    free_clients()
