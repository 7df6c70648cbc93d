"""Adapts a client's `ClusterView` to the interface that watches need."""

from __future__ import annotations

from collections.abc import Mapping

from agi.core.dht.client.cluster.cluster_time import ClusterTime
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.cluster.view import ClusterView
from agi.core.dht.errors import Overloaded, TransportError
from agi.core.dht.protocol.wire.messages import Get
from agi.core.dht.ring import Ring
from agi.core.dht.ring.topology import Topology
from agi.core.dht.ring.transition import JointRing, JointSet
from agi.core.dht.watch.reconcile import Sets


class ViewForWatches:
    def __init__(self, cluster: ClusterView, time: ClusterTime) -> None:
        self._cluster = cluster
        self._time = time
        self._joint: Topology | None = None

    @property
    def nodes(self) -> Mapping[str, Remote]:
        return self._cluster.nodes

    @property
    def factor(self) -> int:
        return int(self._cluster.topology["factor"])

    @property
    def replica_count(self) -> int:
        return 1 if self._cluster.topology["lost"] else self._cluster.replica_count

    def need(self, name: str) -> None:
        self._cluster.need((name,))

    def is_at(self, epoch: int) -> bool:
        if epoch > self._cluster.epoch:
            self._cluster.outdated.set()
        return epoch == self._cluster.epoch

    def now_ms(self) -> int:
        return self._time.expiry_ms()

    @property
    def ring(self) -> Ring | JointRing | None:
        """The current ring, or None if there is none. During a membership change, it comes from the last topology
        reply."""
        cluster = self._cluster
        if cluster.steady:
            return cluster.ring
        answer = cluster.topology
        if answer["lost"]:
            return None
        if self._joint is None or self._joint.epoch != answer["epoch"]:
            self._joint = Topology.from_reply(answer)
        return self._joint.ring()

    def replicas(self, key: bytes) -> Sets | None:
        ring = self.ring
        if ring is None:
            return (tuple(self._cluster.nodes),) if self._cluster.steady else None
        names = ring.replicas(key)
        return names.quorum_sets if isinstance(names, JointSet) else (names,)

    def read(self, request: Get) -> bool:
        node = next((node for node in self._cluster.coordinators() if node.links), None)
        if node is None:
            return False
        try:
            node.links[0].send(request)
        except (TransportError, Overloaded):
            return False
        return True
