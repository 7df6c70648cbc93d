"""Delayed and dead-lettered jobs enter the queue once and in order, and idle workers hear of them. In virtual time."""

from __future__ import annotations

import asyncio
import itertools
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster
from queue_crashes import in_virtual_time
from queue_scenarios import fail_next, run_all
from queues.queue_races_support import now, slowly

from agi.core.dht import InvalidKey, OutcomeUnknown, Transaction, Unavailable
from agi.core.dht.client.queue_api.restoring import restore_head
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.queues import additions, admin, operations, outbox, sweeps
from agi.core.dht.queues import keys as queue_keys


def numbers(count: int) -> list[bytes]:
    return [b"%02d" % number for number in range(count)]


@pytest.mark.parametrize("second", ["retry_dead", "drop_dead"])
def test_overlapping_calls_get_each_dead_job_once(second: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        slow = client.queue("jobs", tries=1)
        fast = client.queue("jobs")
        await slow.add_many(numbers(10))
        for _ in range(10):
            await fail_next(slow)
        with mock.patch.object(admin, "READ_JOBS", 3), slowly(slow._adding.store, "scan", 0.5, late_reply=True):
            retrying = asyncio.create_task(slow.retry_dead())
            await asyncio.sleep(0.1)
            others = await getattr(fast, second)()
            retried = await retrying
        ran = await run_all(fast)
        assert others + retried == 10
        assert len(ran) == len(set(ran)) == (10 if second == "retry_dead" else retried)

    run()


@in_virtual_time()
async def test_a_closing_client_ends_its_sweep_after_the_current_batch(cluster: Cluster) -> None:
    client = await cluster.client()
    other = (await cluster.client()).queue("jobs")
    queue = client.queue("jobs")
    await queue.add_many(numbers(20), delay=0.01)
    await asyncio.sleep(0.1)
    with mock.patch.object(sweeps, "SWEEP_JOBS", 2), slowly(queue._patient, "delete", 0.3):
        await (await queue.take()).done()
        await client.close()
    began = now()
    assert await run_all(other) == numbers(20)[1:]
    assert now() < began + 3


@in_virtual_time()
async def test_a_dump_that_is_loaded_again_restores_its_delayed_jobs(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    await queue.add(b"job", delay=0.01)
    delayed = await client.scan(queue._keys.later)
    head = await client.get(queue._keys.head)
    await asyncio.sleep(0.1)
    for _ in range(3):
        assert await run_all(queue) == [b"job"]
        await client.put_many(dict(delayed))
        await restore_head(queue, head)


@in_virtual_time()
async def test_a_scan_of_large_jobs_returns_one_page(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.add_many([bytes(3 << 20)] * 4, delay=100)
    for store in (queue._patient, NodeQueueStore(cluster.node(0), 5)):
        assert 1 <= len(await store.scan(queue._keys.later, f"{queue._keys.later}~", 500)) <= 2


@pytest.mark.parametrize("other_delay", [0, 1000])
def test_a_node_schedules_the_job_of_an_interrupted_add(other_delay: float) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        queue = client.queue("jobs")
        taking = asyncio.create_task(client.queue("jobs").take())
        if other_delay:
            await queue.add(b"other", delay=other_delay)
        with mock.patch.object(queue._adding, "head", side_effect=Unavailable("down")), pytest.raises(OutcomeUnknown):
            await queue.add(b"job", delay=1)
        assert (await asyncio.wait_for(taking, 30)).body == b"job"

    run()


@pytest.mark.parametrize("kind", ["parts", "entries", "keys", "abandoned"])
def test_a_transactions_delayed_jobs_start_in_order_after_its_commit(kind: str) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        bodies = numbers(6)
        queue = client.queue("jobs")
        created_ms = NodeQueueStore.created_ms

        async def order(_: Transaction) -> None:
            for body in bodies:
                await queue.add(body, delay=20, key=body.decode() if kind in ("keys", "abandoned") else "")

        async def skewed(store: NodeQueueStore, key: str) -> int | None:
            """The commit creates the later entries first."""
            found = await created_ms(store, key)
            return found and found - queue._keys.first_sequence_number(key) // queue_keys.SEQUENCE_NUMBERS_PER_ENTRY

        relay = mock.AsyncMock() if kind == "abandoned" else queue._adding.relay
        with (
            mock.patch.multiple(outbox, ADD_JOBS=2, SWEEP_JOBS=4, CHUNK_JOBS=2 if kind == "entries" else 512),
            mock.patch.multiple(additions, ADD_JOBS=2, CHUNK_JOBS=2 if kind == "entries" else 512),
            mock.patch.object(sweeps, "SWEEP_JOBS", 4),
            mock.patch.object(queue._adding, "relay", relay),
            mock.patch.object(NodeQueueStore, "created_ms", skewed),
        ):
            await client.transact(order)
            await asyncio.sleep(20.5)
        assert await run_all(client.queue("jobs")) == bodies

    run()


def test_the_keys_of_delayed_jobs_sort_by_place() -> None:
    places = [
        0,
        15,
        16,
        4095,
        4096,
        70_000,
        queue_keys.SEQUENCE_NUMBERS_PER_ENTRY,
        127 * queue_keys.SEQUENCE_NUMBERS_PER_ENTRY,
    ]
    assert all(a + "f" < b + "0" for a, b in itertools.pairwise(map(additions._sortable_sequence, places)))


@pytest.mark.parametrize("first", ["runs", "succeeds", "fails"])
def test_an_idle_task_is_woken_whatever_the_others_of_its_worker_do(first: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        queue = (await cluster.client()).queue("jobs", tries=1)
        producer = (await cluster.client()).queue("jobs")
        takes = [asyncio.create_task(queue.take()) for _ in range(3)]
        for count in range(1, 4):
            await asyncio.sleep(0.5)
            assert (await producer.status()).idle == 1
            await producer.add(b"job")
            done, pending = await asyncio.wait(takes, timeout=0.2)
            assert len(done) == 1, count
            job = done.pop().result()
            takes = list(pending)
            if first != "runs":
                await (job.done() if first == "succeeds" else job.fail())

    run()


@in_virtual_time()
async def test_an_overdue_job_counts_as_the_oldest(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.add(b"job", delay=2)
    assert (await queue.status()).oldest_s == 0
    await asyncio.sleep(5)
    assert (await queue.status()).oldest_s == pytest.approx(3, abs=0.5)


@in_virtual_time()
async def test_a_takeover_renews_the_idempotency_key(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    await client.put(queue._keys.key("key"), additions.NEW + bytes(8), ttl_seconds=8)
    for _ in range(2):
        await queue.add(b"job", key="key")
        await asyncio.sleep(5)
    assert (await queue.status()).waiting == 1


@in_virtual_time()
async def test_a_finished_queue_leaves_no_excuses_behind(cluster: Cluster) -> None:
    client = await cluster.client()
    queue = client.queue("jobs")
    await queue.add_many(numbers(2))
    for number in range(2):
        await queue._working.take("crashes", number)
    await queue.repair()
    for _ in range(2):
        await (await queue.take()).done()
    for _ in range(2):
        assert await client.scan(queue._keys.excuses)
        await admin.retire(queue._adding, 0)
    assert await client.scan(queue._keys.excuses) == []


@in_virtual_time()
async def test_the_longest_name_leaves_room_for_every_key(cluster: Cluster) -> None:
    client = await cluster.client()
    queue, too_long = (client.queue("n" * (queue_keys.NAME_BYTES_MAX + extra)) for extra in (0, 1))
    job: Any = operations.StoredJob(bytes(16), b"job", tries=1)
    await queue._adding._add([job], 1, bytes(8), 0, queue_keys.SEQUENCE_NUMBERS_PER_ENTRY)
    await queue._adding.wake(["w" * 64])
    for call in (too_long.add(b"job"), too_long.add(b"job", key="k"), client.transact(lambda _: too_long.add(b"job"))):
        with pytest.raises(InvalidKey, match="queue name must be at most 941 bytes"):
            await call
