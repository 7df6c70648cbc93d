"""Job queues with many additions in flight, slow links and stuck threads."""

from __future__ import annotations

import asyncio
import functools
import threading
from typing import Any
from unittest import mock

import pytest
from cluster import Cluster, ThreadedCluster
from queue_crashes import cut_off, in_virtual_time
from queue_scenarios import run_all

from agi.core.dht import Transaction
from agi.core.dht.client.queues import manager
from agi.core.dht.errors import InvalidRequest, Overloaded, Unavailable
from agi.core.dht.node.queue_store import NodeQueueStore
from agi.core.dht.protocol.registers import slot_table
from agi.core.dht.protocol.registers.queue_transitions import changed
from agi.core.dht.protocol.registers.queues import ADDED, AddJobs, JobsDue, NextJobs, WorkersLeft, head_of
from agi.core.dht.protocol.registers.slot_table import Slot
from agi.core.dht.queues import slots
from agi.core.dht.queues.operations import QueueSteps


def test_the_slot_table_is_bounded_in_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slot_table, "REMEMBERED_SLOTS_MAX", 3)
    value = None
    for number, slot in enumerate([Slot(1, 1), Slot(2, 256), Slot(3, 1), Slot(1, 2), Slot(256, 1)]):
        value, _ = changed(value, AddJobs(number.to_bytes(8), [b"job"], slot=slot), 1000 * number)

    head = head_of(value)
    assert head.ready == 5
    assert [number for number in (1, 2, 3, 256) if slot_table.has_seen(head.slots, Slot(number, 1))] == [1, 3, 256]
    with pytest.raises(InvalidRequest, match="slot"):
        changed(value, AddJobs(bytes(8), slot=Slot(-1, 1)), 0)


def test_each_slot_expires_a_minute_after_its_own_last_use():
    additions = {0: Slot(1, 1), 20: Slot(3, 1), 30: Slot(1, 2), 40: Slot(256, 1)}
    value = None
    remembered = []

    for second in range(102):
        slot = additions.get(second)
        command = AddJobs(second.to_bytes(8), [b"job"], slot=slot) if slot else JobsDue(0)
        value, _ = changed(value, command, 1000 * second)
        table = head_of(value).slots
        remembered.append([number for number in (1, 3, 256) if slot_table.has_seen(table, Slot(number, 1))])

    assert [remembered[second] for second in (80, 81, 101)] == [[1, 3, 256], [1, 256], []]


@pytest.mark.parametrize(
    ("gaps_s", "remembered_for"),
    [
        pytest.param([1] * 100, 60, id="a busy queue"),
        pytest.param([3600] * 10, 3, id="rare commands"),
        pytest.param([3600] + [1] * 100, 41, id="a step forward"),
        pytest.param([-3600] + [1] * 100, 61, id="a step back"),
        pytest.param([-3600, 3600] + [1] * 100, 42, id="a step and its correction"),
    ],
)
def test_a_slot_outlasts_a_clock_step_and_is_then_forgotten(gaps_s, remembered_for):
    now_ms = 10**9
    slot = Slot(1, 1)
    value, _ = changed(None, AddJobs(bytes(8), [b"job"], slot=slot), now_ms)

    for commands, gap_s in enumerate(gaps_s, 1):
        now_ms += 1000 * gap_s
        value, _ = changed(value, JobsDue(0), now_ms)
        table = head_of(value).slots
        assert slot_table.has_seen(table, slot) if commands <= remembered_for else not table


