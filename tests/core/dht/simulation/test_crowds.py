"""Crowds at locks, semaphores, queues and updates, in the simulation. Each test checks progress or cost."""

import asyncio
from collections import Counter
from functools import partial
from unittest.mock import patch

import pytest

from agi.core.dht import InvalidRequest, LockHeld, OutcomeUnknown
from agi.core.dht.client.api.locks.semaphore_holders import Survey, Surveyor
from agi.core.dht.queues.tickets import Tickets, tickets_of
from agi.core.dht.testing import quiet_logs, run_simulation
from lab.failover import crowds
from lab.healthy import healthy_cluster, in_new_process


def simulate(program, *args, seed=1, nodes=3):
    async def main(sim):
        return await program(await healthy_cluster(sim, nodes), *args)

    with quiet_logs():
        return run_simulation(main, seed=seed).value


def each_in_a_process(cluster, count, program, **options):
    return asyncio.gather(*(in_new_process(cluster, f"c{number}", program, **options) for number in range(count)))


def count_messages(cluster):
    counts = Counter()
    policy = cluster.network.policy

    def counted(source, target, message):
        counts[type(message).__name__] += 1
        return policy(source, target, message)

    cluster.network.policy = counted
    return counts


def slow_down(cluster, hosts, delay_s):
    policy = cluster.network.policy

    def slowed(source, target, message):
        extra_s = delay_s if source in hosts or target in hosts else 0
        return [each + extra_s for each in policy(source, target, message)]

    cluster.network.policy = slowed


def test_a_locks_waiters_are_served_in_order_and_do_not_spin():
    async def main(cluster):
        order = []

        async def take(client, number):
            await asyncio.sleep(number / 50)
            for _ in range(2):
                async with client.lock("l"):
                    order.append(number)
                    await asyncio.sleep(7 * (len(order) == 1))  # All arrive meanwhile.

        counts = count_messages(cluster)
        await in_new_process(cluster, "c", lambda client: asyncio.gather(*(take(client, n) for n in range(300))))
        return order, counts

    order, counts = simulate(main)

    assert order[:300] == list(range(300))
    assert sorted(order[300:]) == list(range(300))
    assert counts["LockWait"] < 6 * len(order)


def waiters_at(node):
    return node.ready_coordinator().proposer.lock_queues.places


def order_of_service(waiters, enter, hold_s, disturb):
    """Returns the order in which waiters get in. They arrive one after the other, while the first holders stay."""

    async def main(cluster):
        order = []

        async def take(number, client):
            async with enter(client):
                order.append(number)
                await asyncio.sleep(hold_s(number))

        calls = [in_new_process(cluster, f"c{n}", partial(take, n), delay_s=n / 5) for n in range(waiters)]
        await asyncio.sleep(waiters / 5 + 0.5)
        await disturb(cluster)
        await asyncio.gather(*calls)
        return order

    return simulate(main)


def test_a_waiter_keeps_its_place_while_its_coordinator_is_silent_for_a_moment():
    async def delay_replies(cluster):
        coordinator = next(name for name, node in cluster.running.items() if waiters_at(node))
        policy = cluster.network.policy
        until = cluster.sim.now + 1

        def delayed(source, target, message):
            extra_s = max(0, until - cluster.sim.now) if {source, target} == {coordinator, "c1"} else 0
            return [each + extra_s for each in policy(source, target, message)]

        cluster.network.policy = delayed

    order = order_of_service(6, lambda client: client.lock("l"), lambda number: 0.1 if number else 6, delay_replies)

    assert order == list(range(6))


def test_a_distant_waiter_keeps_its_turn_at_a_full_semaphore():
    async def move_away(cluster):
        slow_down(cluster, {"c33"}, 0.125)

    order = order_of_service(40, lambda client: client.semaphore("s", 32), lambda number: 10 + number, move_away)

    assert order == list(range(40))


@pytest.mark.parametrize("nodes", [3, 5])
def test_a_large_semaphore_stays_full_and_nobody_starves(nodes):
    async def main(cluster):
        sim = cluster.sim
        start = sim.now + 1
        waits = []

        async def take_turns(client):
            while (began := sim.now) < start + 4:
                async with client.semaphore("s", 48):
                    if sim.now > start + 1:
                        waits.append(sim.now - began)
                    await asyncio.sleep(0.5)

        slow_down(cluster, {"c0"}, 0.02)
        await each_in_a_process(cluster, 80, take_turns)
        return waits

    waits = simulate(main, nodes=nodes)

    assert len(waits) > 0.75 * 48 / 0.5 * 3
    assert max(waits) < 2


