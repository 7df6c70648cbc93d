"""Locks: exclusion, order, tokens, and faults."""

from __future__ import annotations

import asyncio
import collections
import itertools
from collections.abc import Sequence
from typing import Any

import msgspec
import pytest
from cluster import CLOCK, LOST, WAIT_S, Cluster
from coordinator.locks_support import Clock, record
from waiting import until

from agi.core.dht import (
    Fence,
    FenceRejected,
    InvalidKey,
    InvalidRequest,
    InvalidTTL,
    Lock,
    LockHeld,
    LockLost,
    OutcomeUnknown,
    Unavailable,
    VersionConflict,
)
from agi.core.dht.client.api import locks
from agi.core.dht.locks import acquisition
from agi.core.dht.protocol.registers.consensus import state_of
from agi.core.dht.protocol.registers.locks import LockRecord, pack_lock, unpack_lock
from agi.core.dht.protocol.wire.messages import LockWait, Message, Update, UpdateReply


def _holder(record: bytes | None) -> str:
    """Returns the lock's holder as one node knows it."""
    value = state_of(record).value
    return unpack_lock(value).holder if value is not None else ""


# --- exclusion and order


async def test_locks_are_exclusive_with_increasing_tokens_and_no_starvation() -> None:
    contenders = 16
    rounds = 6
    async with Cluster(3) as cluster:
        clients = [await cluster.client() for _ in range(4)]
        order: list[int] = []
        tokens: list[int] = []
        inside = 0

        async def contend(me: int) -> None:
            nonlocal inside
            for _ in range(rounds):
                async with clients[me % 4].lock("l", ttl=30) as lock:
                    inside += 1
                    assert inside == 1
                    order.append(me)
                    tokens.append(lock.token)
                    await asyncio.sleep(0.001)
                    assert inside == 1
                    assert lock.held
                    inside -= 1

        async with asyncio.timeout(60), asyncio.TaskGroup() as group:
            for me in range(contenders):
                group.create_task(contend(me))
        assert tokens == sorted(set(tokens))
        assert len(tokens) == contenders * rounds
        # Counts the acquisitions by other clients between two of the same client. No client waits much longer than one
        # full round.
        turns = [[i for i, who in enumerate(order) if who == me] for me in range(contenders)]
        waits = [b - a for places in turns for a, b in itertools.pairwise(places)]
        assert max(waits) <= 2 * contenders, waits
        counts = collections.Counter(order[: contenders * rounds // 2])
        assert set(counts) == set(range(contenders)), counts
        assert max(counts.values()) - min(counts.values()) <= 2, counts


async def test_waiting_costs_no_polling() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        asked: list[object] = []
        async with client.lock("l", ttl=30):
            waiting = asyncio.create_task(other.try_lock("other"))
            await waiting
            cluster.rule(lambda src, dst, m: asked.append(m) if src == "client" else None)
            waiter = other.lock("l", ttl=30)
            task = asyncio.create_task(waiter.__aenter__())
            await asyncio.sleep(0.5)
            # The first request gets the lock's age, and the second joins the wait queue.
            assert [m.timeout_ms > 0 for m in asked if isinstance(m, LockWait)] == [False, True]
            assert not any(isinstance(m, Update) for m in asked)
            released = CLOCK.monotonic()
        await task
        assert CLOCK.monotonic() - released < 2.0
        assert waiter.held
        await waiter.release()


async def test_try_lock_never_waits() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        lock = await client.try_lock("l", ttl=10)
        assert lock is not None
        assert lock.held
        assert await other.try_lock("l") is None
        assert await client.try_lock("l") is None
        async with lock:
            assert await other.try_lock("l") is None
        assert not lock.held
        again = await other.try_lock("l")
        assert again is not None
        assert again.token > lock.token
        assert await client.lock_status("other") is None
        status = await client.lock_status("l")
        assert status is not None
        assert status.holder == again._holder
        assert status.token == again.token
        assert status.lease_seconds == 10
        await again.release()
        status = await client.lock_status("l")
        assert status is not None
        assert status.holder == ""
        assert status.token == again.token


async def test_reacquiring_needs_no_read_unless_another_client_held_the_lock() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        async with client.lock("l") as first:
            pass
        asked: list[str] = []
        cluster.rule(lambda src, dst, m: asked.append(type(m).__name__) if src.startswith("client") else None)
        async with client.lock("l") as second:
            assert asked == ["Update"]
            assert second.token > first.token
            assert await client.try_lock("l") is None
        taken = await other.try_lock("l")
        assert taken is not None
        assert taken.token > second.token
        assert await client.try_lock("l") is None
        await taken.release()
        async with client.lock("l") as third:
            assert third.token > taken.token


async def test_a_lock_that_was_made_before_a_fork_is_held_by_one_process() -> None:
    async with Cluster(1) as cluster:
        client = await cluster.client()
        lock = client.lock("l", timeout=0)
        twin = object.__new__(type(lock))  # A fork copies the object like this, past its refusal to be copied.
        vars(twin).update(vars(lock))
        async with lock:
            with pytest.raises(LockHeld):
                await twin.__aenter__()


async def test_a_timeout_ends_the_wait_with_nothing_changed() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        async with client.lock("l", ttl=30) as lock:
            before = await client.get_entry("lock:l")
            for timeout in (0, 0.3):
                started = CLOCK.monotonic()
                with pytest.raises(LockHeld):
                    async with other.lock("l", timeout=timeout):
                        raise AssertionError("it is held")
                assert timeout <= CLOCK.monotonic() - started < timeout + 2.0
            assert await client.get_entry("lock:l") == before
            assert lock.held


# --- failures


@pytest.mark.parametrize("late", [False, True])
async def test_unknown_outcome_of_an_acquire_is_resolved(late: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(acquisition, "step_s_max", lambda _: 0.4)
    async with Cluster(3) as cluster:
        clock = Clock()
        client = await cluster.client(host="holder", retry_count=0, timeout=1.0, clock=clock)
        asked: list[object] = []
        lost: list[object] = []

        def rule(src: str, dst: str, message: object) -> Any:
            if isinstance(message, Update):
                asked.append(message)
            if dst == "holder" and isinstance(message, UpdateReply) and not lost:
                lost.append(message)
                clock.slept_s += 19.0 if late else 0.0
                return LOST
            return None

        cluster.rule(rule)
        lock = await client.try_lock("l", ttl=20)
        assert lost
        assert lock is not None
        assert lock.held
        # If the first reply is too late, the client acquires the lock again, from itself.
        assert len(asked) == (2 if late else 1)
        entry = await client.get_entry("lock:l")
        assert entry is not None
        assert entry.version == lock.token
        await lock.release()


async def test_cancelled_acquire_with_unknown_outcome_leaves_no_lock_behind() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(host="holder")
        other = await cluster.client()
        end = cluster.rule(lambda src, dst, m: LOST if dst == "holder" and isinstance(m, UpdateReply) else None)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.3), client.lock("l", ttl=20):
                raise AssertionError("the acquire was never confirmed")
        end()
        async with asyncio.timeout(10), other.lock("l", ttl=10) as lock:
            lock.check()


@pytest.mark.parametrize("late", [False, True])
async def test_client_closed_during_an_acquire_leaves_no_lock_behind(
    late: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its attempt took effect, but it did not learn of that. If `late`, the attempt arrives after the client has
    closed."""
    monkeypatch.setattr(locks, "CLOSE_WAIT_S", WAIT_S)
    async with Cluster(3) as cluster:
        client = await cluster.client(host="holder")
        other = await cluster.client()
        async with other.lock("l"):
            pass
        attempts: list[Update] = []

        def lose(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if src == "holder" and isinstance(message, Update) and not attempts:
                attempts.append(msgspec.structs.replace(message, id=0))
                return LOST if late else None
            return LOST if dst == "holder" and isinstance(message, UpdateReply) and not ended else None

        async def program() -> None:
            async with client, client.lock("l", ttl=3600):
                raise AssertionError("the acquire was never confirmed")

        ended = False
        cluster.rule(lose)
        task = asyncio.create_task(program())
        await until(lambda: attempts and (late or any(_holder(record) for record in cluster.held("lock:l"))))
        ended = task.cancel()
        await asyncio.wait([task])
        if late:
            reply = await (await cluster.wire(0)).ask(attempts[0])
            assert reply.results[0].error[0] == VersionConflict.code
        assert await other.try_lock("l") is not None


async def test_release_with_unknown_outcome_is_retried(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "step_s_max", lambda _: 0.4)
    async with Cluster(3) as cluster:
        client = await cluster.client(host="holder", retry_count=0, timeout=1.0)
        other = await cluster.client()
        lock = await client.try_lock("l", ttl=30)
        assert lock is not None
        lost: list[object] = []

        def rule(src: str, dst: str, message: object) -> Any:
            if dst == "holder" and isinstance(message, UpdateReply) and not lost:
                lost.append(message)
                return LOST
            return None

        cluster.rule(rule)
        await lock.release()
        assert lost
        assert (await record(other, "l")).holder == ""


async def test_without_a_quorum_there_is_no_lock_and_a_held_one_is_lost() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(timeout=0.5)
        with pytest.raises(LockLost):
            async with client.lock("l", ttl=1.0):
                await cluster.down(1)
                await cluster.down(2)
                await asyncio.sleep(30)
        with pytest.raises((Unavailable, OutcomeUnknown)):
            await client.try_lock("m")
        with pytest.raises((Unavailable, OutcomeUnknown)):
            async with client.lock("m", timeout=0.5):
                raise AssertionError("there is no quorum")


async def test_lock_outlives_its_coordinator() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        async with client.lock("l", ttl=6) as lock:
            waiter = asyncio.create_task(other.lock("l", ttl=6).__aenter__())
            for i in range(3):
                await asyncio.sleep(0.1)
                await cluster.down(i)
                lock.check()
                await asyncio.sleep(0.1)
                await cluster.up(i)
            lock.check()
            assert not waiter.done()
        async with asyncio.timeout(10):
            taken = await waiter
        assert taken.token > lock.token
        await taken.release()


async def test_only_the_holder_can_release_and_only_once() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        lock = await client.try_lock("l")
        assert lock is not None
        never = other.lock("l")
        before = await client.get_entry("lock:l")
        with pytest.raises(InvalidRequest):
            await never.release()
        with pytest.raises(InvalidRequest):
            assert never.token
        with pytest.raises(LockLost):
            never.check()
        with pytest.raises(InvalidRequest):
            await other.put("k", b"x", fence=never)
        assert await client.get_entry("lock:l") == before
        await lock.release()
        before = await client.get_entry("lock:l")
        with pytest.raises(InvalidRequest):
            await lock.release()
        with pytest.raises(LockLost):
            lock.check()
        assert await client.get_entry("lock:l") == before
        with pytest.raises(LockLost):
            async with lock:
                raise AssertionError("it was released")
        async with client.lock("l") as lock:
            await lock.release()  # This is within the lock's block.
        with pytest.raises(InvalidRequest):
            await lock._acquire(wait=False)


async def test_lock_object_is_not_reentrant() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        inside: list[int] = []
        peak = 0

        async def work(lock: Lock, number: int) -> None:
            nonlocal peak
            async with lock:
                inside.append(number)
                peak = max(peak, len(inside))
                await asyncio.sleep(0.1)
                inside.remove(number)

        held = await client.try_lock("tried")
        assert held is not None
        for lock in (client.lock("l"), held):
            ended = await asyncio.gather(*(work(lock, n) for n in range(3)), return_exceptions=True)
            assert sorted(type(end).__name__ for end in ended) == ["InvalidRequest", "InvalidRequest", "NoneType"]
            assert peak == 1
            assert not lock.held
            with pytest.raises(InvalidRequest, match="already entered"):
                await work(lock, 9)
        async with client.lock("nested") as lock:
            with pytest.raises(InvalidRequest, match="already entered"):
                async with lock:
                    raise AssertionError
            lock.check()  # The outer block goes on.


async def test_lost_lock_cannot_be_used_as_a_fence_even_without_a_successor() -> None:
    async with Cluster(3) as cluster:
        clock = Clock()
        client = await cluster.client(clock=clock)
        lock = await client.try_lock("l", ttl=10)
        assert lock is not None
        await client.put("k", b"1", fence=lock)
        fence = lock.fence
        clock.slept_s += 11.0
        with pytest.raises(LockLost):
            await client.put("k", b"2", fence=lock)
        with pytest.raises(LockLost):
            assert lock.fence
        assert await client.get("k") == b"1"
        await client.put("k", b"3", fence=fence)  # The fence itself is only refused after a later holder has used one.


async def test_former_holder_does_not_release_its_successors_lock() -> None:
    async with Cluster(3) as cluster:
        clock = Clock()
        holder = await cluster.client()
        waiter = await cluster.client(clock=clock)
        lock = await holder.try_lock("l", ttl=60)
        assert lock is not None
        assert await waiter.try_lock("l") is None
        clock.slept_s += 61.0  # Only the waiter's clock jumps, a fault that leases cannot tolerate.
        taken = await waiter.try_lock("l", ttl=60)
        assert taken is not None
        before = await waiter.get_entry("lock:l")
        with pytest.raises(LockLost):
            await lock.release()
        assert await waiter.get_entry("lock:l") == before
        # Writes under the later lock are safe nevertheless.
        await waiter.put("k", b"new", fence=taken)
        with pytest.raises(LockLost):
            await holder.put("k", b"old", fence=lock)
        with pytest.raises(FenceRejected):
            await holder.put("k", b"old", fence=Fence("l", lock.token))
        assert await waiter.delete("k", fence=taken)
        with pytest.raises(FenceRejected):
            await holder.put("k", b"old", fence=Fence("l", lock.token))
        assert await holder.get("k") is None


async def test_bad_input_changes_nothing() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        for ttl in (-1, 0, 0.01, float("nan"), float("inf"), 1e9, "10", None, True):
            with pytest.raises(InvalidTTL):
                client.lock("l", ttl=ttl)  # type: ignore[arg-type]  # that is the test
            with pytest.raises(InvalidTTL):
                await client.try_lock("l", ttl=ttl)  # type: ignore[arg-type]  # that is the test
        for timeout in (-1, float("nan"), float("inf"), "1", True):
            with pytest.raises(InvalidRequest):
                client.lock("l", timeout=timeout)  # type: ignore[arg-type]  # that is the test
        for name in ("", "x" * 1020, 7, "\ud800"):
            with pytest.raises(InvalidKey):
                client.lock(name)  # type: ignore[arg-type]  # that is the test
        assert cluster.held("lock:l") == [None] * 3
        for value in (b"", b"text", pack_lock(LockRecord("x", -1))):
            await client.put("lock:l", value)
            with pytest.raises(InvalidRequest):
                await client.try_lock("l")
            assert await client.get("lock:l") == value
        await client.delete("lock:l")
        lock = await client.try_lock("l")
        assert lock is not None
        await lock.release()


async def test_closing_a_client_releases_its_locks() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        with pytest.raises(LockLost, match="its client was closed"):
            async with client.lock("l") as lock:
                await client.close()
                assert not lock.held
        other = await cluster.client()
        assert await other.try_lock("l") is None
