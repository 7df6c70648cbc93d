"""When jobs start under a queue's limits, and in which worker."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
from collections import Counter
from functools import partial

import pytest
from cluster import Cluster
from queue_crashes import cut_off, in_virtual_time
from queues.job_interface_support import now, working

from agi.core.dht.queues.settings import QueueLimits
from agi.core.dht.queues.starts import Conditions, Place, StartGate
from agi.core.dht.queues.tickets import CANDIDATES, OFFER_MS, Tickets


@pytest.mark.parametrize("seed", range(10))
def test_any_order_of_events_keeps_the_limits_and_leaks_no_place(seed: int) -> None:
    rng = random.Random(seed)
    gates = [StartGate(f"w{number}") for number in range(12)]
    starts = {}
    known = Conditions(QueueLimits(rng.choice((1, 5)), rng.choice((None, 4))), False, Tickets(), {}, 10_000)
    for _ in range(500):
        gate = rng.choice(gates)
        wanted = [Place() for _ in range(rng.randrange(3))]
        gate.is_candidate = rng.random() < 0.7
        for place in [each for each in starts if each in gate.places]:
            event = rng.choice(("runs", "ends", "is delayed"))
            if event == "ends":
                gate.release(place, is_used=True)
            elif event == "is delayed":
                gate.return_start(place)
                wanted.append(place)
                starts[place] = None
        proposal = gate.propose(known, wanted)
        if rng.random() < 0.8:  # Otherwise the write has failed.
            gate.commit(proposal)
            starts |= proposal.granted
            known = known._replace(tickets=proposal.tickets, now_ms=known.now_ms + rng.randrange(300))
        assert sum(len(each.places) for each in gates) <= len(known.tickets.tickets) <= known.limits.running
    assert all(b.at_ms - a.at_ms >= 250 for a, b in itertools.pairwise(sorted(filter(None, starts.values()))))
    for gate in gates:
        gate.places.clear()
        known = known._replace(tickets=gate.propose(known, []).tickets)
    known = known._replace(now_ms=known.now_ms + OFFER_MS, limits=QueueLimits(known.limits.running))
    assert len(gates[0].propose(known, [Place() for _ in range(9)]).granted) == known.limits.running


@pytest.mark.parametrize(("running", "workers", "rate"), [(4, 4, None), (1, 3, None), (4, 2, 100), (2, 12, None)])
def test_workers_share_the_places_and_leave_none_idle(running: int, workers: int, rate: float | None) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        counts = Counter()

        async def function(number, _):
            counts[number] += 1
            await asyncio.sleep(0.5)

        await queue.set_limits(running=running, per_second=rate)
        await queue.add_many([b""] * 60 * running)
        began = now()
        async with contextlib.AsyncExitStack() as stack:
            for number in range(workers):
                own = (await cluster.client()).queue("jobs")
                await stack.enter_async_context(working(own, partial(function, number), concurrency=4))
                await asyncio.sleep(0.1)
            await queue.join()
        assert len(counts) >= min(workers, running + CANDIDATES)
        assert max(counts.values()) <= 2 * counts.total() / workers
        assert now() - began < 33

    run()


@pytest.mark.parametrize(("workers", "interval"), [(1, 2), (2, 2), (2, 8)])
def test_a_recovered_job_obeys_the_rate_limit_and_is_not_starved(workers: int, interval: float) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        starts = {}

        async def function(body):
            starts[body] = now()
            await asyncio.sleep(4.5)

        await queue.set_limits(per_second=1 / interval)
        await queue.add_many([b"%d" % number for number in range(10)])
        await (await cluster.client(host="dead")).queue("jobs", lease=5).take()
        cut_off(cluster, "dead")
        queues = [(await cluster.client()).queue("jobs", lease=3) for _ in range(workers)]
        await asyncio.gather(*(each.work(function, concurrency=4, idle=0) for each in queues))
        assert min(b - a for a, b in itertools.pairwise(starts.values())) > interval - 0.06
        assert list(starts).index(b"0") < 7

    run()


async def test_pausing_a_queue_that_does_not_exist_says_so(caplog: pytest.LogCaptureFixture) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        await client.queue("jobs").submit(b"")
        for name in ("jobs", "typo"):
            await client.queue(name).pause()
            assert await client.queue(name).is_paused()
            assert ("does not exist" in caplog.text) == (name == "typo")


@in_virtual_time()
async def test_tasks_that_lose_a_race_do_not_overtake_the_due_jobs_of_that_lane(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.submit_many([b"low"] * 3, priority="low")
    await queue.submit_many([b"high"] * 3, priority="high", delay=1)
    await queue.submit(b"high", priority="high")
    await asyncio.sleep(2)
    assert [job.body for job in await asyncio.gather(*(queue.take() for _ in range(4)))] == [b"high"] * 4
