"""Holds back consensus operations until the client is linked to the coordinator of their keys."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from agi.core.dht.client.batching.batch import Batch
from agi.core.dht.client.cluster.liveness import Liveness
from agi.core.dht.client.cluster.remote_node import Remote
from agi.core.dht.client.cluster.view import ClusterView
from agi.core.dht.client.timing import REPLY_S, SILENT_S
from agi.core.dht.errors import TimedOut


class _LinkWait(NamedTuple):
    node_id: str
    avoid: Collection[str]
    since: float
    until: float


class LinkWaits:
    """The batches of one client that wait for a link. `connect` starts the handshakes that `cluster` needs."""

    def __init__(self, cluster: ClusterView, liveness: Liveness, connect: Callable[[], object]) -> None:
        self._cluster = cluster
        self._liveness = liveness
        self._connect = connect
        self.batches: dict[Batch, _LinkWait] = {}

    def hold_back(self, batch: Batch, nodes: Sequence[Remote], avoid: Collection[str], now: float) -> Batch | None:
        """Keeps the parts of a batch that must wait. Returns the rest, which one of `nodes` can coordinate."""
        cluster = self._cluster
        left_s = batch.deadline - now
        if not cluster.resting and not cluster.linking:
            return batch
        missing = cluster.missing_deciders(batch.keys, nodes, avoid)
        if not missing:
            return batch

        cluster.need(missing.values())
        self._connect()
        if left_s < 2 * SILENT_S:  # The call would time out before the client could find that a node is gone.
            missing = {index: name for index, name in missing.items() if cluster.nodes[name].busy_until > now}

        positions_by_node: dict[str | None, list[int]] = {}  # The keys that need not wait are under None.
        for index in range(len(batch.keys)):
            positions_by_node.setdefault(missing.get(index), []).append(index)

        until = batch.deadline - min(REPLY_S, left_s / 4)
        rest = None
        for name, positions in positions_by_node.items():
            part = batch if len(positions_by_node) == 1 else batch.part(positions)
            if name is None:
                rest = part
            else:
                self.batches[part] = _LinkWait(name, avoid, now, until)
        return rest

    def release(self, now: float) -> list[tuple[Batch, Collection[str]]]:
        """Returns the batches whose node is linked or gone, with the nodes to avoid. Fails those without time left."""
        released = []
        for batch, wait in list(self.batches.items()):
            is_half_over = 2 * now >= wait.since + batch.deadline
            give_up_at = batch.deadline if batch.prolonged else wait.until
            if wait.node_id not in self._cluster.linking:
                del self.batches[batch]
                released.append((batch, wait.avoid))
            elif is_half_over and self._is_unexplained(wait):
                del self.batches[batch]
                released.append((batch, (*wait.avoid, wait.node_id)))
            elif now >= give_up_at:
                del self.batches[batch]
                batch.fail(TimedOut(f"timed out waiting for the key's coordinator, {wait.node_id}, to accept a link"))
        return released

    def _is_unexplained(self, wait: _LinkWait) -> bool:
        return self._liveness.is_unexplained(self._cluster.nodes[wait.node_id], wait.since)
