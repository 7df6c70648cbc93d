"""A store that any kind of write has filled can be drained, emptied and written again (S1 to S3).

The model is the set of acknowledged keys and jobs. A write either succeeds or raises StorageFull, a refused one changes
nothing, and the store contains exactly what the model does.
"""

from __future__ import annotations

import asyncio
import contextlib
import functools
import itertools
import random
import subprocess
from collections.abc import Awaitable, Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster import Cluster, KeptStore, until
from still_time import StillLoop

from agi.core.dht import DHTClient, Transaction, system
from agi.core.dht.errors import StorageFull
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.rocksdb import compaction, reserve_keeper
from agi.core.dht.storage.rocksdb.store import RocksStore

AT_ONCE, SETTLE_TRIES = 16, 20
SETTINGS = {"dht.reclaim.interval_ms": 0, "dht.reclaim.lag_ms": 0}
"""The test runs garbage collection itself, so that it cannot hide what refused writes leave behind."""


class Shop:
    """Writes through a client, and keeps the model. A job's body starts with its number."""

    def __init__(self, client: DHTClient, size: int) -> None:
        self.client, self.size = client, size
        self.queue = client.queue("orders")
        self.keys: set[str] = set()
        self.jobs: set[int] = set()
        self.numbers = itertools.count()

    def value(self, number: int, size: int = 0) -> bytes:
        return number.to_bytes(4) + random.Random(number).randbytes(size or self.size)

    async def put(self, number: int) -> None:
        await self.client.put(f"order:{number}", self.value(number))
        self.keys.add(f"order:{number}")

    async def put_if_absent(self, number: int) -> None:
        await self.client.put(f"order:{number}", self.value(number), if_absent=True)
        self.keys.add(f"order:{number}")

    async def incr(self, number: int) -> None:
        await self.client.incr(key := f"order:{self.value(number, 450).hex()}")
        self.keys.add(key)

    async def transact(self, number: int) -> None:
        async def place(tx: Transaction) -> None:
            tx.put("order:last", b"%d" % number)  # The transactions share this key, so they form groups.
            tx.put(f"order:{number}", self.value(number))

        await self.client.transact(place, timeout=30)
        self.keys |= {"order:last", f"order:{number}"}

    async def add_job(self, number: int) -> None:
        await self.queue.add(self.value(number))
        self.jobs.add(number)

    async def add_job_once(self, number: int) -> None:
        await self.queue.add(self.value(number), key=str(number))
        self.jobs.add(number)

    async def add_delayed_job(self, number: int) -> None:
        await self.queue.add(self.value(number), delay=0.1)
        self.jobs.add(number)

    async def add_job_in_transaction(self, number: int) -> None:
        async def place(tx: Transaction) -> None:
            tx.put(f"order:{number}", self.value(number))
            await self.queue.add(self.value(number, 10), tx=tx)

        await self.client.transact(place, timeout=30)
        self.keys.add(f"order:{number}")
        self.jobs.add(number)

    async def try_some(self, write: Write) -> int:
        """Runs concurrent writes, and returns how many the store admitted."""
        numbers = itertools.islice(self.numbers, AT_ONCE)
        results = await asyncio.gather(*(write(self, number) for number in numbers), return_exceptions=True)
        assert [each for each in results if not isinstance(each, StorageFull | None)] == []
        return results.count(None)

    async def stored_keys(self) -> set[str]:
        return {key async for key in self.client.iterate_keys("order:")}

    async def drain(self) -> None:
        """Completes every job, alternately in a transaction that deletes its order and without one."""

        async def ship(body: bytes) -> None:
            async def book(tx: Transaction) -> None:
                tx.delete(f"order:{number}")
                await self.queue.current_job().done(tx=tx)

            if (number := int.from_bytes(body[:4])) % 2:
                await self.client.transact(book, timeout=30)
                self.keys.discard(f"order:{number}")
            self.jobs.remove(number)

        left = len(self.jobs)
        while self.jobs:  # A job may not be due yet, or still be on its way from its transaction to the queue.
            left -= await self.queue.work(ship, concurrency=AT_ONCE, idle=0.1)
        assert not left

    async def delete_all(self) -> None:
        keys = sorted(await self.stored_keys())
        assert keys == sorted(self.keys)
        for key in keys[:8]:
            await self.client.transact(functools.partial(delete, key=key))
        await self.client.delete_many(keys[8:])
        await self.queue.delete()
        self.keys.clear()
        assert not await self.stored_keys()


async def delete(tx: Transaction, key: str) -> None:
    tx.delete(key)


Write = Callable[[Shop, int], Awaitable[None]]
WRITES: list[Write] = [
    Shop.put,
    Shop.put_if_absent,
    Shop.incr,
    Shop.transact,
    Shop.add_job,
    Shop.add_job_once,
    Shop.add_delayed_job,
    Shop.add_job_in_transaction,
]
each_write = pytest.mark.parametrize("write", WRITES, ids=lambda write: write.__name__)


async def footprint(cluster: Cluster) -> list[tuple[int, int]]:
    """Returns each node's numbers of records and promises."""
    return [((await node.store.count()).records, node.acceptor.promises) for node in cluster.living()]


