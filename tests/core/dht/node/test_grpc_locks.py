"""Locks over gRPC, beside Python's holders and at any node."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any
from unittest import mock

import grpc
import pytest
from cluster import LOST, Cluster
from served import FAILED, INVALID, PATIENT_S, UNAVAILABLE, UNKNOWN, Served, failure, serving
from waiting import until

from agi.core.dht.errors import FenceRejected, LockHeld, LockLost, VersionConflict
from agi.core.dht.node.grpc import locks, service
from agi.core.dht.proto import dht_pb2 as pb
from agi.core.dht.protocol.wire.messages import ReplicaRead, Update, UpdateReply

pytestmark = pytest.mark.real_time
ABORTED = grpc.StatusCode.ABORTED
KEY = b"lock:l"
LEASE_MS = 600_000


def holder(name: str) -> str:
    return name.ljust(16, "-")


async def acquire(served: Served, name: str, timeout: float | None = 60, **more: Any) -> Any:
    request = pb.AcquireLockRequest(**{"lock": "l", "holder": holder(name), "lease_ms": LEASE_MS, **more})
    return await served.stub.AcquireLock(request, timeout=timeout)


async def renew(served: Served, name: str) -> Any:
    return await served.stub.RenewLock(pb.RenewLockRequest(lock="l", holder=holder(name)), timeout=PATIENT_S)


async def release(served: Served, name: str) -> bool:
    request = pb.ReleaseLockRequest(lock="l", holder=holder(name))
    return bool((await served.stub.ReleaseLock(request, timeout=PATIENT_S)).was_held)


@asynccontextmanager
async def three(factor: int = 3) -> AsyncIterator[tuple[Cluster, list[int], list[Served]]]:
    """Yields a cluster, its nodes' indexes, and their services. The lock's coordinator comes first."""
    async with Cluster(3, factor=factor) as cluster, AsyncExitStack() as stack:
        order = [cluster.names.index(name) for name in cluster.node(0).known_topology.deciders(KEY)]
        order += [i for i in range(3) if i not in order]
        yield cluster, order, [await stack.enter_async_context(serving(cluster.node(i))) for i in order]


def waiters(cluster: Cluster, i: int) -> list[str]:
    return cluster.node(i).ready_coordinator().proposer.lock_queues.waiting().get(KEY, [])


async def refused(call: Any) -> tuple[grpc.StatusCode, int]:
    status, detail = await failure(call)
    return status, detail.code


async def test_grpc_and_python_holders_exclude_and_fence_each_other() -> None:
    async with three() as (cluster, _, (a, b, c)):
        client = await cluster.client()
        first = await acquire(b, "x")
        assert LEASE_MS * 7 / 8 <= first.held_ms < LEASE_MS
        assert await client.try_lock("l") is None
        assert await refused(acquire(a, "y")) == (ABORTED, LockHeld.code)
        assert await refused(acquire(c, "y", wait_ms=50)) == (ABORTED, LockHeld.code)
        assert await refused(renew(a, "y")) == (ABORTED, LockLost.code)
        assert not await release(a, "y")
        assert (await acquire(c, "x")).fence == (await renew(a, "x")).fence == first.fence, "retries keep the token"
        status = await client.lock_status("l")
        assert status is not None
        assert (status.holder, status.token) == (holder("x"), first.fence.token)
        await c.put("k", b"first", fence=first.fence)
        await a.stub.Transact(pb.TransactRequest(writes=[{"key": "t", "value": b"first"}], fence=first.fence))
        assert [await release(c, "x"), await release(b, "x")] == [True, False]

        async with client.lock("l", ttl=600) as lock:
            assert lock.token > first.fence.token
            assert await refused(acquire(b, "y")) == (ABORTED, LockHeld.code)
            assert await refused(renew(b, "x")) == (ABORTED, LockLost.code)
            assert not await release(b, "x")
            await client.put("k", b"second", fence=lock)
        assert await refused(a.put("k", fence=first.fence)) == (FAILED, FenceRejected.code)
        stale = pb.TransactRequest(writes=[{"key": "k", "value": b"stale"}], fence=first.fence)
        assert await refused(a.stub.Transact(stale)) == (FAILED, FenceRejected.code)
        assert (await acquire(a, "y")).fence.token > lock.token


@pytest.mark.parametrize("factor", [2, 3])
async def test_grpc_and_python_waiters_share_one_wait_queue(factor: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.coordinator.locks.WAKE_S", 30.0)  # A slow waiter must not lose its turn.
    monkeypatch.setattr(locks, "FORWARD_TIMEOUT_S", 30.0)
    monkeypatch.setattr(service, "CALLS_MAX", 2)  # Waiters do not count.
    async with three(factor) as (cluster, order, (a, b, c)):
        client = await cluster.client()
        turns = list[int]()

        async def take(turn: int, served: Served | None) -> None:
            if served is None:
                async with client.lock("l", ttl=600):
                    turns.append(turn)
            else:
                await acquire(served, str(turn), timeout=None, wait_ms=60_000)
                turns.append(turn)
                await release(served, str(turn))

        await acquire(a, "first")
        tasks = []
        for turn, served in enumerate([c, None, b, b, a, None, b, c] * 3):  # Distant waiters reread less often.
            tasks.append(asyncio.create_task(take(turn, served)))
            await until(lambda: len(waiters(cluster, order[0])) == len(tasks))
        for turn in (2, 4):
            tasks[turn].cancel()
        await until(lambda: len(waiters(cluster, order[0])) == 22)
        await release(b, "first")
        await asyncio.gather(*(task for task in tasks if not task.cancelled()))
        assert turns == [0, 1, 3, *range(5, 24)]
        assert not waiters(cluster, order[0])


@pytest.mark.parametrize(("first", "second"), [(0, 1), (1, 0), (1, 2)])
async def test_a_retry_or_a_release_ends_the_earlier_wait(first: int, second: int) -> None:
    """The first attempt's node has not noticed that its caller has gone."""
    async with three() as (cluster, order, nodes):
        await acquire(nodes[0], "x")
        earlier = {}
        for name in ("gives up", "retries", "z"):
            earlier[name] = asyncio.create_task(acquire(nodes[first], name, wait_ms=50_000))
            await until(lambda: len(waiters(cluster, order[0])) == len(earlier))
        assert not await release(nodes[second], "gives up")
        retry = asyncio.create_task(acquire(nodes[second], "retries", wait_ms=50_000))
        for name in ("gives up", "retries"):
            status, detail = await failure(earlier[name])
            assert (status, detail.retryable) == (UNAVAILABLE, True)
        assert waiters(cluster, order[0]) == [holder("retries"), holder("z")]
        earlier["z"].cancel()
        await until(lambda: len(waiters(cluster, order[0])) == 1)
        await release(nodes[0], "x")
        await retry