def test_a_waiter_that_loses_after_passing_queues_again_and_takes_the_waiter_lock():
    """Every sample shows free slots, although all are held."""

    async def stale(surveyor, wanted):
        return Survey(17, list(range(17)), {})

    async def main(cluster):
        served = []

        async def take(client):
            async with client.semaphore("s", 17):
                served.append(client)
                await asyncio.sleep(1.5)

        await each_in_a_process(cluster, 40, take)
        return len(served)

    with patch.object(Surveyor, "sample", stale):
        assert simulate(main) == 40


@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("n", [8, 39, 41, 200])
def test_a_busy_large_semaphore_refuses_another_n(nodes, n):
    async def main(client):
        await asyncio.gather(*(client.semaphore("s", 40).acquire() for _ in range(30)))
        with pytest.raises(InvalidRequest, match="n=40"):
            await client.semaphore("s", n).acquire()

    simulate(lambda cluster: in_new_process(cluster, "c", main), nodes=nodes)


def crowd_with_timeout(clients, callers, n, timeout, delay_s=0.0):
    """Returns the duration of each call, and how many were refused."""

    async def main(cluster):
        sim = cluster.sim
        until = sim.now + 3 + 20 * delay_s
        rng = sim.stream("load")
        durations = []
        refused = []

        async def call(client):
            while (began := sim.now) < until:
                try:
                    permit = await client.semaphore("s", n, timeout=timeout).acquire()
                except LockHeld:
                    refused.append(began)
                    durations.append(sim.now - began)
                else:
                    durations.append(sim.now - began)
                    await asyncio.sleep(rng.uniform(0.05, 0.5))
                    await permit.release()

        slow_down(cluster, {f"c{number}" for number in range(clients)}, delay_s)
        await each_in_a_process(cluster, clients, lambda client: asyncio.gather(*map(call, [client] * callers)))
        return durations, len(refused)

    return simulate(main)


@pytest.mark.parametrize(("clients", "callers", "n"), [(3, 33, 50), (40, 1, 20), (3, 8, 8)])
def test_a_busy_semaphore_keeps_its_timeout(clients, callers, n):
    durations, refused = crowd_with_timeout(clients, callers, n, timeout=0.1)

    assert 0 < refused < len(durations) - n
    assert max(durations) < 0.1 + 0.7


@pytest.mark.parametrize("delay_s", [0, 0.1])
@pytest.mark.parametrize(("clients", "callers"), [(3, 8), (24, 1), (8, 1), (2, 4)])
def test_nobody_is_refused_if_there_is_a_permit_for_everyone(clients, callers, delay_s):
    durations, refused = crowd_with_timeout(clients, callers, clients * callers, timeout=0, delay_s=delay_s)

    assert len(durations) >= clients * callers
    assert not refused


@pytest.mark.parametrize("running", [None, 256])
def test_an_idle_worker_starts_a_burst_of_jobs_together(running):
    async def main(cluster):
        sim = cluster.sim
        starts = []

        async def job(_):
            starts.append(sim.now)
            await asyncio.sleep(3600)

        async def add(client):
            await client.queue("q").set_limits(running=running)
            await asyncio.sleep(2)
            counts = count_messages(cluster)
            await client.queue("q").add_many([b"x"] * 256)
            await asyncio.sleep(3)
            return len(starts), counts["Update"]

        in_new_process(cluster, "worker", lambda client: client.queue("q").work(job, concurrency=256))
        return await in_new_process(cluster, "producer", add)

    started, writes = simulate(main)

    assert started == 256
    assert writes < 100


