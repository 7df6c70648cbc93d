"""A real store recovers from a sample of the directories that a power loss could leave (`lab/crash_states/`)."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[4]
NO_UNSYNCED_DATA = ("--only", "all unsynced data lost$")

pytestmark = [
    pytest.mark.linux,
    pytest.mark.real_time,
    pytest.mark.skipif(shutil.which("cc") is None, reason="cc is not installed: make system-packages"),
]


def check_states(scratch: Path, workload: str, states: int, *options: str) -> subprocess.CompletedProcess[str]:
    """Runs the tool in a process of its own, because it forks and becomes a subreaper."""
    command = [sys.executable, "-m", "lab.crash_states", workload, "--states", str(states), *options]
    environment = {**os.environ, "CRASH_STATES_DIR": str(scratch), "TMPDIR": str(scratch)}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)


def assert_passed(run: subprocess.CompletedProcess[str], states: int) -> None:
    assert run.returncode == 0, run.stdout + run.stderr
    assert f" {states} checked, 0 failed" in run.stdout


def test_acknowledged_writes_survive_the_loss_of_all_unsynced_data(tmp_path: Path) -> None:
    assert_passed(check_states(tmp_path, "puts", 4, *NO_UNSYNCED_DATA), 4)


@pytest.mark.heavy
def test_a_missing_sync_is_found(tmp_path: Path) -> None:
    """The states are of the same kind as above, so only the missing sync can make them fail."""
    run = check_states(tmp_path, "puts", 8, *NO_UNSYNCED_DATA, "--without-syncs", "values-.*")
    assert run.returncode == 1, run.stdout + run.stderr
    assert "all unsynced data lost" in run.stdout, run.stdout + run.stderr


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("workload", "states"),
    [
        ("puts", 40),
        ("reopen", 25),
        ("chunked-interval", 20),
        ("concurrent", 30),
        ("concurrent-interval", 20),
        ("stream", 30),
        ("second-loss-log", 20),
    ],
)
def test_the_store_recovers_from_a_power_loss(tmp_path: Path, workload: str, states: int) -> None:
    assert_passed(check_states(tmp_path, workload, states), states)


@pytest.mark.heavy
def test_a_recovered_store_can_be_read_backed_up_and_reopened(tmp_path: Path) -> None:
    assert_passed(check_states(tmp_path, "puts", 12, "--thorough"), 12)
