"""How many sequential messages a two-phase commit takes, and what its shortcuts leave behind (X26, X27)."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial

import pytest
from cluster import Cluster
from waiting import until

from agi.core.dht.client import DHTClient, Transaction
from agi.core.dht.coordinator.early_prepare import HOLD_S, REQUIRED_FREE_BYTES
from agi.core.dht.protocol.registers.consensus import COMMIT, PREPARE_ONLY, PUT, READ_NAME, READ_VALUE
from agi.core.dht.protocol.wire.messages import Op, OpResult, RegisterPrepare, ReplicaRead, Update
from agi.core.dht.transactions import known_versions
from agi.core.dht.transactions.known_versions import KnownVersions

DELAY_S = 0.004
"""The latency of every message. The virtual time that code takes adds up to less than one of these."""
READ = 2
ROUND = 4
PREPARE = 2
"""The message delays of a direct read, of a client's operation under a cached ballot, and of a prepare phase."""


@pytest.fixture(params=[5, 9])
async def cluster(request: pytest.FixtureRequest) -> AsyncIterator[Cluster]:
    async with Cluster(request.param) as cluster:
        yield cluster


async def add(keys: list[str], tx: Transaction) -> None:
    for key, value in (await tx.get_many(keys)).items():
        tx.put(key, b"%d" % (int(value or 0) + 1))


async def add_one_by_one(keys: list[str], tx: Transaction) -> None:
    for key in keys:
        await add([key], tx)


def pair(cluster: Cluster, fits: Callable[[list[int], list[int]], bool] = lambda a, b: {*a} != {*b}) -> list[str]:
    """Returns an anchor and another key whose replicas fit, by default because they differ."""
    pairs = ([f"a{number}", f"b{number}"] for number in range(10_000))
    return next(keys for keys in pairs if fits(*map(cluster.holders, keys)))


async def delays(cluster: Cluster, call: Callable[[], Awaitable[object]]) -> int:
    """Returns the number of sequential messages of a call, once earlier cleanup has finished."""
    await asyncio.sleep(0.2)
    loop = asyncio.get_running_loop()
    remove = cluster.rule(lambda *_: [DELAY_S])
    began = loop.time()
    await call()
    remove()
    return int((loop.time() - began) / DELAY_S)


@pytest.mark.parametrize("is_stored", [False, True])
async def test_the_anchor_is_prepared_beside_the_intents(cluster: Cluster, is_stored: bool) -> None:
    client = await cluster.client()
    keys = pair(cluster)
    if is_stored:
        await client.put_many(dict.fromkeys(keys, b"0"))
    assert await delays(cluster, partial(client.transact, partial(add, keys))) == 2 * READ + PREPARE + 2 * ROUND
    assert sum(node.metrics.rounds for node in cluster.living()) == 2
    assert await client.get_many(keys) == dict.fromkeys(keys, b"1")


@pytest.mark.parametrize(("change", "reads"), [(add, 1), (add_one_by_one, 2)])
async def test_keys_that_the_client_wrote_last_need_no_recheck(cluster: Cluster, change, reads: int) -> None:
    client = await cluster.client()
    other = await cluster.client()
    keys = pair(cluster)
    transfer = partial(client.transact, partial(change, keys))
    await transfer()
    assert await delays(cluster, transfer) == reads * READ + 2 * ROUND
    await other.incr(keys[1])
    assert await delays(cluster, transfer) == (reads + 1) * READ + 2 * ROUND
    assert await client.get_many(keys) == dict(zip(keys, (b"3", b"4"), strict=True))


async def test_unchanged_keys_are_read_once_from_the_second_time_on(cluster: Cluster) -> None:
    client = await cluster.client()
    keys = pair(cluster)
    await client.put_many(dict.fromkeys(keys, b"0"))
    look = partial(client.transact, lambda tx: tx.get_many(keys))
    assert [await delays(cluster, look) for _ in range(3)] == [2 * READ, READ, READ]


