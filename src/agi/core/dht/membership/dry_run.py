"""Dry runs: estimates how much data a membership change would move."""

from __future__ import annotations

from collections.abc import Sequence

from agi.core.dht.replica.node_state import NodeBase
from agi.core.dht.results import ChangePlan, PlannedMove, PlannedShare
from agi.core.dht.ring import TOKENS, Ring
from agi.core.dht.ring.topology import JOINING, LEAVING, Topology
from agi.core.dht.ring.transition import JointRing, JointSet, majority


async def plan(node: NodeBase, topology: Topology) -> ChangePlan:
    """Estimates how much data the membership change in `topology` would move, extrapolating keys and bytes from this
    node's own data."""
    ring = topology.ring()
    arcs = 0
    gains = dict[str, list[int]]()
    own = 0

    for part in ring.partitions():
        replicas = part.replicas
        if node.node_id in (replicas.old if isinstance(replicas, JointSet) else replicas):
            own += part.width
        if isinstance(replicas, JointSet):
            arcs += 1
            for name in set(replicas.new).difference(replicas.old):
                gain = gains.setdefault(name, [0, 0])
                gain[0] += 1
                gain[1] += part.width

    stats = await node.store.stats()
    keys, size = (stats.records / own, stats.bytes / own) if own else (0.0, 0.0)
    moves: dict[str, PlannedMove] = {
        name: {"arcs": count, "share": width / TOKENS, "keys": round(width * keys), "bytes": round(width * size)}
        for name, (count, width) in sorted(gains.items())
    }
    return {"note": topology.note, "arcs": arcs, "moves": moves, "shares": _shares(topology, ring)}


def _shares(topology: Topology, ring: Ring | JointRing) -> dict[str, PlannedShare]:
    before = {member.node_id: member.weight for member in topology.members if member.state != JOINING}
    after = {m.node_id: m.next_weight or m.weight for m in topology.members if m.state != LEAVING}
    lost = {member.node_id: member.weight for member in topology.lost}
    held = topology.ring_before().ownership(min(topology.factor, len({*before, *lost})))
    later = ring.after if isinstance(ring, JointRing) else ring
    replicas = min(topology.factor, len(after))
    holds = later.ownership(replicas)
    total = sum(after.values())
    return {
        name: {
            "before": held.get(name, 0.0),
            "after": holds.get(name, 0.0),
            "ideal": min(1.0, replicas * after.get(name, 0.0) / total),
        }
        for name in sorted({*before, *after, *lost})
    }


async def plan_recovery(node: NodeBase, base: Topology, topology: Topology, survivors: Sequence[str]) -> ChangePlan:
    """Returns the effect of a recovery on the cluster."""
    lost = {member.node_id for member in topology.lost}
    gone = doubtful = 0
    for part in topology.ring_before().partitions():
        left = sum(name not in lost for name in part.replicas)
        gone += part.width * (not left)
        doubtful += part.width * (left <= len(part.replicas) - majority(len(part.replicas)))
    return {
        **await plan(node, topology),
        "cluster": base.cluster,
        "generation": topology.generation,
        "epoch": topology.epoch,
        "lost": sorted(lost),
        "survivors": list(survivors),
        "voters": list(topology.voters),
        "gone_share": gone / TOKENS,
        "doubtful_share": doubtful / TOKENS,
    }
