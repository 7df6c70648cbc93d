"""Hinted handoff in clusters: a replica that was down automatically gets the records that it missed, and nothing
else."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest
from cluster import CLOCK, LOST, Cluster, KeptStore, Wire
from contract.storage_harness import Site
from waiting import until

from agi.core.dht.errors import OutcomeUnknown, Overloaded, StorageFull, Unavailable, from_wire, to_wire
from agi.core.dht.node.node import ClusterNode
from agi.core.dht.protocol.formats.record import FLAGS, TOMBSTONE, expires_ms_of
from agi.core.dht.protocol.replication.hints import Hint
from agi.core.dht.protocol.wire.messages import HINT, Delete, Message, Put, ReplicaRead, ReplicaWrite, ReplicaWriteReply
from agi.core.dht.repair import handoff
from agi.core.dht.replica.identity import Ledger
from agi.core.dht.ring import token_bytes
from agi.core.dht.ring.topology import Topology
from agi.core.dht.storage.base import RecordBatch, RecordStore
from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.types import Consistency

ONE = Consistency.ONE
QUORUM = Consistency.QUORUM
ALL = Consistency.ALL


def pending(cluster: Cluster) -> dict[str, int]:
    """Returns the number of hints by target, over all nodes that are up."""
    found: dict[str, int] = {}
    for node in cluster.living():
        for target in node.handoff.hints.pending():
            found[target.node] = found.get(target.node, 0) + target.hints
    return found


def dropped(node: ClusterNode) -> dict[str, int]:
    return {why.value: count for why, count in node.handoff.hints.dropped.items() if count}


def is_hint(message: Message) -> bool:
    return isinstance(message, ReplicaWrite) and message.trace.startswith("hints:")


def watch(cluster: Cluster, kind: Callable[[Message], bool]) -> list[tuple[str, Any]]:
    """Returns (destination, message) of all such messages from now on."""
    seen: list[tuple[str, Any]] = []

    def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
        if kind(message):
            seen.append((dst, message))
        return None

    cluster.rule(rule)
    return seen


class Through:
    """Writes that this node coordinates, whatever the keys."""

    def __init__(self, wire: Wire) -> None:
        self._wire = wire

    async def put_many(
        self, values: Mapping[str, bytes], *, level: Consistency = QUORUM, timeout: float = 5.0, ttl_seconds: int = 0
    ) -> None:
        keys = [key.encode() for key in values]
        _check(
            await self._wire.ask(Put(0, level, int(timeout * 1000), keys, list(values.values()), ttl_seconds * 1000))
        )

    async def put(self, key: str, value: bytes, **options: Any) -> None:
        await self.put_many({key: value}, **options)

    async def delete_many(self, keys: Sequence[str]) -> None:
        _check(await self._wire.ask(Delete(0, QUORUM, 5000, [key.encode() for key in keys])))


def _check(reply: Any) -> None:
    for wire in [reply.error] if reply.error else [wire for _, wire in reply.errors or ()]:
        raise from_wire(*wire)


async def through(cluster: Cluster, i: int) -> Through:
    return Through(await cluster.wire(i))


def gated(core: handoff.Handoff) -> asyncio.Event:
    """Returns an event. Acknowledgements of batches wait for it."""
    gate = asyncio.Event()
    send = core._send

    async def slow(node: str, batch: list[Hint]) -> None:
        await send(node, batch)
        await gate.wait()

    core._send = slow  # type: ignore[method-assign]  # this one's only
    return gate


class Limited(KeptStore):
    """Refuses records, or hints, while the test says so."""

    full = False
    hints_full = False
    hints_refused = 0

    def write(self, batch: RecordBatch) -> None:
        if self.full:
            raise StorageFull("no space left")
        super().write(batch)

    async def save_hints(self, hints: Sequence[Hint], gone: Sequence[bytes], *, synced: bool = False) -> None:
        if self.hints_full:
            self.hints_refused += 1
            raise StorageFull("no space left")
        await super().save_hints(hints, gone, synced=synced)


def limited(_: int) -> RecordStore:
    return Limited(token_bytes("xxh3"))


def rocks(folder: Path) -> Callable[[int], RecordStore]:
    return lambda i: RocksStore(folder / f"n{i}", token_bytes("xxh3"))


# --- what a returning replica gets


async def test_returning_node_receives_all_missed_writes_without_a_read() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(0, 1)
        await client.put_many({f"gone{i}": b"old" for i in range(20)}, consistency="ALL")
        await cluster.down(2)
        await client.put_many({f"k{i}": b"value %d" % i for i in range(50)})
        for i in range(10):
            await client.put(f"k{i}", b"newer")
            await client.put(f"ttl{i}", b"short", ttl_seconds=1000)
        await client.delete_many([f"gone{i}" for i in range(20)])
        await client.delete("never there")
        assert set(pending(cluster)) == {"n2"}
        keys = [f"k{i}" for i in range(50)] + [f"ttl{i}" for i in range(10)] + [f"gone{i}" for i in range(20)]
        reads = watch(cluster, lambda message: isinstance(message, ReplicaRead))
        writes = watch(cluster, lambda message: isinstance(message, ReplicaWrite))
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        for key in [*keys, "never there"]:
            held = cluster.held(key)
            assert held[0] is not None, key
            assert held == [held[0]] * 3, key
        assert reads == []
        assert {dst for dst, _ in writes} == {"n2"}
        assert {m.mode for _, m in writes} == {HINT}
        (tombstone, expiring) = cluster.stores[2].read([b"gone3", b"ttl3"])
        assert tombstone is not None
        assert tombstone[FLAGS] & TOMBSTONE
        assert expiring is not None
        assert expires_ms_of(expiring) > cluster.clocks[0].wall_ms()
        counts = [node.handoff.hints for node in cluster.living()]
        assert sum(core.stored for core in counts) >= sum(core.replayed for core in counts) >= len(keys) + 1
        assert all(dropped(node) == {} for node in cluster.living())


async def test_replay_is_in_write_order_and_sends_only_the_newest_record_per_key() -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        for key in ("c", "a", "b", "a"):
            await client.put(key, key.encode())
        seen = watch(cluster, is_hint)
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        assert [message.keys for _, message in seen] == [[b"c", b"b", b"a"]]


async def test_no_hint_where_all_replicas_answered_or_had_something_newer() -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await client.put_many({f"k{i}": b"v" for i in range(20)}, level=ALL)
        newer = cluster.plant(2, "k0", b"newer", at_ms=cluster.clocks[0].wall_ms() + 2000)
        await client.put_many({"k0": b"w", "k1": b"w"})
        coordinator = cluster.node(0).coordinator
        assert coordinator is not None
        await until(lambda: not coordinator.pending)
        assert cluster.held("k0")[2] == newer
        assert cluster.held("k1")[2] == cluster.held("k1")[0]
        assert all(node.handoff.hints.stored == 0 for node in cluster.living())


async def test_hint_does_not_overwrite_a_newer_record() -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put("k", b"older")
        await client.put("l", b"newer")
        now_ms = cluster.clocks[0].wall_ms()
        newest = cluster.plant(2, "k", b"newest", at_ms=now_ms + 1000)
        cluster.plant(2, "l", b"oldest", at_ms=now_ms - 1000)
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        assert cluster.held("k")[2] == newest
        assert cluster.held("l")[2] == cluster.held("l")[0]
        # A superseded hint counts as delivered.
        assert sum(node.handoff.hints.replayed for node in cluster.living()) == 2


async def test_hints_are_exempt_from_the_clock_skew_limit() -> None:
    """V3: `max_clock_skew` is for fresh writes. The target's clock may have been set back meanwhile."""
    async with Cluster(3, settings={"dht.versions.max_clock_skew_ms": 1000}) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put("k", b"v")
        cluster.clocks[2].ahead_ms = -3_600_000
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        assert cluster.held("k")[2] == cluster.held("k")[0] is not None


