"""Waiters get a lock strictly in FIFO order, and one that has given up delays no one."""

from __future__ import annotations

import asyncio
import contextlib
from unittest import mock

import pytest
from cluster import CLOCK, Cluster
from coordinator.locks_support import die
from waiting import until

from agi.core.dht import ClientClosed, DHTClient, LockHeld, LockLost, OutcomeUnknown
from agi.core.dht.coordinator.locks import FRONT, WAKE_S
from agi.core.dht.locks.acquisition import WATCH_S_MAX
from agi.core.dht.protocol.wire.messages import LockWait
from agi.core.dht.runtime.tasks import cancel_all


def waiters(cluster: Cluster) -> int:
    return sum(node.ready_coordinator().proposer.lock_queues.places for node in cluster.living())


async def queue_up(cluster: Cluster, order: list[int], count: int) -> list[asyncio.Task[None]]:
    """Starts waiters one after the other. Each appends its number when it gets the lock."""

    async def wait(client: DHTClient, number: int) -> None:
        async with client.lock("l", ttl=30):
            order.append(number)

    tasks = []
    before = waiters(cluster)
    for number in range(count):
        tasks.append(asyncio.create_task(wait(await cluster.client(), number)))
        await until(lambda number=number: waiters(cluster) == before + number + 1)
    return tasks


@pytest.mark.parametrize("work_s", [0.15, WATCH_S_MAX])
async def test_clients_that_lock_in_a_loop_alternate(work_s: float) -> None:
    async with Cluster(3) as cluster:
        order: list[int] = []

        async def work(client: DHTClient, number: int) -> None:
            await asyncio.sleep(0.02 * number)
            for _ in range(3):
                async with client.lock("l", ttl=30):
                    order.append(number)
                    await asyncio.sleep(work_s)

        await asyncio.gather(*[work(await cluster.client(), number) for number in range(3)])
        assert order == [0, 1, 2] * 3


async def test_waiter_keeps_its_place_between_requests_and_a_silent_one_is_skipped() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        wire = await cluster.wire(0)
        order = []
        lock = await client.try_lock("l", ttl=30)
        await wire.ask(LockWait(0, 10, b"lock:l", lock.token, "first"))
        tasks = await queue_up(cluster, order, 1)
        await lock.release()
        released = CLOCK.monotonic()
        assert await client.try_lock("l") is None
        assert not order
        await asyncio.gather(*tasks)
        assert WAKE_S - 0.1 < CLOCK.monotonic() - released < WAKE_S + 0.2
        await asyncio.sleep(WAKE_S + 0.1)
        assert await client.try_lock("l") is not None


async def test_waiters_replace_a_dead_holder_in_order() -> None:
    async with Cluster(3) as cluster:
        order: list[int] = []
        die(await (await cluster.client()).try_lock("l", ttl=3))
        died = CLOCK.monotonic()
        await asyncio.gather(*await queue_up(cluster, order, 6))
        assert order == [*range(6)]
        assert 2.9 < CLOCK.monotonic() - died < 3.3


@pytest.mark.parametrize("turns", [5, 9, 14, 23])
async def test_a_distant_waiter_reads_nothing_while_the_queue_moves_and_still_replaces_a_dead_holder(turns) -> None:
    ttl = 2
    async with Cluster(3) as cluster:
        crowd, last = await cluster.client(), await cluster.client()
        crashed = asyncio.get_running_loop().create_future()

        async def take_turn(client: DHTClient, number: int) -> None:
            await asyncio.sleep(0.003 * number)
            async with client.lock("l", ttl=ttl) as lock:
                if number == turns:
                    crashed.set_result(lock)
                    await asyncio.Event().wait()
                await asyncio.sleep(0.3 * (client is crowd))

        earlier = [asyncio.create_task(take_turn(crowd, number)) for number in range(turns + 2 * FRONT)]
        with mock.patch.object(last._locks, "read_record", wraps=last._locks.read_record) as reads:
            waiting = asyncio.create_task(take_turn(last, len(earlier)))
            die(await crashed)
            died = CLOCK.monotonic()
            assert reads.call_count == 1
        await asyncio.sleep(ttl - 0.1)
        await cancel_all(earlier[turns + 1 :])
        await waiting
        assert ttl - 0.1 < CLOCK.monotonic() - died < ttl + 0.2
        with pytest.raises(LockLost):
            await earlier[turns]


async def test_new_clients_learn_the_age_of_a_dead_holder_from_the_coordinator() -> None:
    async with Cluster(8) as cluster:
        holder = await cluster.client()
        names = [f"job{number}" for number in range(6)]
        for name in names:
            die(await holder.try_lock(name, ttl=2))
        await asyncio.sleep(3)
        for name in names:
            client = await cluster.client(0, fresh=True, connection_pool_size=1)
            assert await client.try_lock(name, ttl=2) is not None


@pytest.mark.parametrize("timeout", [None, 3])
async def test_an_acquisition_whose_grants_are_all_late_ends_and_frees_the_lock(timeout: float | None) -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client(host="far")
        other = await cluster.client()
        cluster.rule(lambda src, dst, message: [0.9] if dst == "far" else None)
        with pytest.raises(OutcomeUnknown, match="must be granted within"):
            async with asyncio.timeout(20):
                await (
                    client.try_lock("l", ttl=1) if timeout is None else client.lock("l", ttl=1, timeout=3).__aenter__()
                )
        await asyncio.sleep(2)
        assert not (await other.lock_status("l")).holder


@pytest.mark.parametrize("how", ["times out", "is cancelled", "closes its client"])
async def test_waiters_that_gave_up_delay_no_one(how: str) -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        impatient = await cluster.client()
        order = []
        lock = await client.try_lock("l", ttl=30)
        timeout = 0.5 if how == "times out" else None
        quitters = [asyncio.create_task(impatient.lock("l", timeout=timeout).__aenter__()) for _ in range(4)]
        await until(lambda: waiters(cluster) == 4)
        tasks = await queue_up(cluster, order, 1)
        if how == "closes its client":
            await impatient.close()
        for task in quitters if timeout is None else ():
            task.cancel()
        for task in quitters:
            with contextlib.suppress(LockHeld, ClientClosed, asyncio.CancelledError):
                await task
        released = CLOCK.monotonic()
        await lock.release()
        await asyncio.gather(*tasks)
        assert CLOCK.monotonic() - released < 0.1
        assert await client.try_lock("l") is not None


@pytest.mark.parametrize(("ttl", "within_s"), [(60, 5), (2, 2)])
async def test_waiters_check_again_after_the_coordinator_has_changed(ttl: int, within_s: int) -> None:
    async with Cluster(3) as cluster:
        lock = await (await cluster.client()).try_lock("l", ttl=ttl)
        tasks = await queue_up(cluster, [], 1)
        for node in cluster.living():  # The release is decided where nobody waits.
            node.ready_coordinator().proposer.lock_queues.chose = lambda key, record: None
        await lock.release()
        await asyncio.wait_for(asyncio.gather(*tasks), within_s + 0.1)
