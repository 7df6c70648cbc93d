"""Workers drain a queue in a full store, since that is what frees the space."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from unittest import mock

import pytest
from cluster import Cluster
from still_time import StillLoop

from agi.core.dht import DHTClient
from agi.core.dht.errors import NotFound, StorageFull, TimedOut
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.memory import MemoryStore


class SmallDisk(MemoryStore):
    """Once it is `short`, it behaves like a disk that has released its reserve."""

    def check_room(self, growth: int) -> None:
        if self.shortage is not None:
            raise StorageFull("no room")


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    with asyncio.Runner(loop_factory=StillLoop) as runner:
        yield runner


@contextlib.asynccontextmanager
async def small(kind: type[MemoryStore], nodes: int = 1) -> AsyncIterator[tuple[Cluster, DHTClient]]:
    cluster = Cluster(nodes, factor=nodes, store=lambda _: kind(token_bytes("xxh3"), max_mb=1))
    async with cluster, asyncio.timeout(120):
        yield cluster, await cluster.client()


async def fill(write: Callable[[int], Awaitable[object]]) -> int:
    """Writes until the store refuses the value, and returns the number of successful writes."""
    for count in itertools.count():
        try:
            await write(count)
        except StorageFull:
            break
    return count


async def fill_with_values(client: DHTClient, *, if_absent: bool = False) -> None:
    for size in (65536, 3000, 0):
        await fill(lambda n, size=size: client.put(f"{if_absent}:{size}:{n}", bytes(size), if_absent=if_absent))


@pytest.mark.parametrize(("nodes", "keyed"), [(1, True), (3, False)])
def test_draining_a_full_store_frees_its_space(runner: asyncio.Runner, nodes: int, keyed: bool) -> None:
    async def run() -> None:
        async with small(MemoryStore, nodes) as (_, client):
            queue = client.queue("jobs")
            added = await fill(lambda n: queue.add(bytes(50_000), key=f"job {n}" if keyed else ""))
            await fill_with_values(client)
            await fill_with_values(client, if_absent=True)
            assert await queue.work(lambda _: asyncio.sleep(40), concurrency=16, idle=0) == added
            await client.put("result", bytes(500_000))

    runner.run(run())


@pytest.mark.parametrize("kind", [MemoryStore, SmallDisk])
def test_failed_jobs_do_not_block_a_full_store(runner: asyncio.Runner, kind: type[MemoryStore]) -> None:
    async def do(body: bytes) -> None:
        if body == b"bad":
            raise ValueError(body)

    async def run() -> None:
        async with small(kind) as (cluster, client):
            queue = client.queue("jobs", tries=2)
            await queue.add_many([b"bad", b"good"])
            if kind is SmallDisk:
                cluster.stores[0].shortage = StorageFull("no room")
            await fill_with_values(client)
            with pytest.raises(StorageFull):
                await queue.add(b"a new delayed job", delay=1)
            assert await queue.work(do, idle=0) == 1
            assert (await queue.status()).dead == 1

    runner.run(run())


@pytest.mark.parametrize("kind", [MemoryStore, SmallDisk])
def test_a_full_store_refuses_even_a_small_job(runner: asyncio.Runner, kind: type[MemoryStore]) -> None:
    async def run() -> None:
        async with small(kind) as (cluster, client):
            queue = client.queue("jobs")
            await queue.add_many([bytes(400)] * 5)
            if kind is SmallDisk:
                cluster.stores[0].shortage = StorageFull("no room")
            await fill_with_values(client)
            with pytest.raises(StorageFull):
                await queue.add(b"small")
            assert await queue.work(lambda _: asyncio.sleep(0), idle=0) == 5

    runner.run(run())


@pytest.mark.parametrize("filler", ["the backlog", "other values", "cancelled jobs", "nothing"])
def test_cancelled_jobs_keep_their_bodies_only_in_a_store_with_room(runner: asyncio.Runner, filler: str) -> None:
    async def run() -> None:
        async with Cluster(1, factor=1, store=lambda _: MemoryStore(token_bytes("xxh3"), max_mb=24)) as cluster:
            client = await cluster.client()
            body = bytes(1 << 20)
            queue = client.queue("jobs")
            handles = await queue.submit_many([body] * 12)

            async def submit(_: int) -> None:
                handles.append(await queue.submit(body))

            if filler == "cancelled jobs":
                await queue.cancel_many(handles)
            if filler != "nothing":
                await fill((lambda n: client.put(f"{n}", body)) if filler == "other values" else submit)
            await queue.cancel_many(handles)
            await asyncio.sleep(1)
            kept = sum([len(value) async for _, value in client.iterate("queue:")])
            if filler == "nothing":
                assert kept >> 20 == 12
            else:  # Bodies are dropped until there is room again.
                assert kept >> 20 < len(handles)
                assert await queue.submit_many([body] * 2)
            with contextlib.nullcontext() if filler == "nothing" else pytest.raises(NotFound, match="body was dropped"):
                assert await handles[0].retry()

    runner.run(run())


def test_refused_batches_and_consumed_results_leave_no_chunks(runner: asyncio.Runner) -> None:
    async def run() -> None:
        async with Cluster(1, factor=1, store=lambda _: MemoryStore(token_bytes("xxh3"), max_mb=24)) as cluster:
            client = await cluster.client()
            queue = client.queue("jobs")
            await fill(lambda _: queue.add_many([bytes(100_000)] * 37))
            await queue.work(mock.AsyncMock(), idle=0)
            worker = asyncio.create_task(queue.work(mock.AsyncMock(return_value=bytes(9 << 20)), idle=2))
            assert [len(result) async for result in queue.map([b""])] == [9 << 20]
            await worker
            assert sum([len(value) async for _, value in client.iterate("")]) < 10_000

    runner.run(run())


@pytest.mark.parametrize("kind", [MemoryStore, SmallDisk])
def test_a_graph_of_jobs_drains_a_full_store(runner: asyncio.Runner, kind: type[MemoryStore]) -> None:
    async def run() -> None:
        async with small(kind) as (cluster, client):
            queue = client.queue("jobs")
            first, bad = await queue.submit_many([b"first", b"bad"])
            middle = await queue.submit_many([bytes(5000)] * 3, after=[first])
            last = await queue.submit(b"", after=middle)
            doomed = await queue.submit(bytes(5000), after=[bad])
            await queue.submit(b"", after=[queue.handle(key="missing")])  # It fails before the store is full.
            if kind is SmallDisk:
                cluster.stores[0].shortage = StorageFull("no room")
            await fill_with_values(client)
            with pytest.raises(StorageFull):
                await queue.submit(b"new", after=[first])
            postponed = []

            async def do(body: bytes) -> None:
                if body == b"bad":
                    await queue.current_job().fail(retry=False)
                elif not postponed:
                    postponed.append(await queue.current_job().postpone(1))

            assert await queue.work(do, idle=0) == 5
            assert [(await each.status()).state for each in (last, doomed)] == ["done", "failed"]
            assert (await queue.join()).failed == 2
            assert [key async for key in client.iterate_keys("queue:jobs:job-pending:")] == []

    runner.run(run())


@pytest.mark.parametrize("group", ["", "tenant"])
def test_a_large_join_with_a_key_finishes_in_a_full_store(runner: asyncio.Runner, group: str) -> None:
    async def run() -> None:
        cluster = Cluster(1, factor=1, store=lambda _: MemoryStore(token_bytes("xxh3"), max_mb=2))
        async with cluster, asyncio.timeout(120):
            client = await cluster.client()
            frames, joins = map(client.queue, ("frames", "joins"))
            inputs = await frames.submit_many([b""] * 350)
            small_result, large_result = await joins.submit_many(
                [b"1", b"5000"], keys=["a", "b"], after=inputs, group=group
            )
            await frames.work(lambda _: asyncio.sleep(0), concurrency=16, idle=0)
            await fill_with_values(client)

            async def do(body: bytes) -> bytes:
                return bytes(int(body))

            working = asyncio.create_task(joins.work(do, concurrency=2))
            assert await small_result.result(60) == bytes(1)
            with pytest.raises(TimedOut):  # That result adds data.
                await large_result.result(10)
            await client.delete_prefix("False:")
            assert await large_result.result(30) == bytes(5000)
            joins.stop()
            await working

    runner.run(run())
