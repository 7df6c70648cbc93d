"""Compares the ring's shortcuts with the definition of placement, and with passes over all token ranges."""

from __future__ import annotations

import random
from itertools import combinations

import pytest
from msgspec.structs import replace

from agi.core.dht.coordinator.ring_coverage import RingView
from agi.core.dht.ring import TOKENS, HashRing, consistent
from agi.core.dht.ring.hosts import by_host, spare_hosts
from agi.core.dht.ring.topology import JOINING, LEAVING, Member, Topology
from agi.core.dht.ring.transition import (
    JointRing,
    JointSet,
    has_all_quorums,
    has_quorum,
    least_spare,
    share_without_quorum,
    spare_replicas,
)
from agi.core.dht.types import Consistency


def topologies(seed: int) -> list[Topology]:
    """Returns a random cluster, and each kind of change to it."""
    rng = random.Random(seed)
    zones = rng.randint(1, 4)
    racks = rng.choice((1, 2, 5, 99))

    def member(number: int) -> Member:
        rack = f"r{rng.randrange(racks)}"
        zone = f"z{rng.randrange(zones)}"
        host = f"{zone}{rack}" if seed % 3 else f"h{number // 2}"
        return Member(f"n{number}", "d", f"{host}:{seed + 1}", rng.choice((0.3, 1, 2)), rack, zone)

    one, *rest = map(member, range(rng.randint(2, 12)))
    first = Topology.first("c", rng.randint(1, 5), 3, "xxh3", [one, *rest])
    joiner = replace(member(99), state=JOINING)
    changes = [one, joiner], [replace(one, state=LEAVING), joiner], [replace(one, next_weight=1.5)]
    new_disk = first.next([*rest, replace(one, disk_id="new", state=JOINING)], "", 0, (one,))
    return [first, first.without(["n0"], "", 0), new_disk, *(first.next([*rest, *each], "", 0) for each in changes)]


def test_each_step_takes_the_next_node_of_the_least_used_zone_and_rack() -> None:
    for seed in range(150):
        first = topologies(seed)[0]
        ring = first.ring()
        key = b"%d" % seed
        points = HashRing(first.nodes, "xxh3").virtual_nodes
        points.sort(key=lambda point: (point.hash_value - ring.token(key)) % TOKENS)
        left = list(dict.fromkeys(first.by_id[point.node.node_id] for point in points))
        chosen = []
        while left:
            racks = [[other.rack for other in chosen if other.zone == each.zone] for each in left]
            ranks = [(len(used), used.count(each.rack)) for each, used in zip(left, racks, strict=True)]
            chosen.append(left.pop(ranks.index(min(ranks))))
            assert ring.preference(key, len(chosen)) == tuple(each.node_id for each in chosen), seed


@pytest.mark.parametrize("collides", [False, True])
def test_local_answers_equal_a_pass_over_the_ring(collides: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if collides:
        real = consistent._HASHES["xxh3"]
        monkeypatch.setitem(consistent._HASHES, "xxh3", lambda data: bytes([real(data)[0] // 16 * 17]) * 8)
    for seed in range(1000, 1020) if collides else range(60):
        for topology in topologies(seed):
            ring = topology.ring()
            rng = random.Random(seed)
            parts = list(ring.partitions())
            for name in (*ring.node_ids, "stranger"):
                assert ring.partitions_of(name) == [part for part in parts if name in part.replicas], seed
                assert {*ring.sets_of(name)} == {part.replicas for part in parts if name in part.replicas}
            if isinstance(ring, JointRing):
                assert ring.moving == [(part, part.replicas) for part in parts if isinstance(part.replicas, JointSet)]
            up = frozenset(name for name in topology.by_id if rng.random() < 0.85)
            spare = min(spare_replicas(part.replicas, up) for part in parts)
            assert least_spare(ring, up) == spare
            assert has_all_quorums(ring, up) == (spare >= 0)
            lacking = sum(part.width for part in parts if not has_quorum(part.replicas, up))
            assert share_without_quorum(ring, up) == lacking / TOKENS
            absent = topology.by_id.keys() - up
            needs = RingView.of(topology, ring).needs(Consistency.QUORUM)
            assert any(needs.lacking(absent, absent)) == (spare < 0)


def test_the_tolerated_host_failures_are_the_most_that_leave_every_quorum() -> None:
    for seed in range(60):
        first = topologies(seed)[0]
        hosts = [{m.node_id for m in mates} for mates in by_host(first.members).values()]
        up = frozenset(first.by_id)
        spare = spare_hosts(first, up)
        for count in (spare, spare + 1):
            survives = all(has_all_quorums(first.ring(), up.difference(*some)) for some in combinations(hosts, count))
            assert survives == (count == spare), seed