async def test_a_release_defeats_an_acquisition_in_flight() -> None:
    async with three() as (_, _, (a, b, c)):
        write = locks._NodeLockStore.write_record
        reached = asyncio.Queue[Any]()
        go_on = asyncio.Event()

        async def stall(*arguments: Any) -> None:
            reached.put_nowait(arguments)
            await go_on.wait()

        for name in "xy":  # The lock has no record at first, and then a free one.
            with mock.patch.object(locks._NodeLockStore, "write_record", stall):
                attempt = asyncio.create_task(acquire(b, name))
                arguments = await reached.get()
            attempt.cancel()
            assert not await release(c, name)
            with pytest.raises(VersionConflict):
                await write(*arguments)
        await acquire(a, "z")


async def test_a_lock_outlives_its_coordinator() -> None:
    async with three() as (cluster, order, (a, b, c)):
        first = await acquire(a, "x")
        waiting = asyncio.create_task(acquire(c, "y", wait_ms=50_000))
        await until(lambda: waiters(cluster, order[0]))
        await cluster.down(order[0])
        assert await refused(renew(a, "x")) == (UNAVAILABLE, 31)
        assert (await renew(b, "x")).fence == first.fence
        assert await release(c, "x")
        assert (await waiting).fence.token > first.fence.token
        await cluster.down(order[1])
        assert (await refused(acquire(c, "z", wait_ms=50_000)))[0] == UNAVAILABLE, "it should wait at another node"


async def test_lease_expires_for_its_holder_before_the_lock_is_taken_over() -> None:
    async with three() as (_, _, (a, b, c)):
        sent = time.monotonic()
        first = await acquire(b, "x", lease_ms=300)
        waited = time.monotonic()
        second = await acquire(c, "y", wait_ms=50_000)
        now = time.monotonic()
        assert now > sent + first.held_ms / 1000
        assert second.fence.token > first.fence.token
        assert second.held_ms <= (LEASE_MS + (now - waited) * 1000) * 7 / 8
        assert await refused(renew(a, "x")) == (ABORTED, LockLost.code)