# --- which failures leave a hint


async def _missed_then_delivered(cluster: Cluster, put: Callable[[], Any], heal: Callable[[], Any]) -> None:
    await put()
    await until(lambda: pending(cluster).get("n2"))
    assert cluster.stores[2].read([b"k"]) == [None]
    healed = heal()
    if healed is not None:
        await healed
    await until(lambda: not pending(cluster))
    assert cluster.held("k")[2] == cluster.held("k")[0] is not None


async def test_a_replica_whose_link_breaks_before_it_answers_gets_a_hint() -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        lose = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWrite) and dst == "n2" else None)

        async def put() -> None:
            await client.put("k", b"v")
            assert pending(cluster) == {}  # The replica may still answer.
            await cluster.down(2)

        async def heal() -> None:
            lose()
            await cluster.up(2)

        await _missed_then_delivered(cluster, put, heal)


async def test_replica_that_times_out_gets_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "REPLY_TIMEOUT_S", 0.1)
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        lose = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWrite) and dst == "n2" else None)
        await _missed_then_delivered(cluster, lambda: client.put("k", b"v", timeout=0.3), lose)


async def test_a_replica_that_has_no_space_gets_a_hint_and_so_does_the_coordinator_itself() -> None:
    for full in (0, 2):
        async with Cluster(3, store=limited) as cluster:
            client = await through(cluster, 0)
            store = cluster.stores[full]
            assert isinstance(store, Limited)
            store.full = True
            await client.put("k", b"v")
            await client.put("k", b"w")
            name = f"n{full}"
            await until(lambda name=name: pending(cluster) == {name: 1})  # type: ignore[misc]  # mypy and defaults of lambdas
            assert store.read([b"k"]) == [None]
            store.full = False
            await until(lambda: not pending(cluster))
            assert len(set(cluster.held("k"))) == 1