@pytest.mark.parametrize("pauses_after", [8, 64])
def test_workers_queue_for_tickets_and_start_nothing_after_a_pause(pauses_after):
    async def main(cluster):
        sim = cluster.sim
        starts = []
        enough = asyncio.Event()

        async def job(_):
            starts.append(sim.now)
            if len(starts) == pauses_after:
                enough.set()
            await asyncio.sleep(3600)

        async def operate(client):
            queue = client.queue("q")
            await queue.set_limits(running=64)
            await queue.add_many([b"x"] * 64)
            await enough.wait()
            await queue.pause()
            paused = sim.now
            await asyncio.sleep(2)
            late_s = max(starts) - paused
            await queue.resume()
            await asyncio.sleep(2)
            return late_s, len(starts)

        counts = count_messages(cluster)
        for number in range(64):
            in_new_process(cluster, f"w{number}", lambda client: client.queue("q").work(job), delay_s=0.5)
        return *await in_new_process(cluster, "operator", operate), counts["Update"]

    late_s, started, writes = simulate(main)

    assert late_s < 0.05
    assert started == 64
    assert writes < 12 * 64


def test_a_ticket_that_was_given_back_unnoticed_is_not_used_again():
    """The worker loses the race for the tickets, and then the reply to its update."""

    async def main(cluster):
        is_released = asyncio.Event()
        is_taken = asyncio.Event()

        async def unlucky(client):
            queue = client.queue("q")
            await queue.set_limits(running=1)
            await queue.add_many([b"x"] * 3)
            job = await queue.take()
            update = client.update

            async def update_without_reply(*args, **options):
                await update(*args, **options)
                is_released.set()
                await is_taken.wait()
                await asyncio.sleep(1)
                raise OutcomeUnknown("no answer")

            key = queue._keys.tickets
            await client.update(key, lambda value: tickets_of(value).encode("other", 0))
            with patch.object(client, "update", update_without_reply):
                await job.done()
                return await queue.take(timeout=5)

        async def other(client):
            await is_released.wait()
            assert await client.queue("q").take(timeout=1) is not None
            is_taken.set()
            await asyncio.sleep(10)

        return await asyncio.gather(in_new_process(cluster, "a", unlucky), in_new_process(cluster, "b", other))

    second_job, _ = simulate(main)

    assert second_job is None


@pytest.mark.parametrize("victim", ["n1", "n2", "n3"])
def test_a_restart_fails_no_update_of_a_contended_key(victim):
    async def main(cluster):
        sim = cluster.sim
        stop_at = sim.now + 2
        durations = []

        async def keep_updating(client):
            await asyncio.sleep(stop_at - 0.4 - sim.now)
            while (began := sim.now) < stop_at + 2.5:
                await client.update("total", lambda value: b"%d" % (int(value or 0) + 1))
                durations.append(sim.now - began)

        clients = each_in_a_process(cluster, 48, keep_updating)
        await asyncio.sleep(stop_at - sim.now)
        await sim.hosts[victim].spawn(cluster.running[victim].stop(10))
        sim.hosts[victim].kill(power_loss=False)
        await asyncio.sleep(1)
        cluster.boot(victim)
        await clients
        return durations, await in_new_process(cluster, "reader", lambda client: client.get("total"))

    durations, total = simulate(main)

    assert int(total) == len(durations)
    assert max(durations) < 1


@pytest.mark.parametrize(("nodes", "at_once"), [(3, 1), (5, 2)])
def test_a_large_semaphore_keeps_its_limit_under_faults(nodes, at_once):
    seen = simulate(crowds.share_permits, at_once, nodes=nodes)

    assert not seen["violations"]
    assert crowds.PERMITS // 2 < seen["peak"] <= crowds.PERMITS
    assert seen["turns"] > 200


@pytest.mark.parametrize(("nodes", "at_once"), [(3, 1), (5, 2)])
def test_a_crowded_running_limit_holds_under_faults(nodes, at_once):
    seen = simulate(crowds.run_under_limit, at_once, nodes=nodes)

    assert seen["peak"] == crowds.RUNNING
    assert seen["done"] > 200
    assert not seen["ended workers"]


@pytest.mark.mutation
def test_a_slot_too_many_in_a_sample_is_caught():
    def with_another(survey, real=Survey.candidates):
        return real(survey) + [survey.n] * survey.is_sample

    with patch.object(Survey, "candidates", with_another):
        assert simulate(crowds.share_permits, 1)["violations"]


@pytest.mark.mutation
def test_workers_that_ignore_the_tickets_of_others_are_caught():
    with patch.object(Tickets, "room_for", lambda *_: 1):
        assert simulate(crowds.run_under_limit, 1)["peak"] > crowds.RUNNING
