"""The semaphore behind the limiter of model calls, in virtual time."""

from __future__ import annotations

import asyncio
import functools
import random
from unittest import mock

import pytest
from cluster import Cluster
from still_time import StillLoop
from waiting import until

from agi.core.dht import AccessDenied, DHTClient, DHTError
from agi.core.dht.integrations.slots import POLL_S, LockSlots

LEASE_S = 10.0
AT_ONCE_S = 0.1


def in_virtual_time(test):
    @functools.wraps(test)
    def run(*positional, **named) -> None:
        with asyncio.Runner(loop_factory=StillLoop) as runner:
            runner.run(test(*positional, **named))

    return run


def slots_of(client: DHTClient, count: int, seed: int = 0) -> LockSlots:
    slots = LockSlots(client, "gpt:", count, LEASE_S, 30.0)
    slots._random = random.Random(seed)
    return slots


@pytest.mark.parametrize("watches", [True, False])
@in_virtual_time
async def test_last_free_slot_is_granted_immediately(watches: bool) -> None:
    async with Cluster() as cluster:
        busy = slots_of(await cluster.client(), 60)
        other = slots_of(await cluster.client(), 60)
        if not watches:
            other.client.watch = mock.Mock(side_effect=AccessDenied("no"))
        held = await asyncio.gather(*(busy.acquire() for _ in range(59)))
        await asyncio.wait_for(other.acquire(), AT_ONCE_S)
        waiting = [asyncio.create_task(other.acquire()) for _ in range(3)]
        for turn in waiting:
            await asyncio.sleep(0.7)
            assert not turn.done()
            busy.release(held.pop())
            await asyncio.wait_for(turn, AT_ONCE_S + (0 if watches else POLL_S))
        await until(lambda: not other._tasks)


@in_virtual_time
async def test_processes_share_the_limit_and_use_all_of_it() -> None:
    async with Cluster() as cluster:
        processes = [slots_of(await cluster.client(), 4, seed) for seed in range(3)]
        now = asyncio.get_running_loop().time
        rng = random.Random(1)
        running = 0
        most = 0
        served = []

        async def call(slots: LockSlots) -> None:
            nonlocal running, most
            lock = await slots.acquire()
            served.append(slots)
            running += 1
            most = max(most, running)
            await asyncio.sleep(rng.uniform(0.4, 0.6))
            running -= 1
            slots.release(lock)

        began = now()
        await asyncio.gather(*(call(slots) for slots in processes for _ in range(12)))
        assert most == 4
        assert now() - began < 1.25 * 36 * 0.5 / 4
        assert all(served[:18].count(slots) >= 2 for slots in processes), "no process starves"


@in_virtual_time
async def test_the_slot_of_a_crashed_process_is_free_after_its_lease() -> None:
    async with Cluster() as cluster:
        crashed, alive, other = [slots_of(await cluster.client(), 12) for _ in range(3)]
        held = await asyncio.gather(*(alive.acquire() for _ in range(11)))
        await crashed.acquire()
        await crashed.client.close()
        await asyncio.wait_for(other.acquire(), LEASE_S + 1.5)
        assert all(lock.held for lock in held)


@in_virtual_time
async def test_a_cancelled_caller_holds_no_slot() -> None:
    async with Cluster() as cluster:
        slots = slots_of(await cluster.client(), 1)
        for step in range(30):
            held = await asyncio.wait_for(slots.acquire(), 1.5)
            turn = asyncio.create_task(slots.acquire())
            await asyncio.sleep(0.02)
            slots.release(held)
            await asyncio.sleep(step * 0.0005)
            if not turn.cancel():
                slots.release(turn.result())
            await asyncio.wait([turn])
        await until(lambda: not slots._tasks)


@in_virtual_time
async def test_waiting_callers_learn_that_the_client_was_closed() -> None:
    async with Cluster() as cluster:
        busy = slots_of(await cluster.client(), 1)
        other = slots_of(await cluster.client(), 1)
        await busy.acquire()
        waiting = asyncio.gather(*(other.acquire() for _ in range(3)), return_exceptions=True)
        await asyncio.sleep(0.5)
        await other.client.close()
        assert all(isinstance(error, DHTError) for error in await asyncio.wait_for(waiting, 2))
