"""A tiny run of `python -m bench size`."""

from __future__ import annotations

import subprocess
import sys

import pytest
from bench.size.phases import PHASES

from lab.releases import ROOT

pytestmark = [pytest.mark.long, pytest.mark.linux]
TINY = "--keys 3000 --large-gib 0.003 --writes-per-s 100 --set hints.bytes_max_mb=0 --set network.timeout_ms=10000"


def bench_size(folder, options):
    command = [sys.executable, "-m", "bench", "size", "--folder", folder, *options.split()]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, timeout=280)


@pytest.mark.timeout(600)
def test_every_phase_passes_and_a_run_can_resume(tmp_path):
    runs = [bench_size(tmp_path, f"{TINY} {phases}") for phases in ("--to repair", "--from join")]

    assert [run.returncode for run in runs] == [0, 0], [run.stderr for run in runs]
    rows = [line.split(" | ") for run in runs for line in run.stdout.splitlines() if " MiB | " in line]
    assert [row[0] for row in rows] == [f"| {phase}" for phase in PHASES]


def test_the_free_space_is_checked_first(tmp_path):
    assert "GiB of free space" in bench_size(tmp_path, "--large-gib 1e9").stderr
    assert not list(tmp_path.iterdir())
