"""Topologies as values: equal members give equal bytes. Also the ring of a topology, and its number of replicas."""

from __future__ import annotations

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from agi.core.dht.errors import ClusterError, StorageCorrupt
from agi.core.dht.ring.deltas import REMEMBERED, TopologyDeltas
from agi.core.dht.ring.topology import Member, Topology, unpack

MEMBERS = [Member(f"n{i}", f"disk{i}", f"host{i}:7000", weight=1.0 + i % 2, rack=f"r{i % 2}") for i in range(4)]


def first(members: list[Member], factor: int = 3) -> Topology:
    return Topology.first("dht", factor, 16, "xxh3", members)


def test_equal_members_in_any_order_are_the_same_topology() -> None:
    topologies = [first(list(order)) for order in permutations(MEMBERS)]
    assert len({topology.packed for topology in topologies}) == len({topology.digest for topology in topologies}) == 1
    assert [member.node_id for member in topologies[0].members] == ["n0", "n1", "n2", "n3"]
    assert (topologies[0].generation, topologies[0].epoch) == (1, 1)


@pytest.mark.parametrize(
    "change",
    [
        {"disk_id": "new"},
        {"address": "host9:7000"},
        {"weight": 3.0},
        {"rack": "r9"},
        {"zone": "z"},
        {"state": "leaving"},
    ],
)
def test_any_difference_changes_the_digest(change: dict[str, object]) -> None:
    fields = {name: getattr(MEMBERS[0], name) for name in Member.__struct_fields__}
    assert first([Member(**{**fields, **change}), *MEMBERS[1:]]).digest != first(MEMBERS).digest
    assert first(MEMBERS, factor=2).digest != first(MEMBERS).digest


def test_topology_round_trips_through_encoding() -> None:
    topology = first(MEMBERS)
    again = unpack(topology.packed)
    assert again == topology
    assert again.digest == topology.digest
    assert again.by_id["n2"] == MEMBERS[2]


@pytest.mark.parametrize("data", [b"", b"\xc1", b"\x93\x01\x02\x03", b"[]", first(MEMBERS).packed[:-1]])
def test_undecodable_topology_raises_a_typed_error(data: bytes) -> None:
    with pytest.raises(StorageCorrupt):
        unpack(data)


@pytest.mark.parametrize(("nodes", "factor", "replicas"), [(1, 3, 1), (2, 3, 2), (3, 3, 3), (4, 3, 3), (4, 1, 1)])
def test_replica_count_is_the_factor_capped_by_the_node_count(nodes: int, factor: int, replicas: int) -> None:
    topology = first(MEMBERS[:nodes], factor)
    assert topology.replica_count == replicas
    assert len(topology.ring().replicas(b"key")) == replicas


def test_ring_depends_only_on_the_topology() -> None:
    ring = first(MEMBERS).ring()
    again = unpack(first(MEMBERS[::-1]).packed).ring()
    keys = [b"key%d" % i for i in range(500)]
    assert [ring.replicas(key) for key in keys] == [again.replicas(key) for key in keys]
    owners = [ring.replicas(key)[0] for key in keys]
    # n1 and n3 have weight 2, the others 1.
    assert owners.count("n1") + owners.count("n3") > owners.count("n0") + owners.count("n2")
    # Each key has replicas in both racks.
    assert all({member[-1] in "02" for member in ring.replicas(key)} == {True, False} for key in keys)


@pytest.mark.parametrize("field", ["node_id", "disk_id", "address"])
def test_indistinguishable_members_are_refused(field: str) -> None:
    fields = {name: getattr(MEMBERS[0], name) for name in Member.__struct_fields__}
    twin = Member(**{**fields, **{name: f"other-{name}" for name in ("node_id", "disk_id")}, "address": "x:7000"})
    first([*MEMBERS, twin]).check_unique()
    twin = Member(**{**{name: getattr(twin, name) for name in Member.__struct_fields__}, field: fields[field]})
    with pytest.raises(ClusterError, match=field):
        first([*MEMBERS, twin]).check_unique()


MANY = [Member(f"n{i}", f"disk{i}", f"host{i}:7000") for i in range(100)]
some = st.sets(st.sampled_from(MANY[:90]), max_size=5)


@given(removed=some, moved=some, added=st.integers(0, 10))
def test_a_delta_restores_a_topology_only_from_its_predecessor(removed: set, moved: set, added: int) -> None:
    old = first(MANY[:90])
    members = [replace(each, address=f"new-{each.address}") if each in moved else each for each in MANY[: 90 + added]]
    new = old.next([each for each in members if each not in removed], "changed", 1)
    sender = TopologyDeltas()
    receiver = TopologyDeltas()
    assert sender.encode(old.packed) == b""
    delta = sender.encode(new.packed)
    assert 0 < len(delta) < len(new.packed) / 3
    assert receiver.decode(delta) == b""
    receiver.add(old.packed)
    assert receiver.decode(delta) == new.packed
    assert receiver.decode(delta.replace(b"changed", b"damaged")) == receiver.decode(delta[:-1]) == b""
    receiver = TopologyDeltas()
    receiver.add(old.packed)
    for weight in range(REMEMBERED):
        receiver.add(first([replace(MANY[0], weight=1.0 + weight)]).packed)
    assert receiver.decode(delta) == b""
