"""Anti-entropy repair between nodes. A replica gets missed records without any read, and identical replicas cost almost
nothing."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Callable
from typing import Any

import pytest
from cluster import CLOCK, LOST, Cluster
from repair.antientropy_support import NEVER, OLD_MS, all_equal, built, contents, wall_ms
from structlog.testing import capture_logs
from waiting import until

from agi.core.dht.errors import InvalidRequest, Overloaded, StaleEpoch, StorageFull, Unavailable, from_wire
from agi.core.dht.protocol.formats.record import EXPIRES, FLAGS, HEADER, SHRUNK, TOMBSTONE, created_ms_of, pack, shrink
from agi.core.dht.protocol.hlc import from_ms
from agi.core.dht.protocol.replication.antientropy import ExchangeReport
from agi.core.dht.protocol.wire.messages import REPAIR, Delete, Message, Put, ReplicaWrite
from agi.core.dht.protocol.wire.node_messages import (
    ArcListReply,
    ArcSumsReply,
    TreeFetch,
    TreeNodes,
    TreeRecords,
    TreeRoot,
    TreeRootReply,
)
from agi.core.dht.ring import Ring
from agi.core.dht.ring.transition import JointSet
from agi.core.dht.storage.base import Page, RecordBatch
from agi.core.dht.storage.memory import MemoryStore
from agi.core.dht.transport.codec import encode
from agi.core.dht.types import Consistency
from agi.core.dht.types import Node as Member

OFTEN = {"dht.repair.interval_ms": 40, "dht.hints.bytes_max_mb": 0}


class Watch:
    """Counts the messages and bytes of anti-entropy traffic between nodes."""

    def __init__(self, cluster: Cluster) -> None:
        self.messages: Counter[str] = Counter()
        self.bytes = 0
        self.writes: list[ReplicaWrite] = []
        cluster.rule(self._see)

    def _see(self, src: str, dst: str, message: Message) -> None:
        if type(message).__name__.startswith("Tree"):
            self.messages[type(message).__name__] += 1
            self.bytes += len(encode(message))
        elif isinstance(message, ReplicaWrite) and message.mode == REPAIR:
            self.writes.append(message)
            self.bytes += len(encode(message))


# --- repairing missed writes


async def test_missing_records_are_repaired_without_a_read() -> None:
    async with Cluster(3, settings=OFTEN) as cluster:
        at_ms = wall_ms() - OLD_MS
        keys = [f"k{i}" for i in range(60)]
        newest: dict[str, bytes] = {}
        for i, key in enumerate(keys):
            for node in range(3):
                if (i + node) % 3:
                    planted = cluster.plant(node, key, b"v%d" % node, at_ms=at_ms + node)
                    newest[key] = max(planted, newest.get(key, b""))
        await built(cluster, rebuild=True)
        await until(lambda: all_equal(cluster, keys))
        assert [held[0] for held in contents(cluster, keys)] == [newest[key] for key in keys]
        assert sum(node.metrics.operations["get"] + node.metrics.operations["scan"] for node in cluster.living()) == 0
        assert [node.metrics.read_repairs for node in cluster.living()] == [0, 0, 0]
        await until(lambda: all(node.antientropy.coverage.round_age_s is not None for node in cluster.living()))
        assert not cluster.fatal


async def test_partitioned_side_catches_up_after_healing() -> None:
    settings = {**OFTEN, "dht.network.timeout_ms": 300}
    async with Cluster(3, settings=settings) as cluster:
        client = await cluster.client(0, 1)
        await client.put("deleted", b"v", consistency="ALL")

        def cut(src: str, dst: str, message: Message) -> Any:
            writes = isinstance(message, ReplicaWrite) and dst == "n2"
            return LOST if writes or (isinstance(message, TreeRoot) and "n2" in (src, dst)) else None

        heal = cluster.rule(cut)
        keys = [f"k{i}" for i in range(50)]
        wire = await cluster.wire(0)  # no other node coordinates
        raw = [key.encode() for key in keys]
        assert (await wire.ask(Put(0, Consistency.QUORUM, 2000, raw, [b"v"] * 50))).errors is None
        assert (await wire.ask(Delete(0, Consistency.QUORUM, 2000, [b"deleted"]))).existed == [True]
        assert cluster.stores[2].read([b"k0"]) == [None]
        heal()
        await until(lambda: all_equal(cluster, [*keys, "deleted"]))
        held = contents(cluster, ["deleted"])[0][2]
        assert held is not None
        assert held[FLAGS] == TOMBSTONE
        assert await client.get("deleted", consistency="ALL") is None


async def test_repair_sends_a_key_only_to_its_replicas() -> None:
    async with Cluster(5, settings=OFTEN) as cluster:
        keys = [f"k{i}" for i in range(80)]
        for i, key in enumerate(keys):
            cluster.plant(cluster.holders(key)[i % 3], key, b"v", at_ms=wall_ms() - OLD_MS)
        await built(cluster, rebuild=True)
        await until(lambda: all_equal(cluster, keys))
        for key in keys:
            assert [i for i, held in enumerate(cluster.held(key)) if held] == sorted(cluster.holders(key))
        for node in cluster.living():
            assert set(node.antientropy.merkle.partners) == set(cluster.names) - {node.node_id}


async def test_moving_ranges_are_left_to_rebalancing() -> None:
    """Otherwise each peer of a new node would send it the same records that rebalancing streams to it."""
    async with Cluster(3) as cluster:
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ArcListReply | ArcSumsReply) else None)
        await cluster.add(wait=False)
        await until(lambda: all(node.topology is not None and node.topology.in_transition for node in cluster.living()))
        ring = cluster.node(0).known_topology.ring()
        for node in cluster.living():
            trees = node.antientropy.merkle.trees.trees
            partners = node.antientropy.merkle.partners
            assert "n3" not in partners
            compared = {at for positions in partners.values() for at in positions}
            moving = [
                span for part in ring.partitions() if isinstance(part.replicas, JointSet) for span in part.ranges()
            ]
            for at, tree in enumerate(trees):
                assert (at in compared) != any(first <= tree.last and tree.first <= last for first, last in moving)


async def test_restarted_node_is_repaired_soon(monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {"dht.repair.interval_ms": 86_400_000, "dht.hints.bytes_max_mb": 0}
    monkeypatch.setattr("agi.core.dht.repair.antientropy.SOON_S", 0.1)
    async with Cluster(3, settings=settings) as cluster:
        client = await cluster.client(0, 1)
        await cluster.down(2)
        keys = [f"k{i}" for i in range(20)]
        await client.put_many(dict.fromkeys(keys, b"v"))
        for store in cluster.stores[:2]:  # This makes the records old.
            for key, held in list(store._records.items()):  # type: ignore[attr-defined]  # a MemoryStore
                old = (int.from_bytes(held[:8], "big") - (OLD_MS << 16)).to_bytes(8, "big")
                store._records[key] = old + held[8:]  # type: ignore[attr-defined]  # as above
        await built(cluster, rebuild=True)
        await cluster.up(2)
        await until(lambda: all_equal(cluster, keys))


async def test_a_record_is_repaired_whole_with_its_ttl() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        now_ms = wall_ms()
        planted = cluster.plant(0, "t", b"v", at_ms=now_ms - OLD_MS, flags=EXPIRES, expires_ms=now_ms + 3_600_000)
        await built(cluster, rebuild=True)
        watch = Watch(cluster)
        report = await cluster.node(0).antientropy.exchange("n1")
        assert (report.differences, report.sent) == (1, 1)
        assert cluster.held("t")[1] == planted
        assert watch.writes[0].records == [planted]
        report = await cluster.node(2).antientropy.exchange("n1")
        assert (report.differences, report.received) == (1, 1)
        assert cluster.held("t")[2] == planted


async def test_expired_records_are_sent_as_tombstones() -> None:
    """A long-expired record is sent as its tombstone, because its value is no longer needed."""
    async with Cluster(2, factor=2, settings=NEVER) as cluster:
        now_ms = wall_ms()
        planted = cluster.plant(0, "k", b"v" * 1000, at_ms=now_ms - OLD_MS, flags=EXPIRES, expires_ms=now_ms - 30_000)
        await built(cluster, rebuild=True)
        assert (await cluster.node(0).antientropy.exchange("n1")).sent == 1
        held = cluster.held("k")[1]
        assert held == shrink(b"k", planted)
        assert len(held) == HEADER
        ranges = len(cluster.node(1).antientropy.merkle.trees.trees)
        assert await cluster.node(1).antientropy.exchange("n0") == ExchangeReport(ranges=ranges)


# --- cost


async def test_equal_replicas_cost_two_small_messages_and_no_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        client = await cluster.client()
        await client.put_many({f"k{i}": b"v" * 50 for i in range(2000)}, consistency="ALL")
        await client.delete_many([f"k{i}" for i in range(100)], consistency="ALL")
        await built(cluster)
        watch = Watch(cluster)

        async def scanned(*_: object) -> Page:
            raise AssertionError("the store was scanned")

        for name in ("scan_tokens", "scan"):
            monkeypatch.setattr(MemoryStore, name, scanned)
        for node in cluster.living():
            for other in cluster.names:
                if other != node.node_id:
                    report = await node.antientropy.exchange(other)
                    assert report.ranges > 100
                    assert report.differing == report.unknown == 0
        assert watch.messages == {"TreeRoot": 6, "TreeRootReply": 6}
        assert watch.bytes < 6 * 200
        assert [node.antientropy.totals.differences for node in cluster.living()] == [0, 0, 0]


@pytest.mark.parametrize("lives_ms", [0, 3_600_000])
async def test_replicas_converge_on_a_keys_creation_time(lives_ms: int) -> None:
    """One replica had missed an earlier put, so the records have different creation times. The write is the same."""
    async with Cluster(2, factor=2, settings=NEVER) as cluster:
        at_ms = wall_ms() - OLD_MS
        for i, store in enumerate(cluster.stores):
            record = pack(b"k", b"v", from_ms(at_ms), 7, at_ms - i, lives_ms and at_ms + lives_ms)
            store.write(RecordBatch({b"k": record}, [b"k"]))
        await built(cluster, rebuild=True)
        assert (await cluster.node(1).antientropy.exchange("n0")).differences == 1
        first, second = cluster.held("k")
        assert first == second
        assert first is not None
        assert created_ms_of(first) == at_ms


async def test_expired_records_that_only_one_replica_has_shrunk_are_no_difference() -> None:
    async with Cluster(2, factor=2, settings=NEVER) as cluster:
        now_ms = wall_ms()
        for i in range(50):
            for node in range(2):
                planted = cluster.plant(
                    node, f"k{i}", b"v", at_ms=now_ms - OLD_MS, flags=EXPIRES, expires_ms=now_ms - 30_000
                )
            if i % 2:  # Both nodes then have the same bytes, those of the first node's record.
                cluster.stores[1]._records[b"k%d" % i] = cluster.stores[0]._records[b"k%d" % i]  # type: ignore[attr-defined]  # a MemoryStore
            else:
                cluster.stores[0]._records[b"k%d" % i] = planted  # type: ignore[attr-defined]  # as above
        await built(cluster, rebuild=True)
        assert await cluster.node(0).sweeper.sweep(1000) == 50
        held = cluster.held("k1")
        assert held[0] is not None
        assert held[1] is not None
        assert (held[0][FLAGS], held[1][FLAGS]) == (EXPIRES | SHRUNK, EXPIRES)
        watch = Watch(cluster)
        for node, other in ((0, "n1"), (1, "n0")):
            assert (await cluster.node(node).antientropy.exchange(other)).differing == 0
        assert not watch.writes
        assert watch.messages.total() == 4
        cluster.plant(0, "more", b"v", at_ms=now_ms - OLD_MS)
        await built(cluster, rebuild=True)
        report = await cluster.node(0).antientropy.exchange("n1")
        assert report.differences == report.sent == 1


async def test_in_flight_writes_are_not_differences() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        client = await cluster.client()
        keys = [f"k{i}" for i in range(300)]
        await client.put_many(dict.fromkeys(keys, b"v" * 100))
        await built(cluster)
        watch = Watch(cluster)
        stop = False

        async def write() -> None:
            rng = random.Random(1)
            while not stop:
                await client.put_many(dict.fromkeys(rng.sample(keys, 30), b"w" * 100))
                await asyncio.sleep(0)

        writer = asyncio.create_task(write())
        for _ in range(10):
            for node, other in ((0, "n1"), (1, "n2"), (2, "n0")):
                report = await cluster.node(node).antientropy.exchange(other)
                assert report.differences == report.sent == report.received == 0
        stop = True
        await writer
        assert not watch.writes
        assert all(node.antientropy.merkle.unknown == 0 for node in cluster.living())


async def test_busy_node_is_not_compared_again_until_its_writes_have_aged(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("agi.core.dht.repair.antientropy.SOON_S", 0.02)
    monkeypatch.setattr("agi.core.dht.repair.antientropy.AT_MOST_S", 0.02)
    settings = {"dht.repair.interval_ms": 86_400_000, "dht.network.timeout_ms": 600_000, **NEVER}
    async with Cluster(2, factor=2, settings=settings) as cluster:
        cluster.plant(0, "k", b"v", at_ms=wall_ms())
        await built(cluster, rebuild=True)
        both = [(cluster.node(0).antientropy, "n1"), (cluster.node(1).antientropy, "n0")]
        for each, _ in both:
            each.schedule.missed()
        settled_s = 600 + 5  # This is the timeout plus the allowed clock skew.
        await until(
            lambda: all(
                each.schedule._due[other] >= each.coverage.last_missed_write_at(other) + settled_s
                for each, other in both
            )
        )
        assert all(each.coverage.not_compared == [other] for each, other in both)


@pytest.mark.parametrize("young_from", [None, 1], ids=["a turn", "a round"])
@pytest.mark.parametrize("skew_ms", [5000, 3_600_000])
async def test_clock_set_back_does_not_make_old_records_look_recent(skew_ms: int, young_from: int | None) -> None:
    settings = {**NEVER, "dht.versions.max_clock_skew_ms": skew_ms}
    async with Cluster(2, factor=2, settings=settings) as cluster:
        cluster.plant(0, "k", b"v", at_ms=wall_ms())
        cluster.plant(0, "l", b"v", at_ms=wall_ms() + 3_600_000)  # The clock of its writer was an hour ahead until now.
        await built(cluster, rebuild=True)
        report = await cluster.node(0).antientropy.exchange("n1", young_from=young_from)
        assert (report.young, report.sent) == (1, 1)
        assert cluster.held("k")[1] is None
        assert cluster.held("l")[1] is not None


async def test_record_from_a_fast_clock_does_not_block_catching_up_on_older_ones() -> None:
    async with Cluster(2, factor=2, settings=NEVER) as cluster:
        version = wall_ms() << 16
        cluster.plant(0, "l", b"v", at_ms=wall_ms() + 3_600_000)
        await built(cluster, rebuild=True)
        report = await cluster.node(1).antientropy.exchange("n0", young_from=version)
        assert (report.differences, report.received, report.behind) == (1, 1, 0)
        cluster.plant(0, "m", b"v", at_ms=wall_ms() - OLD_MS)
        await built(cluster, rebuild=True)
        report = await cluster.node(1).antientropy.exchange("n0", young_from=version)
        assert (report.differences, report.received, report.behind) == (1, 1, 1)


async def test_repair_traffic_is_rate_limited() -> None:
    settings = {**NEVER, "dht.repair.bytes_per_s": 200_000}
    async with Cluster(2, factor=2, settings=settings) as cluster:
        for i in range(100):
            cluster.plant(0, f"k{i}", b"v" * 2000, at_ms=wall_ms() - OLD_MS)
        await built(cluster, rebuild=True)
        began = CLOCK.monotonic()
        with cluster.busy():
            report = await cluster.node(0).antientropy.exchange("n1")
        took = CLOCK.monotonic() - began
        totals = cluster.node(0).antientropy.totals
        spent = totals.bytes_sent + totals.bytes_received
        assert report.sent == 100
        assert 200_000 < spent < 250_000
        assert took > spent / 200_000 - 0.25 - 0.01  # The first burst is free.
        assert all_equal(cluster, [f"k{i}" for i in range(100)])


async def test_repairing_one_percent_of_20000_keys_costs_at_most_twice_the_difference() -> None:
    async with Cluster(3, settings={**NEVER, "dht.ring.virtual_nodes": 150}) as cluster:
        client = await cluster.client()
        keys = [f"bench:{i:08d}" for i in range(20_000)]
        for first in range(0, len(keys), 5000):
            await client.put_many(dict.fromkeys(keys[first : first + 5000], b"v" * 100), consistency="ALL")
        chosen = random.Random(5).sample(keys, 200)
        difference = 0
        for i, key in enumerate(chosen):
            at_ms = wall_ms() + 3_600_000
            for node in range(3):
                if node != i % 2:  # Either n0 or n1 is behind, but never n2.
                    planted = cluster.plant(2, key, b"w" * 100, at_ms=at_ms)
                    cluster.stores[node]._records[key.encode()] = planted  # type: ignore[attr-defined]  # a MemoryStore
            difference += len(key) + len(planted)
        await built(cluster, rebuild=True)
        watch = Watch(cluster)
        report = await cluster.node(0).antientropy.exchange("n1")
        assert report.differences == 200
        assert all_equal(cluster, chosen)
        assert watch.bytes <= 2 * difference
        totals = cluster.node(0).antientropy.totals
        assert totals.bytes_sent + totals.bytes_received == pytest.approx(watch.bytes, rel=0.05)


# --- exchanges that fail


async def test_failed_exchange_is_counted_and_retried() -> None:
    settings = {**OFTEN, "dht.network.timeout_ms": 50}
    async with Cluster(3, settings=settings) as cluster:
        cluster.plant(0, "k", b"v", at_ms=wall_ms() - OLD_MS)
        heal = cluster.rule(lambda src, dst, message: LOST if isinstance(message, TreeRootReply) else None)
        repair = cluster.node(0).antientropy
        with capture_logs() as logs:
            await built(cluster, rebuild=True)
            await until(lambda: repair.totals.failed > 2)
        assert [line["error"] for line in logs if line["event"] == "exchange_failed"][:1] == ["no answer in time"]
        assert repair.totals.exchanges >= repair.totals.failed
        assert repair.coverage.round_age_s is None
        heal()
        await until(lambda: all_equal(cluster, ["k"]))
        await until(lambda: repair.coverage.round_age_s is not None)


async def test_exchange_aborts_when_its_ranges_change() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        for i in range(50):
            cluster.plant(0, f"k{i}", b"v", at_ms=wall_ms() - OLD_MS)
        await built(cluster, rebuild=True)
        node = cluster.node(0)
        assert node.topology is not None
        assert node.ring is not None
        topology = node.topology
        grown = Ring([*node.ring.nodes, Member("n3", "h", 7003, virtual_nodes=8)], "xxh3", 3)

        def change(src: str, dst: str, message: Message) -> None:
            if isinstance(message, TreeRecords):
                node.antientropy.adopt(topology, grown)

        stop = cluster.rule(change)
        with pytest.raises(StaleEpoch):
            await node.antientropy.exchange("n1")
        stop()
        node.antientropy.adopt(topology, node.ring)
        await built(cluster)
        assert (await node.antientropy.exchange("n1")).sent == 50


async def test_only_members_may_compare_and_refusals_give_a_reason() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        await built(cluster)
        wire = await cluster.wire(0)
        wire.link.send(TreeRoot(1, 1, "", 0, 1, 0, 0, 0))
        await until(lambda: wire.closed)  # Clients may not compare.
        peer = cluster.node(1)
        one = await cluster.wire(0, "n1", peer.hello())
        everything = (0, (1 << 64) - 1)
        probes: list[Callable[[int], Any]] = [
            lambda epoch: TreeRoot(0, epoch, "", *everything, 1, 0, 0),
            lambda epoch: TreeNodes(0, epoch, "", *everything, 1, [9999], [0], [0], [0]),
            lambda epoch: TreeRecords(0, epoch, "", *everything, 1, [0], [0], [0], [1], b"", 0, 0),
            lambda epoch: TreeFetch(0, epoch, "", b""),
        ]
        for probe in probes:
            reply = await one.ask(probe(7))
            assert isinstance(from_wire(*reply.error), StaleEpoch)
            reply = await one.ask(probe(1))
            assert isinstance(from_wire(*reply.error), StaleEpoch | InvalidRequest)
        cluster.node(0).antientropy.answers.answers.most = 0
        for probe in probes:
            assert isinstance(from_wire(*(await one.ask(probe(1))).error), Overloaded)


async def test_store_failure_is_reported_to_the_requesting_peer() -> None:
    async with Cluster(3, settings=NEVER) as cluster:
        cluster.plant(0, "k", b"v", at_ms=wall_ms() - OLD_MS)
        await built(cluster, rebuild=True)

        async def failing(*_: object) -> Page:
            raise StorageFull("no")

        cluster.stores[1].scan_tokens = failing  # type: ignore[method-assign]  # a store that breaks
        with pytest.raises(StorageFull, match="no"):
            await cluster.node(0).antientropy.exchange("n1")
        assert cluster.node(0).antientropy.totals.failed == 1
        assert not cluster.fatal
        await cluster.down(2)
        with pytest.raises(Unavailable, match="n2 is not connected"):
            await cluster.node(0).antientropy.exchange("n2")


async def test_one_exchange_counts_for_both_nodes() -> None:
    async with Cluster(2, factor=2, settings={**NEVER, "dht.repair.interval_ms": 200}) as cluster:
        await built(cluster)
        both = [node.antientropy for node in cluster.living()]
        await until(lambda: sum(each.totals.exchanges for each in both) >= 6)
        assert sum(each.answers.served for each in both) == sum(each.totals.exchanges for each in both)
        began = CLOCK.monotonic()
        before = sum(each.totals.exchanges for each in both)
        await until(lambda: sum(each.totals.exchanges for each in both) >= before + 8)
        # If each node began its own exchanges, this would take half the time.
        assert CLOCK.monotonic() - began > 8 * 0.75 * 0.2 - 0.2
        assert all(each.coverage.round_age_s is not None and each.coverage.round_age_s < 1 for each in both)


async def test_heavy_load_makes_exchanges_rare_but_does_not_stop_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("agi.core.dht.repair.antientropy.LOAD_KEYS_PER_S", 1000)
    monkeypatch.setattr("agi.core.dht.repair.antientropy.RATE_S", 0.02)
    interval_s = 0.2
    settings = {**NEVER, "dht.repair.interval_ms": int(interval_s * 1000)}
    async with Cluster(2, factor=2, settings=settings) as cluster:
        await built(cluster)
        client = await cluster.client()
        both = [node.antientropy for node in cluster.living()]

        def exchanges() -> int:
            return sum(each.totals.exchanges for each in both)

        async def load() -> None:
            for batch in range(1_000_000):
                await client.put_many({f"{batch}-{i}": b"v" for i in range(100)})
                await asyncio.sleep(0.01)

        await until(lambda: exchanges() >= 2)
        loading = asyncio.create_task(load())
        try:
            await asyncio.sleep(2 * interval_s)
            before = exchanges()
            began = CLOCK.monotonic()
            await until(lambda: exchanges() >= before + 4)
            assert CLOCK.monotonic() - began > 4 * 1.5 * interval_s
        finally:
            loading.cancel()
        before = exchanges()
        began = CLOCK.monotonic()
        await until(lambda: exchanges() >= before + 4)
        assert CLOCK.monotonic() - began < 4 * 2 * interval_s
