"""The choice of the fast tests, and the parts into which CI divides the others."""

from __future__ import annotations

import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from tests.fast_selection import BUDGET_S, Measurement, choose_fast

TESTS = """
import pytest

@pytest.mark.parametrize("number", range(7))
def test_numbered(number): pass

@pytest.mark.smoke
def test_smoke(): pass
"""


@pytest.mark.heavy
def test_each_test_is_in_one_part_and_smoke_tests_are_in_all(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)

    def collect(part):
        command = [sys.executable, "-m", "pytest", "-p", "tests.selection", "--part", part, "--co", "-q", tmp_path]
        return subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, timeout=120)

    lines = [line for part in ("1/2", "2/2") for line in collect(part).stdout.splitlines()]
    runs = Counter(line.partition("::")[2] for line in lines if line.partition("::")[2].startswith("test_"))
    assert runs == {f"test_numbered[{number}]": 1 for number in range(7)} | {"test_smoke": 2}
    assert "K from 1 to N; got '3/2'" in collect("3/2").stderr


def test_the_budget_goes_to_smoke_tests_then_to_new_lines_and_then_to_the_quickest():
    def lines(first, count):
        return ((1 << count) - 1) << first

    measured = {
        "smoke": Measurement(BUDGET_S - 3, lines(0, 1000), True),
        "covers more": Measurement(2, lines(1000, 1000), False),
        "covers the same": Measurement(2.1, lines(1000, 1000), False),
        "quick": Measurement(0.5, lines(0, 1000), False),
        "over budget": Measurement(0.6, lines(0, 1000), False),
    }
    assert choose_fast(measured) == {"smoke", "covers more", "quick"}