async def test_a_replica_that_refuses_retryably_gets_a_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        replica = cluster.node(2).replica
        write = replica.write

        def overloaded(mode: int, keys: Any, records: Any, live: bool, done: Any, headers: Any = None) -> None:
            done(None, None, to_wire(Overloaded("enough")))

        monkeypatch.setattr(replica, "write", overloaded)
        await _missed_then_delivered(
            cluster, lambda: client.put("k", b"v"), lambda: monkeypatch.setattr(replica, "write", write)
        )


async def test_a_write_that_failed_leaves_no_hint() -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        lose = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWrite) else None)
        with pytest.raises(OutcomeUnknown):  # This node may have stored it.
            await client.put("k", b"v", timeout=0.2)
        lose()
        await cluster.down(1)
        with pytest.raises(Unavailable):
            await client.put("l", b"v", timeout=0.2)
        with pytest.raises(Unavailable):
            await client.put("m", b"v", level=ALL, timeout=0.2)
        await until(lambda: cluster.node(0).coordinator and not cluster.node(0).coordinator.pending)
        assert cluster.node(0).handoff.hints.stored == 0
        await client.put("k", b"v", level=ONE)  # The write is acknowledged, although by only one replica.
        assert pending(cluster) == {"n1": 1, "n2": 1}
        await cluster.up(1)
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        assert cluster.held("l") == cluster.held("m") == [None] * 3


async def test_restamped_key_is_hinted_with_its_acknowledged_version() -> None:
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        cluster.plant(1, "k", b"ahead", at_ms=cluster.clocks[0].wall_ms() + 2000)
        await client.put_many({"j": b"v", "k": b"v", "l": b"v"})
        assert cluster.node(0).metrics.restamps == 1
        (target,) = cluster.node(0).handoff.hints.pending()
        assert target.hints == 3
        assert cluster.node(0).handoff.hints.stored == 3
        hinted = {hint.key: hint.record for hint in cluster.node(0).handoff.hints.batch("n2", 1 << 20, 10)}
        for key in ("j", "k", "l"):
            assert cluster.held(key)[:2] == [hinted[key.encode()]] * 2


