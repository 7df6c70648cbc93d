"""The choice of the fast tests, and the parts into which CI divides the others."""

from __future__ import annotations

import os
import re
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

def test_cheap(): pass

@pytest.mark.smoke
def test_smoke(): pass
"""
RECORDING = """
from tests import selection

names = [f"test_numbered[{number}]" for number in range(7)] + ["test_smoke"]
selection.expensive_tests = lambda: {f"test_some.py::{name}" for name in names}
"""


@pytest.mark.heavy
def test_an_expensive_test_stays_in_one_part_and_the_others_are_in_all(tmp_path):
    (tmp_path / "test_some.py").write_text(TESTS)
    (tmp_path / "conftest.py").write_text(RECORDING)
    (tmp_path / "pytest.ini").write_text("[pytest]\nmarkers = smoke")

    def collect(part):
        command = [sys.executable, "-m", "pytest", "-p", "tests.selection", "--part", part, "--co", "-q", tmp_path]
        return subprocess.run(command, cwd=Path(__file__).parents[1], capture_output=True, text=True, timeout=120)

    lines = [line for part in ("1/2", "2/2") for line in collect(part).stdout.splitlines()]
    runs = Counter(line.partition("::")[2] for line in lines if line.partition("::")[2].startswith("test_"))
    assert runs == {f"test_numbered[{number}]": 1 for number in range(7)} | {"test_smoke": 2, "test_cheap": 2}
    assert "K from 1 to N; got '3/2'" in collect("3/2").stderr

    before = re.findall(r"test_numbered.*", collect("1/2").stdout)
    (tmp_path / "test_some.py").write_text("def test_new(): pass" + TESTS)
    assert re.findall(r"test_numbered.*", collect("1/2").stdout) == before


@pytest.mark.linux
@pytest.mark.parametrize("failing", ["nothing", "check", "test", "test-redis"])
def test_ci_runs_every_step_and_fails_if_any_has(tmp_path, failing):
    make = tmp_path / "make"
    make.write_text(f'#!/bin/sh\necho "E $2"\n[ "$2" != {failing} ]\n')
    make.chmod(0o755)
    environment = {**os.environ, "PATH": f"{tmp_path}:{os.environ['PATH']}"}

    run = subprocess.run(
        [Path(__file__).parents[1] / ".ci/run", "1/1"], env=environment, capture_output=True, text=True, timeout=120
    )

    results = {target: result for result, target in re.findall(r"^(ok|FAILED) .* make (\S+)", run.stdout, re.M)}
    assert results.keys() > {"check", "test", "test-redis", "test-wheels"}
    assert all((result == "FAILED") == (target == failing) for target, result in results.items())
    assert run.returncode == (failing != "nothing")
    assert all(run.stdout.count(f"E {target}\n") == 1 + (target == failing) for target in results)


@pytest.mark.linux
def test_the_targets_that_ci_leaves_out_name_existing_tests():
    root = Path(__file__).parents[1]
    dry_run = ["make", "--dry-run", "SHORT=", "test-windows", "test-macos", "test-containers", "test-deployments"]

    commands = subprocess.check_output(dry_run, cwd=root, text=True, timeout=120)

    paths = re.findall(r"[ @](tests/\S+)", commands)
    listed = "".join((root / path).read_text() for path in paths if path.endswith(".txt"))
    paths += re.findall(r"tests/\S+\.py|^tests/\S+", listed, re.M)
    assert len(paths) > 20
    assert [path for path in paths if not (root / path).exists()] == []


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
