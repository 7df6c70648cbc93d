"""While a majority is healthy, calls are soon about as fast as if the sick node were dead."""

from __future__ import annotations

import functools

import pytest

from agi.core.dht.protocol import laggards
from lab.workloads.sick_nodes import COORDINATOR, FAULTS, OTHER, mean_latencies

pytestmark = pytest.mark.heavy

MARGIN_S = 0.015
"""Covers the call that finds, every half minute, that the node is still sick."""
COORDINATED = {OTHER: {"lock"}, COORDINATOR: {"lock", "incr", "transfer"}}
"""The calls that a slow link still delays, because the node coordinates some of them (docs/deployment.md#sizing)."""


@functools.cache
def beside_a_dead_node() -> dict[str, float]:
    return mean_latencies("dead", OTHER)


def slow_calls(fault: str, node: str) -> set[str]:
    return {call for call, mean in mean_latencies(fault, node).items() if mean > beside_a_dead_node()[call] + MARGIN_S}


@pytest.mark.parametrize("node", [OTHER, COORDINATOR])
@pytest.mark.parametrize("fault", [fault for fault in FAULTS if fault != "dead"])
def test_a_sick_node_slows_no_call(fault: str, node: str) -> None:
    assert slow_calls(fault, node) <= (COORDINATED[node] if fault == "slow link" else set())


@pytest.mark.mutation
def test_the_check_sees_a_laggard_that_is_not_avoided(monkeypatch: pytest.MonkeyPatch) -> None:
    beside_a_dead_node()
    monkeypatch.setattr(laggards, "FACTOR", 1e9)
    assert slow_calls("slow disk", OTHER) >= {"scan", "transfer"}
