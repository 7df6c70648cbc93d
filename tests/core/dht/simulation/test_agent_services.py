"""Runs that write streams, in groups and under a rate limit: through kills and membership changes, and in copies."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from dataclasses import replace
from functools import partial

import pytest

from agi.core.dht import TEXT, EventsDropped, InvalidRequest, Json
from agi.core.dht.backup.merge import SnapshotMerge
from agi.core.dht.client.api.admin.restore import ClusterRestore, batches
from agi.core.dht.client.api.base import core_of
from agi.core.dht.client.api.parts import entries_of
from agi.core.dht.runtime.retry import retry_until_known
from agi.core.dht.testing import quiet_logs, run_simulation
from agi.core.dht.testing.cluster import SimCluster
from agi.core.dht.testing.scenario import address_of
from lab.healthy import SMALL, healthy_scenario, in_new_process
from lab.workloads.snapshots import RecordsInMemory, checkpoints_of

RUNS = 6
GROUPS = 2
CAP = 2
RATE = 3
BURST = 2
TOKENS = 8
KEEP_S = 3600
WAIT_S = 120
STEPS = "plan", "first tool", "second tool", "draft", "publish"
SETTINGS = {**SMALL, "expiry.parts_interval_ms": 5000}


class Service:
    """The program, and the record of what it has done. No two executions of a step write or return the same text."""

    def __init__(self, sim, name):
        self.sim = sim
        self.tags = (f"{name} {number}" for number in itertools.count())
        self.grants = []
        self.running = {}
        """The worker, queue and group of each execution in progress."""
        self.recorded = {}
        """The value that each step of each run is known to have in its history."""
        self.mistakes = []
        self.workers = {}

    @staticmethod
    def queues(client):
        return [client.queue(name, codec=Json(), lease=3, tries=9) for name in ("runs", "tools")]

    @staticmethod
    def output(client, run_id):
        return client.stream(run_id, codec=TEXT, ttl_seconds=KEEP_S)

    def start_worker(self, cluster):
        name = f"worker{len(self.workers)}"
        self.workers[name] = in_new_process(cluster, name, partial(self._work, name))
        return name

    def kill_worker(self, name):
        self.sim.hosts[name].kill()
        self.running = {tag: each for tag, each in self.running.items() if each[0] != name}

    async def _work(self, worker, client):
        runs, tools = self.queues(client)
        limit = client.rate_limit("model", per_second=RATE, burst=BURST)

        async def generate(queue, run_id, step, group):
            tag = next(self.tags)
            self.running[tag] = worker, queue, group
            if max(Counter(each[1:] for each in self.running.values()).values()) > CAP:
                self.mistakes.append(f"over the cap: {self.running}")
            if (run_id, step) in self.recorded:
                self.mistakes.append(f"{step} of {run_id} has run again")
            try:
                await limit.reserve()
                self.grants.append(self.sim.now)
                async with self.output(client, run_id).writer(step) as writer:
                    for token in tokens_of(tag):
                        await writer.write(token)
                        await asyncio.sleep(0.05)
            finally:
                self.running.pop(tag, None)
            return tag.ljust(300)

        async def agent(group):
            job = runs.current_job()
            result = {}

            def note(step, value):
                result[step] = value.strip()
                if self.recorded.setdefault((job.id, step), value) != value:
                    self.mistakes.append(f"{step} of {job.id} has changed its value")

            async def run_step(step):
                note(step, await job.step(step, generate, "runs", job.id, step, group))

            await run_step("plan")
            found = await job.gather("tools", [[job.id, step, group] for step in STEPS[1:3]], queue=tools)
            for step, value in zip(STEPS[1:3], found, strict=True):
                note(step, value)
            await run_step("draft")
            assert await job.ask("publish?", result["draft"]) == result["draft"]
            await run_step("publish")
            return result

        await asyncio.gather(
            runs.work(agent, concurrency=3), tools.work(lambda body: generate("tools", *body), concurrency=3)
        )

    async def submit(self, client):
        runs, tools = self.queues(client)
        for queue in (runs, tools):
            await queue.set_limits(running_per_group=CAP)
        groups = [f"tenant {number % GROUPS}" for number in range(RUNS)]
        return [(await runs.submit(group, group=group, result_ttl=KEEP_S)).id for group in groups]

    async def finish(self, client, run_ids):
        """Approves and follows the runs, checks their outcome, and returns the events of each."""
        runs, tools = self.queues(client)

        async def approve(_):
            async for question in runs.questions():
                await runs.handle(question.job_id).answer(question.id, question.payload)

        async def keep_approving():
            while True:
                await asyncio.sleep(1)
                await retry_until_known(approve, WAIT_S)

        async def follow(run):
            stream = self.output(client, run.id)
            events = [event async for event in stream.follow(until=run)]
            assert events == [event async for event in stream.read()]
            shown = {}
            for event in events:
                shown[event.writer] = [] if event.begins else [*shown[event.writer], event.value]
            result = await run.result()
            assert shown == {step: tokens_of(result[step]) for step in STEPS}
            return events

        approver = asyncio.create_task(keep_approving())
        async with asyncio.timeout(WAIT_S):
            found = await asyncio.gather(*(follow(runs.handle(each)) for each in run_ids))
        approver.cancel()
        assert not self.mistakes
        assert len([job async for job in tools.jobs()]) == 2 * RUNS
        for (first, began), (last, ended) in itertools.combinations(enumerate(self.grants), 2):
            assert last - first + 1 < BURST + RATE * (ended - began) + 1  # A reply may be delayed.
        return dict(zip(run_ids, found, strict=True))


def tokens_of(tag):
    return [f"{tag} {number}".ljust(100) for number in range(TOKENS)]


async def started(sim, count, joiners=(), skew_ms=0):
    scenario = healthy_scenario(sim.seed, count, SETTINGS)
    peers = dict.fromkeys(scenario.nodes, tuple(address_of(name) for name in scenario.nodes if name not in joiners))
    skews_ms = dict.fromkeys(scenario.nodes, skew_ms)
    cluster = SimCluster(sim, replace(scenario, peers=peers, joiners=joiners, skews_ms=skews_ms))
    assert await cluster.wait_converged() is None
    return cluster


async def assert_nothing_is_left(cluster, client):
    for name in cluster.running:
        cluster.sim.hosts[name].clock.jump(30 * 86_400_000)
    await asyncio.sleep(15)
    kept = "head", "~settings"
    left = [key async for key in client.iterate_keys() if key.rpartition(":")[2] not in kept]
    assert not left, left


async def run_original(sim):
    """Returns the events of each run, a dump and a snapshot with the steps recorded before each, and the time."""
    rng = sim.stream("faults")
    cluster = await started(sim, 5, joiners=("n5",))
    service = Service(sim, "original")
    copies = {}

    async def kill_workers():
        workers = [service.start_worker(cluster) for _ in range(2)]
        for _ in range(3):
            await asyncio.sleep(rng.uniform(0.5, 4))
            service.kill_worker(workers.pop(0))
            workers.append(service.start_worker(cluster))

    async def change_nodes(client):
        await asyncio.sleep(rng.uniform(0.5, 2))
        sim.hosts[rng.choice(["n1", "n2", "n3", "n4"])].kill()
        await asyncio.sleep(rng.uniform(0.5, 3))
        assert await cluster.wait_converged() is None
        cluster.come_back("n5")
        assert await cluster.wait_converged() is None
        await client.leave(rng.choice(["n1", "n2", "n3", "n4"]))

    async def dump(client):
        await asyncio.sleep(rng.uniform(1, 12))
        recorded = dict(service.recorded)
        entries = [each async for whole in client.iterate_whole() for each in entries_of(whole)]
        copies["dump"] = partial(load, entries), recorded

    async def snapshot(client):
        await asyncio.sleep(rng.uniform(1, 12))
        recorded = dict(service.recorded)
        topology, checkpoints = checkpoints_of(cluster, await retry_until_known(lambda _: client.snapshot(), WAIT_S))
        sources = {node: RecordsInMemory(records, topology.hash_algorithm) for node, records in checkpoints.items()}
        copies["snapshot"] = partial(restore, [*SnapshotMerge(topology, sources).records()]), recorded

    async def program(client):
        run_ids = await service.submit(client)
        events, *_ = await asyncio.gather(
            service.finish(client, run_ids), change_nodes(client), dump(client), snapshot(client)
        )
        return events

    events, _ = await asyncio.gather(in_new_process(cluster, "app", program), kill_workers())
    for found in events.values():
        assert [event.offset - found[0].offset for event in found] == [*range(len(found))]
    assert not cluster.findings
    return events, copies, round(1000 * sim.now)


async def load(entries, client):
    for entry in entries:
        await client.put(entry.key, entry.value, ttl_seconds=entry.expires_ms and KEEP_S)


async def restore(records, client):
    target = ClusterRestore(core_of(client), "20260101T000000Z-00000000")
    await target.begin()
    for batch in batches(records):
        await target.send(batch)
    await target.finish(b"")
    await target.close()


async def run_copy(original, fill, recorded, skew_ms, sim):
    cluster = await started(sim, 2, skew_ms=skew_ms)
    service = Service(sim, "copy")
    service.recorded = recorded

    async def program(client):
        copied = await service.finish(client, [*original])
        for run_id, events in original.items():
            stream = service.output(client, run_id)
            for event in [each for each in events if each not in copied[run_id]][::TOKENS]:
                with pytest.raises((EventsDropped, InvalidRequest)):  # A reader that has seen it must not carry on.
                    await anext(stream.read(event.offset))
        for worker in service.workers.values():
            worker.cancel()
        await asyncio.sleep(2)
        await assert_nothing_is_left(cluster, client)

    await in_new_process(cluster, "operator", fill)
    for _ in range(2):
        service.start_worker(cluster)
    await in_new_process(cluster, "app", program)
    assert not cluster.findings


@pytest.mark.parametrize("seed", [3])
def test_runs_finish_through_faults_and_in_a_dump_and_a_snapshot(seed):
    with quiet_logs():
        events, copies, ended_ms = run_simulation(run_original, seed=seed, steps_max=10**9).value
        for fill, recorded in copies.values():
            run_simulation(partial(run_copy, events, fill, recorded, ended_ms), seed=seed + 1, steps_max=10**9)
