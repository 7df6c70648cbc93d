"""`agi-dht launch` in the jobs of a real Slurm with three hosts."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import pytest
from end_to_end.slurm_support import HERE, LEFT, ROOT, SHOWN, WAIT, in_lab

pytestmark = pytest.mark.root


REMOTE_SHELL = f"""#!/bin/bash
host=$1
shift
exec ip netns exec "$host" unshare --mount sh -c "{HERE}/own_tmp.sh {SHOWN}; cd /; $*
  echo left of agi-dht: \\$(find /tmp -xdev -type f | wc -l) >&2"
"""


@pytest.mark.long
def test_example_batch_job_distributes_its_work(tmp_path: Path) -> None:
    said = in_lab(
        tmp_path,
        f"""
        sbatch --chdir={ROOT} --output={tmp_path}/out {ROOT}/examples/slurm.sh
        {WAIT}
        cat out
        {LEFT}""",
    )
    shares = [int(done) for done in re.findall(r"n[1-3]/\d+ did (\d+) of 30 pieces", said)]
    assert len(shares) == 6, said
    assert sum(shares) == 30, said
    assert "3 nodes serve in Slurm job" in said, said
    assert said.endswith("\nnothing is left\n"), said


@pytest.mark.long
def test_remote_shell_can_replace_slurm(tmp_path: Path) -> None:
    """The hosts share no home directory here, so each gets a copy of the job's certificates and removes it
    afterwards."""
    (tmp_path / "rsh").write_text(REMOTE_SHELL)
    (tmp_path / "rsh").chmod(0o755)
    (tmp_path / "hosts").write_text("n1 slots=2\nn3 slots=2\n")
    said = in_lab(tmp_path, f"agi-dht launch --hosts hosts --rsh {tmp_path}/rsh -- agi-dht ring; {LEFT}")
    assert "2 nodes serve on n1, n3 after" in said, said
    assert said.endswith("\nnothing is left\n"), said
    assert said.count("left of agi-dht: 0\n") == 2, said
    assert re.findall(r"(dht-\d) +(10\S+):\d+ .* (n\d) ", said) == [
        ("dht-0", "10.77.2.1", "n1"),
        ("dht-1", "10.77.2.3", "n3"),
    ]


@pytest.mark.long
def test_job_survives_a_killed_node_and_cleans_up_when_cancelled(tmp_path: Path) -> None:
    """The user has set `srun` options that would cut the nodes off."""
    wishes = "SLURM_LABELIO=1 SLURM_STDOUTMODE=none SLURM_STDINMODE=none SLURM_DEBUG=1"
    launch = f"env {wishes} agi-dht launch --per-host 2 --network 10.77.2.0/24"
    program = f"{sys.executable} {HERE}/slurm_job.py 500; echo over; sleep 60"
    said = in_lab(
        tmp_path,
        f"""
        sbatch --quiet -N3 --mem=1000 --output=out --wrap "{launch} -- sh -c '{program}'"
        until grep -qs over out; do sleep 0.1; done
        scancel --me
        {WAIT}
        cat out
        {LEFT}""",
    )
    assert "all 6 nodes serve again\n" in said, said
    assert said.endswith("\nnothing is left\n"), said
