"""transport/refusals.py: many refused links must not cause many log lines."""

from __future__ import annotations

from structlog.testing import capture_logs

from agi.core.dht.runtime.clock import SystemClock
from agi.core.dht.transport.refusals import REASONS_MAX, RETRY_S, Refusals


def test_each_reason_is_logged_once_and_then_rate_limited() -> None:
    refusals = Refusals(SystemClock())
    assert refusals.left_out("garbage", 0.0) == 0
    assert refusals.left_out("another cluster", 0.1) == 0
    assert {refusals.left_out("garbage", 1.0) for _ in range(1000)} == {None}
    assert refusals.left_out("garbage", 10) == 1000, "the manual says ten seconds"
    assert refusals.left_out("garbage", RETRY_S + 1) is None


def test_unbounded_distinct_reasons_are_rate_limited_too() -> None:
    refusals = Refusals(SystemClock())
    lines = [refusals.left_out(f"a frame of {size} bytes", 0.0) for size in range(10_000)]
    assert sum(line is not None for line in lines) == REASONS_MAX + 1
    assert len(refusals._logged) == REASONS_MAX + 1
    assert refusals.left_out("another cluster", 2 * RETRY_S) == 0
    assert len(refusals._logged) == 1


def test_a_refused_link_is_counted_and_logged_under_the_name_of_its_event() -> None:
    refusals = Refusals(SystemClock())
    with capture_logs() as lines:
        for _ in range(3):
            refusals.add("link_refused", "no frame", peer="10.0.0.7:40000")
        refusals.quiet = True
        refusals.add("link_refused", "another cluster", peer="10.0.0.8:40000")
    assert refusals.total == 4
    assert [(line["event"], line["log_level"], line["peer"], line["error"]) for line in lines] == [
        ("link_refused", "warning", "10.0.0.7:40000", "no frame"),
        ("link_refused", "info", "10.0.0.8:40000", "another cluster"),
    ]
