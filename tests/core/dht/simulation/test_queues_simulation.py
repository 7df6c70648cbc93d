"""Queues in simulated clusters, with producers and workers that die at each step. Mutants show that the checks
work."""

from __future__ import annotations

from unittest import mock

import pytest
from mutants_queues import PLANTED, requiring_polls, simulated

from agi.core.dht.client.jobs.attempts import Attempt
from agi.core.dht.client.queue_api.map_outcomes import MapOutcomes
from agi.core.dht.jobs.submitted import JobRecords
from lab.workloads.job_graphs import run_graphs
from lab.workloads.job_runs import run_runs
from lab.workloads.maps import run_maps
from lab.workloads.queues import run_queues
from lab.workloads.submitted_jobs import run_submitted

SLOW = ("named-before-stored", "lease-only-expires", "nobody-told-of-delay", "keeper-is-ignored", "suspects-never-part")
SEEDS_MAX = 20
"""A mutant is caught within this many seeds."""


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [3])
def test_no_job_is_lost_under_faults(seed: int) -> None:
    report = run_queues(seed)
    assert not report.findings, str(report)
    assert report.counts["acknowledged"] > 20
    assert run_queues(seed).hash == report.hash, "a seed replays"


@pytest.mark.heavy
@pytest.mark.smoke
@pytest.mark.timeout(600)
def test_submitted_jobs_and_semaphores_keep_their_guarantees_under_faults() -> None:
    report = run_submitted(1)
    assert not report.findings, str(report)
    assert all(report.counts[name] for name in ("acknowledged", "cancellations", "ticks", "permits")), str(report)


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_a_busy_map_keeps_its_guarantees_under_faults() -> None:
    with requiring_polls():
        report = run_maps(1)
    assert not report.findings, str(report)


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, 2])
def test_graphs_of_jobs_keep_their_guarantees_under_faults(seed: int) -> None:
    report = run_graphs(seed)
    assert not report.findings, str(report)
    assert all(report.counts[name] for name in ("done", "inputs read", "deaths after a step")), str(report)


@pytest.mark.heavy
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, 4])
def test_competing_scripts_get_only_their_own_results_under_faults(seed: int) -> None:
    report = run_runs(seed)
    assert not report.findings, str(report)
    assert all(report.counts[name] for name in ("results read", "postponements", "JobChanged")), str(report)


def ids_in_any_order(self, first):
    return sorted(UNKNOWN_IDS(self, first))


async def trust_the_prediction(self):
    return True


async def delete_nothing(self, done):
    return []


UNKNOWN_IDS = MapOutcomes._unknown_ids
MAP_MUTANTS = {
    "polls-ignore-the-order": (MapOutcomes, "_unknown_ids", ids_in_any_order, "results"),
    "predictions-are-trusted": (Attempt, "start", trust_the_prediction, "cancelled"),
    "results-are-kept": (JobRecords, "delete", delete_nothing, "remains"),
}


@pytest.mark.heavy
@pytest.mark.mutation
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", MAP_MUTANTS)
def test_a_map_that_breaks_a_rule_is_caught(name: str) -> None:
    owner, attribute, mutant, kind = MAP_MUTANTS[name]
    with mock.patch.object(owner, attribute, mutant):
        reports = (run_maps(seed) for seed in range(1, SEEDS_MAX))
        assert any(finding.check == kind for report in reports for finding in report.findings)


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=pytest.mark.long) if name in SLOW else name for name in PLANTED]
)
def test_a_mutant_is_caught(name: str) -> None:
    plant, catch = PLANTED[name]
    for seed in range(1, SEEDS_MAX):
        with plant():
            try:
                catch(seed)
            except Exception:  # noqa: BLE001  # Whatever it is, it shows the bug.
                return
    pytest.fail(f"{SEEDS_MAX} seeds did not show {name}")


@pytest.mark.parametrize("scenario", sorted({catch for _, catch in PLANTED.values()} - {simulated}, key=str))
def test_scenarios_pass_without_a_mutant(scenario: object) -> None:
    assert callable(scenario)
    scenario(1)
