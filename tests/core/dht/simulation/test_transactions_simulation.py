"""Transactions in simulated clusters, with clients that crash and stall. Mutants show that the checks work."""

from __future__ import annotations

import pytest
from mutants_transactions import PLANTED

from agi.core.dht.testing.checks import Outcome
from lab.models.serializability import Txn, check
from lab.workloads.transactions import run_transactions

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(600)]

SEEDS_MAX = 60
"""A mutant is caught within this many seeds."""
ONE_OF_EACH = ("undecided-shown", "dropped-unasked", "forgotten-early")


@pytest.mark.parametrize("seed", [3, 5, *(pytest.param(seed, marks=pytest.mark.long) for seed in (1, 8))])
def test_transactions_are_serializable_under_faults(seed: int) -> None:
    report = run_transactions(seed)
    assert not report.findings, str(report)
    assert report.counts["acknowledged"] > 20
    assert report.counts["transact"] > 10
    assert run_transactions(seed).hash == report.hash, "a seed replays"


@pytest.mark.heavy
@pytest.mark.parametrize(
    "name", [name if name in ONE_OF_EACH else pytest.param(name, marks=pytest.mark.long) for name in PLANTED]
)
def test_a_mutant_is_caught(name: str) -> None:
    plant, first = PLANTED[name]
    for seed in range(first, first + SEEDS_MAX):
        with plant():
            if run_transactions(seed).findings:
                return
    pytest.fail(f"{SEEDS_MAX} seeds did not show {name}")


def test_the_checker_sees_cycles_that_no_single_key_shows() -> None:
    """Two transactions each miss what the other wrote. Each key alone looks right."""

    def txn(number: int, reads: dict[str, tuple[int, ...]], appends: dict[str, int], at: float) -> Txn:
        return Txn(number, "c", "transact", at, at + 1, Outcome.OK, reads, appends)

    skewed = [txn(0, {"a": ()}, {"b": 1}, 0.0), txn(1, {"b": ()}, {"a": 2}, 0.5)]
    assert [finding.check for finding in check(skewed, {"a": (2,), "b": (1,)})] == ["serializable"]
    right = [txn(0, {"a": ()}, {"b": 1}, 0.0), txn(1, {"b": (1,)}, {"a": 2}, 0.5)]
    assert not [*check(right, {"a": (2,), "b": (1,)})]
