"""Runs commands on the container engine's host. The `stack` script describes the engine."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
STACK = Path(__file__).parent / "stack"
AGI_DHT = Path(sys.executable).parent / "agi-dht"
CANNOT = 77
"""The exit code of `stack run` if this machine cannot run containers."""


class Engine:
    """Runs commands on the engine's host, where published ports are on localhost."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder

    def try_out(self, *command: object, action: str = "in", timeout: float = 120) -> subprocess.CompletedProcess[str]:
        """Runs a command to completion without checking its exit code."""
        words = [str(STACK), action, str(self.folder), *map(str, command)]
        environ = {name: value for name, value in os.environ.items() if not name.startswith(("DHT_", "AGI_DHT_"))}
        return subprocess.run(
            words, cwd=REPOSITORY, env=environ, capture_output=True, text=True, check=False, timeout=timeout
        )

    def run(self, *command: object, action: str = "in", timeout: float = 120) -> str:
        """Runs a command that must succeed, and returns what it printed."""
        done = self.try_out(*command, action=action, timeout=timeout)
        assert done.returncode == 0, f"{' '.join(map(str, command))}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done.stdout.strip()
