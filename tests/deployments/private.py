"""Runs a command in private namespaces, whose mounts, sockets and processes end with it."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

UNSHARE = "unshare", "--mount", "--net", "--uts", "--pid", "--fork", "--kill-child", "--mount-proc"


def run_privately(directory: Path, *command: str | Path, stdin: str = "") -> str:
    environment = {"PATH": os.environ["PATH"], "HOME": str(directory)}
    done = subprocess.run(
        [*UNSHARE, *command], cwd=directory, env=environment, input=stdin, capture_output=True, text=True, timeout=240
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout
