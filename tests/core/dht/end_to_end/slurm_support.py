"""Runs scripts in a private Slurm cluster."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from lab.chaos.network import obstacle

HERE = Path(__file__).parent
ROOT = HERE.parents[3]
TIMEOUT_S = 200.0
CANNOT_START = 77
WAIT = "while squeue --noheader | grep -q .; do sleep 0.1; done"
LEFT = """srun --quiet -N3 sh -c 'find "$TMPDIR" /tmp/agi-dht-* -type f 2>/dev/null || true'
ps -A -o args | grep "[a]gi.core.dht" || echo nothing is left"""
SHOWN = shlex.join(sorted({str(ROOT), sys.prefix, sys.base_prefix}))
"""The program's directories, which all hosts can see even if they are in /tmp."""


def in_lab(folder: Path, script: str) -> str:
    """Runs a shell script on the host of the controller, and returns its stdout and stderr. It has to succeed."""
    if why := "needs root" if os.geteuid() else obstacle():
        pytest.skip(why)
    if missing := [name for name in ("slurmctld", "slurmd", "srun", "munged") if shutil.which(name) is None]:
        pytest.skip(f"not installed: {', '.join(missing)} (apt-get install slurmctld slurmd slurm-client munge)")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("DHT_", "COVERAGE_"))}
    environment |= {"SHOWN": SHOWN, "HOME": str(folder)}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    done = subprocess.run(
        [HERE / "slurm_lab.sh", folder / "lab", "bash", "-ec", script],
        cwd=folder,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=TIMEOUT_S,
    )
    if done.returncode == CANNOT_START:
        pytest.skip(f"Slurm does not start here: {done.stdout.strip()[-300:]}")
    assert done.returncode == 0, done.stdout
    return done.stdout