async def test_attempts_of_one_holder_get_one_token() -> None:
    async with three() as (_, _, nodes):
        leases = await asyncio.gather(*(acquire(served, "x", wait_ms=50_000) for served in nodes))
        assert len({lease.fence.token for lease in leases}) == 1
        assert await refused(acquire(nodes[0], "x", lease_ms=100)) == (INVALID, 10)


@pytest.mark.parametrize("cancelled", [False, True])
async def test_a_stalled_attempt_does_not_disturb_its_retry(cancelled: bool) -> None:
    """The first attempt's node is slow from each of its messages on, while the caller retries at another node."""
    async with three() as (cluster, order, (a, b, c)):
        left = 0

        def slow(src: str, dst: str, message: object) -> Any:
            nonlocal left
            if src != cluster.names[order[1]] or not isinstance(message, ReplicaRead | Update):
                return None
            left -= 1
            return (0.1,) if left < 0 else None

        def has_stalled(call: asyncio.Task[Any]) -> bool:
            return left < 0 or call.done()

        cluster.rule(slow)
        for prompt in range(4):
            left = prompt
            name = f"x{prompt}"
            stalled = asyncio.create_task(acquire(b, name))
            await until(partial(has_stalled, stalled))
            lease = await acquire(c, name, wait_ms=50_000)
            if cancelled:
                stalled.cancel()
                await until(lambda: not b.service._gateway._lasting.total())
                await asyncio.sleep(0.15)  # Its last message arrives.
            else:
                assert (await stalled).fence == lease.fence
            assert (await renew(a, name)).fence == lease.fence
            assert await release(a, name)


async def test_lost_replies_of_the_coordinator_are_resolved_or_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(locks, "FORWARD_TIMEOUT_S", 0.05)
    async with three() as (cluster, order, (a, b, _)):
        cluster.rule(lambda src, dst, message: LOST if isinstance(message, UpdateReply) else None)
        lease = await acquire(b, "x")
        assert (await renew(b, "x")).fence == lease.fence
        assert await release(b, "x")

        monkeypatch.setattr(locks, "FORWARD_TIMEOUT_S", 30.0)
        call = asyncio.create_task(refused(acquire(b, "y")))
        await until(lambda: all(holder("y").encode() in (record or b"") for record in cluster.held("lock:l")))
        cluster.node(order[1]).stopping = True
        cluster.node(order[1]).calls.peer_lost(cluster.names[order[0]], LockLost("for the test"))
        assert await call == (UNKNOWN, 40)
        assert await release(a, "y"), "giving up frees the lock"


async def test_a_restarted_node_does_not_get_the_replies_to_its_earlier_requests() -> None:
    async with Cluster(3) as cluster:
        i = cluster.names.index(cluster.node(0).known_topology.deciders(KEY)[1])
        for name in "xy":
            async with serving(cluster.node(i)) as served:
                lease = await acquire(served, name)
                assert (await renew(served, name)).fence == lease.fence
                assert await release(served, name)
            await cluster.down(i)
            await cluster.up(i)
            await cluster.connected()


async def test_bad_requests_are_refused_and_good_ones_audited() -> None:
    async with Cluster(1) as cluster, serving(cluster.node(0)) as served:
        bad: list[dict[str, Any]] = [{"lock": ""}, {"holder": "worker-1"}, {"holder": "h" * 257}]
        for fields in (*bad, {"lease_ms": 99}, {"lease_ms": 1 << 40}, {"wait_ms": 1 << 60}):
            assert (await refused(acquire(served, "x", **fields)))[0] == INVALID, fields
        with mock.patch.object(locks, "WAITERS_MAX", 0):
            assert (await refused(acquire(served, "x")))[0] == grpc.StatusCode.RESOURCE_EXHAUSTED
        assert cluster.held("lock:l") == [None]
        with mock.patch.object(cluster.node(0), "auditor") as auditor:
            auditor.level = 99
            assert (await acquire(served, "x", lease_ms=0)).held_ms >= 8750
            await renew(served, "x")
            await release(served, "x")
        assert [(call.args[0], call.args[3]) for call in auditor.write.call_args_list] == [("put", ["lock:l"])] * 3
