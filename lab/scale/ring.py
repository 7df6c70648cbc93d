"""Measures a ring and a topology of thousands of nodes: the cost to build, use and store them, and to add one node.

Shares are exact, since they come from the widths of the arcs, and are the same on every machine. Times are processor
time of this machine, with the garbage collector set as a server sets it.
"""

from __future__ import annotations

import gc
import statistics
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import chain
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import TypeVar

import xxhash

from agi.core.dht.node.lifecycle.process import COLLECT_AT
from agi.core.dht.ring import TOKENS, Ring
from agi.core.dht.ring.topology import JOINING, Member, Topology, unpack
from agi.core.dht.ring.transition import JointRing, JointSet

KEYS = 100_000
ROUNDS = 3
"""The number of keys that are looked up in a round, and the number of rounds. The best round counts."""
JOINS_MIN = 3
JOINS_MAX = 10
JOINS_MEMBERS = 1_000
"""The number of separate joins measured is JOINS_MEMBERS / size, clamped to the minimum and maximum."""

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Shape:
    """How keys are spread over the nodes. docs/reference/configuration.md describes each setting."""

    factor: int = 3
    virtual_nodes: int = 150
    hash_algorithm: str = "xxh3"


@dataclass(slots=True)
class RingResults:
    """Results for a ring of equally weighted nodes, and for adding one more. Times are CPU seconds and sizes are bytes.

    Attributes:
        points: number of points on the ring: virtual_nodes per node.
        build_s: time to build the ring from a topology.
        fill_s: time to compute the replica sets of all arcs, which are normally computed lazily.
        lookup_us: microseconds to find a key's replicas once its replica set is computed.
        built_bytes, filled_bytes: the ring's total memory, before and after `fill_s`.
        primary_max, primary_min: the largest and smallest share of keys for which a node is the first replica, relative
            to the mean.
        held_max, held_min: the same for all replicas.
        joins: number of separate joins measured. The values below are means and maxima over them.
        moved, moved_max: mean and maximum fraction of all stored data, including replicas, that a join moves.
        moved_ideal: the new node's fair share, 1 / (n + 1).
        primary_moved: fraction of keys whose first replica changes.
        moved_else: fraction of all stored data that moves to nodes other than the new one.
        topology_bytes: size of the serialized topology.
        adopt_s: median time to adopt a join's topology: decoding, digests, the joint ring and the arcs that move.
            This blocks the node's event loop.
        final_s: the same for the topology that completes the join.
        joint_bytes: total memory of the joint ring, which contains both rings.
    """

    points: int
    build_s: float
    fill_s: float
    lookup_us: float
    built_bytes: int
    filled_bytes: int
    primary_max: float
    primary_min: float
    held_max: float
    held_min: float
    joins: int
    moved: float
    moved_max: float
    moved_ideal: float
    primary_moved: float
    moved_else: float
    topology_bytes: int
    adopt_s: float
    final_s: float
    joint_bytes: int


def measure_ring(members: int, shape: Shape) -> RingResults:
    """Builds and uses a ring of this many nodes, and lets further ones join it."""
    with _collecting():
        topology = _topology(members, shape)
        ring, build_s = _timed(topology.ring)
        assert isinstance(ring, Ring)
        built_bytes = deep_bytes(ring)
        _, fill_s = _timed(lambda: sum(1 for _ in ring.partitions()))
        keys = [b"key:%d" % number for number in range(KEYS)]
        lookup_s = min(_timed(lambda: [ring.replicas(key) for key in keys])[1] for _ in range(ROUNDS))
        primary = ring.ownership(1).values()
        held = ring.ownership(shape.factor).values()
        joins = [_join(topology, number) for number in range(_joins(members))]
        return RingResults(
            points=ring.vnode_count,
            build_s=build_s,
            fill_s=fill_s,
            lookup_us=lookup_s / KEYS * 1e6,
            built_bytes=built_bytes,
            filled_bytes=deep_bytes(ring),
            primary_max=max(primary) * members,
            primary_min=min(primary) * members,
            held_max=max(held) * members / sum(held),
            held_min=min(held) * members / sum(held),
            joins=len(joins),
            moved=statistics.mean(join.moved for join in joins),
            moved_max=max(join.moved for join in joins),
            moved_ideal=1 / (members + 1),
            primary_moved=statistics.mean(join.primary_moved for join in joins),
            moved_else=max(join.moved_else for join in joins),
            topology_bytes=len(topology.packed),
            adopt_s=statistics.median(join.adopt_s for join in joins),
            final_s=statistics.median(join.final_s for join in joins),
            joint_bytes=joins[0].joint_bytes,
        )


