"""The one-round commit in an exhaustive model, and in simulated clusters. Mutants show that both can fail."""

from __future__ import annotations

from typing import Any

import mutants_one_round as mutants
import pytest

from lab.models.commit_model import TWO_TRANSFERS, Model, Transfer, Violation
from lab.workloads.one_round import run_commits

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(600)]

SEEDS_MAX = 60
"""A mutant is caught within this many seeds."""
MODELS = {
    "a transfer and a write": (2, TWO_TRANSFERS[:1], True, 0),
    "a transfer and a fault": (2, TWO_TRANSFERS[:1], False, 1),
    "two transfers": (2, TWO_TRANSFERS, False, 0),
    "three keys": (3, [Transfer(b"1", (0, 1, 2))], False, 0),
}
"""The keys, transactions, single write and faults of each. `python -m lab commit-model` combines them."""


def explore(name: str) -> int:
    keys, transfers, has_writer, faults = MODELS[name]
    return Model(keys, transfers, has_writer=has_writer).explore(faults)


@pytest.mark.parametrize("name", [*MODELS][:1] + [pytest.param(name, marks=pytest.mark.long) for name in [*MODELS][1:]])
def test_no_interleaving_loses_a_part_of_a_commit(name: str) -> None:
    assert explore(name) > 500


@pytest.mark.parametrize(
    ("mutant", "name"),
    [
        (mutants.accepted_in_part, "a transfer and a write"),
        (mutants.never_in_doubt, "a transfer and a write"),
        (mutants.no_commit_record, "a transfer and a write"),
        (mutants.commit_record_dropped_early, "a transfer and a write"),
        (mutants.copies_vouched_for, "a transfer and a write"),
        (mutants.vouches_outlive_their_epoch, "a transfer and a fault"),
        pytest.param(mutants.probed_once, "three keys", marks=pytest.mark.long),
    ],
)
def test_the_model_catches_a_mutant(mutant: Any, name: str) -> None:
    with mutant(), pytest.raises(Violation):
        explore(name)


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=pytest.mark.smoke if seed == 3 else pytest.mark.long) for seed in (3, 5, 10, 16)]
)
def test_one_round_commits_are_serializable_under_faults(seed: int) -> None:
    report = run_commits(seed)
    assert not report.findings, str(report)
    assert report.counts["acknowledged"]
    assert report.counts["commits disturbed"]
    assert run_commits(seed).hash == report.hash, "a seed replays"


@pytest.mark.long
@pytest.mark.parametrize("mutant", [mutants.accepted_in_part, mutants.never_in_doubt, mutants.no_commit_record])
def test_seeds_catch_a_mutant_of_the_one_round_commit(mutant: Any) -> None:
    with mutant():
        assert any(run_commits(seed).findings for seed in range(1, 1 + SEEDS_MAX))
