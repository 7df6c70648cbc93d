"""A store that any kind of write has filled can be drained, emptied and written again (S1 to S3).

The model is the set of acknowledged keys, jobs and events. A write either succeeds or raises StorageFull, a refused one
changes nothing, and the store contains exactly what the model does.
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
from typing import Any, ClassVar

import pytest
from cluster import Cluster, KeptStore
from redis_callers import Caller, empty_cache, node_keys, quiet
from still_time import StillLoop
from waiting import HANG_S, until

from agi.core.dht import DHTClient, JobHandle, Transaction, system
from agi.core.dht.errors import OutcomeUnknown, StorageFull
from agi.core.dht.queues.keys import PRIORITIES
from agi.core.dht.redis.engine import chunks, trees
from agi.core.dht.redis.resp.replies import RedisError
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.rocksdb import compaction, reserve_keeper
from agi.core.dht.storage.rocksdb.store import RocksStore

pytestmark = pytest.mark.timeout(600)  # Filling a disk with jobs takes 15 s of CPU time, and more with coverage.

AT_ONCE = 16
SETTLE_TRIES = 20
SETTINGS = {"dht.reclaim.interval_ms": 0, "dht.reclaim.lag_ms": 0}
"""The test runs garbage collection itself, so that it cannot hide what refused writes leave behind."""


class Shop:
    """Writes through a client, and keeps the model. A job's body starts with its number."""

    def __init__(self, client: DHTClient, size: int) -> None:
        self.client = client
        self.size = size
        self.queue = client.queue("orders")
        self.keys: set[str] = set()
        self.jobs: set[int] = set()
        self.handles: dict[int, JobHandle] = {}
        self.stream = client.stream("orders")
        self.events: dict[int, int] = {}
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
        key = f"order:{self.value(number, 450).hex()}"
        await self.client.incr(key)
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

    async def submit_job(self, number: int) -> None:
        self.handles[number] = await self.queue.submit(
            self.value(number), priority=PRIORITIES[number % 3], group=str(number % 4 or "")
        )
        self.jobs.add(number)

    async def append_event(self, number: int) -> None:
        self.events[await self.stream.append(self.value(number))] = number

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

        async def ship(body: bytes) -> int | None:
            async def book(tx: Transaction) -> None:
                tx.delete(f"order:{number}")
                await self.queue.current_job().done(result, tx=tx)

            await self.client.rate_limit("shipping", per_second=1e6, burst=AT_ONCE).reserve()
            number = int.from_bytes(body[:4])
            result = number if number in self.handles else None
            if number % 2:
                await self.client.transact(book, timeout=30)
                self.keys.discard(f"order:{number}")
            self.jobs.remove(number)
            return result

        left = len(self.jobs)
        while self.jobs:  # A job may not be due yet, or still be on its way from its transaction to the queue.
            left -= await self.queue.work(ship, concurrency=AT_ONCE, idle=0.1)
        assert not left
        assert [await handle.result(0) for handle in self.handles.values()] == list(self.handles)

    async def delete_all(self) -> None:
        keys = sorted(await self.stored_keys())
        assert keys == sorted(self.keys)
        for key in keys[:8]:
            await self.client.transact(functools.partial(delete, key=key))
        await self.client.delete_many(keys[8:])
        await self.queue.delete()
        assert {event.offset: int.from_bytes(event.value[:4]) async for event in self.stream.read()} == self.events
        await self.stream.delete()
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
    Shop.submit_job,
    Shop.append_event,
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
    cluster: Cluster,
    size: int,
    write: Write,
    settle_s: float,
    restart: Callable[[], Awaitable[None]],
    retried: tuple[type[Exception], ...] = (),
) -> None:
    shop = Shop(await cluster.client(timeout=30), size)
    for kind in (Shop.add_job, Shop.add_job_in_transaction):
        assert await shop.try_some(kind) == AT_ONCE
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
            with contextlib.suppress(*retried):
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


