"""A node's load statistics for the last few seconds and the last hour.

`agi-dht top` and the console display them without needing Prometheus. The node snapshots its counters every SLOT_S,
which takes 100 KiB per hour, and reports the deltas.
"""

from __future__ import annotations

import time
from array import array
from collections import deque
from itertools import pairwise

from agi.core.dht import system
from agi.core.dht.node.components import NodeComponents
from agi.core.dht.node.replication_status import lag_s, under_replication_reasons, without_quorum
from agi.core.dht.observability.metrics import LATENCY_BUCKETS_S
from agi.core.dht.protocol.invariants import violations
from agi.core.dht.results import NodeStatistics, RecentLoad
from agi.core.dht.runtime.version import program_version

SLOT_S = 10
"""The interval between snapshots of a node's counters. Clients report their calls every 2 s, so rates over a shorter
interval would be noisy."""
SLOTS = 361
REASONS_MAX = 16
READS = ("get", "get_many", "scan")
WRITES = ("put", "delete", "update", "put_many", "delete_many")
SIZE = len(LATENCY_BUCKETS_S) + 1


class NodeStats:
    """A rolling history of a node's counters.

    Args:
        node: the node whose counters `tick` snapshots.

    Attributes:
        due: the monotonic time of the next snapshot.
    """

    def __init__(self, node: NodeComponents) -> None:
        self._node = node
        self._slots: deque[tuple[int, float, array[float]]] = deque(maxlen=SLOTS)
        self.due = 0.0

    def tick(self, now: float) -> None:
        """Saves a copy of the node's counters if one is due. All nodes do so at the same wall-clock times, so that
        their load histories can be added up."""
        if now < self.due:
            return
        wall_s = self._node.clock.wall_ms() / 1000
        self.due = now + SLOT_S - wall_s % SLOT_S
        self._slots.append((int(wall_s // SLOT_S), now, self._totals()))

    def _totals(self) -> array[float]:
        """Returns the node's counters since its start as one flat array: the fields of `RecentLoad` from `cpu_s` on,
        with the buckets of each histogram."""
        calls = self._node.client_calls.operations
        metrics = self._node.metrics
        kinds = [[calls[name] for name in names if name in calls] for names in (READS, WRITES)]
        single = [[calls[name] for name in names if name in calls] for names in (READS[:1], WRITES[:3])]
        totals = array("d", [time.process_time()])
        totals.extend(sum(sum(counts.latencies) for counts in kind) for kind in kinds)
        totals.extend(sum(counts.keys for counts in kind) for kind in kinds)
        totals.append(sum(counts.failed for counts in calls.values()))
        totals.append(metrics.replica_reads + metrics.replica_writes)
        for one in single:
            totals.extend(map(sum, zip([0] * SIZE, *(counts.latencies for counts in one), strict=True)))
        totals.extend(map(sum, zip(metrics.read_latency.counts, metrics.write_latency.counts, strict=True)))
        return totals

    def now(self) -> NodeStatistics:
        """Returns the node's state, and its load over the last SLOT_S to 2 * SLOT_S seconds."""
        node = self._node
        reasons = under_replication_reasons(node)
        topology = node.topology

        if self._slots:
            _, since, before = self._slots[-2 if len(self._slots) > 1 else 0]
        else:
            since = 0.0
            before = self._totals()
        passed = [now - then for now, then in zip(self._totals(), before, strict=True)]
        disk = disk_space(node.store.folder)

        return {
            "version": program_version(),
            "ready": not node.waiting_for,
            "waiting_for": node.waiting_for,
            "serves": not node.write_trouble,
            "missing": reasons[:REASONS_MAX],
            "missing_more": max(0, len(reasons) - REASONS_MAX),
            "violations": dict(violations),
            "failures_tolerated": node.failures_tolerated,
            "hosts": node.host_tolerance(),
            "replicas": topology.replica_count if topology is not None else 0,
            "factor": node.config.replication.factor,
            "without_quorum": without_quorum(node),
            "lag_s": round(lag_s(node), 3),
            "hints": len(node.handoff.hints),
            "hints_for": {target.node: target.hints for target in node.handoff.hints.pending()[:REASONS_MAX]},
            "last_round_s": node.antientropy.coverage.round_age_s,
            "change": node.migration.state(),
            "reclaim": node.reclaimer.state() if topology is not None else {},
            "disk_free_bytes": disk[0],
            "disk_bytes": disk[1],
            "recent": _load(max(0.001, node.clock.monotonic() - since), passed),
        }

    def past(self, after: int = 0) -> dict[str, object]:
        """Returns the node's load in fixed time slots, for the last hour or only after slot number `after`. A slot's
        number is the wall time divided by `slot_s`."""
        slots = [slot for slot in self._slots if slot[0] > after]
        work = []
        for (number, since, before), (_, until, later) in pairwise(slots):
            row = [now - then for now, then in zip(later, before, strict=True)]
            work.append({"slot": number, **_load(round(until - since, 3), row)})
        return {"slot_s": SLOT_S, "work": work}


def _load(seconds: float, row: list[float]) -> RecentLoad:
    """Converts the difference between two results of `NodeStats._totals`, taken `seconds` apart, to a `RecentLoad`."""
    cpu_s, *rest = row
    reads, writes, read_keys, write_keys, failed, replica_operations, *buckets = map(int, rest)
    return {
        "seconds": seconds,
        "cpu_s": round(cpu_s, 3),
        "reads": reads,
        "writes": writes,
        "read_keys": read_keys,
        "write_keys": write_keys,
        "failed": failed,
        "replica_operations": replica_operations,
        "read_latencies": buckets[:SIZE],
        "write_latencies": buckets[SIZE : 2 * SIZE],
        "replica_latencies": buckets[2 * SIZE :],
    }


def rss_bytes() -> int:
    return system.resident_bytes()[0]


def disk_space(directory: str) -> tuple[int, int]:
    """Returns the free and total bytes of a directory's file system, or zeros if the store has no directory."""
    try:
        return system.disk_space(directory)[:2] if directory else (0, 0)
    except OSError:
        return 0, 0
