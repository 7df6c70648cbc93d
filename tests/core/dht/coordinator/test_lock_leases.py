"""Lock leases: how long a lock stays held without renewal, and which client gets it next."""

from __future__ import annotations

import asyncio
import contextlib
from typing import Any

import pytest
from cluster import CLOCK, LOST, Cluster
from coordinator.locks_support import Clock, age, aging, decides, die, record
from waiting import until

from agi.core.dht import Lock, LockHeld, LockLost
from agi.core.dht.protocol.registers.locks import holder_s
from agi.core.dht.protocol.wire.messages import LockWaitReply, Update, UpdateReply
from agi.core.dht.runtime.clock import SystemClock


async def test_renewals_keep_the_token_and_the_lock_beyond_its_lease() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        async with client.lock("l", ttl=1.5) as lock:
            token = lock.token
            version = lock._version
            assert token == version
            assert (await record(client, "l")).token == 0
            ended = CLOCK.monotonic() + 2.5
            while CLOCK.monotonic() < ended:
                assert await other.try_lock("l", ttl=1) is None
                lock.check()
                await asyncio.sleep(0.1)
            assert lock.token == token
            assert lock._version > version
            assert (await record(client, "l")).token == token
            status = await other.lock_status("l")
            assert status is not None
            assert status.token == token


@pytest.mark.parametrize("cut", ["replies", "link"])
async def test_holder_that_cannot_renew_loses_the_lock_before_another_can_take_it(cut: str) -> None:
    async with Cluster(3) as cluster:
        holder = await cluster.client(host="holder")
        waiter = await cluster.client()
        events: list[str] = []

        async def hold() -> None:
            with contextlib.suppress(LockLost):
                async with holder.lock("l", ttl=1.0) as lock:
                    events.append("held")
                    try:
                        await asyncio.sleep(60)
                    finally:
                        events.append("lost")
                        assert not lock.held
            events.append("knows")

        task = asyncio.create_task(hold())
        await until(lambda: events)
        lost = (UpdateReply,) if cut == "replies" else (object,)
        cluster.rule(lambda src, dst, m: LOST if "holder" in (src, dst) and isinstance(m, lost) else None)
        async with waiter.lock("l", ttl=5) as lock:
            events.append("taken")
            lock.check()
        await task
        assert events == ["held", "lost", "knows", "taken"]


async def test_lock_lost_replaces_only_the_cancellation_that_it_caused() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        current = asyncio.current_task()
        assert current is not None
        with pytest.raises(LockLost):
            async with client.lock("l", ttl=10) as lock:
                asyncio.get_running_loop().call_soon(lock._lose, "for the test")
                await asyncio.sleep(10)
        assert current.cancelling() == 0
        await asyncio.sleep(0)  # The cancellation leaves no trace.
        with pytest.raises(LockLost):  # The block swallows the cancellation.
            async with client.lock("m", ttl=10) as lock:
                asyncio.get_running_loop().call_soon(lock._lose, "for the test")
                with contextlib.suppress(asyncio.CancelledError):
                    await asyncio.sleep(10)
        assert current.cancelling() == 0
        with pytest.raises(ValueError, match="mine"):
            async with client.lock("n", ttl=10) as lock:
                asyncio.get_running_loop().call_soon(lock._lose, "for the test")
                try:
                    await asyncio.sleep(10)
                except asyncio.CancelledError:
                    raise ValueError("mine") from None
        assert current.cancelling() == 0

        async def both() -> None:
            async with client.lock("o", ttl=10) as lock:
                entered.append(lock)
                try:
                    await asyncio.sleep(10)
                finally:
                    ends.append(lock.held)

        entered: list[Lock] = []
        ends: list[bool] = []
        for lose in (False, True):
            task = asyncio.create_task(both())
            await until(lambda: len(entered) == 1)
            lock = entered.pop()
            if lose:
                lock._lose("for the test")
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task
            assert task.cancelled()
            free = await client.try_lock("o", ttl=10)
            assert (free is None) == lose  # A cancelled holder releases its lock.
            if free is not None:
                await free.release()
        assert ends == [True, False]


@pytest.mark.parametrize("hours", [-1, 1])
async def test_dead_holder_is_replaced_one_lease_after_it_is_seen_regardless_of_wall_clock(hours: int) -> None:
    async with Cluster(3, settings={"dht.versions.max_clock_skew_ms": 3_600_000}) as cluster:
        clock = Clock(hours * 3_600_000)
        later = Clock(-hours * 3_600_000)
        holder = await cluster.client()
        waiter = await cluster.client(clock=clock)
        third = await cluster.client(clock=later)
        dead = await holder.try_lock("l", ttl=60)
        assert dead is not None
        die(dead)
        cluster.clocks[0].ahead_ms = hours * 3_500_000
        cluster.clocks[1].ahead_ms = -hours * 3_500_000
        clock.slept_s = 1000.0  # Time before the client has seen the lock does not count.
        assert await waiter.try_lock("l") is None
        clock.slept_s += 59.0
        assert await waiter.try_lock("l") is None
        assert await third.try_lock("l") is None
        clock.slept_s += 1.5
        lock = await waiter.try_lock("l")
        assert lock is not None
        assert lock.token > dead.token
        later.slept_s += 61.0
        assert await third.try_lock("l") is None  # This client has seen another holder.
        with pytest.raises(LockLost):
            await dead.release()
        assert lock.held
        assert (await record(waiter, "l")).holder == lock._holder


