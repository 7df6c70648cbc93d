"""Runs programs and commands as a new user would."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from agi.core.dht import SyncDHTClient

PATIENCE_S = 100


def opened(place: object, **settings: bool) -> SyncDHTClient:
    return SyncDHTClient.open(place, timeout=PATIENCE_S, connect_timeout=PATIENCE_S, **settings)


def python(*arguments: object, cwd: Path | None = None, code: int = 0) -> bytes:
    done = subprocess.run([sys.executable, *map(str, arguments)], capture_output=True, cwd=cwd, timeout=4 * PATIENCE_S)
    assert done.returncode == code, done.stderr.decode(errors="replace")
    return done.stderr if code else done.stdout


def agi_dht(*arguments: object, code: int = 0) -> bytes:
    return python("-m", "agi.core.dht.cli", *arguments, code=code)