async def fill(client: DHTClient, prefix: str = "fill:") -> None:
    numbers = itertools.count()
    for size in (20_000, 1000, 10):
        with contextlib.suppress(StorageFull, OutcomeUnknown):  # The replicas may not all fill up at once.
            while True:
                await client.put(f"{prefix}{next(numbers)}", bytes(size))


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
        client = await cluster.client()
        keys = [f"order:{number}" for number in range(500)]
        queue = client.queue("orders", tries=1)
        await client.put_many(dict.fromkeys(keys, b"new"))
        await queue.add_many([key.encode() for key in keys])
        await fill(client)

        async def book(tx: Transaction) -> None:
            job = queue.current_job()
            tx.put(job.body.decode(), b"done")
            await job.done(tx=tx)

        assert await queue.work(lambda _: client.transact(book), idle=0) == len(keys)


@in_virtual_time
async def test_delayed_jobs_of_a_transaction_that_has_filled_the_store_run_once() -> None:
    async with tiny_cluster() as cluster:
        client = await cluster.client()
        runs = list[bytes]()
        queue = client.queue("orders")
        bodies = [b"%3000d" % number for number in range(20)]
        await fill(client)
        await client.delete_many([f"fill:{number}" for number in range(5)])
        await client.transact(lambda tx: queue.add_many(bodies, delay=0.5, tx=tx))

        async def run(body: bytes) -> None:
            runs.append(body)

        await queue.work(run, idle=1)
        assert runs == bodies


@in_virtual_time
async def test_streams_at_their_limits_neither_grow_in_a_full_store_nor_become_untrimmable() -> None:
    async with tiny_cluster() as cluster:
        client = await cluster.client()
        names = [f"log:{number}" for number in range(8)]
        for name in names:
            await client.stream(name, max_length=200).append_many([bytes(500)] * 200)
        await fill(client)
        before = cluster.stores[0]._used
        for name in names * 80:
            with contextlib.suppress(StorageFull):
                await client.stream(name).append(bytes(500))
        assert cluster.stores[0]._used <= before + 1000
        for name in names:
            await client.stream(name, max_length=1).append(b"last")
            assert [event.value async for event in client.stream(name).read()] == [b"last"]


