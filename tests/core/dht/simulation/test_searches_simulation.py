"""Vector search in simulated clusters. Mutants show that the checks work."""

from __future__ import annotations

import pytest
from coordinator import test_collections as collections
from mutants_search import (
    SEARCH_MUTANTS,
    lease_not_awaited,
    never_corrected,
    ready_too_early,
    ties_cut_anywhere,
    unsynced_passed,
)
from search import test_index_manager as direct

from lab.workloads.search import run_searches

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(600)]

SEEDS_MAX = 30
"""A mutant is caught within this many seeds."""


@pytest.mark.parametrize("seed", [2, 5])
def test_searches_keep_their_guarantees_under_faults(seed: int) -> None:
    report = run_searches(seed)
    assert not report.findings, str(report)
    assert report.counts["searches"] > 3
    assert run_searches(seed).hash == report.hash, "a seed replays"


@pytest.mark.long
@pytest.mark.parametrize("name", SEARCH_MUTANTS)
def test_a_mutant_of_searches_is_caught(name: str) -> None:
    plant, first, profile = SEARCH_MUTANTS[name]
    for seed in range(first, first + SEEDS_MAX):
        with plant():
            if run_searches(seed, profile).findings:
                return
    pytest.fail(f"{SEEDS_MAX} seeds did not show {name}")


def test_mutants_that_need_rare_timing_are_caught_by_direct_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Few seeds reach these, and every change to the code moves those seeds."""
    for plant in (ready_too_early, unsynced_passed):
        with plant(), pytest.raises(AssertionError):
            direct.test_a_new_index_answers_only_once_it_has_every_acknowledged_write(monkeypatch)
    with never_corrected(), pytest.raises(AssertionError):
        direct.test_write_refused_by_a_full_disk_changes_no_index()


async def test_the_mutant_of_paging_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    with ties_cut_anywhere(), pytest.raises(AssertionError):
        await collections.test_random_operations_match_a_dict(1, 0.25, monkeypatch)


async def test_a_drop_that_ignores_leases_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(collections, "LONG_LEASE_S", 600.0)  # The mutant does not wait for it.
    with lease_not_awaited(), pytest.raises(AssertionError):
        await collections.test_no_write_of_an_old_client_outlives_a_drop(monkeypatch)
