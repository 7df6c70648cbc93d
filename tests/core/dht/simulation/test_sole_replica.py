"""A single node stays linearizable through crashes and power losses, although its promises are not stored (R12)."""

from __future__ import annotations

import random
from dataclasses import replace
from unittest import mock

import pytest

from agi.core.dht.testing.faults import Fault, FaultKind
from agi.core.dht.testing.scenario import Profile, Scenario, address_of
from lab.report import Report
from lab.seed import run_seed


def run_alone(seed: int) -> Report:
    """Runs a seed's consensus workload on its first node, which crashes about once a second."""
    drawn = Scenario.draw(seed, Profile.CONSENSUS)
    nodes = drawn.nodes[:1]
    rng = random.Random(f"{seed}/alone")
    crashes = tuple(
        Fault(second + rng.uniform(0.0, 0.7), rng.uniform(0.01, 0.2), FaultKind.CRASH, nodes, rng.getrandbits(1))
        for second in range(int(drawn.plan.safety_s))
    )
    alone = replace(
        drawn,
        nodes=nodes,
        joiners=(),
        start_s={nodes[0]: 0.0},
        peers={nodes[0]: (address_of(nodes[0]),)},
        plan=replace(drawn.plan, hosts=nodes, faults=crashes),
        workload=replace(drawn.workload, fresh_s=0.3),  # Only the first round of a key has a prepare phase.
        epochs_every_s=0.0,
        changes_every_s=0.0,
    )
    with mock.patch.object(Scenario, "draw", return_value=alone):
        return run_seed(seed, profile=Profile.CONSENSUS)


@pytest.mark.long
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_a_single_node_survives_crashes_between_the_phases(seed: int) -> None:
    report = run_alone(seed)
    assert not report.findings, str(report)
