"""What dependencies cost: in keys read and written by a client, and in the space of a store."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections import Counter
from unittest import mock

import pytest
from cluster import Cluster
from job_interface_support import echo, now
from queue_crashes import in_virtual_time
from still_time import StillLoop

from agi.core.dht import StorageFull
from agi.core.dht.client.api.queue_store import ClientQueueStore
from agi.core.dht.client.jobs import dependencies, submissions
from agi.core.dht.jobs import blocked, gates
from agi.core.dht.queues.keys import QueueKeys
from agi.core.dht.queues.store import QueueStore
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.memory import MemoryStore


@contextlib.contextmanager
def counted():
    """Counts the keys that queue operations read, list and swap."""
    counts = Counter()
    get, first_page, replace = ClientQueueStore.get, QueueStore._first_page, QueueStore.replace

    async def counting_get(store, keys):
        counts["read"] += len(keys)
        return await get(store, keys)

    async def counting_page(store, *arguments, **options):
        page = await first_page(store, *arguments, **options)
        counts["read"] += len(page.keys)
        return page

    async def counting_replace(store, *arguments):
        counts["swapped"] += 1
        return await replace(store, *arguments)

    with (
        mock.patch.object(ClientQueueStore, "get", counting_get),
        mock.patch.object(QueueStore, "_first_page", counting_page),
        mock.patch.object(QueueStore, "replace", counting_replace),
    ):
        yield counts


@in_virtual_time()
async def test_a_status_reads_no_released_jobs_and_finds_every_blocked_one(cluster: Cluster) -> None:
    client = await cluster.client()
    plain, released, roots = map(client.queue, ("plain", "released", "roots"))
    first, second = await roots.submit_many([b"", b""])
    await plain.submit_many([b""] * 600)
    await released.submit_many([b""] * 600, after=[first])
    await released.submit_many([b""] * 3, after=[second])
    assert (await released.status()).blocked == 603
    await (await roots.take()).done()
    await asyncio.sleep(1)
    reads = []
    for queue, count in ((plain, 0), (released, 3)):
        with counted() as counts:
            status = await queue.status()
        assert (status.waiting, status.blocked) == (600, count)
        reads.append(counts["read"])
    assert reads[1] < reads[0] + 50


@in_virtual_time()
async def test_jobs_without_marks_are_counted_and_a_poll_corrects_the_marks(cluster: Cluster) -> None:
    """Version 0.17.0 neither writes nor deletes them."""
    client = await cluster.client()
    queue = client.queue("jobs")
    keys = QueueKeys("jobs")
    await queue.submit_many([b""] * 40, after=[await client.queue("roots").submit(b"")])
    marks = [key async for key in client.iterate_keys(keys.blocked_marks)]
    await client.delete_many(marks)
    await client.put(keys.blocked_mark(bytes(16)), b"")
    assert (await queue.status()).blocked == len(marks) == 40
    assert await queue.take(timeout=0) is None
    assert [key async for key in client.iterate_keys(keys.blocked_marks)] == marks


@in_virtual_time()
async def test_unmarked_jobs_are_counted_among_many_released_ones(cluster: Cluster) -> None:
    """A store of version 0.17.0 has none of the advisory keys, and neither has a dump."""
    client = await cluster.client()
    queue, roots = map(client.queue, ("jobs", "roots"))
    first, second = await roots.submit_many([b"", b""])
    await queue.submit_many([b""] * 40, after=[first])
    await first.resolve()
    await queue.submit(b"", key="370", after=[second])  # Its id sorts after the others.
    await asyncio.sleep(1)
    await client.delete_many([key async for key in client.iterate_keys(QueueKeys("jobs").advisory)])
    with mock.patch.object(blocked, "SAMPLED_GATES", 1):
        assert (await queue.status()).blocked == 1
        await (await cluster.client()).queue("jobs").submit(b"", after=[first])
        assert (await queue.status()).blocked == 1


@in_virtual_time()
async def test_a_loaded_chain_costs_as_much_as_the_original(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("chain")
    with counted() as original:
        last = await queue.submit(b"")
        for _ in range(120):
            last = await queue.submit(b"", after=[last])
    dump = {whole.entry.key: whole.entry.value async for whole in client.iterate_whole("queue:")}
    await queue.delete()
    await client.put_many(dump)
    with counted() as loaded, mock.patch.object(gates.gate_pages, "__defaults__", (8,)):
        await client._queues.resolver.poll("chain")
    assert loaded.total() < 2 * original.total()
    assert await queue.work(echo, idle=0) == 121


@in_virtual_time()
async def test_all_to_all_layers_cost_in_proportion_to_their_edges(cluster: Cluster) -> None:
    client = await cluster.client()
    per_edge = []
    for size in (10, 40):
        queue = client.queue(f"layers of {size}")
        await queue.submit_many([b""] * size, after=await queue.submit_many([b""] * size))
        with counted() as counts:
            assert await queue.work(lambda _: asyncio.sleep(0.3), idle=0) == 2 * size
        per_edge.append(counts.total() / size**2)
    assert per_edge[1] < per_edge[0]


@in_virtual_time()
async def test_reading_the_inputs_of_a_finished_join_may_outlast_the_timeout(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("film")
    keys = [f"frame {number}" for number in range(60)]

    async def submit_join(frames, if_changed):
        stop_delaying = cluster.rule(lambda *_: [0.01])
        with mock.patch.object(gates, "PAGE", 1), mock.patch.object(submissions, "PAGE", 1):
            join = await queue.submit(b"", key="join", after=frames, if_changed=if_changed, timeout=1)
        stop_delaying()
        return (await join.status()).state

    frames = await queue.submit_many([b"day"] * len(keys), keys=keys)
    await queue.submit(b"", key="join", after=frames)
    assert await queue.work(echo, idle=0) == len(keys) + 1
    assert await submit_join(frames, "raise") == "done"
    frames[0] = await queue.submit(b"dusk", key=keys[0], if_changed="rerun")
    assert await submit_join(frames, "rerun") == "waiting"
    assert await queue.work(echo, idle=0) == 2


@in_virtual_time()
async def test_sixteen_ranks_submit_a_campaign_about_as_fast_as_one(cluster: Cluster) -> None:
    cluster.rule(lambda *_: (0.005,))
    names = [str(number) for number in range(90)]

    async def script(queue):
        root = await queue.submit(b"", key="root")
        await queue.submit(b"", key="join", after=await queue.submit_many([b""] * 90, keys=names, after=[root]))

    costs = []
    for ranks in (1, 16):
        queues = [(await cluster.client()).queue(f"{ranks} ranks") for _ in range(ranks)]
        began = now()
        with counted() as counts, mock.patch.object(dependencies, "PAGE", 64):
            await asyncio.gather(*map(script, queues))
        costs.append((now() - began, counts["swapped"]))
    (one_s, one_swaps), (all_s, all_swaps) = costs
    assert all_swaps < 2 * one_swaps, costs
    assert all_s < one_s + 2, costs


@pytest.mark.parametrize("is_keyed", [False, True])
def test_unrelated_fan_outs_do_not_wait_for_each_other(is_keyed) -> None:
    async def run(cluster: Cluster) -> None:
        cluster.rule(lambda *_: (0.005,))
        queue = (await cluster.client()).queue("jobs")
        first, *others = await queue.submit_many([b""] * 21)

        async def fan_out(root):
            keys = [f"{root.id} {number}" for number in range(10)] if is_keyed else None
            await queue.submit_many([b""] * 10, keys=keys, after=[root])

        seconds = []
        for roots in ([first], others):
            began = now()
            await asyncio.gather(*map(fan_out, roots))
            seconds.append(now() - began)
        assert seconds[1] < 3 * seconds[0], seconds

    in_virtual_time()(run)()


@pytest.mark.parametrize("jobs", [60, pytest.param(None, marks=pytest.mark.heavy)])
def test_a_released_fan_out_drains_without_overfilling_its_store(jobs) -> None:
    """With None, the blocked jobs fill the store."""
    store = MemoryStore(token_bytes("xxh3"), max_mb=16)

    async def run() -> None:
        async with Cluster(1, factor=1, store=lambda _: store) as cluster, asyncio.timeout(600):
            client = await cluster.client()
            queue = client.queue("jobs")
            root = await queue.submit(b"")
            count = 0
            with contextlib.suppress(StorageFull):
                for _ in itertools.islice(itertools.count(), jobs):
                    await queue.submit(bytes(200_000), after=[root])
                    count += 1
            sizes = []

            async def function(body):
                await asyncio.sleep(3)
                if len(sizes) < 3:
                    sizes.append(sum([len(value) async for _, value in client.iterate("")]))
                return bytes(5000) if body else None

            assert await queue.work(function, concurrency=4, idle=0) == count + 1
            assert max(sizes) <= 16 << 20

    with asyncio.Runner(loop_factory=StillLoop) as runner:
        runner.run(run())