async def refusals_leave_nothing(cluster: Cluster, shop: Shop, settle_s: float) -> bool:
    """Tries every kind of write until all are refused, and returns whether the last attempts left the store as it was.
    Background work that follows the admitted writes may change it too, but only for a while."""
    while True:
        await asyncio.sleep(settle_s)
        while any(node.acceptor.promises for node in cluster.living()):  # noqa: ASYNC110  # there is no event
            await asyncio.sleep(settle_s)
        before = await footprint(cluster)
        if not any([await shop.try_some(kind) for kind in WRITES * 2]):
            return await footprint(cluster) == before


async def fill_and_empty(
    cluster: Cluster, size: int, write: Write, settle_s: float, restart: Callable[[], Awaitable[None]]
) -> None:
    shop = Shop(await cluster.client(timeout=30), size)
    for kind in (Shop.add_job, Shop.add_job_in_transaction):
        assert await shop.try_some(kind) == AT_ONCE
    if write is Shop.incr:  # A counter's tombstone is as large as the counter, so a tiny disk needs values to free too.
        for _ in range(10):
            await shop.try_some(Shop.put)
    while await shop.try_some(write):
        pass
    # Smaller writes take what room is left.
    while any([await shop.try_some(kind) for kind in WRITES]):
        pass
    for _ in range(SETTLE_TRIES):
        if await refusals_leave_nothing(cluster, shop, settle_s):
            break
    else:
        pytest.fail("refused writes keep leaving records or promises behind")

    await restart()
    await shop.drain()
    await shop.delete_all()
    while await shop.try_some(write) < AT_ONCE:
        for node in cluster.living():
            await node.reclaimer.leader.round()
            await node.reclaimer.scan.clear()
        await asyncio.sleep(settle_s)
    assert await shop.stored_keys() == shop.keys
    assert not cluster.fatal


def in_virtual_time(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        with asyncio.Runner(loop_factory=StillLoop) as runner:
            runner.run(asyncio.wait_for(test(**arguments), 600))

    return run


def tiny_cluster(nodes: int = 1) -> Cluster:
    return Cluster(nodes, settings=SETTINGS, store=lambda _: KeptStore(token_bytes("xxh3"), max_mb=1))


@each_write
@pytest.mark.parametrize("nodes", [1, 3])
@in_virtual_time
async def test_a_full_memory_store_can_be_emptied(write: Write, nodes: int) -> None:
    async def no_restart() -> None:
        pass

    async with tiny_cluster(nodes) as cluster:
        await fill_and_empty(cluster, 3000, write, 3.0, no_restart)


async def fill(client: DHTClient) -> None:
    numbers = itertools.count()
    for size in (20_000, 1000, 10):
        with contextlib.suppress(StorageFull):
            while True:
                await client.put(f"fill:{next(numbers)}", bytes(size))


@in_virtual_time
async def test_a_collection_can_be_dropped_from_a_full_store() -> None:
    async with tiny_cluster() as cluster:
        client = await cluster.client()
        await (await client.collection("notes:", dims=2)).put("a", [1, 0], bytes(10_000))
        await fill(client)
        assert await client.drop_collection("notes:")


@in_virtual_time
async def test_completion_marks_never_keep_a_worker_from_updating_its_orders() -> None:
    async with tiny_cluster() as cluster:
        client, keys = await cluster.client(), [f"order:{number}" for number in range(500)]
        queue = client.queue("orders", tries=1)
        await client.put_many(dict.fromkeys(keys, b"new"))
        await queue.add_many([key.encode() for key in keys])
        await fill(client)

        async def book(tx: Transaction) -> None:
            tx.put((job := queue.current_job()).body.decode(), b"done")
            await job.done(tx=tx)

        assert await queue.work(lambda _: client.transact(book), idle=0) == len(keys)


@in_virtual_time
async def test_delayed_jobs_of_a_transaction_that_has_filled_the_store_run_once() -> None:
    async with tiny_cluster() as cluster:
        client, runs = await cluster.client(), list[bytes]()
        queue, bodies = client.queue("orders"), [b"%3000d" % number for number in range(20)]
        await fill(client)
        await client.delete_many([f"fill:{number}" for number in range(5)])
        await client.transact(lambda tx: queue.add_many(bodies, delay=0.5, tx=tx))

        async def run(body: bytes) -> None:
            runs.append(body)

        await queue.work(run, idle=1)
        assert runs == bodies


@pytest.fixture
def small_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(compaction, "FULL_CHECK_S", 0.1)
    monkeypatch.setattr(reserve_keeper, "CHECK_S", 0.1)
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", tmp_path], check=False, timeout=30)
    if mounted.returncode:
        pytest.skip("cannot mount a tmpfs")
    try:
        yield tmp_path
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=False, timeout=30)


@pytest.mark.root
@pytest.mark.skipif(system.effective_user_id() != 0, reason="mounts a tmpfs, which needs root")
@each_write
def test_a_full_disk_can_be_emptied_after_a_restart(write: Write, small_disk: Path) -> None:
    # The smaller values are stored in tables, and the larger ones in value files.
    size = 7000 if write in (Shop.put, Shop.transact, Shop.add_job, Shop.add_delayed_job) else 60_000

    async def run() -> None:
        async def restart() -> None:
            await cluster.down(0)
            await cluster.up(0)

        cluster = Cluster(1, settings=SETTINGS, store=lambda _: RocksStore(small_disk / "data", token_bytes("xxh3")))
        async with cluster, asyncio.timeout(200):
            await until((small_disk / "data" / "reserve").exists)  # A thread creates it, which may start late.
            await fill_and_empty(cluster, size, write, 0.3, restart)

    asyncio.run(run())