async def test_only_replicas_of_a_key_get_hints_for_it() -> None:
    async with Cluster(5) as cluster:
        client = await through(cluster, 0)
        await cluster.down(4)
        await client.put_many({f"k{i}": b"v" for i in range(60)})
        mine = {f"k{i}" for i in range(60) if 4 in cluster.holders(f"k{i}")}
        assert 0 < len(mine) < 60
        assert pending(cluster) == {"n4": len(mine)}
        await cluster.up(4)
        await until(lambda: not pending(cluster))
        assert {f"k{i}" for i in range(60) if cluster.stores[4].read([b"k%d" % i])[0] is not None} == mine
        for key in mine:
            assert len({record for record in cluster.held(key) if record is not None}) == 1


# --- limits and throttling


async def test_oldest_hints_are_dropped_at_the_byte_limit() -> None:
    async with Cluster(3, settings={"dht.hints.bytes_max_mb": 1}) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        for i in range(30):
            await client.put(f"k{i}", b"x" * 100_000)
        (target,) = cluster.node(0).handoff.hints.pending()
        assert target.hints == 10
        assert target.bytes <= 1 << 20
        assert dropped(cluster.node(0)) == {"full": 20}
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        there = [i for i in range(30) if cluster.held(f"k{i}")[2] is not None]
        assert there == list(range(20, 30))


async def test_hints_expire_even_if_their_target_stays_down(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handoff, "AGE_CHECK_S", 0.01)
    async with Cluster(3, settings={"dht.hints.age_max_s": 10}) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put("k", b"v")
        cluster.pass_time(9_000)
        await client.put("l", b"v")
        assert pending(cluster) == {"n2": 2}
        cluster.pass_time(2_000)
        await until(lambda: pending(cluster) == {"n2": 1})
        assert dropped(cluster.node(0)) == {"old": 1}
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        assert cluster.held("k")[2] is None
        assert cluster.held("l")[2] is not None


async def test_one_bounded_batch_is_in_flight_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "BATCH_BYTES_MAX", 10_000)
    monkeypatch.setattr(handoff, "BATCH_HINTS_MAX", 40)
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(1)
        await client.put_many({f"small{i}": b"" for i in range(100)})
        await cluster.up(1)
        await until(lambda: not pending(cluster))
        await cluster.down(2)
        await client.put_many({f"small{i}": b"" for i in range(100)})
        await client.put_many({f"large{i}": b"x" * 3000 for i in range(20)})
        await client.put("huge", b"x" * 50_000)
        in_flight: set[int] = set()
        sizes: list[tuple[int, int]] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if is_hint(message):
                assert isinstance(message, ReplicaWrite)
                assert not in_flight
                in_flight.add(message.id)
                sizes.append((len(message.keys), sum(map(len, message.keys)) + sum(map(len, message.records))))
                return (0.002,)
            if isinstance(message, ReplicaWriteReply):
                in_flight.discard(message.id)
            return None

        cluster.rule(rule)
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        assert [count for count, _ in sizes] == [40, 40, 22, 3, 3, 3, 3, 3, 3, 1]
        assert all(size <= 10_000 or count == 1 for count, size in sizes)
        assert cluster.held("huge")[2] == cluster.held("huge")[0]