async def test_completing_a_job_does_not_recheck_the_earlier_reads(cluster: Cluster) -> None:
    client = await cluster.client()
    keys = pair(cluster)
    read = []
    await client.transact(partial(add, keys))
    await client.queue("jobs").add(b"job")
    job = await client.queue("jobs").take()

    async def work(tx: Transaction) -> None:
        await add(keys, tx)
        cluster.rule(
            lambda source, target, message: read.extend(message.keys) if type(message) is ReplicaRead else None
        )
        await job.done(tx=tx)

    await client.transact(work)
    assert read
    assert not {key.encode() for key in keys}.intersection(read)


@pytest.mark.parametrize("is_same_coordinator", [False, True])
async def test_a_commit_takes_no_ballot_from_another_coordinator(is_same_coordinator: bool) -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        prepares = []
        keys = pair(cluster, lambda a, b: {*a} == {*b} and (a[0] == b[0]) == is_same_coordinator)
        await asyncio.gather(*map(client.incr, keys))
        cluster.rule(
            lambda source, target, message: prepares.append(message) if type(message) is RegisterPrepare else None
        )
        await client.transact(partial(add, keys))
        assert await asyncio.gather(*map(client.incr, keys)) == [3, 3]
        assert prepares == []
        assert sum(node.ready_coordinator().commits.committed for node in cluster.living()) == is_same_coordinator


async def announce(cluster: Cluster, key: str) -> None:
    wire = await cluster.wire(cluster.holders(key)[0])
    await wire.ask(Update(0, 1000, [Op(READ_NAME, key.encode(), READ_VALUE, delta=PREPARE_ONLY)]))
    await asyncio.sleep(0.01)


def promises(cluster: Cluster) -> int:
    return sum(node.acceptor.promises for node in cluster.living())


async def test_promises_without_a_write_are_released_by_their_coordinator() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        await client.put("key", b"old")
        await announce(cluster, "key")
        assert promises(cluster) == 3
        await asyncio.sleep(HOLD_S)
        assert promises(cluster) == 0
        assert await client.get("key") == b"old"
        assert not any(node.ready_coordinator().proposer.rounds_of(b"key") for node in cluster.living())


async def test_an_early_prepare_delays_no_other_operation() -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        await announce(cluster, "key")
        assert await delays(cluster, partial(client.incr, "key")) == ROUND


async def test_a_nearly_full_store_prepares_nothing_early() -> None:
    async with Cluster(5) as cluster:
        for store in cluster.stores:
            store._bytes_max = REQUIRED_FREE_BYTES // 2
        await announce(cluster, "key")
        await asyncio.sleep(HOLD_S)
        assert promises(cluster) == 0
        assert cluster.held("key") == [None] * 5


async def plain_put(cluster: Cluster, other: DHTClient, key: str) -> None:
    await other.put(key, b"10")


async def put_at_another_coordinator(cluster: Cluster, other: DHTClient, key: str) -> None:
    proposer = cluster.node(cluster.holders(key)[1]).ready_coordinator().proposer
    assert (await proposer.operate(Op(b"p" * 16, key.encode(), PUT, value=b"10"), 5)).error is None


@pytest.mark.parametrize("write", [plain_put, put_at_another_coordinator])
async def test_a_write_between_the_early_prepare_and_the_commit_is_not_lost(write) -> None:
    async with Cluster(5) as cluster:
        client = await cluster.client()
        other = await cluster.client()
        keys = pair(cluster)
        await client.put_many(dict.fromkeys(keys, b"0"))
        operate = client._steps.operate
        commits = itertools.count()

        async def overtaken(op: Op, seconds: float) -> OpResult:
            if op.kind == COMMIT and not next(commits):
                await until(lambda: promises(cluster) == 3)
                await write(cluster, other, keys[0])
            return await operate(op, seconds)

        client._steps.operate = overtaken
        await client.transact(partial(add, keys))
        assert await other.get_many(keys) == dict(zip(keys, (b"11", b"1"), strict=True))


def test_only_the_most_recently_used_versions_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(known_versions, "KEYS_MAX", 2)
    known = KnownVersions()
    for key in (b"a", b"b", b"a", b"c"):
        known.note(key, 7)
    assert [known.was_known(key, 7, known.now) for key in (b"a", b"b", b"c")] == [True, False, True]
    assert known.was_known(b"a", 7, 1), "seeing a version again does not make it more recent"
