"""Checks whether another process has locked a data directory, without needing RocksDB to be installed."""

from __future__ import annotations

import os
from pathlib import Path

from agi.core.dht import system


def in_use(directory: Path) -> bool:
    """Whether another process, on this host or another, has the store open."""
    try:
        return system.is_locked(directory / "LOCK")
    except OSError:  # Either there is no store yet, or opening it will report the error.
        return False


def is_replaced(directory: Path, lock_file: os.stat_result) -> bool:
    """Whether the directory no longer contains this lock file, because it was emptied, moved or replaced."""
    try:
        if not system.DELETES_OPEN_FILES:  # Emptying the directory then leaves the lock file behind.
            (directory / "CURRENT").stat()
        found = os.stat(f"{directory}{os.sep}LOCK")  # noqa: PTH116  # every sync calls this, and a Path is slow to build
        return not os.path.samestat(found, lock_file)
    except (FileNotFoundError, NotADirectoryError):
        return True
    except OSError:  # A network file system may be temporarily unavailable.
        return False