async def test_failing_target_keeps_its_hints_and_is_retried_with_backoff(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handoff, "REPLY_TIMEOUT_S", 0.02)
    monkeypatch.setattr(handoff, "BACKOFF_FIRST_S", 0.01)
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put("k", b"v")
        core = cluster.node(0).handoff
        tries: list[tuple[int, bool]] = []

        def note(src: str, dst: str, message: Message) -> None:
            if is_hint(message):
                failures, due = core._schedule._retry.get("n2", (0, 0.0))
                tries.append((failures, CLOCK.monotonic() >= due))

        cluster.rule(note)
        lose = cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWriteReply) and src == "n2" else None)
        await cluster.up(2)
        await until(lambda: len(tries) >= 5)
        assert pending(cluster) == {"n2": 1}
        assert tries[:5] == [(failures, True) for failures in range(5)]
        assert cluster.held("k")[2] == cluster.held("k")[0]  # n2 has the record, but its acknowledgement was lost.
        lose()
        await until(lambda: not pending(cluster))
        assert core.hints.replayed == 1
        assert core._schedule._retry == {}


def test_the_pause_after_a_failed_replay_doubles_up_to_its_limit() -> None:
    schedule = handoff.ReplaySchedule(1000)
    pauses = []
    for _ in range(9):
        schedule.failed("n2", 0.0)
        pauses.append(schedule.choose(["n2"], bool, 0.0)[1])
    assert pauses == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 6.4, 10.0, 10.0]
    assert schedule.choose(["n1", "n2"], bool, 0.0) == ("n1", None)
    schedule.recovered("n2")
    assert schedule.choose(["n1", "n2"], bool, 0.0) == ("n2", None)


async def test_slow_target_does_not_delay_hints_for_another(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "REPLY_TIMEOUT_S", 0.05)
    monkeypatch.setattr(handoff, "BATCH_HINTS_MAX", 1)
    async with Cluster(5, factor=5) as cluster:
        client = await through(cluster, 0)
        await cluster.down(3)
        await cluster.down(4)
        await client.put_many({f"k{i}": b"v" for i in range(10)})
        assert pending(cluster) == {"n3": 10, "n4": 10}
        lose = cluster.rule(lambda src, dst, m: LOST if is_hint(m) and dst == "n3" else None)
        await cluster.up(3)
        await cluster.up(4)
        await until(lambda: pending(cluster) == {"n3": 10})
        lose()
        await until(lambda: not pending(cluster))


async def test_stopping_node_finishes_the_in_flight_batch_and_starts_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handoff, "BATCH_HINTS_MAX", 2)
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put_many({f"k{i}": b"v" for i in range(6)})
        seen = watch(cluster, is_hint)
        node = cluster.node(0)
        gate = gated(node.handoff)
        await cluster.up(2)
        await until(lambda: node.handoff.busy)
        cluster._doors[0].node = cluster.nodes[0] = None
        stop = asyncio.create_task(node.stop(drain_s=5.0))
        await until(lambda: node.handoff.stopping)
        gate.set()
        await stop
        assert len(seen) == 1
        assert node.handoff.hints.replayed == 2
        assert len(node.handoff.hints) == 4
        # They are saved at the end.
        assert isinstance(cluster.stores[0], KeptStore)
        assert len(cluster.stores[0]._hints) == 4


# --- restarts, disks, damage


@pytest.mark.real_time
async def test_hints_outlive_a_restart_of_their_holder(tmp_path: Path) -> None:
    async with Cluster(3, store=rocks(tmp_path)) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put_many({f"k{i}": b"v" for i in range(10)})
        await client.put("k0", b"w")
        await client.delete_many(["k1"])
        await cluster.down(0)
        assert pending(cluster) == {}
        node = await cluster.up(0)
        assert pending(cluster) == {"n2": 10}
        assert node.handoff.hints.stored == 0
        client = await through(cluster, 0)
        await client.put("k2", b"w")  # New hints follow the stored ones.
        assert pending(cluster) == {"n2": 10}
        assert node.handoff.hints.batch("n2", 1 << 20, 100)[-1].key == b"k2"
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        for i in range(10):
            held = cluster.held(f"k{i}")
            assert held[0] is not None
            assert held == [held[0]] * 3
        await cluster.down(0)
        await cluster.up(0)
        assert pending(cluster) == {}  # Delivered hints do not come back.


