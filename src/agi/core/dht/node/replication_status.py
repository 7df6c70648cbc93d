"""Reports whether and why the cluster is under-replicated, from one node's point of view."""

from __future__ import annotations

from collections.abc import Iterator

from agi.core.dht.node.components import NodeComponents
from agi.core.dht.observability.humanize import count_text
from agi.core.dht.protocol.swim.view import GONE
from agi.core.dht.ring.topology import describe_note
from agi.core.dht.ring.transition import share_without_quorum
from agi.core.dht.types import status_word


def under_replication_reasons(node: NodeComponents) -> list[str]:
    """Returns readable reasons why the cluster is under-replicated, or an empty list if this node knows of none.

    If `repair.interval_ms` is 0, anti-entropy repair is off. A replica that lacks a write then goes unnoticed, unless
    hinted handoff has recorded that write.
    """
    return list(_reasons(node))


def without_quorum(node: NodeComponents) -> float:
    """Returns the fraction of keys that have no quorum among the nodes that this node can reach, or has yet to try."""
    if node.ring is None or node.peers.all.keys() == node.peers.usable.keys():
        return 0.0
    return share_without_quorum(node.ring, frozenset((node.node_id, *node.peers.usable, *node.untried_peers)))


def lag_s(node: NodeComponents) -> float:
    """Returns the replication lag in seconds: the age of the oldest write that a replica is known to have missed, or 0.

    This covers the writes that this node keeps for other replicas (hints), the writes under consensus that it
    coordinated, and the writes that it was told it missed itself.
    """
    rounds_ms = None if node.coordinator is None else node.coordinator.proposer.missed.since_ms()
    times = node.handoff.hints.missing_since_ms, rounds_ms, node.antientropy.coverage.lacks_since_ms
    now_ms = node.clock.wall_ms()
    return max(0, now_ms - min(filter(None, times), default=now_ms)) / 1000


def _reasons(node: NodeComponents) -> Iterator[str]:
    topology = node.topology
    if topology is None:
        yield node.waiting_for
        return

    if node.write_trouble:
        yield f"{node.node_id} cannot store writes: {node.write_trouble}"
    if topology.in_transition:
        yield f"a membership change is in progress: {describe_note(topology.note)}"
        if obstacle := node.changes.obstacle:
            yield f"the membership change is {obstacle}"

    if untried := node.untried_peers:
        yield f"{node.node_id} is starting"
    for name, peer in sorted(node.peers.all.items()):
        status = node.detector.status(name)
        if status in GONE:
            yield f"{name} is {status_word(status)}"
        elif name not in node.peers.connected and name not in untried:
            yield f"{name} is not connected: {peer.last_error}"

    missing = sorted(node.peers.all.keys() - node.peers.usable.keys() - set(untried))
    if share := without_quorum(node):
        yield f"{share:.2%} of the keys have no quorum without {', '.join(missing)}"
    more = topology.factor - topology.replica_count
    if more > 0:
        exist = f"{topology.replica_count} of {topology.factor} replicas exist"
        yield f"{exist}: {more} more node{'s are' if more > 1 else ' is'} needed"

    hints = node.handoff.hints
    repair = node.antientropy
    for target in hints.pending():
        yield f"{count_text(target.hints, 'hint')} wait{'s' * (target.hints == 1)} for {target.node}"
    for name, count in sorted(hints.lost.items()):
        yield f"{node.node_id} dropped {count_text(count, 'hint')} for {name}, which has not been notified yet"

    if damaged := len(repair.scrubber.damaged):
        yield f"{node.node_id} has damaged data in {damaged} of its token ranges"
    if node.store.tables is not None and node.store.tables.damaged:
        yield f"{node.node_id} has damaged tables: {', '.join(sorted(node.store.tables.damaged))}"
    if repair.schedule.is_enabled and repair.coverage.not_compared:
        yield f"not all ranges were compared yet with {', '.join(repair.coverage.not_compared)}"
