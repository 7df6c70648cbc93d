"""Groups of jobs, through the client. lab/workloads/queue_programs.py checks their order and limit at random."""

from __future__ import annotations

import asyncio
from collections import Counter
from unittest import mock

import pytest
from cluster import Cluster
from queue_crashes import cut_off, in_virtual_time

from agi.core.dht import GroupStatus, InvalidRequest, QueueLimits, SyncDHTClient
from agi.core.dht.client.queue_api.restoring import restore_head
from agi.core.dht.protocol.registers import queue_groups
from agi.core.dht.queues.commands import CommandSteps


async def take_all(queue):
    jobs = []
    while (job := await queue.take(timeout=0)) is not None:
        jobs.append(job)
    return jobs


@pytest.mark.parametrize("backlog", ["grouped", "ungrouped", "added"])
@pytest.mark.parametrize("slots", [1, 4])
def test_a_new_tenant_takes_the_next_free_slot(backlog, slots):
    @in_virtual_time()
    async def check(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        started = []

        async def run(body):
            started.append(queue.current_job().group)
            await asyncio.sleep(5 + len(started) / 10)

        if backlog == "added":
            await queue.add_many([b""] * 300)
        else:
            await queue.submit_many([b""] * 300, group="big" if backlog == "grouped" else None)
        worker = asyncio.create_task(queue.work(run, concurrency=slots))
        await asyncio.sleep(8)
        handle = await queue.submit(b"", group="new")
        before = len(started)
        await handle.result(11)
        assert started[before] == "new"
        worker.cancel()
        await asyncio.wait([worker])

    check()


@in_virtual_time()
async def test_no_group_exceeds_its_limit_however_many_there_are(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.set_limits(running_per_group=1)
    assert await queue.limits() == QueueLimits(running_per_group=1)
    for number in range(110):
        await queue.submit_many([b"", b""], group=f"g{number}")
    status = await queue.status()
    assert (status.waiting, len(status.groups)) == (220, 64)
    done = Counter()
    while jobs := await take_all(queue):
        assert len({job.group for job in jobs}) == len(jobs)
        done.update(job.group for job in jobs)
        await asyncio.gather(*(job.done() for job in jobs))
    assert done == {f"g{number}": 2 for number in range(110)}
    assert (await queue.join(timeout=1)).groups == {}


@in_virtual_time()
async def test_the_limit_counts_each_priority_and_spares_jobs_without_a_group(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.set_limits(running_per_group=1)
    for options in ({"group": "a", "priority": "high"}, {"group": "a"}, {}):
        await queue.submit_many([b"", b""], **options)
    assert Counter(job.group for job in await take_all(queue)) == {"a": 2, None: 2}
    status = await queue.status()
    assert status.groups == {"a": GroupStatus(waiting=2, running=2)}
    assert Counter(job.group for job in status.running) == {"a": 2, None: 2}
    waiting = asyncio.create_task(queue.take(timeout=2))
    await asyncio.sleep(0.5)
    await queue.set_limits()
    assert (await waiting).group == "a"


@in_virtual_time()
async def test_a_job_that_ends_makes_room_for_its_group_before_a_lower_priority(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    order = []

    async def run(body):
        order.append(body)

    await queue.set_limits(running_per_group=1)
    await queue.submit(b"low", priority="low")
    await queue.submit_many([b"1", b"2"], group="acme")
    await queue.work(run, idle=0)
    assert order == [b"1", b"2", b"low"]


@in_virtual_time()
async def test_jobs_at_their_limit_cost_an_idle_worker_no_writes(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.set_limits(running_per_group=1)
    await queue.submit_many([b""] * 2, group="acme")
    first = await queue.take()
    waiting = asyncio.create_task((await cluster.client()).queue("jobs").take())
    await asyncio.sleep(2)
    with mock.patch.object(CommandSteps, "change", side_effect=AssertionError) as change:
        await asyncio.sleep(30)
    assert not change.called
    await first.done()
    assert await asyncio.wait_for(waiting, 0.5)


@pytest.mark.parametrize("limit", [2, None])
def test_a_limit_that_is_raised_while_no_job_waits_lets_the_next_one_wake_a_worker(limit):
    @in_virtual_time()
    async def check(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        await queue.set_limits(running_per_group=1)
        await queue.submit(b"", group="acme")
        await queue.take()
        waiting = asyncio.create_task((await cluster.client()).queue("jobs").take())
        await asyncio.sleep(1)
        await queue.set_limits(running_per_group=limit)
        await queue.submit(b"", group="acme")
        assert await asyncio.wait_for(waiting, 0.5)

    check()


WAYS_BACK = ["fail", "delay", "postpone", "wait", "retry_dead", "retry", "cancel", "crash", "close"]


@pytest.mark.parametrize("way", WAYS_BACK)
def test_a_job_returns_to_its_group(way):
    @in_virtual_time()
    async def check(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs")
        worker = await cluster.client(host="worker")
        await queue.set_limits(running_per_group=1)
        handle = await queue.submit(b"again", group="acme")
        job = await worker.queue("jobs", lease=1).take()
        await queue.submit(b"next", group="acme")
        if way in ("fail", "delay"):
            await job.fail(delay=0.5 * (way == "delay"))
        elif way == "postpone":
            await job.postpone(delay=0.5)
        elif way == "wait":
            child = await worker.queue("other").submit(b"")
            await job.postpone(after=[child])
            await child.resolve()
        elif way in ("retry_dead", "retry"):
            await job.fail(retry=False)
            assert [each.group async for each in queue.dead()] == ["acme"]
            assert await (handle.retry() if way == "retry" else queue.retry_dead())
        elif way == "cancel":
            await handle.cancel()
            await job.done()
            assert await handle.retry()
        elif way == "crash":
            cut_off(cluster, "worker")
        else:
            await worker.close()
        await asyncio.sleep(2)
        await queue.repair()
        assert (await queue.status()).groups == {"acme": GroupStatus(waiting=2, running=0)}
        assert (await handle.status()).group == "acme"
        for _ in range(2):
            [job] = await take_all(queue)
            assert job.group == "acme"
            await job.done()
        assert (await queue.join(timeout=1)).groups == {}

    check()


@in_virtual_time()
async def test_cancelled_jobs_leave_the_counts_and_every_list(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.submit_many([b""] * 250, group="big")
    some, gone = [await queue.submit_many([b""] * 20, group=group) for group in ("some", "gone")]
    for handle in (some[3], *gone):
        await handle.cancel()
    status = await queue.status()
    assert status.groups == {"big": GroupStatus(250, 0), "some": GroupStatus(19, 0)}
    assert (status.waiting, status.unchecked) == (269, 50)
    await queue.cancel_many(some)
    assert list((await queue._lanes.lane("normal").head()).groups) == ["", "big"]


@in_virtual_time()
async def test_the_jobs_that_a_job_submits_inherit_its_group(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    groups = {}

    async def run(body):
        job = queue.current_job()
        groups[body] = job.group
        if body == b"run":
            await job.gather("children", [b"child"])
            await queue.submit(b"inherits")
            await queue.submit(b"other", group="other")
            await queue.submit(b"none", group="")

    await queue.set_limits(running_per_group=1)
    await queue.submit(b"run", group="acme")
    await queue.work(run, idle=0)
    assert groups == {b"run": "acme", b"child": "acme", b"inherits": "acme", b"other": "other", b"none": None}


@in_virtual_time()
async def test_another_queue_or_client_gets_a_group_only_on_request(cluster: Cluster) -> None:
    client, stranger = await cluster.client(), await cluster.client()
    queue, mail = client.queue("jobs"), client.queue("mail")
    handles = []

    async def run(body):
        handles.append(await mail.submit(b""))
        handles.append(await stranger.queue("jobs").submit(b"", delay=60))
        handles.append(await client.queue("jobs").submit(b"", delay=60))

    await queue.submit(b"", group="acme")
    await queue.work(run, idle=0)
    assert [(await handle.status()).group for handle in handles] == [None, None, "acme"]
    assert not (await mail._lanes.lane("normal").head()).groups


@in_virtual_time()
async def test_a_dump_merges_into_a_queue_with_its_groups(cluster: Cluster) -> None:
    client = await cluster.client()
    source, target = client.queue("source"), client.queue("target")
    await source.set_limits(running_per_group=1)
    await source.submit_many([b"x" * 600] * 3, group="a")
    await source.submit_many([b""] * 2, group="b")
    await source.submit(b"", group="c", delay=1)
    await source.take()
    await target.submit(b"", group="a")
    await target.take()
    dump = [whole async for whole in client.iterate_whole("queue:source:")]
    assert not any(whole.lacks for whole in dump)
    values = {whole.entry.key.replace("source", "target"): whole.entry.value for whole in dump}
    head = values.pop("queue:target:~normal:head")
    await client.put_many(values)
    await asyncio.sleep(1)
    for _ in range(2):
        await restore_head(target, head, "normal")
        assert (await target.status()).groups == {"a": GroupStatus(3, 1), "b": GroupStatus(2, 0)}
    await target.repair()
    assert [job.group for job in await take_all(target)] == ["b", "c"]


@in_virtual_time()
async def test_the_jobs_of_a_restored_index_chunk_return_to_their_group(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    for _ in range(10):
        await queue.submit(bytes(600), group="acme")
    lane = queue._lanes.lane("normal")
    _, index, _ = (await lane.head()).groups["acme"].runs
    key = lane.keys.chunk_key(index.id)
    value = await client.get(key)
    await client.delete(key)
    assert len(await take_all(queue)) == 2
    await client.put(key, value)
    assert await queue.retry_dead() == 1
    assert (await queue.status()).groups == {"acme": GroupStatus(waiting=8, running=2)}


@in_virtual_time()
async def test_the_jobs_of_a_restored_index_chunk_return_to_their_shared_list(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    with mock.patch.object(queue_groups, "GROUPS_MAX", 0):
        for _ in range(10):
            await queue.submit(bytes(600), group="acme")
    lane = queue._lanes.lane("normal")
    _, shared = (await lane.head()).groups.values()
    key = lane.keys.chunk_key(shared.runs[1].id)
    value = await client.get(key)
    await client.delete(key)
    for job in await take_all(queue):
        await job.done()
    await queue.set_limits(running_per_group=1)
    await queue.submit(b"in a list of its own", group="acme")
    running = await queue.take()
    await client.put(key, value)
    assert await queue.retry_dead() == 1
    assert await take_all(queue) == []
    await running.done()
    assert len(await take_all(queue)) == 1


@pytest.mark.parametrize("group", [7, b"acme", "é" * 65, "\ud800"], ids=["int", "bytes", "long", "surrogate"])
def test_a_bad_group_is_refused(group):
    @in_virtual_time()
    async def check(cluster: Cluster) -> None:
        client = await cluster.client()
        with pytest.raises(InvalidRequest, match="group must be"):
            await client.queue("jobs").submit(b"", group=group)
        with pytest.raises(InvalidRequest, match="running_per_group must be"):
            await client.queue("jobs").set_limits(running_per_group=0)
        assert await client.queues() == []

    check()


@pytest.mark.real_time
def test_a_blocking_job_has_its_group_and_passes_it_on(tmp_path):
    with SyncDHTClient.open(tmp_path / "state") as client:
        queue = client.queue("jobs")
        groups = {}

        def run(body):
            groups[body] = queue.current_job().group
            if body == b"parent":
                queue.submit(b"one")
                queue.submit_many([b"many"])
                list(queue.map([b"mapped"]))
                list(queue.map([b"apart"], group="other"))

        queue.submit_many([b"parent"], group="acme")
        queue.set_limits(running_per_group=2)
        queue.work(run, concurrency=2, idle=0)
        assert groups == dict.fromkeys([b"parent", b"one", b"many", b"mapped"], "acme") | {b"apart": "other"}