@pytest.mark.real_time
async def test_a_damaged_hint_is_not_served_but_counted(tmp_path: Path) -> None:
    async with Cluster(3, store=rocks(tmp_path)) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put_many({f"k{i}": b"v" for i in range(3)})
        core = cluster.node(0).handoff
        names = [hint.name for hint in core.hints.batch("n2", 1 << 20, 10)]
        await core._save()
        await Site("rocksdb", tmp_path, "").damage_hint(cluster.stores[0], names[1])
        await cluster.down(0)
        node = await cluster.up(0)
        assert pending(cluster) == {"n2": 2}
        assert dropped(node) == {"damaged": 1}
        await cluster.up(2)
        await until(lambda: not pending(cluster))
        held = [cluster.held(f"k{i}")[2] for i in range(3)]
        assert [record is None for record in held] == [False, True, False]
        await cluster.down(0)
        assert dropped(await cluster.up(0)) == {}  # It was removed.


async def test_hints_refused_by_the_store_stay_in_memory_and_are_saved_later(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(handoff, "SAVE_RETRY_S", 0.01)
    async with Cluster(3, store=limited) as cluster:
        client = await through(cluster, 0)
        store = cluster.stores[0]
        assert isinstance(store, Limited)
        await cluster.down(2)
        store.hints_full = True
        await client.put("k", b"v")
        assert pending(cluster) == {"n2": 1}
        await client.put("k", b"w")
        await until(lambda: store.hints_refused >= 4)
        assert store._hints == {}
        store.hints_full = False
        await until(lambda: len(store._hints) == 1)
        (kept,) = store._hints.values()
        assert kept.record == cluster.held("k")[0]
        await cluster.up(2)
        await until(lambda: not store._hints)
        assert cluster.held("k")[2] == cluster.held("k")[0]


async def test_node_with_a_new_disk_gets_no_hints_for_the_old_one(monkeypatch: pytest.MonkeyPatch) -> None:
    # It skips the transition, whose streaming would hide what the hints bring.
    monkeypatch.setattr("agi.core.dht.membership.agreement._owners", lambda _: set())
    async with Cluster(3) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put_many({f"k{i}": b"v" for i in range(5)})
        cluster.stores[2] = store = KeptStore(token_bytes("xxh3"))
        await store.open()
        ledger = Ledger(store)
        identity = await ledger.open("n2", cluster.config(2), cluster.rng, cluster.addresses[2])

        def replaced(base: Topology) -> Topology | None:
            members = [
                msgspec.structs.replace(member, disk_id=identity.disk_id) if member.node_id == "n2" else member
                for member in base.members
            ]
            return None if tuple(members) == base.members else base.next(members, "n2 replaced", 0)

        agreement = cluster.node(0).epochs.agreement
        assert agreement is not None
        topology = await agreement.propose(replaced, 5.0)
        assert pending(cluster) == {}
        assert dropped(cluster.node(0)) == {"other_disk": 5}
        await ledger.store_topology(topology, cluster.addresses)
        seen = watch(cluster, is_hint)
        await cluster.up(2)
        await client.put("new", b"v", level=ALL)
        assert seen == []
        assert cluster.held("k0")[2] is None
        assert cluster.held("new")[2] is not None


async def test_hints_for_a_non_member_are_dropped() -> None:
    async with Cluster(4) as cluster:
        client = await through(cluster, 0)
        await cluster.down(3)
        await client.put_many({f"k{i}": b"v" for i in range(20)})
        count = pending(cluster)["n3"]
        assert cluster.topology is not None
        holders = [node for node in cluster.living() if node.handoff.hints.pending()]
        for node in holders:
            node.handoff.adopt(cluster.topology.next(cluster.topology.members[:3], "n3 removed", 0))
            node.handoff.missed("n3", [b"k"], [b"r"])
        assert pending(cluster) == {}
        assert sum(dropped(node)["no_member"] for node in holders) == count


@pytest.mark.real_time
async def test_hints_of_an_arc_or_a_target_can_be_dropped_durably(tmp_path: Path) -> None:
    async with Cluster(3, store=rocks(tmp_path)) as cluster:
        client = await through(cluster, 0)
        await cluster.down(1)
        await client.put_many({f"k{i}": b"v" for i in range(40)})
        node = cluster.node(0)
        assert node.ring is not None
        token = node.ring.token
        middle = 1 << 63
        low = [i for i in range(40) if token(b"k%d" % i) <= middle]
        assert await node.handoff.drop(lambda hint: token(hint.key) <= middle) == len(low) > 0
        assert pending(cluster) == {"n1": 40 - len(low)}
        assert dropped(node) == {"topology": len(low)}
        await cluster.down(0)
        node = await cluster.up(0)
        assert pending(cluster) == {"n1": 40 - len(low)}
        await node.handoff.drop(lambda hint: hint.node == "n1")
        await cluster.down(0)
        await cluster.up(0)
        assert pending(cluster) == {}


async def test_drop_waits_for_in_flight_hints_and_reports_store_failures() -> None:
    async with Cluster(3, store=limited) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await client.put("k", b"v")
        core = cluster.node(0).handoff
        gate = gated(core)
        await cluster.up(2)
        await until(lambda: core.busy)
        drop = asyncio.create_task(core.drop(lambda hint: True))
        await asyncio.sleep(0)
        assert not drop.done()
        assert len(core.hints) == 1
        gate.set()
        assert await drop == 0  # The hint was delivered meanwhile.
        assert not core.busy
        assert core.hints.replayed == 1
        store = cluster.stores[0]
        assert isinstance(store, Limited)
        store.hints_full = True
        with pytest.raises(StorageFull):
            await core.drop(lambda hint: True)


# --- reports


async def test_status_reports_when_no_hints_are_left() -> None:
    async with Cluster(3) as cluster:
        client = await cluster.client(0)
        writer = await through(cluster, 0)
        assert {name: state["hints"] for name, state in (await client.status()).items()} == {
            "n0": {}, "n1": {}, "n2": {},
        }  # fmt: skip
        await cluster.down(2)
        await writer.put_many({f"k{i}": b"v" for i in range(5)})
        status = await client.status()
        assert status["n0"]["hints"] == {"n2": 5}
        assert status["n1"]["hints"] == {}
        assert "error" in status["n2"]
        await cluster.up(2)
        await until(lambda: not pending(cluster) and len(client._core.session.cluster.up) == 3)
        assert [state["hints"] for state in (await client.status()).values()] == [{}, {}, {}]


async def test_healthy_cluster_does_no_hint_work() -> None:
    """Without hints no timer runs and nothing is written to the store."""
    async with Cluster(3) as cluster:
        node = cluster.node(0)
        now = node.clock.monotonic()
        assert node.handoff._next(now) == (None, None)
        client = await through(cluster, 0)
        await client.put_many({f"k{i}": b"v" for i in range(50)}, level=ALL)
        assert node.handoff._next(now) == (None, None)
        assert not node.handoff._unsaved.is_set()


@pytest.mark.parametrize("down_s", [0, 60])
async def test_expired_hints_leave_the_store_without_further_writes(down_s: int) -> None:
    async with Cluster(3, settings={"dht.hints.age_max_s": 10}) as cluster:
        client = await through(cluster, 0)
        await cluster.down(2)
        await asyncio.sleep(down_s)
        await client.put("k", b"v")
        await asyncio.sleep(1)
        assert (await cluster.stores[0].load_hints(b"", 10)).hints
        await asyncio.sleep(2 * handoff.AGE_CHECK_S)
        assert not pending(cluster)
        assert not (await cluster.stores[0].load_hints(b"", 10)).hints
