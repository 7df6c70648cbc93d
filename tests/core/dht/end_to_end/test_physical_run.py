"""The run for physical machines (lab/physical) passes on local nodes, and fails without a write or without the kill."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from lab.physical import __main__ as physical

pytestmark = [pytest.mark.linux, pytest.mark.heavy]

LOSE_A_WRITE = """
put = host.DHTClient.put

async def acknowledge_only(client, key, value, **options):
    return await put(client, "elsewhere" if key == "chaos:0:0:0" else key, value, **options)

host.DHTClient.put = acknowledge_only
"""
SPARE_THE_NODE = "host.os.kill = lambda pid, number: None"


@pytest.mark.parametrize(
    ("fault", "verdict"),
    [
        pytest.param("", "passed, but on one host only", id="no fault"),
        pytest.param(LOSE_A_WRITE, "1 lost", id="lost write"),
        pytest.param(SPARE_THE_NODE, "FAILED: no node was killed and restarted", id="no kill"),
        pytest.param("raise SystemExit(3)", "FAILED: the job exited with code 3; 0 of 1 hosts finished", id="crash"),
    ],
)
def test_the_verdict(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], fault: str, verdict: str
) -> None:
    if fault:
        program = f"from lab.physical import host\n{fault}\nhost.main()"
        monkeypatch.setattr(physical, "HOST_PROGRAM", [sys.executable, "-c", program])
    work = tmp_path / "work"
    work.mkdir()
    code = physical.main(["--local", "--seconds=3", f"--directory={work}"])
    report, log = capsys.readouterr()
    assert report.endswith(f" {verdict}\n"), report + log
    assert code == bool(fault)
    assert not [private for private in (str(tmp_path), str(physical.ROOT), "127.0.0.1") if private in report]
    assert not list(work.iterdir())


def test_sbatch_finds_its_cluster_but_no_enclosing_job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sbatch = tmp_path / "sbatch"
    sbatch.write_text(f"#!/bin/sh\nenv | grep ^SLURM_ >{tmp_path}/seen\nexit 1\n")
    sbatch.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=":")
    for name in "SLURM_CONF", "SLURM_CONF_SERVER", "SLURM_JOB_ID":
        monkeypatch.setenv(name, "1")
    assert physical.main([f"--directory={tmp_path}"]) == 1
    assert {*(tmp_path / "seen").read_text().split()} == {"SLURM_CONF=1", "SLURM_CONF_SERVER=1"}
