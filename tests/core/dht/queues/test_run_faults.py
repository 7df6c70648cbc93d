"""The four guarantees of runs, with a fault at each write of a worker, and a mutant for each of J22 to J24."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter, defaultdict
from functools import partial
from unittest import mock

import pytest
from queues import test_run_calls as calls
from queues.runs_support import WAIT_S, error_of, questions_of, simulated

from agi.core.dht import DHTError, Json, StepFailed
from agi.core.dht.client.runs.runner import Runner
from agi.core.dht.runs import runs as stored_runs
from agi.core.dht.testing.simulation import free_clients
from lab.healthy import in_new_process

WRITES = "Update", "ReplicaPut", "ReplicaDelete"
LEASE_S = 2


class Model:
    """Two runs whose steps and tools never return the same value twice."""

    def __init__(self, name):
        self.name = name
        self.numbers = itertools.count()
        self.returned = defaultdict(set)
        self.started = Counter()
        self.repeated = []
        """The steps that have started after they had returned, or after the run had gone on without them."""
        self.children = defaultdict(set)
        self.published = set()

    def queues(self, client):
        return [client.queue(f"{each} {self.name}", codec=Json(), lease=LEASE_S, tries=4) for each in ("runs", "tools")]

    async def work(self, client):
        runs, tools = self.queues(client)

        async def tool(body):
            self.children[body].add(tools.current_job().id)
            return f"{body} {next(self.numbers)}"

        await asyncio.gather(
            runs.work(lambda _: self.agent(runs.current_job(), tools), concurrency=2), tools.work(tool, concurrency=2)
        )

    async def agent(self, job, tools):
        async def noted(name, call):
            value = await call
            self.returned[job.id, name].add(repr(value))
            return value

        async def reply(name, size):
            if self.returned.get((job.id, name)) or (name == "primary" and self.started[job.id, "fallback"]):
                self.repeated.append(name)
            self.started[job.id, name] += 1
            await asyncio.sleep(0.01)
            if name == "primary" and self.started[job.id, name] == 1:
                raise ConnectionError
            return f"{next(self.numbers)}".ljust(size)

        def step(name, size=0):
            return noted(name, job.step(name, reply, name, size))

        plan = await step("plan", 2000)
        try:
            other = await step("primary")
        except StepFailed:
            other = await step("fallback")
        topics = [f"{job.id} {plan.strip()} {each}" for each in "abc"]
        found = await noted("research", job.gather("research", topics, queue=tools))
        _, _, is_approved = await asyncio.gather(
            step("draft"),
            noted("check", job.gather("check", [f"{job.id} {other}"], queue=tools)),
            noted("publish?", job.ask("publish?", found)),
        )
        if is_approved:
            await job.step("publish", self.publish, job.id)
        return [is_approved, found]

    async def publish(self, job_id):
        self.published.add(job_id)

    async def decide(self, run, verdict):
        [question] = await questions_of(run)
        assert run.id not in self.published
        assert await run.answer(question.id, verdict)
        assert await run.result(WAIT_S) == [verdict, question.payload]


async def survives(agents, fault, point):
    """Checks two runs whose first worker meets a fault at this write. Returns whether it has made that many."""
    model = Model(point)
    hosts = agents.sim.hosts
    network = agents.cluster.network
    first, second = f"first{point}", f"second{point}"
    policy = network.policy
    writes = itertools.count()
    victims = []

    def strike(source, target, message):
        if source == first and type(message).__name__ in WRITES and next(writes) == point:
            victim = hosts[target if fault == "node" else first]
            victims.append(victim)
            victim.kill() if fault == "kill" else victim.pause()
        return policy(source, target, message)

    async def recover():
        while not victims:  # noqa: ASYNC110  # A killed process cannot set an event.
            await asyncio.sleep(0.02)
        in_new_process(agents.cluster, second, model.work)
        await asyncio.sleep(LEASE_S + 0.2 + point % 5 * 0.3)  # It returns at about the time of the next attempt.
        victims[0].resume()

    in_new_process(agents.cluster, first, model.work)
    await asyncio.sleep(0.5)
    runs, tools = model.queues(agents.client)
    network.policy = strike
    recovery = asyncio.create_task(recover())
    approved, refused = await runs.submit_many(["same", "same"])
    await asyncio.gather(model.decide(approved, True), model.decide(refused, False))
    network.policy = policy
    await recovery if victims else recovery.cancel()
    await asyncio.sleep(0.3)

    assert {len(values) for values in model.returned.values()} == {1}, model.returned
    assert fault != "kill" or not model.repeated  # A paused worker may run a step before it learns of its successor.
    assert [len(ids) for ids in model.children.values()] == [1] * 8, model.children
    assert len([each async for each in tools.jobs()]) == 8
    assert model.published == {approved.id}
    for name in {first, second} & hosts.keys():
        hosts[name].kill()
    return bool(victims)


async def survives_all(agents, fault, first, stride):
    for point in itertools.count(first, stride):
        if not await survives(agents, fault, point):
            assert point > 50
            return


@pytest.mark.parametrize(("fault", "first"), [("kill", 9), ("pause", 22), ("node", 35)])
@simulated
async def test_runs_survive_a_fault_at_some_writes(agents, fault, first):
    await survives_all(agents, fault, first, 60)


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize(("fault", "stride"), [("kill", 1), ("pause", 3), ("node", 7)])
@simulated
async def test_runs_survive_a_fault_at_every_write(agents, fault, stride):
    await survives_all(agents, fault, 0, stride)


@pytest.mark.parametrize("late", ["step", "wait"])
@simulated
async def test_only_the_last_attempt_adds_to_the_history(agents, late):
    """The old worker loses its lease without noticing. It ends its step, or begins its wait, during the new attempt."""
    returned = []

    async def work(who, client):
        runs = client.queue("contested", codec=Json(), lease=LEASE_S)

        async def agent(body):
            job = runs.current_job()
            is_first = not returned or who == "old" or (late == "wait" and len(returned) == 1)
            if who == "old":
                lease = job._delivery.worker._lease
                lease.renew, lease.has_expired = partial(asyncio.sleep, 0), bool
            returned.append(await job.step("s", asyncio.sleep, 8 * (who == "old" and late == "step"), who))
            await asyncio.sleep(is_first * (12 if who == "new" else 8 * (late == "wait")))
            return await job.gather("g", [who], queue=client.queue("tools", codec=Json()))

        await runs.work(agent)

    agents.serve(None)
    run = await agents.client.queue("contested", codec=Json()).submit(0)
    in_new_process(agents.cluster, "old", partial(work, "old"))
    in_new_process(agents.cluster, "new", partial(work, "new"), delay_s=1)
    await asyncio.sleep(9)
    agents.sim.hosts["old"].kill()
    assert await run.result(WAIT_S) == ["NEW"]
    assert agents.log == ["new"]
    assert set(returned) == {"new" if late == "step" else "old"}


async def fails_for_good(agents, ending, point):
    """Kills the worker of a run that undoes its work at this write. Returns whether it has made that many."""
    shipped = []
    refunded = []

    async def ship():
        if refunded:
            shipped.append(True)
            return
        raise ConnectionError

    async def refund():
        refunded.append(True)

    async def work(client):
        runs = client.queue(f"orders {point}", lease=LEASE_S, tries=9)

        async def agent(body):
            job = runs.current_job()
            try:
                await job.step("ship", ship)
            except StepFailed as error:
                await job.step("refund", refund)
                if ending == "raise":
                    raise
                await job.fail(error, retry=False)

        await runs.work(agent)

    network = agents.cluster.network
    policy = network.policy
    first, second = f"first{point}", f"second{point}"
    writes = itertools.count()

    def strike(source, target, message):
        if source == first and type(message).__name__ in WRITES and next(writes) == point:
            agents.sim.hosts[first].kill()
        return policy(source, target, message)

    run = await agents.client.queue(f"orders {point}").submit(b"")
    network.policy = strike
    in_new_process(agents.cluster, first, work)
    in_new_process(agents.cluster, second, work, delay_s=1)
    assert "'ship' has failed" in await error_of(run)
    network.policy = policy
    assert not shipped
    assert await run.retry()
    await run.result(WAIT_S)
    assert shipped == [True]
    for name in {first, second} & agents.sim.hosts.keys():
        agents.sim.hosts[name].kill()
    return next(writes) > point


@pytest.mark.parametrize("ending", ["raise", "fail"])
@simulated
async def test_no_crash_repeats_a_step_whose_handler_has_acted(agents, ending):
    agents.serve(None)
    point = 0
    while await fails_for_good(agents, ending, point):
        point += 1
    assert point > 5


async def forgets_before_it_fails(self, error, final=None, forget=Runner.forget):
    await forget(self, error)


async def saves_nothing_before_a_wait(self, *, with_failures):
    pass


async def saves_no_failures(self, *, with_failures, save=Runner._save):
    await save(self, with_failures=False)


async def answers_any_question(self, job_id, question_id, answer, answer_by_id=stored_runs.Runs.answer):
    asked = await self.questions(await self._records.get(job_id))
    return await answer_by_id(self, job_id, asked[0].id if asked else question_id, answer)


async def submits_before_the_wait(self, suspend=Runner._suspend):
    for name, wait in self._waits.items():
        if wait.write is not None:
            await self._manager.client.transact(
                lambda tx, wait=wait: wait.write(tx, mock.Mock(for_children=lambda options: options))
            )
            self._waits[name] = wait._replace(write=None)
    await suspend(self)


killed_at_many_writes = partial(simulated(survives_all), fault="kill", first=0, stride=2)
MUTANTS = {
    "J22: an old attempt adds to the history": (
        (Runner, "_owns", lambda self, record: record.entry == self._first.entry),
        partial(test_only_the_last_attempt_adds_to_the_history, late="step"),
    ),
    "J22: a step returns before it is stored": ((Runner, "_save", saves_nothing_before_a_wait), killed_at_many_writes),
    "J22: a handled failure is not stored": ((Runner, "_save", saves_no_failures), killed_at_many_writes),
    "J22: a failure is forgotten before the job fails": (
        (Runner, "forget", forgets_before_it_fails),
        partial(test_no_crash_repeats_a_step_whose_handler_has_acted, ending="raise"),
    ),
    "J23: children come before the wait": ((Runner, "_suspend", submits_before_the_wait), killed_at_many_writes),
    "J24: an answer goes to any open question": (
        (stored_runs.Runs, "answer", answers_any_question),
        calls.test_an_answer_counts_only_for_its_own_submission,
    ),
}


@pytest.mark.heavy
@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", MUTANTS)
def test_a_broken_rule_is_found(mutant):
    patch, test = MUTANTS[mutant]
    with mock.patch.object(*patch), pytest.raises((AssertionError, DHTError, pytest.fail.Exception)):
        test()
    free_clients()  # The error's traceback has kept the clients of killed workers beyond their simulation.
