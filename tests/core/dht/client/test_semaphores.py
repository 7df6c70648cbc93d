"""Semaphores, in virtual time."""

from __future__ import annotations

import asyncio
from unittest import mock

import pytest
from cluster import Cluster
from queue_crashes import cut_off, in_virtual_time

from agi.core.dht import FenceRejected, InvalidRequest, LockHeld, LockLost
from agi.core.dht.client.api.locks import semaphore_slots
from agi.core.dht.client.api.locks.semaphore_holders import Survey
from agi.core.dht.client.api.locks.semaphores import Semaphore


def now() -> float:
    return asyncio.get_running_loop().time()


@in_virtual_time(3)
async def test_at_most_n_holders_get_in_and_in_the_order_of_their_arrival(cluster: Cluster) -> None:
    semaphores = [(await cluster.client()).semaphore("gpus", 3) for _ in range(3)]
    slots = set()
    order = []
    peaks = []

    async def hold(number: int) -> None:
        await asyncio.sleep(number / 100)
        async with semaphores[number % 3] as permit:
            assert permit.slot not in slots
            assert permit.slot < 3
            assert permit.held
            slots.add(permit.slot)
            order.append(number)
            peaks.append(len(slots))
            await asyncio.sleep(2)
            slots.remove(permit.slot)

    began = now()
    await asyncio.gather(*map(hold, range(18)))
    assert order == list(range(18))
    assert max(peaks) == 3
    assert now() - began < 12.5


