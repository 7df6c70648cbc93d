"""Merkle trees stay in sync with their stores through failed group commits, restarts, splits and range changes."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from itertools import pairwise
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from cluster import CLOCK, LOST, Cluster
from contract.storage_harness import redis_server
from repair.antientropy_support import NEVER, built
from replica.replica_support import NOW_MS, Bench, DiskStore, LateStore, record, turn
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import StorageError
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.replication import merkle
from agi.core.dht.protocol.replication.merkle import MerkleTrees
from agi.core.dht.protocol.wire.node_messages import ArcListReply, ArcSumsReply
from agi.core.dht.repair import merkle_index
from agi.core.dht.repair.merkle_index import MerkleIndex, _cut
from agi.core.dht.repair.pacing import Demand
from agi.core.dht.ring import TOKENS, Ring, token_bytes
from agi.core.dht.storage.base import Page
from agi.core.dht.storage.redis.store import RedisStore
from agi.core.dht.types import Node as Member


class LoneIndex:
    """A Merkle index over one replica, without a node."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        self.tasks: list[asyncio.Task[None]] = []
        ring = Ring([Member(f"n{i}", "h", 7000 + i, virtual_nodes=8) for i in range(3)], "xxh3", 3)
        self.merkle = MerkleIndex("n0", bench.replica, bench.clock, self._own, 1e9)
        self.merkle.start(ring)

    def _own(self, coroutine: Any, name: str) -> None:
        self.tasks.append(asyncio.create_task(coroutine))

    async def stop(self) -> None:
        for task in self.tasks:
            task.cancel()
        await asyncio.gather(*self.tasks, return_exceptions=True)

    async def check(self) -> None:
        """Checks that the trees match the records of the store."""
        await until(lambda: self.merkle.unknown == 0)
        await self.merkle.fold()
        trees = self.merkle.trees
        fresh = MerkleTrees(token_bytes("xxh3"))
        fresh.adopt((tree.first, tree.last) for tree in trees.trees)
        everything = range(len(trees.trees))
        fresh.begin(everything, 0.0, ())
        page = await self.bench.store.scan_tokens(0, (1 << 64) - 1, 1_000_000)
        fresh.page(page.items)
        fresh.finish(everything)
        assert not trees.pending
        assert trees.total(everything) == fresh.total(everything)
        assert [tree.sums.total for tree in trees.trees] == [tree.sums.total for tree in fresh.trees]


@pytest.fixture(params=[DiskStore, LateStore])
async def kept(request: pytest.FixtureRequest) -> AsyncIterator[LoneIndex]:
    store = request.param()
    await store.open()
    index = LoneIndex(Bench(store))
    yield index
    await index.stop()
    await store.close()


@pytest.mark.parametrize("seed", range(20))
async def test_trees_stay_correct_through_failed_groups_and_folds_at_any_time(kept: LoneIndex, seed: int) -> None:
    rng = random.Random(seed)
    store = kept.bench.store
    bench = kept.bench
    assert isinstance(store, DiskStore)
    for _ in range(150):
        action = rng.random()
        if action < 0.5:
            count = rng.randint(1, 5)
            keys = [b"k%d" % rng.randrange(20) for _ in range(count)]
            bench.write(*(record(key, b"v", NOW_MS - rng.randrange(1000)) for key in keys), mode=rng.choice((0, 1)))
        elif action < 0.7 and store.syncs:
            store.land()
        elif action < 0.8:
            store.full = not store.full
        elif action < 0.95:
            await kept.merkle.fold()
        elif action < 0.97:
            kept.merkle.forget()
        else:
            await asyncio.sleep(0)
    store.full = False
    await turn()
    while store.syncs:
        await bench.land()
    await kept.check()


async def test_fold_does_not_treat_unsynced_merges_as_stored(kept: LoneIndex) -> None:
    store = kept.bench.store
    assert isinstance(store, DiskStore)
    await until(lambda: kept.merkle.unknown == 0)
    kept.bench.write(record(b"a", b"1", NOW_MS))  # This write is in flight.
    await turn()
    kept.bench.write(record(b"a", b"2", NOW_MS + 1), record(b"b", b"1", NOW_MS))  # These writes wait.
    await kept.merkle.fold()
    assert sorted(kept.merkle.trees.pending) == [b"a", b"b"]
    store.full = True
    await kept.bench.land()  # The second group is refused.
    await kept.merkle.fold()
    assert kept.merkle.pending == 0
    store.full = False
    await kept.check()