@in_virtual_time()
async def test_a_node_that_retries_an_addition_on_a_busy_queue_adds_it_once(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    store = NodeQueueStore(cluster.node(0), 5)
    operate = store._operate

    async def twice(*arguments: Any) -> Any:
        await operate(*arguments)
        for _ in range(ADDED):
            await queue.add(b"other")
        return await operate(*arguments)

    with mock.patch.object(store, "_operate", twice):
        await QueueSteps(store, queue._keys, 5).add([b"job"], 0)
    assert (await queue.status()).waiting == ADDED + 1


@in_virtual_time()
async def test_additions_wait_for_a_slot_in_order_and_within_their_timeout(cluster: Cluster) -> None:
    queue = (await cluster.client(host="p")).queue("jobs")
    bodies = [b"%d" % number for number in range(20)]
    with mock.patch.object(slots, "SLOTS_MAX", 2):
        await asyncio.gather(*map(queue.add, bodies))
        assert len((await queue._adding.head()).slots) == 2 * 20
        assert await run_all(queue) == bodies
        cut_off(cluster, "p")
        stuck = asyncio.gather(queue.add(b"1"), queue.add(b"2"), return_exceptions=True)
        await asyncio.sleep(0.01)
        with pytest.raises(Overloaded, match="at most 2 additions"):
            await queue.add(b"3", timeout=1)
        await stuck


@pytest.mark.parametrize("overloaded", ["client", "node"])
def test_overload_does_not_stop_a_relay_halfway(overloaded: str) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        other = (await cluster.client()).queue("jobs")
        queue = client.queue("jobs")
        remove = queue._adding.store.remove
        admission = (
            client._core.admission
            if overloaded == "client"
            else cluster.node(0).coordinator.proposer.requests._load.admission
        )

        async def refused(*arguments: Any) -> None:
            asyncio.get_running_loop().call_later(30 if overloaded == "client" else 2, overload.stop)
            overload.start()
            await remove(*arguments)

        overload = mock.patch.object(admission, "admits", return_value=False)
        with mock.patch.object(queue._adding.store, "remove", refused):
            await client.transact(lambda _: queue.add(b"job"))
        await asyncio.sleep(3)
        assert await other._adding.store.list_keys(queue._keys.outbox) == []
        assert await run_all(other) == [b"job"]
        if overloaded == "client":
            with pytest.raises(Overloaded):
                await queue.add(b"not essential")

    run()


@in_virtual_time()
async def test_transactions_wait_for_their_turn_to_relay(cluster: Cluster) -> None:
    with mock.patch.object(manager, "CONCURRENT_RELAYS", 2):
        client = await cluster.client()
        running = set[str]()
        most = 0
        queue = client.queue("jobs")
        relay = queue._adding.relay

        async def slow(key: str, *arguments: Any) -> None:
            nonlocal most
            running.add(key)
            most = max(most, len(running))
            await asyncio.sleep(0.8)
            await relay(key, *arguments)
            running.remove(key)

        async def order(number: int, _: Transaction) -> None:
            await queue.add(b"%d" % number)

        with mock.patch.object(queue._adding, "relay", slow):
            await asyncio.gather(*(client.transact(functools.partial(order, each), timeout=20) for each in range(10)))
    assert (most, (await queue.status()).waiting) == (2, 10)


async def test_a_forked_process_does_not_use_its_parents_slots() -> None:
    pool = slots.SlotPool(iter([b"parent..", b"child..."]).__next__)
    send = mock.AsyncMock()
    for pid in (1, 1, 2):
        with mock.patch.object(slots.os, "getpid", return_value=pid):
            await pool.send("head", AddJobs(bytes(8)), 1, send)
    used = [(call.args[0].slot.id.to_bytes(8), call.args[0].slot.sequence) for call in send.call_args_list]
    assert used == [(b"parent..", 1), (b"parent..", 2), (b"child...", 1)]


@pytest.mark.parametrize(("jobs", "transfer_s", "most_s"), [(32, 0.4, 15), (2, 7, 90)])
def test_a_worker_loads_large_jobs_over_a_slow_link(jobs: int, transfer_s: float, most_s: float) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        client = await cluster.client()
        loop = asyncio.get_running_loop()
        busy_until = 0.0
        queue = client.queue("jobs")
        get_many = client.get_many
        for _ in range(jobs):
            await queue.add(bytes(1000))

        async def throttled(keys: list[str], *, timeout: float, **options: Any) -> Any:
            nonlocal busy_until
            if ":piece:" in keys[0]:  # A reply occupies the link even if it comes too late.
                busy_until = max(busy_until, loop.time()) + transfer_s
                wait_s = busy_until - loop.time()
                await asyncio.sleep(min(wait_s, timeout))
                if wait_s > timeout:
                    raise Unavailable("the read timed out")
            return await get_many(keys, timeout=timeout, **options)

        with mock.patch.object(client, "get_many", throttled):
            async with asyncio.timeout(most_s):
                assert await queue.work(lambda _: asyncio.sleep(0), concurrency=jobs, idle=0) == jobs

    run()


@pytest.mark.parametrize("leaves", [WorkersLeft(["a"], died=False), NextJobs("a")], ids=["exits", "stops waiting"])
@pytest.mark.parametrize(("due_ms", "woken"), [(1000, ["b"]), (3_600_000, [])])
def test_a_worker_that_leaves_passes_on_its_timer(leaves: Any, due_ms: int, woken: list[str]) -> None:
    value, _ = changed(None, JobsDue(due_ms), 0)
    for worker in "ab":
        value, _ = changed(value, NextJobs(worker, [1], waits=True), 0)
    assert changed(value, leaves, 0)[1].wake == woken


@in_virtual_time()
async def test_status_counts_the_attempts_before_a_delay(cluster: Cluster) -> None:
    queue = (await cluster.client()).queue("jobs")
    await queue.add(b"job")
    for tries, delay in enumerate((0.1, 0, 0.1)):
        job = await queue.take()
        assert [each.tries for each in (await queue.status()).running] == [tries]
        await job.fail(delay=delay)


def test_a_thread_whose_job_was_lost_is_replaced() -> None:
    cluster = ThreadedCluster(1)
    release = threading.Event()
    started = list[bytes]()
    try:
        with cluster.client() as client:
            queue = client.queue("jobs")
            queue.add_many([b"stuck", b"next"])

            async def lose_the_lease() -> None:
                queue._inner._consumer.worker._lose()

            def function(body: bytes) -> None:
                if body == b"stuck":
                    queue._call(lose_the_lease())
                    release.wait(10)
                else:
                    queue.stop()
                started.append(body)

            queue.work(function)
            assert started == [b"next"]
    finally:
        release.set()
        cluster.stop()