@dataclass(slots=True)
class _Join:
    moved: float
    moved_else: float
    primary_moved: float
    adopt_s: float
    final_s: float
    joint_bytes: int


def _join(topology: Topology, number: int) -> _Join:
    newcomer = _member(f"join{number:05d}", 1 << 20 | number, JOINING)
    transition = topology.next([*topology.members, newcomer], f"{newcomer.node_id} joins", 0)
    sent = transition.packed
    final = transition.finished(0).packed
    (joint, _), adopt_s = _timed(lambda: _adopt(sent, topology.members[0].node_id))
    assert isinstance(joint, JointRing)
    _, final_s = _timed(lambda: _adopt(final, topology.members[0].node_id))
    moved = moved_else = primary_moved = total = 0
    for part in joint.partitions():
        replicas = part.replicas
        if not isinstance(replicas, JointSet):
            total += part.width * len(replicas)
            continue
        total += part.width * len(replicas.new)
        gained = set(replicas.new).difference(replicas.old)
        moved += part.width * len(gained)
        moved_else += part.width * len(gained - {newcomer.node_id})
        primary_moved += part.width * (replicas.old[0] != replicas.new[0])
    return _Join(
        moved=moved / total,
        moved_else=moved_else / total,
        primary_moved=primary_moved / TOKENS,
        adopt_s=adopt_s,
        final_s=final_s,
        joint_bytes=deep_bytes(joint) if number == 0 else 0,
    )


def _adopt(data: bytes, me: str) -> tuple[Ring | JointRing, list[tuple[int, int]]]:
    """Adopts a topology as a node does (membership/epochs.py, node/node.py), without the store and the links. Returns
    the ring, and the token ranges that the node gains."""
    topology = unpack(data)
    assert topology.digest
    assert topology.placement
    ring = topology.ring()
    assert isinstance(ring, Ring) or ring.moving
    gained = [
        span
        for part in ring.partitions_of(me)
        if isinstance(part.replicas, JointSet) and me in part.replicas.new and me not in part.replicas.old
        for span in part.ranges()
    ]
    return ring, gained


def _joins(members: int) -> int:
    return min(JOINS_MAX, max(JOINS_MIN, JOINS_MEMBERS // members))


def _topology(members: int, shape: Shape) -> Topology:
    nodes = [_member(f"node{number:05d}", number) for number in range(members)]
    return Topology.first("scale", shape.factor, shape.virtual_nodes, shape.hash_algorithm, nodes)


def _member(node_id: str, number: int, state: str = "normal") -> Member:
    disk_id = xxhash.xxh3_128_hexdigest(node_id.encode())  # As long as a real one.
    address = f"10.{number >> 16 & 255}.{number >> 8 & 255}.{number & 255}:7000"
    return Member(node_id, disk_id, address, state=state)


def _timed(action: Callable[[], T]) -> tuple[T, float]:
    gc.collect()
    began = time.process_time()
    found = action()
    return found, time.process_time() - began


@contextmanager
def _collecting() -> Iterator[None]:
    """Collects garbage as a server does, since that is part of the cost of making many objects."""
    thresholds = gc.get_threshold()
    enabled = gc.isenabled()
    gc.enable()
    gc.collect()
    gc.freeze()
    gc.set_threshold(COLLECT_AT, 10, 10)
    try:
        yield
    finally:
        gc.unfreeze()
        gc.set_threshold(*thresholds)
        if not enabled:
            gc.disable()


_SHARED = (type, ModuleType, FunctionType, BuiltinFunctionType)
"""Objects of these types exist only once, so they belong to no ring."""


def deep_bytes(root: object) -> int:
    """Memory of all objects that can be reached from this one, as requested from the allocator. Each object counts
    once."""
    total = 0
    left = [root]
    seen = {id(root)}
    while left:
        found = left.pop()
        total += sys.getsizeof(found)
        keys = found if isinstance(found, dict) else ()  # The collector does not look at keys that are strings.
        for part in chain(gc.get_referents(found), keys):
            if id(part) not in seen and not isinstance(part, _SHARED):
                seen.add(id(part))
                left.append(part)
    return total
