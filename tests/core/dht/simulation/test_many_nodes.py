"""Large simulated clusters: how costs grow, abbreviated handshakes, and the loss of a rack."""

from __future__ import annotations

import pytest

from agi.core.dht.testing.scenario import Profile
from agi.core.dht.transport import greeter
from lab.scale import growth as scale_costs
from lab.scale.rack_loss import run_rack_loss
from lab.swarm.incidents import IncidentPlan
from lab.swarm.run import Calm, run_swarm
from lab.workloads.formation import run_formation

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(600)]


def test_every_cost_grows_as_declared() -> None:
    costs = scale_costs.measure()
    wrong = [
        name
        for name, order in scale_costs.DECLARED.items()
        if not -0.5 < scale_costs.exponent(costs, name) - order < 0.4
    ]
    assert not wrong, scale_costs.table(costs)


def test_clusters_form_under_faults_with_abbreviated_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(greeter, "INLINE_BYTES", 0)
    for seed in range(1, 13):
        assert not (report := run_formation(seed)).findings, str(report)


def test_a_cluster_loses_a_rack_and_heals() -> None:
    assert run_rack_loss(8, 4, 1, lambda line: None) == []


@pytest.mark.parametrize("profile", [Calm.STEADY, Profile.CHAOS])
def test_the_swarm_removes_a_lost_rack(profile: Calm | Profile) -> None:
    report = run_swarm(1, profile, incidents=IncidentPlan(rack_loss=True))
    assert not report.findings and report.counts["racks removed"] == 1, str(report)
