"""How clients count their calls, and how the counts reach nodes."""

from __future__ import annotations

import msgspec

from agi.core.dht.errors import OutcomeUnknown, Unavailable, VersionConflict
from agi.core.dht.observability.client_stats import CallReport, ClientCalls, Counts, Reports


class Nodes:
    """Aggregates reports as nodes do. Nodes in `old` do not support reports."""

    def __init__(self, *old: str) -> None:
        self.old = old
        self.calls = ClientCalls()
        self._counted: dict[str, int] = {}

    def count(self, name: str, packed: bytes) -> int:
        if name in self.old or not packed:
            return 0
        report = msgspec.msgpack.decode(packed, type=CallReport)
        if report.number > self._counted.get(name, 0):
            self._counted[name] = report.number
            self.calls.add(report)
        return report.number

    @property
    def gets(self) -> int:
        return sum(self.calls.operations["get"].latencies) if self.calls.operations else 0


def test_each_call_counts_once_despite_lost_replies() -> None:
    mine = ClientCalls()
    nodes = Nodes()
    reports = Reports(mine)
    up = {"a", "b"}
    mine.ended("get", 0.001, 10)
    nodes.count("a", reports.packed_for("a", up.__contains__))  # The answer is lost.
    mine.ended("get", 0.001, 5)
    reports.answered("b", nodes.count("b", reports.packed_for("b", up.__contains__)))
    assert nodes.gets == 15
    mine.ended("get", 0.001, 1)
    reports.answered("a", nodes.count("a", reports.packed_for("a", up.__contains__)))  # The first report again.
    assert nodes.gets == 15
    reports.answered("a", nodes.count("a", reports.packed_for("a", up.__contains__)))
    assert nodes.gets == 16
    assert reports.packed_for("a", up.__contains__) == b""


def test_counts_sent_to_a_lost_node_are_resent_to_another() -> None:
    mine = ClientCalls()
    nodes = Nodes()
    reports = Reports(mine)
    up = {"a", "b"}
    mine.ended("get", 0.001, 10)
    assert reports.packed_for("a", up.__contains__)  # It never arrives.
    up.remove("a")
    reports.answered("b", nodes.count("b", reports.packed_for("b", up.__contains__)))
    assert nodes.gets == 10


def test_counts_are_kept_until_a_node_supports_them() -> None:
    mine = ClientCalls()
    nodes = Nodes("old")
    reports = Reports(mine)
    mine.ended("put", 0.2, 3)
    mine.failed("put", OutcomeUnknown("late"))
    for name in ("old", "old", "new"):
        reports.answered(name, nodes.count(name, reports.packed_for(name, lambda _: True)))
    assert nodes.calls.operations["put"].failed == 1
    assert nodes.calls.operations["put"].keys == 3
    assert nodes.calls.errors == {OutcomeUnknown.code: 1}
    assert mine.operations == {}


def test_failed_condition_does_not_count_as_a_failure() -> None:
    calls = ClientCalls()
    calls.failed("update", VersionConflict("another value"))
    assert calls.operations == {}
    assert calls.errors == {}
    calls.failed("update", Unavailable("nobody answers"))
    assert calls.operations["update"].failed == 1
    assert calls.errors == {Unavailable.code: 1}


def test_invalid_counts_are_ignored() -> None:
    calls = ClientCalls()
    good = Counts()
    for counts in (Counts([1]), Counts([-1] * 17), Counts(seconds=float("nan")), Counts(keys=1 << 60)):
        calls.add(CallReport(1, {"get": counts, "put": good, "nonsense": good}, {40: -5}))
    assert calls.operations == {"put": Counts()}
    assert calls.errors == {}
