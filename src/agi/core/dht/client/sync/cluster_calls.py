"""The blocking client's inspection, repair and membership changes.

scripts/sync_docstrings.py copies the docstrings from `DHTClient`.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from agi.core.dht.client.api.membership import Progress
from agi.core.dht.client.api.snapshots import OnBytes
from agi.core.dht.client.async_client import DHTClient
from agi.core.dht.client.sync.bridge import SyncWrapper

if TYPE_CHECKING:
    from agi.core.dht.results import (
        ChangePlan,
        ClusterTopology,
        KeyLocation,
        NodeStatistics,
        NodeStatus,
        PastEpoch,
        RepairReport,
        SnapshotSummary,
        SpanRecord,
    )


class SyncClusterCalls(SyncWrapper[DHTClient]):
    """The methods of `SyncDHTClient` for inspection, repair and membership changes."""

    def stats(self) -> dict[str, NodeStatistics]:
        """Returns every node's counters by node id. A node that does not respond has `{"error": ...}`."""
        return self._call(self._inner.stats())

    def status(self) -> dict[str, NodeStatus]:
        """Returns every node's status by node id. A node that does not respond has `{"error": ...}`."""
        return self._call(self._inner.status())

    def spans(self, trace_id: str, *, silent: dict[str, str] | None = None) -> list[SpanRecord]:
        """Returns the spans that the nodes recorded for a trace, ordered by start time on the nodes' clocks.

        Each node keeps its most recent 1,000 spans.

        Args:
            trace_id: the W3C trace id, as 32 hexadecimal digits.
            silent: a dict that receives the id of each node that did not respond, with the reason.
        """
        return self._call(self._inner.spans(trace_id, silent=silent))

    def topology(self) -> ClusterTopology:
        """Returns the cluster's current epoch, settings and members, as reported by one node."""
        return self._call(self._inner.topology())

    def history(self) -> list[PastEpoch]:
        """Returns the past topology epochs that one node retains, oldest first.

        Each has the fields generation, epoch, digest, note, decided_ms and voters.
        """
        return self._call(self._inner.history())

    def locate(self, key: str) -> KeyLocation:
        """Returns a key's token and replicas, and what each replica stores for it."""
        return self._call(self._inner.locate(key))

    def repair(
        self,
        node_id: str | None = None,
        tokens: tuple[int, int] | None = None,
        on_progress: Callable[[str, dict[str, Any]], object] | None = None,
        *,
        lose_data: bool = False,
    ) -> dict[str, RepairReport]:
        """Runs anti-entropy repair now, on every node or only on `node_id`, and returns when it has finished.

        The result maps each node id to the counts of what was compared, sent and received, or to `{"error": ...}` if
        the node did not respond. Its `failed` field lists, by peer, what could not be repaired.

        Args:
            tokens: the first and last token of the range to repair. None repairs the whole ring.
            on_progress: called periodically with (node id, progress so far).
            lose_data: instead of comparing replicas, verify each node's data and give up the damaged records that it
                cannot restore. `given_up` counts them. Of the first 5,000 keys, `replaced` lists those that got a
                possibly older copy, and `dropped` those that had no copy.
        """
        return self._call(self._inner.repair(node_id, tokens, on_progress, lose_data=lose_data))

    def snapshot(
        self,
        to: str | os.PathLike[str] | None = None,
        *,
        keep: int | None = None,
        max_pause: float = 1.0,
        on_progress: OnBytes | None = None,
    ) -> SnapshotSummary:
        """Takes a snapshot of all data as of one instant, while the cluster keeps serving (docs/backup.md).

        It contains every write acknowledged at QUORUM before the call, and each transaction entirely or not at all. The
        result has `name`, `taken_ms`, the `nodes` that took part, the `absent` ones with the reasons, the longest
        `pause_ms`, and the names of the snapshots that `keep` has `deleted`. It also has each node's directory in
        `folders`, or with `to` the snapshot's size in `bytes`, how many of them were `transferred`, and the older
        snapshots whose manifests are `damaged`.

        Raises Unavailable without a majority of every replica set or during a membership change, StorageCorrupt if too
        many nodes have damaged data, and StorageError kinds if `to` cannot be written.

        Args:
            to: a backup directory on this machine, which receives only the files that it lacks. With None the snapshot
                stays in the nodes' data directories.
            keep: afterwards, delete all but this many of the cluster's snapshots in that place.
            max_pause: the longest time for which a node may pause its writes, in seconds.
            on_progress: called during the transfer with (bytes done, total bytes).
        """
        return self._call(self._inner.snapshot(to, keep=keep, max_pause=max_pause, on_progress=on_progress))

    def leave(
        self,
        node_id: str,
        *,
        force: bool = False,
        host: bool = False,
        timeout: float = 600.0,
        on_progress: Progress | None = None,
    ) -> ClusterTopology:
        """Decommissions a live node, and returns the resulting topology.

        The cluster first streams the node's data to its new owners, and then the node exits. With `host`, all nodes on
        its host leave in one change, and `node_id` may also be the host's name.

        Raises ChangeRefused if:

        - another change is in progress, or the node is dead;
        - fewer nodes (with `host`, hosts) than the replication factor would remain, and `force` is not set;
        - the change was rolled back by `cancel_change` or by a recovery;
        - a participating node was down or stuck for `migration.join_timeout_ms`, which rolls the change back.

        Raises InvalidRequest if the node does not exist. Raises Unavailable, including on timeout, in which case the
        change continues in the background.
        """
        return self._call(self._inner.leave(node_id, force=force, host=host, timeout=timeout, on_progress=on_progress))

    def remove(
        self,
        node_id: str,
        *,
        force: bool = False,
        lose_data: bool = False,
        host: bool = False,
        timeout: float = 600.0,
        on_progress: Progress | None = None,
    ) -> ClusterTopology:
        """Removes a dead node from the cluster, and returns the resulting topology.

        The surviving replicas stream its data to other nodes. Raises the same errors as `leave`.

        Args:
            lose_data: proceed even if some keys have too few replicas left. Acknowledged writes that only the dead node
                had are lost. The change starts immediately and cannot be cancelled.
            host: remove all nodes on this node's host, as in `leave`.
        """
        return self._call(
            self._inner.remove(
                node_id, force=force, lose_data=lose_data, host=host, timeout=timeout, on_progress=on_progress
            )
        )

    def set_weight(
        self, node_id: str, weight: float, *, timeout: float = 600.0, on_progress: Progress | None = None
    ) -> ClusterTopology:
        """Changes a node's weight, and returns the resulting topology.

        A node's share of the ring is proportional to its weight, and only the data for the difference moves. Raises the
        same errors as `leave`.
        """
        return self._call(self._inner.set_weight(node_id, weight, timeout=timeout, on_progress=on_progress))

    def spread(self, *, timeout: float = 600.0, on_progress: Progress | None = None) -> ClusterTopology:
        """Moves replicas that share a host to different hosts, and returns the resulting topology.

        All but one node of each host leave, and then rejoin with their host as their failure domain. Nothing happens if
        replicas are already spread. Raises the same errors as `leave`, and ChangeRefused if there are fewer hosts than
        replicas, if nodes have a `node.rack`, or if a node is down. Raises OlderNode if one is older than 0.8.
        """
        return self._call(self._inner.spread(timeout=timeout, on_progress=on_progress))

    def recover(
        self, lost: Sequence[str], *, confirm: str, timeout: float = 600.0, on_progress: Progress | None = None
    ) -> ClusterTopology:
        """Recovers the cluster without the `lost` nodes, after a majority of the voters has been permanently lost.

        All remaining nodes must agree. Acknowledged writes that only the lost nodes had are gone, so check
        `plan("recover", lost=...)` first. Returns the topology, with its generation increased by one, once the cluster
        is fully replicated again.

        Args:
            confirm: the cluster's name, as a safeguard.

        Raises ChangeRefused if a majority of the voters is reachable, if a node listed as lost is alive, or if any
        other node is unreachable. Also raises InvalidRequest, Unavailable, OutcomeUnknown (retry the call).
        """
        return self._call(self._inner.recover(lost, confirm=confirm, timeout=timeout, on_progress=on_progress))

    def plan(
        self,
        what: str,
        node_id: str = "",
        *,
        force: bool = False,
        lose_data: bool = False,
        weight: float = 0.0,
        rack: str = "",
        zone: str = "",
        lost: Sequence[str] = (),
        host: bool = False,
    ) -> ChangePlan:
        """Previews a membership change without starting it.

        `what` is "leave", "remove", "weight", "join", "replace", "spread" or "recover". The result has:

        - "note": a description of the change;
        - "arcs": the number of token ranges whose ownership moves;
        - "moves": what each node gains, as {node id: {"arcs", "share", "keys", "bytes"}}, where keys and bytes are
          estimates;
        - "shares": the fraction of the ring that each node replicates, as {node id: {"before", "after", "ideal"}}.

        A recovery plan has additional fields. Raises the errors that the change itself would raise.
        """
        return self._call(
            self._inner.plan(
                what,
                node_id,
                force=force,
                lose_data=lose_data,
                weight=weight,
                rack=rack,
                zone=zone,
                lost=lost,
                host=host,
            )
        )

    def wait_replaced(
        self, node_id: str, *, timeout: float = 600.0, on_progress: Progress | None = None
    ) -> ClusterTopology:
        """Waits until a member has been replaced, and returns the resulting topology.

        The replacement can be another node, or the same node with a new disk.

        Raises ChangeRefused if the change that would have replaced the member was rolled back, InvalidRequest if the
        node does not exist, and Unavailable.
        """
        return self._call(self._inner.wait_replaced(node_id, timeout=timeout, on_progress=on_progress))

    def cancel_change(self, *, timeout: float = 60.0) -> ClusterTopology:
        """Rolls back the membership change in progress, if any, and returns the topology.

        The call that is waiting for that change raises ChangeRefused. A recovery cannot be cancelled: this call then
        raises ChangeRefused.
        """
        return self._call(self._inner.cancel_change(timeout=timeout))

    def wait_healthy(
        self, timeout: float = 60.0, *, on_progress: Callable[[list[str]], object] | None = None
    ) -> list[str]:
        """Waits until the cluster is fully replicated. On timeout, raises Unavailable with what is missing.

        The cluster is fully replicated when:

        - every member responds, is ready, and is connected to the others;
        - no membership change is in progress, and no hints are pending;
        - each node has run anti-entropy repair with all nodes that share its replicas, since the last time one of them
          came back or a hint was dropped.

        This takes a few seconds after a node starts, and longer if it must read many keys after a crash
        (`repair.build_keys_per_s`). With fewer members than the replication factor, the call returns once each member
        has all the data; it does not wait for new nodes. `on_progress` is called periodically with what is still
        missing, including the estimated time left for rebalancing and repair.

        Returns the nodes that have repair disabled (`repair.interval_ms` is 0), whose missed writes go undetected. The
        list is normally empty.
        """
        return self._call(self._inner.wait_healthy(timeout, on_progress=on_progress))
