"""A fence protects everything that a transaction reads and writes (X16)."""

from __future__ import annotations

import asyncio

import pytest
from cluster import Cluster
from transactions.progress_support import add

from agi.core.dht import DHTClient, Fence, FenceRejected, WrongFence
from agi.core.dht.client import Transaction
from agi.core.dht.protocol.registers.consensus import COMMIT_ALL, WRITE_INTENT, state_of
from agi.core.dht.protocol.wire.messages import Op, OpResult

pytestmark = pytest.mark.parametrize("nodes", [1, 3])


async def fence_of_a_turn(client: DHTClient, name: str = "l") -> Fence:
    async with client.lock(name) as lock:
        return lock.fence


async def copy(tx: Transaction) -> None:
    tx.put("b", await tx.get("a") or b"none")


async def blind(tx: Transaction) -> None:
    tx.put("b", b"blind")


async def read(tx: Transaction) -> None:
    await tx.get("a")


@pytest.mark.parametrize("successor", ["holds it", "released it"])
async def test_a_former_holders_transaction_is_refused(nodes: int, successor: str) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        former = await fence_of_a_turn(client)
        await client.transact(add, fence=former)  # It has no successor yet.
        lock = await client.try_lock("l")
        if successor != "holds it":
            await lock.release()
        for change in (add, copy, blind, read):
            with pytest.raises(FenceRejected):
                await client.transact(change, fence=former)
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}


async def test_the_lock_of_another_store_fences_a_transaction_as_it_does_a_put(nodes: int) -> None:
    async with Cluster(1) as coordination, Cluster(nodes) as cluster:
        locks = await coordination.client()
        client = await cluster.client()
        former = await fence_of_a_turn(locks)
        await client.transact(add, fence=former)
        await client.transact(add, fence=await fence_of_a_turn(locks))
        for change in (add, copy, blind, read):
            with pytest.raises(FenceRejected):
                await client.transact(change, fence=former)
        assert await client.get_many(["a", "b"]) == {"a": b"2", "b": b"2"}


async def test_transaction_is_refused_if_its_lock_is_taken_over_during_the_commit(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        former = await fence_of_a_turn(client)

        operate = client._steps.operate

        async def take_over(op: Op, seconds: float) -> OpResult:
            if op.kind in (COMMIT_ALL, WRITE_INTENT):
                await other.try_lock("l")
            return await operate(op, seconds)

        client._steps.operate = take_over
        with pytest.raises(FenceRejected):
            await client.transact(blind, fence=former)
        assert await client.get("b") is None


@pytest.mark.parametrize("change", [read, copy])
@pytest.mark.parametrize("value", [None, b"1"])
async def test_no_former_holder_changes_a_key_that_a_transaction_has_read(nodes: int, change, value) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        if value is not None:
            await client.put("a", value)
        former = await fence_of_a_turn(client)
        await client.transact(change, fence=await fence_of_a_turn(client))
        with pytest.raises(FenceRejected):
            await client.put("a", b"late", fence=former)
        assert await client.get("a") == value


async def test_a_former_holders_write_just_before_the_fence_causes_a_rerun(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        former = await fence_of_a_turn(client)

        async def overtaken(tx: Transaction) -> bytes | None:
            value = await tx.get("a")
            if value is None:
                await other.put("a", b"late", fence=former)
            return value

        assert await client.transact(overtaken, fence=await fence_of_a_turn(client)) == b"late"


async def test_reading_a_key_does_not_bind_it_to_the_lock(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        one, two, owner = [await fence_of_a_turn(client, name) for name in ("one", "two", "owner")]
        for fence in (one, two):
            await client.transact(read, fence=fence)
        await client.put("a", b"unfenced")
        await client.put("a", b"1", fence=owner)
        await client.transact(copy, fence=one)
        for key in "ab":
            with pytest.raises(WrongFence):
                await client.put(key, b"2", fence=two)
        assert await client.get_many(["a", "b"]) == {"a": b"1", "b": b"1"}


async def test_renewals_do_not_disturb_a_slow_fenced_function(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        runs = []

        async def slow(tx: Transaction) -> None:
            runs.append(await add(tx))
            await asyncio.sleep(1.1)

        async with client.lock("l", ttl=1) as lock:
            await client.transact(slow, fence=lock)
        assert runs == [1]


@pytest.mark.parametrize("failure", ["former holder", "another lock's key"])
async def test_a_refused_transaction_claims_no_key(nodes: int, failure: str) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        fence = await fence_of_a_turn(client)
        other = await fence_of_a_turn(client, "other")
        await (fence_of_a_turn(client) if failure == "former holder" else client.put("c", b"", fence=other))

        async def write(tx: Transaction) -> None:
            for key in "abc":
                tx.put(key, b"written")

        with pytest.raises((FenceRejected, WrongFence)):
            await client.transact(write, fence=fence)
        await client.transact(write, fence=other)
        for key in "abc":
            with pytest.raises(WrongFence):
                await client.put(key, b"", fence=fence)


async def test_a_fence_leaves_no_token_on_the_keys_of_a_queue(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        queue = client.queue("jobs")
        await queue.add(b"job")
        job = await queue.take()
        written = list[bytes]()

        async def finish(tx: Transaction) -> None:
            await queue.add(b"next")
            await job.done()
            tx.put("result", b"")
            written[:] = tx._run.written

        await client.transact(finish, fence=Fence("job", 7))
        await client._steps.close()  # This waits until the intents are resolved.
        fenced = {
            key
            for node in cluster.living()
            for key, record in zip(written, await node.store.get_many(written), strict=True)
            if state_of(record).fence
        }
        assert len(written) == 3
        assert fenced == {b"result"}


async def test_a_rerun_does_not_lock_the_record_of_a_lock(nodes: int) -> None:
    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        runs = list[set[bytes]]()

        async def report(tx: Transaction) -> None:
            runs.append({*tx._run.attempt._intents.keys})
            tx.put("report", await tx.get("lock:l") or b"")
            if len(runs) == 1:
                await fence_of_a_turn(client)

        await client.transact(report, fence=Fence("job", 7))
        assert runs[1] == {b"report"}


async def test_a_function_that_raises_fences_what_it_has_read(nodes: int) -> None:
    async def check(tx: Transaction) -> None:
        raise LookupError(await tx.get_many(["present", "absent"]))

    async with Cluster(nodes) as cluster:
        client = await cluster.client()
        await client.put("present", b"1")
        async with client.lock("l") as former:
            pass
        async with client.lock("l") as lock:
            for fence in (lock, former):
                with pytest.raises(LookupError):
                    await client.transact(check, fence=fence)
            for key in ("present", "absent"):
                with pytest.raises(FenceRejected):
                    await client.put(key, b"late", fence=former)