async def test_clients_that_try_only_once_take_over_from_a_dead_holder() -> None:
    async with aging() as cluster:
        dead = await (await cluster.client()).try_lock("l", ttl=600)
        assert dead is not None
        die(dead)
        assert await (await cluster.client()).try_lock("l") is None
        age(cluster, 580.0)
        assert await (await cluster.client()).try_lock("l") is None
        with pytest.raises(LockHeld):
            await (await cluster.client()).lock("l", timeout=0).__aenter__()
        age(cluster, 21.0)
        lock = await (await cluster.client()).try_lock("l", ttl=600)
        assert lock is not None
        assert lock.token > dead.token
        die(lock)
        age(cluster, 601.0)
        async with (await cluster.client()).lock("l", timeout=0) as third:
            assert third.token > lock.token


async def test_late_waiter_waits_only_for_the_rest_of_a_dead_holders_lease() -> None:
    async with aging() as cluster:
        dead = await (await cluster.client()).try_lock("l", ttl=60)
        assert dead is not None
        die(dead)
        age(cluster, 59.0)
        async with (await cluster.client()).lock("l", timeout=10) as lock:
            assert lock.token > dead.token


async def test_new_coordinator_ages_a_lock_from_the_first_query() -> None:
    async with aging() as cluster:
        dead = await (await cluster.client()).try_lock("l", ttl=600)
        assert dead is not None
        die(dead)
        at = decides(cluster)
        await cluster.down(at)
        age(cluster, 601.0)
        assert await (await cluster.client((at + 1) % 3)).try_lock("l") is None  # The remaining nodes had not seen it.
        age(cluster, 580.0)
        assert await (await cluster.client((at + 1) % 3)).try_lock("l") is None
        age(cluster, 21.0)
        assert await (await cluster.client((at + 1) % 3)).try_lock("l") is not None


async def test_renewal_is_a_new_version_and_resets_the_age() -> None:
    async with aging() as cluster:
        lock = await (await cluster.client()).try_lock("l", ttl=1.5)
        assert lock is not None
        age(cluster, 60.0)
        seen = lock._version
        await until(lambda: lock._version > seen)
        assert await (await cluster.client()).try_lock("l") is None
        lock.check()
        await lock.release()


@pytest.mark.parametrize("answer", ["none", "an error"])
async def test_lock_can_be_taken_when_no_node_reports_its_age(answer: str) -> None:
    async with Cluster(3) as cluster:

        def rule(src: str, dst: str, message: object) -> tuple[float, ...] | None:
            if not isinstance(message, LockWaitReply):
                return None
            message.error = (32, "too much", 0, 0)
            return LOST if answer == "none" else None

        cluster.rule(rule)
        client = await cluster.client()
        other = await cluster.client()
        dead = await client.try_lock("l", ttl=1.0)
        assert dead is not None
        die(dead)
        assert await other.try_lock("l") is None
        async with other.lock("l", timeout=10) as lock:
            assert lock.token > dead.token


async def test_renewal_restarts_the_waiters_countdown() -> None:
    async with Cluster(3) as cluster:
        clock = Clock()
        holder = await cluster.client()
        waiter = await cluster.client(clock=clock)
        lock = await holder.try_lock("l", ttl=1.5)
        assert lock is not None
        assert await waiter.try_lock("l") is None
        seen = lock._version
        await until(lambda: lock._version > seen)
        clock.slept_s += 60.0
        assert await waiter.try_lock("l") is None
        lock.check()
        await lock.release()


async def test_suspended_holder_detects_the_lost_lease_immediately() -> None:
    async with Cluster(3) as cluster:
        clock = Clock()
        client = await cluster.client(clock=clock)
        lock = await client.try_lock("l", ttl=60)
        assert lock is not None
        clock.slept_s += 53.0
        assert not lock.held  # The lease ends after 60 s less the margin.
        with pytest.raises(LockLost):
            lock.check()
        with pytest.raises(LockLost):
            await lock.release()
        other = await cluster.client()
        assert await other.try_lock("l") is None


async def test_holders_lease_starts_before_its_request_is_sent() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        sent: list[float] = []

        def slow(src: str, dst: str, message: object) -> Any:
            if isinstance(message, Update):
                sent.append(SystemClock().boottime())
            return (0.2,) if isinstance(message, UpdateReply) else None

        cluster.rule(slow)
        lock = await client.try_lock("l", ttl=2.4)
        assert lock is not None
        assert len(sent) == 1
        for renewals in (1, 2):
            assert sent[-1] - 0.1 < lock._deadline - holder_s(2400) <= sent[-1]
            before = lock._deadline
            await until(lambda before=before: lock._deadline != before)
            assert len(sent) == 1 + renewals
        await lock.release()


async def test_the_holder_renews_after_a_third_of_the_lease() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        sent = list[float]()
        cluster.rule(lambda src, dst, m: sent.append(CLOCK.monotonic()) if isinstance(m, Update) else None)
        async with client.lock("l", ttl=3):
            await asyncio.sleep(3.5)
            assert [round(at - sent[0], 1) for at in sent] == [0, 1, 2, 3]
