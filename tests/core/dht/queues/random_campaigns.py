"""Runs a random history of scripts, workers and operators on a random graph of jobs with keys.

Each result spells out the results that it was computed from, so the model is a single equation for each job.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
from dataclasses import dataclass

from cluster import Cluster
from job_graphs_support import DAY_MS, LARGE, leftovers

from agi.core.dht import JobCancelled, JobChanged, JobFailed, NotFound
from agi.core.dht.errors import JobLost
from agi.core.dht.jobs.finders import Finders

SETTLE_S = 0.1
UNUSABLE = JobChanged, JobFailed, JobCancelled, NotFound
RERUN = {"if_changed": "rerun", "retry": True}


@dataclass(frozen=True)
class Spec:
    key: str
    queue: str
    after: list[str]
    any_outcome: bool
    has_child: bool
    finds: list[str]
    expires: bool
    is_large: bool


def draw_graph(rng: random.Random) -> dict[str, Spec]:
    specs = {}
    for number in range(rng.randint(2, 5)):
        after = sorted(rng.sample([*specs], min(len(specs), rng.choice((0, 1, 1, 1, 2, 2)))))
        others = [key for key in specs if key not in after]
        specs[f"k{number}"] = Spec(
            key=f"k{number}",
            queue=rng.choice("ab"),
            after=after,
            any_outcome=bool(after) and rng.random() < 0.4,
            has_child=rng.random() < 0.2,
            finds=[rng.choice(others)] if others and rng.random() < 0.5 else [],
            expires=rng.random() < 0.4,
            is_large=rng.random() < 0.1,
        )
    return specs


def finders_first(specs: dict[str, Spec]) -> list[Spec]:
    """Puts each job as early as its `after` allows, and so usually before the jobs that it finds."""
    order = {}
    while left := [spec for spec in specs.values() if spec.key not in order]:
        last = next(spec for spec in reversed(left) if order.keys() >= set(spec.after))
        order[last.key] = last
    return [*order.values()]


def compute(body: bytes, inputs: list[bytes]) -> bytes:
    return b"%s(%s)" % (body, b",".join(inputs))


async def text_of(handle) -> bytes:
    return (await handle.result(0)).removesuffix(LARGE)


class Campaign:
    def __init__(self, cluster: Cluster, client, seed: int) -> None:
        self.cluster = cluster
        self.client = client
        self.rng = random.Random(seed)
        self.specs = draw_graph(self.rng)
        self.order = [*self.specs.values()] if seed % 2 else finders_first(self.specs)
        self.queues = {name: client.queue(name, tries=1) for name in "ab"}
        self.versions = dict.fromkeys(self.specs, 0)
        self.submitted = {}
        self.running = []
        """The jobs that have read their inputs, each with the result that it has yet to store."""
        self.ran = []
        self.history = [*self.order]

    def body(self, key):
        return f"{key}v{self.versions[key]}".encode()

    def handle(self, key):
        return self.queues[self.specs[key].queue].handle(key=key)

    def chance(self, share):
        return self.rng.random() < share

    # --- the actors

    async def script(self, start=0, end=None, **options):
        """Submits a part of the graph, and looks up the jobs before it."""
        self.history.append(("script", dict(self.versions), start, end, options))
        if len(self.history) % 3:  # As in a new process.
            self.queues["a"]._manager.finders = Finders()
        specs = self.order
        handles = {spec.key: self.handle(spec.key) for spec in specs[:start]}
        for spec in specs[start:end]:
            queue = self.queues[spec.queue]
            arguments = options | {
                "after": [handles[key] for key in spec.after],
                "any_outcome": spec.any_outcome,
                "result_ttl": 86400 * (1 if spec.expires else 300),
            }
            if self.chance(0.5):
                handles[spec.key] = await queue.submit(self.body(spec.key), key=spec.key, **arguments)
            else:
                [handles[spec.key]] = await queue.submit_many([self.body(spec.key)], keys=[spec.key], **arguments)
            self.submitted[spec.key] = handles[spec.key]
        await asyncio.sleep(SETTLE_S)
        return handles

    async def work(self, count=999, broken=(), *, is_slow=False):
        for _ in range(count):
            if (job := await self.take()) is None:
                return
            self.history.append(("run", job.key, job.key in broken, is_slow))
            self.ran.append(job.key)
            if job.key in broken:
                await job.fail("broken")
            elif (result := await self.call(job)) is not None:
                self.running.append((job, result))
                if not is_slow:
                    await self.finish_running()
            await asyncio.sleep(SETTLE_S)

    async def take(self):
        for queue in self.queues.values():
            if (await queue.status()).waiting and (job := await queue.take(timeout=0)):
                return job
        return None

    async def call(self, job):
        """The job's function. It returns None if it has postponed the job or has failed."""
        if (spec := self.specs.get(job.key)) is None:
            return compute(job.body, [])
        inputs = await job.dependencies()
        try:
            results = [await self.read(each, spec) for each in inputs]
        except UNUSABLE as error:
            return await job.fail(error)
        if len(inputs) > len(spec.after) or not (spec.has_child or spec.finds):
            return compute(job.body, results) + LARGE * spec.is_large
        queue = self.queues[spec.queue]
        found = [self.submitted.get(key) if self.chance(0.3) else None for key in spec.finds]
        found = [handle or self.handle(key) for handle, key in zip(found, spec.finds, strict=True)]

        async def wait(_):
            bodies = [compute(b"child", results)] * spec.has_child
            await job.postpone(after=await queue.submit_many(bodies) + found)

        return await self.client.transact(wait)

    async def read(self, handle, spec):
        is_missing = spec.any_outcome and (await handle.status()).state != "done"
        return b"-" if is_missing else await text_of(handle)

    async def finish_running(self):
        while self.running:
            job, result = self.running.pop()
            self.history.append(("finish", job.key))
            with contextlib.suppress(JobLost, JobCancelled):
                if self.chance(0.3):
                    await self.client.transact(lambda _, job=job, result=result: job.done(result))
                else:
                    await job.done(result)
        await asyncio.sleep(SETTLE_S)

    async def operate(self, action):
        key = self.rng.choice([*self.specs])
        self.history.append((action, key))
        with contextlib.suppress(NotFound):
            if action == "expire":
                await self.finish_running()
                self.cluster.pass_time(2 * DAY_MS)
            elif action == "cancel":
                await self.handle(key).cancel(dependencies=self.chance(0.5))
            elif action == "resolve":
                await self.handle(key).resolve(self.rng.choice((b"manual yes", b"manual no")))
            else:
                await self.handle(key).retry()
        await asyncio.sleep(SETTLE_S)

    # --- the history

    def edit(self):
        for key in self.specs:
            if self.chance(0.15):
                self.versions[key] = self.rng.randrange(3)

    async def take_random_steps(self):
        self.edit()
        end = self.rng.randint(1, len(self.specs)) if self.chance(0.4) else len(self.specs)
        start = self.rng.randrange(end) if self.chance(0.4) else 0
        mode = self.rng.choice(("rerun", "rerun", "rerun", "keep", "raise"))
        with contextlib.suppress(JobChanged):
            handles = await self.script(start, end, if_changed=mode, retry=self.chance(0.6))
            pruned = self.rng.choice("ab")
            kept = [handle for key, handle in handles.items() if self.specs[key].queue == pruned]
            if kept and not start and self.chance(0.3):
                self.history.append(("prune", pruned))
                await self.queues[pruned].prune(kept)
        for action in self.rng.sample(["work", "slow work", "cancel", "resolve", "retry", "expire"], 6):
            if action == "work" and self.chance(0.85):
                await self.work(self.rng.choice((1, 2, 99, 99, 99)), [key for key in self.specs if self.chance(0.15)])
            elif action == "slow work" and self.chance(0.3):
                await self.work(is_slow=True)
            elif "work" not in action and self.chance(0.25):
                await self.operate(action)

    async def run(self):
        for _ in range(self.rng.randint(3, 7)):
            await self.take_random_steps()
        self.edit()
        await self.finish_script()
        await self.check_that_a_repetition_runs_nothing()
        await self.check_that_only_expired_jobs_run()
        self.versions[self.rng.choice([*self.specs])] = "corrected"
        await self.finish_script()
        assert await leftovers(self.client) == []

    # --- the checks

    async def results(self):
        found = {}
        for key in self.specs:
            with contextlib.suppress(NotFound):
                assert (await self.handle(key).status()).state == "done", f"{key} is unfinished"
                found[key] = await text_of(self.handle(key))
        return found

    async def finish_script(self):
        await self.script(**RERUN)
        if self.chance(0.3):
            await self.operate("resolve")
        await self.finish_running()
        await self.work()
        results = await self.results()
        for key, spec in self.specs.items():
            inputs = [results[each] for each in spec.after]
            inputs += [compute(compute(b"child", inputs), [])] * spec.has_child
            inputs += [results[each] for each in spec.finds]
            assert results[key] in (compute(self.body(key), inputs), b"manual yes", b"manual no"), f"{key} is stale"

    async def check_that_a_repetition_runs_nothing(self):
        self.ran.clear()
        await self.script()
        await self.script(**RERUN)
        await self.work()
        assert self.ran == []

    async def check_that_only_expired_jobs_run(self):
        before = await self.results()
        await self.operate("expire")
        kept = await self.results()
        self.ran.clear()
        await self.script(**self.rng.choice(({}, RERUN)))
        await self.work()
        if not any(result.startswith(b"manual") for result in before.values()):
            assert kept.keys().isdisjoint(self.ran)
            assert await self.results() == before
            await self.check_that_a_repetition_runs_nothing()
        await self.finish_script()


async def run_campaign(cluster: Cluster, seed: int) -> None:
    campaign = Campaign(cluster, await cluster.client(), seed)
    try:
        await campaign.run()
    except BaseException as error:
        error.add_note("\n".join([f"seed {seed}:", *map(str, campaign.history)]))
        raise