async def test_a_store_that_cannot_be_scanned_leaves_the_trees_unknown_until_it_can(
    kept: LoneIndex, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(merkle_index, "RETRY_S", 0.01)
    kept.bench.write(*(record(b"k%d" % i, b"v", NOW_MS) for i in range(100)))
    await kept.bench.land()
    await until(lambda: kept.merkle.unknown == 0)
    scan = kept.bench.store.scan_tokens
    fails = 3

    async def failing(*args: Any) -> Page:
        nonlocal fails
        fails -= 1
        if fails > 0:
            raise StorageError("no")
        return await scan(*args)

    monkeypatch.setattr(kept.bench.store, "scan_tokens", failing)
    with capture_logs() as logs:
        kept.merkle.forget()
        await kept.check()
    assert [line["event"] for line in logs if line["event"] == "hash_tree_not_built"] == ["hash_tree_not_built"] * 2


async def test_large_records_are_read_a_few_at_a_time(kept: LoneIndex) -> None:
    asked: list[int] = []
    scan = kept.bench.store.scan_tokens

    async def counted(first: int, last: int, limit: int, after: bytes | None = None) -> Page:
        asked.append(limit)
        return await scan(first, last, limit, after)

    kept.bench.store.scan_tokens = counted  # type: ignore[method-assign]  # to see what is asked
    kept.bench.write(*(record(b"k%d" % i, bytes(300_000), NOW_MS) for i in range(40)))
    await kept.bench.land()
    await until(lambda: kept.merkle.unknown == 0)
    kept.merkle.forget()
    await until(lambda: kept.merkle.unknown == 0)
    entries, up_to = await kept.merkle.listing([(0, (1 << 64) - 1)])
    assert len(entries) == 40
    assert up_to is None
    assert {entry.size for entry in entries} > {300_042}
    assert asked[-1] <= 3
    keys, records, taken = await kept.merkle.records_at([entry.token for entry in entries])
    assert 0 < len(keys) == len(records) == taken <= 3  # The first page already exceeds SEND_BYTES.


@pytest.mark.parametrize("step", [1, 2, 40])
async def test_keys_are_found_by_adjacent_and_by_sparse_tokens(kept: LoneIndex, step: int) -> None:
    kept.bench.write(*(record(b"k%d" % i, b"v", NOW_MS) for i in range(1000)))
    await kept.bench.land()
    await until(lambda: kept.merkle.unknown == 0)
    entries, _ = await kept.merkle.listing([(0, (1 << 64) - 1)])
    chosen = entries[::step]
    tokens = [entry.token for entry in chosen]
    missing = [token + 1 for token in tokens[:3]]
    keys: list[bytes] = []
    asked = sorted([*tokens, *missing])
    while asked:
        some, _, taken = await kept.merkle.records_at(asked)
        keys += some
        asked = asked[taken:]
    assert keys == [entry.key for entry in chosen]
    # The order of the tokens does not matter.
    assert sorted((await kept.merkle.records_at(tokens[::-1]))[0]) == sorted(keys)


@pytest.mark.parametrize(
    ("is_cold", "value_bytes", "shares_seeks"), [(True, 1, True), (False, 1, False), (True, 10_000, False)]
)
async def test_nearby_small_records_share_a_seek_on_a_slow_disk(monkeypatch, is_cold, value_bytes, shares_seeks):
    monkeypatch.setattr(merkle_index, "CUT_TOKENS", 1 << 64)
    store = DiskStore()
    await store.open()
    index = LoneIndex(Bench(store))
    index.bench.write(*(record(b"k%d" % i, bytes(1 if i % 5 else value_bytes), NOW_MS) for i in range(2000)))
    await index.bench.land()
    await index.check()
    entries, _ = await index.merkle.listing([(0, (1 << 64) - 1)])
    wanted = entries[:: 5 if value_bytes == 1 else 50]
    store.prefetcher = mock.Mock(is_cold=is_cold)
    store.scan_tokens = seek = mock.AsyncMock(wraps=store.scan_tokens)

    listed = await index.merkle.listing([(entry.token, entry.token) for entry in wanted])
    asked = wanted[::2] + wanted[1::2]  # An exchange asks for stale keys first, and then for missing ones.
    keys, _, taken = await index.merkle.records_at([entry.token for entry in asked])
    await index.stop()
    await store.close()

    assert listed == (wanted, None)
    assert keys == [entry.key for entry in asked]
    assert taken == len(asked)
    if shares_seeks:
        assert seek.call_count < len(wanted) / 4
    else:
        assert seek.call_count == 2 * len(wanted)


@pytest.mark.parametrize("kept", [DiskStore], indirect=True)  # The other store does not have it.
async def test_fetch_waits_until_a_record_is_synced(kept: LoneIndex) -> None:
    kept.bench.write(record(b"synced", b"v", NOW_MS))
    await kept.bench.land()
    kept.bench.write(record(b"flying", b"v", NOW_MS))
    await turn()
    await until(lambda: kept.merkle.unknown == 0)
    tokens = {entry.key: entry.token for entry in (await kept.merkle.listing([(0, (1 << 64) - 1)]))[0]}
    assert (await kept.merkle.records_at([tokens[b"synced"]]))[0] == [b"synced"]
    fetching = asyncio.ensure_future(kept.merkle.records_at([tokens[b"flying"]]))
    done, _ = await asyncio.wait([fetching], timeout=0.05)
    assert not done
    await kept.bench.land()
    assert (await fetching)[0] == [b"flying"]


async def test_trees_outlive_a_membership_change() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client()
        await client.put_many({f"k{i}": b"v" for i in range(300)})
        await built(cluster)
        before = {node.node_id: list(node.antientropy.merkle.trees.trees) for node in cluster.living()}
        end = cluster.rule(lambda src, dst, message: LOST if isinstance(message, ArcListReply | ArcSumsReply) else None)
        await cluster.add(wait=False)
        await until(lambda: all(node.topology and node.topology.in_transition for node in cluster.living()))
        for node in cluster.living():
            index = node.antientropy.merkle
            if node.node_id in before:
                assert index.trees.trees == before[node.node_id]
                assert not index.unknown
            else:
                assert [(tree.first, tree.last) for tree in index.trees.trees] == index.held != []
        end()
        await cluster.settled()
        await built(cluster)
        for node in cluster.living():
            index = node.antientropy.merkle
            assert [(tree.first, tree.last) for tree in index.trees.trees] == index.held


async def test_many_changes_are_folded_without_an_exchange(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.protocol.replication.merkle.FOLD_AT", 500)
    monkeypatch.setattr(merkle_index, "FOLD_AT", 500)
    async with Cluster(1, factor=1) as cluster:
        client = await cluster.client()
        index = cluster.node(0).antientropy.merkle
        await built(cluster)
        for first in range(0, 3000, 100):
            await client.put_many({f"k{i}": b"v" for i in range(first, first + 100)})
        await until(lambda: index.pending < 500)
        assert index.trees.total(range(len(index.trees.trees)))[1] + index.pending == 3000
        assert index.trees.lost == 0


@pytest.mark.parametrize("prefetch_iterations", [0, 3])
async def test_folds_keep_up_with_a_load_that_changes_more_keys_per_iteration(
    kept: LoneIndex, prefetch_iterations: int
) -> None:
    """Otherwise the cache drops changed records before they are folded, and each of them costs a read."""

    async def prefetch(keys):
        for _ in range(prefetch_iterations):
            await asyncio.sleep(0)

    kept.bench.store.prefetcher = mock.Mock(fetch=prefetch, window=1)
    await until(lambda: kept.merkle.unknown == 0)
    trees = kept.merkle.trees
    most = 0
    loading = True

    async def load() -> None:
        nonlocal most, loading
        for turn_ in range(60):
            keys = [b"%d-%d" % (turn_, i) for i in range(4 * merkle_index.FOLD_STEP)]
            trees.changed(keys, [None] * len(keys), keys)
            most = max(most, kept.merkle.pending)
            await asyncio.sleep(0)
        loading = False

    loader = asyncio.create_task(load())
    while loading:
        await kept.merkle.fold()
        await asyncio.sleep(0)
    await loader
    assert most < 12 * (1 + prefetch_iterations) * merkle_index.FOLD_STEP


async def test_range_that_outgrows_its_leaves_is_rebuilt_while_it_serves(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(merkle, "LEAVES", 16)
    monkeypatch.setattr(merkle, "LEAF_KEYS", 2)
    monkeypatch.setattr(merkle, "LEAF_KEYS_MAX", 4)
    async with Cluster(3, settings=NEVER) as cluster:
        client = await cluster.client()
        await built(cluster)
        index = cluster.node(0).antientropy.merkle
        leaves = sum(len(tree.sums.leaves) for tree in index.trees.trees)
        for first in range(0, 20_000, 5000):
            await client.put_many({f"k{i}": b"v" for i in range(first, first + 5000)}, consistency="ALL")
        report = await cluster.node(0).antientropy.exchange("n1")
        assert report.unknown == 0
        await until(lambda: not any(node.antientropy.merkle.trees.to_build(1) for node in cluster.living()))
        assert sum(len(tree.sums.leaves) for tree in index.trees.trees) > 1.5 * leaves
        assert index.built
        report = await cluster.node(0).antientropy.exchange("n1")
        assert report.differing == report.unknown == 0


async def test_trees_are_built_after_a_restart_while_writes_continue(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Demand, "busy", True)
    settings = {**NEVER, "dht.repair.build_keys_per_s": 2000}
    async with Cluster(3, settings=settings) as cluster:
        client = await cluster.client(0, 1)
        keys = [f"k{i}" for i in range(2000)]
        await client.put_many(dict.fromkeys(keys, b"v"), consistency="ALL")
        await cluster.down(2)
        await cluster.up(2)
        index = cluster.node(2).antientropy.merkle
        assert index.unknown == len(index.trees.trees)
        report = await cluster.node(0).antientropy.exchange("n2")
        assert report.unknown
        assert cluster.node(0).antientropy.coverage.round_age_s is None
        written = 0
        while index.unknown:
            await client.put_many({f"k{(written + i) % 3000}": b"w" for i in range(50)}, consistency="ALL")
            written += 50
            await asyncio.sleep(0.001)
        assert written > 500
        assert await _same_trees(cluster.node(2), cluster.node(0))


@pytest.mark.parametrize(("share", "urgency", "seconds"), [(0.0, 0.0, 8), (0.5, 0.0, 2), (0.0, 0.25, 2)])
async def test_a_scan_that_nothing_waits_for_gets_a_quarter_of_the_rate(
    share: float, urgency: float, seconds: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(1, factor=1, settings={**NEVER, "dht.repair.build_keys_per_s": 100}) as cluster:
        await (await cluster.client()).put_many({f"k{i}": b"v" for i in range(200)})
        index = cluster.node(0).antientropy.merkle
        await built(cluster)
        monkeypatch.setattr(Demand, "busy", True)
        index.pace.share = lambda: urgency
        began = CLOCK.monotonic()
        assert sum([len(page) async for page in index.walk((0, TOKENS - 1), share)]) == 200
        assert CLOCK.monotonic() - began == pytest.approx(seconds, abs=0.5)


async def _same_trees(one: ClusterNode, two: ClusterNode) -> bool:
    totals = []
    for node in (one, two):
        index = node.antientropy.merkle
        await index.fold()
        totals.append([tree.sums.total for tree in index.trees.trees])
    return totals[0] == totals[1]


async def test_new_ring_keeps_the_trees_of_unchanged_ranges() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        client = await cluster.client()
        await client.put_many({f"k{i}": b"v" for i in range(500)}, consistency="ALL")
        await built(cluster)
        node = cluster.node(0)
        index = node.antientropy.merkle
        await index.fold()
        assert node.topology is not None
        assert node.ring is not None
        before = {(tree.first, tree.last): tree for tree in index.trees.trees}
        grown = Ring([*node.ring.nodes, Member("n3", "h", 7003, virtual_nodes=8)], "xxh3", 3)
        node.antientropy.adopt(node.topology, grown)
        after = {(tree.first, tree.last): tree for tree in index.trees.trees}
        kept = before.keys() & after.keys()
        assert kept
        assert len(kept) < len(before)
        assert all(after[bounds] is before[bounds] and after[bounds].known for bounds in kept)
        assert set(index.partners) == {"n1", "n2", "n3"}
        assert 0 < index.unknown <= len(after) - len(kept)
        await built(cluster)
        node.antientropy.adopt(node.topology, node.ring)
        await built(cluster)
        assert (await node.antientropy.exchange("n1")).differing == 0


def test_all_nodes_split_ranges_at_the_same_tokens() -> None:
    ring = Ring([Member("n0", "h", 7000, virtual_nodes=2)], "xxh3", 1)
    cuts = [bounds for part in ring.partitions() for bounds in _cut(part)]
    assert sum(last - first + 1 for first, last in cuts) == 1 << 64
    assert max(last - first for first, last in cuts) < merkle_index.CUT_TOKENS
    ordered = sorted(cuts)
    assert all(a[1] + 1 == b[0] for a, b in pairwise(ordered))


@pytest.mark.real_time
async def test_trees_stay_correct_on_a_redis_store(tmp_path: Path) -> None:
    with redis_server(tmp_path) as server:
        store = RedisStore(server.url, "n", token_bytes("xxh3"))
        await store.open()
        bench = Bench(store)  # type: ignore[arg-type]  # of any store
        kept = LoneIndex(bench)
        try:
            rng = random.Random(1)
            answers: list[list[Any]] = []
            for step in range(60):
                keys = [b"k%d" % rng.randrange(30) for _ in range(4)]
                answers.append(bench.write(*(record(key, b"v", NOW_MS - rng.randrange(1000)) for key in keys)))
                if step % 7 == 0:
                    await kept.merkle.fold()
                if step == 30:
                    kept.merkle.forget()
            await until(lambda: all(answers))
            assert all(answer[0][2] is None for answer in answers)
            await kept.check()
        finally:
            await kept.stop()
            await store.close()