class RedisShop:
    """Keeps one large collection of each Redis type, and the members that each must have."""

    ADD: ClassVar = {
        "hash": "HSET hash {} v",
        "set": "SADD set {}",
        "zset": "ZADD zset {1} {0}",
        "list": "RPUSH list {}",
        "stream": "XADD stream {1}-1 f {0}",
    }

    def __init__(self, client: DHTClient, size: int) -> None:
        self.ask = Caller(client)
        self.size = size
        self.held: dict[str, list[bytes]] = {kind: [] for kind in self.ADD}
        self.numbers = itertools.count(1)

    async def add(self, kind: str, count: int) -> int:
        """Adds members in one pipeline, and returns how many the store admitted."""
        numbers = itertools.islice(self.numbers, count)
        new = {f"{number}:{random.Random(number).randbytes(self.size // 2).hex()}": number for number in numbers}
        replies = await self.ask.together(*(self.ADD[kind].format(*each) for each in new.items()))
        assert all("nothing was written" in str(reply) for reply in replies if isinstance(reply, RedisError))
        added = [name.encode() for name, reply in zip(new, replies, strict=True) if not isinstance(reply, RedisError)]
        self.held[kind] += added
        return len(added)

    async def run(self, command: str, how: str) -> Any:
        if how == "alone":
            return await self.ask(command)
        for each in ("MULTI", "EXISTS other", command):
            await self.ask(each)
        return (await self.ask("EXEC"))[1]

    async def take(self, kind: str, count: int, how: str, *, in_order: bool) -> None:
        """Removes members from the front or the middle of a collection, and checks the replies."""
        held = self.held[kind]
        run = functools.partial(self.run, how=how)
        gone = (held if in_order or kind == "stream" else held[len(held) // 2 :])[:count]
        names = b" ".join(gone).decode()
        scores = [member.partition(b":")[0].decode() for member in gone]
        match kind, in_order:
            case "hash", _:
                assert await run(f"HDEL hash {names}") == len(gone)
            case "set", True:
                gone = list(await run(f"SPOP set {count}"))
            case "set", False:
                assert await run(f"SREM set {names}") == len(gone)
            case "zset", True:
                await run(f"ZPOPMIN zset {count}")
            case "zset", False:
                assert await run(f"ZREMRANGEBYSCORE zset {scores[0]} {scores[-1]}") == len(gone)
            case "list", True:
                assert await run(f"LPOP list {count}") == gone
            case "list", False:
                gone = gone[:1]
                assert await run(f"LREM list 1 {gone[0].decode()}") == 1
            case _:
                ids = " ".join(f"{score}-1" for score in scores)
                assert await run(f"XREADGROUP GROUP workers w{count} COUNT {count} STREAMS stream >")
                assert await run(f"XCLAIM stream workers rescuer 0 {ids} JUSTID")
                assert await run(f"XACK stream workers {ids}") == len(gone)
                assert await run(f"XDEL stream {ids}") == len(gone)
        for member in gone:
            held.remove(member)

    async def check(self) -> None:
        empty_cache()
        assert sorted(await self.ask("HKEYS hash")) == sorted(self.held["hash"])
        assert sorted(await self.ask("SMEMBERS set")) == sorted(self.held["set"])
        assert await self.ask("ZRANGE zset 0 -1") == self.held["zset"]
        assert await self.ask("LRANGE list 0 -1") == self.held["list"]
        assert [fields[1] for _, fields in await self.ask("XRANGE stream - +")] == self.held["stream"]


async def fill_and_drain_through_redis(client: DHTClient, kinds: list[str], keep_full: bool) -> None:
    shop = RedisShop(client, 100)
    rng = random.Random(0)
    await shop.ask("XGROUP CREATE stream workers 0 MKSTREAM")
    for kind in kinds:
        assert await shop.add(kind, 300) == 300
    await quiet(shop.ask)
    await fill(client)
    for kind in kinds:
        while await shop.add(kind, 8):
            pass
    await shop.check()
    for kind in kinds:
        while shop.held[kind]:
            count = rng.choice([1, 1, 3, 20, 70])
            how = rng.choice(["alone", "alone", "in a transaction"])
            await shop.take(kind, count, how, in_order=rng.random() < 0.5)
            if keep_full:
                await fill(client, f"more:{rng.random()}:")
                await shop.check()
    await shop.check()
    await quiet(shop.ask)
    assert not await node_keys(client)


@pytest.mark.parametrize("kind", RedisShop.ADD)
@pytest.mark.parametrize("nodes", [1, 3])
@in_virtual_time
async def test_a_redis_collection_can_be_drained_from_a_store_that_stays_full(
    kind: str, nodes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trees, "GRACE_S", 1.0)
    async with tiny_cluster(nodes) as cluster:
        await fill_and_drain_through_redis(await cluster.client(), [kind], keep_full=True)


@in_virtual_time
async def test_a_redis_consumer_neither_lets_producers_into_a_full_store_nor_fails_with_them() -> None:
    async with tiny_cluster() as cluster:
        client = await cluster.client()
        shop = RedisShop(client, 100)
        await shop.add("list", 300)
        await quiet(shop.ask)
        await fill(client)
        callers = [Caller.beside(shop.ask) for _ in range(8)]
        for member in shop.held["list"][:20]:
            pushes = [ask(f"RPUSH list {'x' * 1000}") for ask in callers]
            *refused, popped = await asyncio.gather(*pushes, shop.ask("LPOP list"), return_exceptions=True)
            assert popped == member
            assert all(isinstance(each, StorageFull) for each in refused)


@pytest.mark.parametrize("kind", RedisShop.ADD)
@in_virtual_time
async def test_refused_writes_of_a_large_redis_collection_leave_nothing(kind: str) -> None:
    async with tiny_cluster() as cluster:
        client = await cluster.client()
        shop = RedisShop(client, 100)
        await shop.add(kind, 1000)
        await quiet(shop.ask)
        await fill(client)
        before = await footprint(cluster)
        for command in (f"RENAME {kind} other", f"COPY {kind} other", shop.ADD[kind].format("x" * 300_000, 9999)):
            with pytest.raises(StorageFull):
                await shop.ask(command)
            await quiet(shop.ask)
            assert await footprint(cluster) == before, command[:20]
        await shop.check()


@in_virtual_time
async def test_a_stream_in_a_full_store_can_be_delivered_without_acknowledgements(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(chunks, "LARGE_BYTES", 4000)  # The command itself then stores chunks of pending entries.
    async with tiny_cluster() as cluster:
        client = await cluster.client()
        shop = RedisShop(client, 10)
        await shop.ask("XGROUP CREATE stream workers 0 MKSTREAM")
        await shop.add("stream", 1000)
        await quiet(shop.ask)
        await fill(client)
        for count in (100, 100, 400, 400):
            await shop.ask(f"XREADGROUP GROUP workers w COUNT {count} STREAMS stream >")
        assert (await shop.ask("XPENDING stream workers"))[0] == 1000


@pytest.fixture
def small_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    monkeypatch.setattr(compaction, "FULL_CHECK_S", 0.1)
    monkeypatch.setattr(reserve_keeper, "CHECK_S", 0.1)
    mounted = subprocess.run(["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", tmp_path], check=False, timeout=HANG_S)
    if mounted.returncode:
        pytest.skip("cannot mount a tmpfs")
    try:
        yield tmp_path
    finally:
        subprocess.run(["umount", "-l", tmp_path], check=False, timeout=HANG_S)


@pytest.mark.real_time
@pytest.mark.root
@pytest.mark.skipif(system.effective_user_id() != 0, reason="mounts a tmpfs, which needs root")
@each_write
def test_a_full_disk_can_be_emptied_after_a_restart(write: Write, small_disk: Path) -> None:
    fill_and_empty_a_disk(write, small_disk, is_low=True)


@pytest.mark.real_time
@pytest.mark.heavy
@pytest.mark.root
@pytest.mark.skipif(system.effective_user_id() != 0, reason="mounts a tmpfs, which needs root")
@pytest.mark.parametrize("write", [Shop.put, Shop.incr, Shop.add_job_in_transaction], ids=lambda write: write.__name__)
def test_a_full_quota_can_be_emptied_after_a_restart(
    write: Write, small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system, "disk_space", lambda _: (1 << 40, 1 << 41, None))  # It does not show a quota.
    fill_and_empty_a_disk(write, small_disk, is_low=False)


def fill_and_empty_a_disk(write: Write, small_disk: Path, *, is_low: bool) -> None:
    # The smaller values are stored in tables, and the larger ones in value files.
    size = 7000 if write in (Shop.put, Shop.transact, Shop.add_job, Shop.add_delayed_job) else 60_000

    async def run() -> None:
        async def restart() -> None:
            await cluster.down(0)
            await cluster.up(0)

        cluster = Cluster(1, settings=SETTINGS, store=lambda _: RocksStore(small_disk / "data", token_bytes("xxh3")))
        async with cluster:
            if is_low:
                await until((small_disk / "data" / "reserve").exists)  # A thread creates it, which may start late.
            # A disk may fill up again once the reserve has been restored. A node then retries its collection too.
            await fill_and_empty(cluster, size, write, 0.3, restart, (StorageFull,))

    asyncio.run(run())


@pytest.mark.real_time
@pytest.mark.root
@pytest.mark.skipif(system.effective_user_id() != 0, reason="mounts a tmpfs, which needs root")
async def test_redis_collections_can_be_drained_from_a_full_disk(
    small_disk: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(trees, "GRACE_S", 1.0)
    cluster = Cluster(1, settings=SETTINGS, store=lambda _: RocksStore(small_disk / "data", token_bytes("xxh3")))
    async with cluster:
        await until((small_disk / "data" / "reserve").exists)
        await fill_and_drain_through_redis(await cluster.client(timeout=30), [*RedisShop.ADD], keep_full=False)
