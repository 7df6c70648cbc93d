"""A node's counters. The hot path only adds to integers, which become Prometheus samples at scrape time."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque

from agi.core.dht.errors import ClientClosed, FenceRejected, InvalidRequest, VersionConflict, from_wire
from agi.core.dht.protocol.wire.messages import KeyError_

LATENCY_BUCKETS_S = (
    0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0,
)  # fmt: skip


class Histogram:
    """Counts values per bucket. The last bucket has the values above all bounds."""

    __slots__ = ("bounds", "counts", "sum")

    def __init__(self, bounds: tuple[float, ...] = LATENCY_BUCKETS_S) -> None:
        self.bounds = bounds
        self.counts = [0] * (len(bounds) + 1)
        self.sum = 0.0

    @classmethod
    def of(cls, counts: list[int], total: float) -> Histogram:
        """Returns a histogram of latencies with these counts."""
        histogram = cls()
        histogram.counts = counts
        histogram.sum = total
        return histogram

    def observe(self, value: float, count: int = 1) -> None:
        """Counts `count` operations that took `value` each."""
        self.counts[bisect_left(self.bounds, value)] += count
        self.sum += value * count


ANSWERS = (InvalidRequest, VersionConflict, FenceRejected, ClientClosed)
"""Errors that are an expected outcome for the caller, such as a failed condition, and not a cluster failure."""
SLOW_KEPT = 100
GROUP_BUCKETS = (1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 4096)


OPERATIONS = ("get", "put", "delete", "scan", "search", "update")


class Metrics:
    """One node's counters since its start. Operations count keys, not batches."""

    def __init__(self) -> None:
        self.operations = dict.fromkeys((*OPERATIONS, "direct_put"), 0)
        """The number of keys handled, by operation. `direct_put` counts those that clients sent straight to this
        replica, without a coordinator."""
        self.slow: deque[tuple[int, str, int, int, str]] = deque(maxlen=SLOW_KEPT)
        """Recent slow requests: wall time in ms, kind, key count, duration in ms, correlation id."""
        self.failures: dict[str, int] = {}
        """Failed keys by error class name."""
        self.failed = dict.fromkeys(OPERATIONS, 0)
        """The number of keys whose request failed, by operation. Normal outcomes such as a version conflict are not
        counted."""
        self.hedges = self.read_repairs = self.restamps = self.rounds = self.rounds_preempted = 0
        self.fence_checks = 0
        self.retries_deduplicated = self.overloads = self.frames_received = 0
        self.read_latency = Histogram()
        self.write_latency = Histogram()
        self.watch_records = 0
        self.watch_delay = Histogram()
        """The time from storing a write on this replica to sending it to watchers."""
        self.loop_lag = Histogram()
        self.replica_reads = self.replica_writes = self.replica_superseded = self.replica_below_floor = 0
        self.replica_errors = self.expired_shrunk = 0
        self.group_commits = Histogram(GROUP_BUCKETS)
        self.sync_latency = Histogram()
        self.read_wait = Histogram()
        self.snapshot_pause_s = 0.0
        self.last_sync = (0.0, 0.0)
        """When the last sync of the write-ahead log ended, in monotonic time, and how many seconds it took."""

    def fail_keys(self, operation: str, errors: list[KeyError_]) -> None:
        for _, wire in errors:
            self.fail(operation, from_wire(*wire), 1)

    def fail(self, operation: str, error: Exception, count: int) -> None:
        name = type(error).__name__
        self.failures[name] = self.failures.get(name, 0) + count
        if not isinstance(error, ANSWERS):
            self.failed[operation] += count
