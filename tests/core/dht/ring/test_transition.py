"""Requests during a membership change: quorums of both replica sets (T5), and restarts on an epoch change (T3)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import msgspec
import pytest
from cluster import CLOCK, LOST, Cluster, Wire
from waiting import until

from agi.core.dht.coordinator.requests import BatchOperation, Requests
from agi.core.dht.errors import DHTError, OutcomeUnknown, StorageFull, Unavailable, from_wire, to_wire
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.wire.messages import (
    Delete,
    Get,
    GetReply,
    Message,
    Put,
    PutReply,
    ReplicaRead,
    ReplicaReadReply,
    ReplicaScan,
    ReplicaWrite,
    ReplicaWriteReply,
    Scan,
)
from agi.core.dht.protocol.wire.node_messages import ArcListReply, ArcSumsReply, TopologyDigest, TopologyUpdate
from agi.core.dht.ring.topology import LEAVING, Member, Topology
from agi.core.dht.ring.transition import JointSet
from agi.core.dht.types import Consistency

ONE = Consistency.ONE
QUORUM = Consistency.QUORUM
ALL = Consistency.ALL


def leaving(topology: Topology, name: str = "n3") -> Topology:
    """Returns the epoch in which a node is leaving."""
    members = [
        msgspec.structs.replace(member, state=LEAVING) if member.node_id == name else member
        for member in topology.members
    ]
    return topology.next(members, f"{name} leaves", 0)


class Moving(NamedTuple):
    """A key that moves from the replica `gone` to the replica `comes`. `kept` are replicas both before and after."""

    key: str
    gone: str
    comes: str
    kept: list[str]


def moving(topology: Topology, coordinator: str) -> Moving:
    """Returns such a key. That node is a replica of it before and after."""
    ring = topology.ring()
    for number in range(1000):
        replicas = ring.replicas(b"k%d" % number)
        if isinstance(replicas, JointSet) and coordinator in {*replicas.old} & {*replicas.new}:
            (gone,) = {*replicas.old} - {*replicas.new}
            (comes,) = {*replicas.new} - {*replicas.old}
            kept = [name for name in replicas.old if name not in (gone, coordinator)]
            return Moving(f"k{number}", gone, comes, kept)
    raise AssertionError("no key moves")


async def adopt(cluster: Cluster, topology: Topology, *skipped: str) -> None:
    for node in cluster.living():
        if node.node_id not in skipped:
            await node.epochs.adopt(topology)


async def changing(cluster: Cluster, *skipped: str) -> Topology:
    """Lets all nodes, except the skipped ones, adopt an epoch in which n3 leaves. That epoch does not end."""
    cluster.rule(lambda src, dst, m: LOST if isinstance(m, ArcListReply | ArcSumsReply) else None)
    assert cluster.topology is not None
    topology = leaving(cluster.topology)
    await adopt(cluster, topology, *skipped)
    return topology


def put(key: str, value: bytes, level: int = QUORUM, timeout_ms: int = 2000) -> Put:
    return Put(0, level, timeout_ms, [key.encode()], [value])


def get(key: str, level: int = QUORUM, timeout_ms: int = 2000) -> Get:
    return Get(0, level, timeout_ms, [key.encode()])


def error_of(reply: Any) -> DHTError:
    wire = reply.error or (reply.errors[0][1] if reply.errors else None)
    assert wire is not None, reply
    return from_wire(*wire)


def value_of(reply: GetReply) -> bytes | None:
    assert reply.error is None, reply
    assert reply.errors is None, reply
    record = reply.records[0]
    return None if record is None else record[HEADER:]


def silent(cluster: Cluster, kinds: Any, *names: str) -> Any:
    """Drops such messages to these nodes."""
    return cluster.rule(lambda src, dst, m: LOST if dst in names and isinstance(m, kinds) else None)


# --- both sets


async def test_a_write_needs_a_quorum_of_both_sets() -> None:
    async with Cluster(4) as cluster:
        moved = moving(await changing(cluster), "n0")
        wire = await cluster.wire(0)
        for missing in (moved.gone, moved.comes, *moved.kept):  # One replica of each set may be down.
            quiet = silent(cluster, ReplicaWrite, missing)
            assert (await wire.ask(put(moved.key, b"1"))).errors is None
            quiet()
        for missing in (moved.gone, moved.comes):  # Three of the four hold it then, but one set has only one holder.
            quiet = silent(cluster, ReplicaWrite, missing, moved.kept[0])
            error = error_of(await wire.ask(put(moved.key, b"2", timeout_ms=200)))
            assert type(error) is OutcomeUnknown
            assert (error.needed, error.answered) == (2, 1)
            quiet()
        quiet = silent(cluster, ReplicaWrite, moved.comes)
        error = error_of(await wire.ask(put(moved.key, b"3", ALL, timeout_ms=200)))
        assert type(error) is OutcomeUnknown
        assert (error.needed, error.answered) == (3, 2)
        quiet()
        reply = await wire.ask(Delete(0, ALL, 2000, [moved.key.encode()]))
        assert reply.errors is None
        assert reply.existed == [True]
        assert len(set(cluster.held(moved.key))) == 1


async def test_write_missed_by_a_replica_of_either_set_becomes_a_hint() -> None:
    async with Cluster(4) as cluster:
        moved = moving(await changing(cluster), "n0")
        wire = await cluster.wire(0)
        hints = cluster.node(0).handoff.hints
        for missing in (moved.gone, moved.comes):
            silent(cluster, ReplicaWrite, missing)
            assert (await wire.ask(put(moved.key, missing.encode(), timeout_ms=100))).errors is None
        await until(lambda: {target.node for target in hints.pending()} == {moved.gone, moved.comes})


async def test_write_is_restamped_above_the_version_of_a_new_replica() -> None:
    async with Cluster(4, settings={"dht.versions.max_clock_skew_ms": 600_000}) as cluster:
        moved = moving(await changing(cluster), "n0")
        wire = await cluster.wire(0)
        ahead_ms = cluster.clocks[0].wall_ms() + 60_000
        for name in (moved.comes, moved.kept[0]):
            cluster.plant(int(name[1]), moved.key, b"ahead", at_ms=ahead_ms)
        reply = await wire.ask(put(moved.key, b"mine", ALL))
        assert reply.errors is None
        assert reply.versions[0] > ahead_ms << 16
        assert {(record or b"")[HEADER:] for record in cluster.held(moved.key)} == {b"mine"}
        assert cluster.node(0).metrics.restamps == 1


async def test_a_read_repairs_a_quorum_of_both_sets_before_it_answers() -> None:
    async with Cluster(4) as cluster:
        moved = moving(await changing(cluster), "n0")
        holders = ["n0", moved.gone, *moved.kept]
        for name in holders:
            cluster.plant(int(name[1]), moved.key, b"old", at_ms=1000)
        new = cluster.plant(int(moved.comes[1]), moved.key, b"new", at_ms=2000)
        quiet = silent(cluster, ReplicaRead, moved.kept[0])  # The three others are then just enough.
        wire = await cluster.wire(0)
        assert value_of(await wire.ask(get(moved.key))) == b"new"
        held = dict(zip(cluster.names, cluster.held(moved.key), strict=True))
        assert [name for name in held if held[name] == new] == sorted({"n0", moved.gone, moved.comes})
        quiet()


async def test_read_queries_replicas_of_both_sets_first_and_falls_back_to_the_rest() -> None:
    async with Cluster(4, settings={"dht.requests.hedge_budget": 0.0}) as cluster:
        moved = moving(await changing(cluster), "n0")
        for name in ("n0", moved.gone, *moved.kept):
            cluster.plant(int(name[1]), moved.key, b"v", at_ms=1000)
        wire = await cluster.wire(0)
        asked: list[str] = []
        quiet: set[str] = set()

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if not isinstance(message, ReplicaRead):
                return None
            asked.append(dst)
            return LOST if dst in quiet else None

        cluster.rule(rule)
        for _ in range(10):
            assert value_of(await wire.ask(get(moved.key))) == b"v"
        assert asked == moved.kept * 10
        assert cluster.held(moved.key)[int(moved.comes[1])] is None  # This shows that nothing had to be repaired.
        quiet.add(moved.kept[0])
        call = asyncio.create_task(wire.ask(get(moved.key)))
        await until(lambda: len(asked) == 11)
        await cluster.down(int(moved.kept[0][1]))
        assert value_of(await call) == b"v"
        assert {*asked[11:]} == {moved.gone, moved.comes}


@pytest.mark.parametrize("lacking", ["gone", "comes"])
async def test_a_read_that_repairs_only_one_set_returns_neither_value(lacking: str) -> None:
    async with Cluster(4) as cluster:
        moved = moving(await changing(cluster), "n0")
        newest, stale = (moved.comes, moved.gone) if lacking == "gone" else (moved.gone, moved.comes)
        for name in cluster.names:
            cluster.plant(int(name[1]), moved.key, b"old", at_ms=1000)
        for name in (newest, "n0"):
            cluster.plant(int(name[1]), moved.key, b"new", at_ms=2000)
        silent(cluster, ReplicaRead, moved.kept[0])
        silent(cluster, ReplicaWrite, stale, moved.kept[0])
        wire = await cluster.wire(0)
        error = error_of(await wire.ask(get(moved.key, timeout_ms=200)))
        assert type(error) is Unavailable
        assert "newest value could not be stored" in str(error)
        assert (error.needed, error.answered) == (2, 1)


@pytest.mark.parametrize("lacking", ["gone", "comes"])
async def test_a_read_needs_a_quorum_of_both_sets(lacking: str) -> None:
    async with Cluster(4) as cluster:
        moved = moving(await changing(cluster), "n0")
        silent(cluster, ReplicaRead, getattr(moved, lacking), moved.kept[0])
        wire = await cluster.wire(0)
        error = error_of(await wire.ask(get(moved.key, timeout_ms=200)))
        assert type(error) is Unavailable
        assert (error.needed, error.answered) == (2, 1)


async def test_read_at_one_does_not_trust_a_replica_that_is_still_streaming() -> None:
    async with Cluster(4) as cluster:
        moved = moving(await changing(cluster), "n0")
        for name in ("n0", moved.gone, *moved.kept):
            cluster.plant(int(name[1]), moved.key, b"old", at_ms=1000)
        cluster.rule(lambda src, dst, m: (0.05,) if isinstance(m, ReplicaReadReply) else None)
        wire = await cluster.wire(int(moved.comes[1]))
        assert value_of(await wire.ask(get(moved.key, ONE))) == b"old"


async def test_requests_fail_immediately_where_too_few_of_one_set_are_connected() -> None:
    async with Cluster(4, factor=2) as cluster:
        topology = await changing(cluster)
        moved = moving(topology, "n0")
        await cluster.down(int(moved.comes[1]))
        wire = await cluster.wire(0)
        started = CLOCK.monotonic()
        for request in (put(moved.key, b"1"), get(moved.key)):
            error = error_of(await wire.ask(request))
            assert type(error) is Unavailable
            assert (error.needed, error.answered) == (2, 1)
            assert "too few replicas are reachable" in str(error)
        assert CLOCK.monotonic() - started < 1
        assert cluster.held(moved.key) == [None] * 4
        assert value_of(await wire.ask(get(moved.key, ONE))) is None


async def test_batch_groups_distinguish_old_and_new_replica_roles() -> None:
    weights = (0.25, 0.5, 2.0, 4.0)
    members = [Member(f"n{i}", f"d{i}", f"h{i}:1", next_weight=weight) for i, weight in enumerate(weights)]
    topology = Topology("c", 1, 2, 2, 64, "xxh3", tuple(members), ("n0",), "x")
    ring = topology.ring()
    none: Any = None
    async with Cluster(1) as cluster:
        requests = Requests(cluster.node(0), topology, ring, none, none)
    keys = [b"k%d" % i for i in range(500)]
    operation = BatchOperation(Get(1, QUORUM, 1000, keys), none, "t", 0.0, 0)
    parts = requests.parts(operation, None, keys)
    roles: dict[tuple[str, ...], set[object]] = {}
    for _, part_keys, replicas in parts:
        for key in part_keys:
            found = ring.replicas(key)
            assert isinstance(found, JointSet) == isinstance(replicas, JointSet)
            assert set(found) == set(replicas)
            if isinstance(found, JointSet) and isinstance(replicas, JointSet):
                assert (set(found.old), set(found.new)) == (set(replicas.old), set(replicas.new))
                assert found.sources == replicas.sources
        roles.setdefault(tuple(replicas), set()).add(
            frozenset(replicas.new) if isinstance(replicas, JointSet) else None
        )
    assert any(len(role) > 1 for role in roles.values())  # Otherwise this test checks nothing.
    assert operation.left == len(parts)
    assert operation.results == [None] * 500
    assert sorted(place for places, _, _ in parts for place in places or ()) == list(range(500))


# --- epoch changes while requests are in flight


def spy(cluster: Cluster, epoch: int, kinds: Any) -> list[tuple[str, Any]]:
    """Loses messages of this kind and epoch. Returns all messages of the kind, as (destination, message)."""
    seen: list[tuple[str, Any]] = []

    def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
        if not isinstance(message, kinds):
            return None
        seen.append((dst, message))
        return LOST if message.epoch == epoch else None  # type: ignore[attr-defined]

    cluster.rule(rule)
    return seen


async def test_a_write_in_flight_restarts_with_the_same_record_under_the_new_topology() -> None:
    async with Cluster(4) as cluster:
        assert cluster.topology is not None
        moved = moving(leaving(cluster.topology), "n0")
        seen = spy(cluster, 1, ReplicaWrite)
        wire = await cluster.wire(0)
        call = asyncio.create_task(wire.ask(put(moved.key, b"1", timeout_ms=5000)))
        await until(lambda: len(seen) == 2)
        await changing(cluster)
        reply = await call
        assert reply.errors is None
        assert len({bytes(message.records[0]) for _, message in seen}) == 1
        assert {dst for dst, message in seen if message.epoch == 2} == {moved.gone, moved.comes, *moved.kept}
        assert reply.versions[0] == int.from_bytes(seen[0][1].records[0][:8], "big")


async def test_answers_given_before_the_change_do_not_count() -> None:
    async with Cluster(4) as cluster:
        assert cluster.topology is not None
        moved = moving(leaving(cluster.topology), "n0")
        wire = await cluster.wire(0)
        # Both old replicas store it, but their answers arrive only after the change.
        delayed = cluster.rule(lambda src, dst, m: (0.3,) if isinstance(m, ReplicaWriteReply) else None)
        call = asyncio.create_task(wire.ask(put(moved.key, b"1", timeout_ms=1000)))
        await until(lambda: sum(record is not None for record in cluster.held(moved.key)) == 3)
        delayed()
        silent(cluster, ReplicaWrite, moved.gone, moved.comes, *moved.kept)
        await changing(cluster)
        error = error_of(await call)
        assert type(error) is OutcomeUnknown
        assert error.answered == 1  # The answer is this node's own.


@pytest.mark.parametrize("factor", [3, 4])
async def test_a_batch_split_by_a_membership_change_is_answered_completely(factor: int) -> None:
    """With a factor of 4 all keys have the same replicas before the change."""
    async with Cluster(4, factor=factor) as cluster:
        keys = [b"k%d" % i for i in range(100)]
        values = [b"v%d" % i for i in range(100)]
        seen = spy(cluster, 1, ReplicaWrite | ReplicaRead)
        wire = await cluster.wire(0)
        other = await cluster.wire(0, "other")
        before = [cluster.plant(i, f"r{j}", b"r%d" % j, at_ms=1000) for j in range(100) for i in range(4)][::4]
        write = asyncio.create_task(wire.ask(Put(0, QUORUM, 5000, keys, values)))
        read = asyncio.create_task(other.ask(Get(0, QUORUM, 5000, [b"r%d" % j for j in range(100)])))
        await until(lambda: {type(message) for _, message in seen} == {ReplicaWrite, ReplicaRead})
        await changing(cluster)
        written: PutReply = await write
        found: GetReply = await read
        assert written.error is None
        assert written.errors is None
        assert len(set(written.versions)) == 100
        assert 0 not in written.versions
        assert found.errors is None
        assert [r and r[HEADER:] for r in found.records] == [r[HEADER:] for r in before]
        reply = await wire.ask(Get(0, QUORUM, 2000, keys))
        assert [record[HEADER:] for record in reply.records] == values
        assert [int.from_bytes(record[:8], "big") for record in reply.records] == written.versions
        assert len({message.id for _, message in seen if message.epoch == 2}) > 2
        assert cluster.node(0).coordinator.pending == 0  # type: ignore[union-attr]


async def test_a_restart_has_the_deadline_of_its_request() -> None:
    async with Cluster(4) as cluster:
        seen: list[Message] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if not isinstance(message, ReplicaWrite | ReplicaRead):
                return None
            seen.append(message)
            return LOST

        cluster.rule(rule)
        wires = [await cluster.wire(0, name) for name in ("a", "b")]
        started = CLOCK.monotonic()
        calls = [
            asyncio.create_task(wires[0].ask(put("k", b"1", timeout_ms=600))),
            asyncio.create_task(wires[1].ask(get("k", timeout_ms=600))),
        ]
        await asyncio.sleep(0.4)
        await changing(cluster)
        assert type(error_of(await calls[0])) is OutcomeUnknown
        assert type(error_of(await calls[1])) is Unavailable
        assert 0.55 < CLOCK.monotonic() - started < 0.85
        assert {message.epoch for message in seen} == {1, 2}  # type: ignore[attr-defined]


async def test_an_expired_request_is_not_restarted() -> None:
    async with Cluster(4) as cluster:
        seen = spy(cluster, 1, ReplicaWrite | ReplicaRead)
        wires = [await cluster.wire(0, name) for name in ("a", "b")]
        coordinator = cluster.node(0).coordinator
        assert coordinator is not None
        assert cluster.topology is not None
        calls = [
            asyncio.create_task(wires[0].ask(put("k", b"1", timeout_ms=100))),
            asyncio.create_task(wires[1].ask(get("k", timeout_ms=100))),
        ]
        await until(lambda: coordinator.pending == 2)
        coordinator.advance = lambda now: None  # The node does not end them in time.
        await asyncio.sleep(0.15)
        topology = leaving(cluster.topology)
        coordinator.adopt(topology, topology.ring())
        assert coordinator.pending == 0
        assert type(error_of(await calls[0])) is OutcomeUnknown
        assert type(error_of(await calls[1])) is Unavailable
        assert {message.epoch for _, message in seen} == {1}


async def test_restarted_request_waits_for_replicas_that_are_not_connected_yet() -> None:
    async with Cluster(4) as cluster:
        assert cluster.topology is not None
        topology = leaving(cluster.topology)
        moved = moving(topology, "n0")
        cluster.plant(0, moved.key, b"0", at_ms=1000)
        seen = spy(cluster, 1, ReplicaWrite | ReplicaRead)
        wires = [await cluster.wire(0, name) for name in ("a", "b")]
        calls = [
            asyncio.create_task(wires[0].ask(put(moved.key, b"1", ALL, timeout_ms=5000))),
            asyncio.create_task(wires[1].ask(get(moved.key, ALL, timeout_ms=5000))),
        ]
        await until(lambda: {type(message) for _, message in seen} == {ReplicaWrite, ReplicaRead})
        coordinator = cluster.node(0).coordinator
        usable = cluster.node(0).peers.usable
        assert coordinator is not None
        away = {name: usable.pop(name) for name in ("n1", "n2", "n3")}
        coordinator.adopt(topology, topology.ring())
        assert coordinator.pending == 2
        assert not any(message.epoch == 2 for _, message in seen)
        usable.update(away)
        await changing(cluster)
        reply = await calls[0]
        assert reply.errors is None
        assert value_of(await calls[1]) in (b"0", b"1")
        assert cluster.held(moved.key).count(cluster.held(moved.key)[0]) == 4


async def test_a_write_that_all_refuse_after_a_restart_may_be_stored_anyway() -> None:
    async with Cluster(4) as cluster:
        assert cluster.topology is not None
        moved = moving(leaving(cluster.topology), "n0")
        wire = await cluster.wire(0)
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, ReplicaWriteReply) else None)
        call = asyncio.create_task(wire.ask(put(moved.key, b"1", timeout_ms=5000)))
        await until(lambda: sum(record is not None for record in cluster.held(moved.key)) == 3)
        cluster._rules.clear()

        def refuse(*arguments: Any, **_: Any) -> None:
            full = to_wire(StorageFull("no space"))
            done = arguments[4]
            asyncio.get_running_loop().call_soon(lambda: done(None, None, full))

        for node in cluster.living():
            node.replica.write = refuse  # type: ignore[method-assign]
        await changing(cluster)
        error = error_of(await call)
        assert type(error) is OutcomeUnknown
        assert "no space" in str(error)


async def test_change_turns_pending_replica_writes_of_acknowledged_puts_into_hints() -> None:
    async with Cluster(4) as cluster:
        assert cluster.topology is not None
        moved = moving(leaving(cluster.topology), "n0")
        late = moved.kept[0]
        silent(cluster, ReplicaWrite, late)
        wire = await cluster.wire(0)
        assert (await wire.ask(put(moved.key, b"1", timeout_ms=60_000))).errors is None
        node = cluster.node(0)
        assert node.coordinator is not None
        assert node.coordinator.pending == 1
        assert node.handoff.hints.pending() == []
        await changing(cluster)
        assert node.coordinator.pending == 0
        assert [target.node for target in node.handoff.hints.pending()] == [late]


async def test_a_read_in_repair_restarts_as_a_read() -> None:
    async with Cluster(4) as cluster:
        assert cluster.topology is not None
        moved = moving(leaving(cluster.topology), "n0")
        for name in cluster.names:
            cluster.plant(int(name[1]), moved.key, b"old", at_ms=1000)
        new = cluster.plant(0, moved.key, b"new", at_ms=2000)
        repairs = spy(cluster, 1, ReplicaWrite)
        wire = await cluster.wire(0)
        call = asyncio.create_task(wire.ask(get(moved.key, timeout_ms=5000)))
        await until(lambda: repairs)
        await changing(cluster)
        assert value_of(await call) == b"new"
        ring = leaving(cluster.topology).ring()
        replicas = ring.replicas(moved.key.encode())
        assert isinstance(replicas, JointSet)
        holders = {name for name, record in zip(cluster.names, cluster.held(moved.key), strict=True) if record == new}
        assert len(holders & set(replicas.old)) >= 2
        assert len(holders & set(replicas.new)) >= 2


async def test_coordinator_that_missed_the_change_is_notified_and_restarts() -> None:
    async with Cluster(4) as cluster:
        await changing(cluster, "n0")
        wire = await cluster.wire(0)
        node = cluster.node(0)
        assert node.epoch == 1
        reply = await wire.ask(put("k", b"1", timeout_ms=5000))
        assert reply.errors is None
        assert node.epoch == 2
        assert value_of(await wire.ask(get("k"))) == b"1"
        assert node.metrics.replica_errors == 0


@pytest.mark.parametrize("request_", [put("k", b"1", timeout_ms=300), get("k", timeout_ms=300)], ids=["put", "get"])
async def test_a_stale_epoch_refusal_fetches_the_topology_instead_of_failing(request_: Any) -> None:
    async with Cluster(4) as cluster:
        cluster.rule(lambda src, dst, m: LOST if isinstance(m, TopologyUpdate) and dst == "n0" else None)
        asked: Counter[str] = Counter()

        def note(src: str, dst: str, message: Message) -> None:
            if isinstance(message, TopologyDigest) and src == "n0":
                asked[dst] += 1

        await changing(cluster, "n0")
        cluster.rule(note)
        wire = await cluster.wire(0)
        started = CLOCK.monotonic()
        error = error_of(await wire.ask(msgspec.structs.replace(request_, id=0)))
        assert type(error) is (OutcomeUnknown if isinstance(request_, Put) else Unavailable)
        assert CLOCK.monotonic() - started >= 0.25
        assert "timed out waiting for a quorum" in str(error)
        assert len(asked) >= 1
        assert cluster.node(0).metrics.replica_errors == 0


# --- scans


async def scan(wire: Wire, level: int = QUORUM, timeout_ms: int = 3000) -> Any:
    return await wire.ask(Scan(0, level, timeout_ms, b"", b"", 1000))


async def test_a_scan_covers_and_repairs_both_sets() -> None:
    async with Cluster(4) as cluster:
        topology = await changing(cluster)
        moved = moving(topology, "n0")
        for name in cluster.names:
            cluster.plant(int(name[1]), moved.key, b"old", at_ms=1000)
        new = cluster.plant(int(moved.comes[1]), moved.key, b"new", at_ms=2000)
        wire = await cluster.wire(0)
        for missing in (moved.gone, moved.comes):
            quiet = silent(cluster, ReplicaScan, missing, moved.kept[0])
            error = error_of(await scan(wire, timeout_ms=600))
            assert type(error) is Unavailable
            assert error.needed == 2
            quiet()
        silent(cluster, ReplicaScan, moved.kept[0])
        reply = await scan(wire)
        assert reply.error is None
        assert reply.keys == [moved.key.encode()]
        assert reply.records == [new]
        held = dict(zip(cluster.names, cluster.held(moved.key), strict=True))
        assert [name for name in held if held[name] == new] == sorted({"n0", moved.gone, moved.comes})


async def test_scan_with_factor_one_repairs_the_new_owner() -> None:
    async with Cluster(4, factor=1) as cluster:
        topology = await changing(cluster)
        ring = topology.ring()
        key = next(k for k in (b"k%d" % i for i in range(1000)) if ring.replicas(k)[0] == "n3")
        replicas = ring.replicas(key)
        record = cluster.plant(3, key.decode(), b"1", at_ms=1000)
        wire = await cluster.wire(0)
        reply = await scan(wire, ONE)
        assert reply.keys == [key]
        assert cluster.held(key.decode()).count(record) == 1
        reply = await scan(wire)
        assert reply.error is None
        assert reply.keys == [key]
        assert {name for name, r in zip(cluster.names, cluster.held(key.decode()), strict=True) if r} == {*replicas}


async def test_scan_at_one_queries_only_replicas_with_complete_data() -> None:
    async with Cluster(4, factor=1) as cluster:
        await changing(cluster)
        seen: list[str] = []

        def rule(src: str, dst: str, message: Message) -> Sequence[float] | None:
            if isinstance(message, ReplicaScan):
                seen.append(dst)
            return None

        cluster.rule(rule)
        wire = await cluster.wire(0)
        assert (await scan(wire, ONE)).error is None
        assert sorted(seen) == ["n1", "n2", "n3"]  # Before the change each of them is the only replica of some keys.


@pytest.mark.parametrize("late", ["told", "refused"])
async def test_in_flight_scan_restarts_on_a_membership_change(late: str) -> None:
    """With `refused`, the coordinator learns of the change only from a replica's refusal."""
    async with Cluster(4) as cluster:
        client = await cluster.client()
        items = {f"k{i:03}": b"%d" % i for i in range(50)}
        await client.put_many(items, consistency="ALL")
        wire = await cluster.wire(0)
        seen = spy(cluster, 1 if late == "told" else 0, ReplicaScan)
        if late == "told":
            call = asyncio.create_task(scan(wire))
            await until(lambda: seen)
            await changing(cluster)
            reply = await call
        else:
            await changing(cluster, "n0")
            reply = await scan(wire)
        assert reply.error is None
        assert reply.keys == [key.encode() for key in items]
        assert {message.epoch for _, message in seen} == {1, 2}
        assert cluster.node(0).epoch == 2
