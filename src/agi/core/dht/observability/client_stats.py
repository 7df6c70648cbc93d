"""Client-side call statistics: counts, latencies and failures.

A call is recorded when its result reaches the caller, so it counts once regardless of retries, with the latency that
the caller saw. Each client reports its counts to a node, which aggregates them.
"""

from __future__ import annotations

import threading
from bisect import bisect_left
from collections.abc import Callable

import msgspec

from agi.core.dht.errors import DHTError
from agi.core.dht.observability.metrics import ANSWERS, LATENCY_BUCKETS_S

OPERATIONS = ("get", "put", "delete", "update", "scan", "search", "get_many", "put_many", "delete_many")
"""The kinds of client call that are counted. `update` is a transaction or another call that uses consensus, such as a
conditional write, and `scan` is one page of a scan. A transaction that only reads counts as `get_many`."""


class Counts(msgspec.Struct, array_like=True):
    """The statistics of one kind of client call, such as `get`: its latencies, keys and failures.

    `latencies` has a count per LATENCY_BUCKETS_S bucket plus an overflow bucket. `seconds` is the total latency.
    """

    latencies: list[int] = msgspec.field(default_factory=lambda: [0] * (len(LATENCY_BUCKETS_S) + 1))
    seconds: float = 0.0
    keys: int = 0
    failed: int = 0

    def add(self, more: Counts) -> None:
        self.latencies = [mine + theirs for mine, theirs in zip(self.latencies, more.latencies, strict=True)]
        self.seconds += more.seconds
        self.keys += more.keys
        self.failed += more.failed

    @property
    def plausible(self) -> bool:
        """Whether the counts are well-formed. A client can send anything."""
        numbers = (*self.latencies, self.keys, self.failed, self.seconds)
        return len(self.latencies) == len(LATENCY_BUCKETS_S) + 1 and all(0 <= number < 1 << 53 for number in numbers)


class CallReport(msgspec.Struct, array_like=True):
    """The call statistics that a client sends to a node, covering the calls since it last sent any.

    `number` is a sequence number, by which the node recognizes a resent copy. `errors` counts failures by error code.
    """

    number: int
    operations: dict[str, Counts]
    errors: dict[int, int]


class ClientCalls:
    """Thread-safe call statistics of one client, or of all clients that report to a node.

    >>> calls = ClientCalls()
    >>> calls.ended("get", 0.002)
    >>> calls.operations["get"].keys, calls.operations["get"].seconds
    (1, 0.002)
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self.operations: dict[str, Counts] = {}
        """The statistics for each kind of call, such as "get". A kind appears only once it has been called."""
        self.errors: dict[int, int] = {}

    def ended(self, operation: str, seconds: float, calls: int = 1, keys: int = 1) -> None:
        """Records `calls` finished calls, successful or not, each with this latency and number of keys."""
        with self._lock:
            counts = self.operations.get(operation)
            if counts is None:
                counts = self.operations[operation] = Counts()
            counts.latencies[bisect_left(LATENCY_BUCKETS_S, seconds)] += calls
            counts.seconds += seconds * calls
            counts.keys += calls * keys

    def failed(self, operation: str, error: DHTError, calls: int = 1) -> None:
        """Counts calls as failed, in addition to their being recorded with `ended`. Errors that are a normal outcome,
        such as a version conflict, are ignored."""
        if isinstance(error, ANSWERS):
            return
        with self._lock:
            self.operations.setdefault(operation, Counts()).failed += calls
            self.errors[error.code] = self.errors.get(error.code, 0) + calls

    def add(self, report: CallReport) -> None:
        """Adds the call statistics that a client sent to these totals, ignoring unknown operations and malformed
        counts."""
        with self._lock:
            for operation, counts in report.operations.items():
                if operation in OPERATIONS and counts.plausible:
                    self.operations.setdefault(operation, Counts()).add(counts)
            for code, calls in report.errors.items():
                if 0 < calls < 1 << 53:
                    self.errors[code] = self.errors.get(code, 0) + calls

    def take(self, number: int) -> CallReport:
        """Returns the call statistics collected so far, labelled with the sequence number `number`, and resets them."""
        with self._lock:
            report = CallReport(number, self.operations, self.errors)
            self.operations = {}
            self.errors = {}
            return report


class Reports:
    """Tracks the call statistics that a client sends to the nodes, so that each call is counted once.

    A batch of statistics stays assigned to one node until that node acknowledges it, and is resent if the node is slow.
    If the node goes down its counts are lost with it, so the batch goes to another node.
    """

    def __init__(self, calls: ClientCalls) -> None:
        self._calls = calls
        self._number = 0
        self._unanswered: dict[str, CallReport] = {}

    def packed_for(self, node_id: str, is_up: Callable[[str], bool]) -> bytes:
        """Returns the encoded call statistics to send to a node: those that it has not acknowledged yet, or else the
        new ones. Returns empty bytes if there are none."""
        for name in [name for name in self._unanswered if not is_up(name)]:
            self._calls.add(self._unanswered.pop(name))
        report = self._unanswered.get(node_id)
        if report is None:
            if not self._calls.operations:
                return b""
            self._number += 1
            report = self._unanswered[node_id] = self._calls.take(self._number)
        return msgspec.msgpack.encode(report)

    def answered(self, node_id: str, counted: int) -> None:
        """Handles a node's reply to the call statistics sent to it. Unless `counted` is their sequence number, they are
        kept to be sent again."""
        report = self._unanswered.pop(node_id, None)
        if report is not None and report.number != counted:
            self._calls.add(report)
