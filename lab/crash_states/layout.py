"""The paths and command lines that workloads and checks share. Paths are relative to the recorded directory."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path

STORE = "state"
BACKUP = "backup"
RESTORED = "restored"
KEY_FILE = "node.key"
QUEUE = "jobs"
STREAM = "events"
LOCK = "lock"
INTERVAL = "storage.wal_sync=interval"
AUDIT = "audit.level=writes"
COMMAND = [sys.executable, "-m", "agi.core.dht.cli"]


def serve_arguments(store: Path, settings: Sequence[str]) -> list[str]:
    arguments = ["serve", "--path", str(store), "--host", "127.0.0.1", "--port", "0"]
    for setting in settings:
        arguments.append(f"--set={setting}")
    return arguments


def read_cut_files(store: Path) -> set[bytes]:
    """Returns the bytes that recoveries have cut from torn files."""
    return {path.read_bytes() for path in store.glob("dht.cut.*")}