@pytest.mark.parametrize(("clients", "callers"), [(1, 32), (16, 1), (2, 48)])
def test_free_permits_are_handed_out_together(clients: int, callers: int) -> None:
    @in_virtual_time(3)
    async def run(cluster: Cluster) -> None:
        semaphores = [(await cluster.client()).semaphore("s", 32) for _ in range(clients)]
        entries = []
        cluster.rule(lambda *_: (0.005,))

        async def hold(semaphore: Semaphore) -> None:
            async with semaphore:
                entries.append(now() - began)
                await asyncio.sleep(1)

        began = now()
        await asyncio.gather(*map(hold, semaphores * callers))
        assert all(at < 0.35 + 1.3 * (number // 32) for number, at in enumerate(entries)), entries

    run()


@in_virtual_time()
async def test_callers_without_time_get_exactly_the_free_permits(cluster: Cluster) -> None:
    client = await cluster.client()
    permits = await asyncio.gather(*(client.semaphore("s", 4).try_acquire() for _ in range(7)))
    assert sorted(permit.slot for permit in permits if permit) == [0, 1, 2, 3]
    began = now()
    with pytest.raises(LockHeld, match="all 4 permits of the semaphore 's' were held for 3 s"):
        await client.semaphore("s", 4, timeout=3).acquire()
    assert 3 <= now() - began < 3.5


@in_virtual_time(3)
async def test_a_partitioned_holder_loses_its_permit_to_one_with_a_higher_token(cluster: Cluster) -> None:
    first = await cluster.client(host="cut")
    second = await cluster.client()

    async def take_over():
        async with second.semaphore("s", 1, ttl=2) as later:
            assert not permit.held
            assert later.token > permit.token
            await second.put("k", b"later", fence=later)

    with pytest.raises(LockLost):
        async with first.semaphore("s", 1, ttl=2) as permit:
            fence = permit.fence
            taking = asyncio.create_task(take_over())
            cut_off(cluster, "cut")
            await asyncio.sleep(100)
    await asyncio.wait_for(taking, 3)
    with pytest.raises(FenceRejected):
        await second.put("k", b"former", fence=fence)


@in_virtual_time()
async def test_callers_that_disagree_on_n_are_never_inside_together(cluster: Cluster) -> None:
    clients = [await cluster.client() for _ in range(5)]
    found = await asyncio.gather(
        *(client.semaphore("s", n, timeout=5).acquire() for client, n in zip(clients, (1, 4, 4, 4, 4), strict=True)),
        return_exceptions=True,
    )
    assert [isinstance(each, InvalidRequest) for each in found] in ([True] + [False] * 4, [False] + [True] * 4)


@in_virtual_time()
async def test_n_can_change_only_while_no_living_holder_has_another(cluster: Cluster) -> None:
    first = await cluster.client()
    second = await cluster.client()
    permits = [await first.semaphore("s", 3, ttl=2).acquire() for _ in range(3)]
    for permit in permits[:2]:
        await permit.release()
    for n in (2, 4):
        with pytest.raises(InvalidRequest, match=f"is held with n=3, and all its users must agree; got n={n}"):
            await second.semaphore("s", n).acquire()
    await first.close()
    await asyncio.sleep(3)
    assert (await second.semaphore("s", 2).acquire()).slot == 0


@pytest.mark.parametrize("callers", [1, 3])
@pytest.mark.parametrize("n", [3, 4, 5])
def test_callers_that_start_together_replace_dead_holders_whatever_their_n(n: int, callers: int) -> None:
    @in_virtual_time()
    async def run(cluster: Cluster) -> None:
        dead, *clients = [await cluster.client() for _ in range(1 + callers)]
        await asyncio.gather(*(dead.semaphore("s", 4, ttl=1).acquire() for _ in range(4)))
        await dead.close()
        await asyncio.sleep(2)
        permits = await asyncio.gather(*(client.semaphore("s", n, timeout=5).acquire() for client in clients))
        assert len({permit.slot for permit in permits}) == callers

    run()


@in_virtual_time(4)
async def test_a_holder_beyond_unused_slots_is_found_for_as_long_as_it_holds(cluster: Cluster) -> None:
    client = await cluster.client()
    with mock.patch.multiple(semaphore_slots, REACH_TTL_S=4, REACH_RENEWAL_S=1):
        await (await client.semaphore("s", 2).acquire()).release()
        with mock.patch.object(Survey, "candidates", return_value=[40]):
            permit = await client.semaphore("s", 64).acquire()
        for n in (2, 1000):
            with pytest.raises(InvalidRequest, match="held with n=64"):
                await client.semaphore("s", n).acquire()
            await asyncio.sleep(5)
            assert await client.get("lock:s:reach")
        await permit.release()
        await asyncio.sleep(5)
        assert await client.get("lock:s:reach") is None


@in_virtual_time(4)
async def test_a_holder_that_stored_no_reach_is_found(cluster: Cluster) -> None:
    client = await cluster.client()
    older = client.semaphore("s", 64)
    first = await older._try_slot(0)
    _ = await older._try_slot(40)
    await first.release()
    with pytest.raises(InvalidRequest, match="held with n=64"):
        await client.semaphore("s", 2).acquire()


@in_virtual_time(4)
async def test_unused_slots_are_not_read(cluster: Cluster) -> None:
    client = await cluster.client()
    with mock.patch.object(client, "get_entries", wraps=client.get_entries) as read:
        await client.semaphore("s", 1000).acquire()
    assert [len(call.args[0]) for call in read.call_args_list] == [3, 9, 9]  # The first has the waiter lock.


@in_virtual_time()
async def test_a_cancelled_waiter_keeps_nothing(cluster: Cluster) -> None:
    semaphore = (await cluster.client()).semaphore("s", 1)

    async def hold() -> None:
        async with semaphore:
            await asyncio.sleep(100)

    for turns in range(80):
        task = asyncio.create_task(hold())
        for _ in range(turns):
            await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        async with asyncio.timeout(2), semaphore:
            pass


@in_virtual_time()
async def test_a_block_releases_only_its_own_permit(cluster: Cluster) -> None:
    semaphore = (await cluster.client()).semaphore("s", 2)

    async def holding():
        async with semaphore as permit:
            yield permit

    first = holding()
    permit = await anext(first)
    with pytest.raises(InvalidRequest, match="only one block"):
        await anext(holding())
    await asyncio.ensure_future(first.aclose())
    assert not permit.held


@in_virtual_time()
async def test_bad_arguments_are_refused(cluster: Cluster) -> None:
    client = await cluster.client()
    for arguments in (("", 1), (None, 1), ("s" * 1015, 1), ("s", 0), ("s", 1.5), ("s", 1025), ("s", True)):
        with pytest.raises(InvalidRequest):
            client.semaphore(*arguments)


def test_a_mutant_with_a_slot_too_many_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    """L7: a semaphore has one lock per permit."""
    candidates = Survey.candidates
    monkeypatch.setattr(Survey, "candidates", lambda self: [*candidates(self), self.n])
    with pytest.raises(AssertionError):
        test_callers_without_time_get_exactly_the_free_permits()


@in_virtual_time(3)
async def test_a_newcomer_overtakes_nobody_while_the_line_moves_up(cluster: Cluster) -> None:
    holder, first, second, newcomer = [(await cluster.client(host=name)).semaphore("s", 2) for name in "hfsn"]
    permits = [await holder.acquire() for _ in range(2)]
    waiting = []
    for each in (first, second):
        waiting.append(asyncio.create_task(each.acquire()))
        await asyncio.sleep(0.1)
    cluster.rule(lambda src, dst, message: (0.1,) if dst == "s" else None)
    await asyncio.gather(*(each.release() for each in permits))
    await waiting[0]
    await asyncio.sleep(0.02)
    assert await newcomer.try_acquire() is None
    assert (await waiting[1]).held
