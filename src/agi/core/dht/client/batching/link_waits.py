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
        if not (cluster.resting or cluster.linking) or not (
            missing := cluster.missing_deciders(batch.keys, nodes, avoid)
        ):
            return batch
        cluster.need(missing.values())
        self._connect()
        if left_s < 2 * SILENT_S:  # The call would time out before the client could find that a node is gone.
            missing = {index: name for index, name in missing.items() if cluster.nodes[name].busy_until > now}
        places: dict[str | None, list[int]] = {}
        for index in range(len(batch.keys)):
            places.setdefault(missing.get(index), []).append(index)
        parts = {name: batch if len(places) == 1 else batch.part(found) for name, found in places.items()}
        for name, part in parts.items():
            if name is not None:
                self.batches[part] = _LinkWait(name, avoid, now, batch.deadline - min(REPLY_S, left_s / 4))
        return parts.get(None)

    def release(self, now: float) -> list[tuple[Batch, Collection[str]]]:
        """Returns the batches whose node is linked or gone, with the nodes to avoid. Fails those without time left."""
        released = []
        for batch, wait in list(self.batches.items()):
            if wait.node_id not in self._cluster.linking:
                released.append((batch, self.batches.pop(batch).avoid))
            elif 2 * now >= wait.since + batch.deadline and self._is_unexplained(wait):  # Half of its time has passed.
                released.append((batch, (*self.batches.pop(batch).avoid, wait.node_id)))
            elif now >= (batch.deadline if batch.prolonged else wait.until):
                del self.batches[batch]
                batch.fail(TimedOut(f"timed out waiting for the key's coordinator, {wait.node_id}, to accept a link"))
        return released

    def _is_unexplained(self, wait: _LinkWait) -> bool:
        return self._liveness.is_unexplained(self._cluster.nodes[wait.node_id], wait.since)
