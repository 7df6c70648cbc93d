"""Checks whether another process has locked a data directory, without needing RocksDB to be installed."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.storage.host_lease import is_held_elsewhere, refuse_silent_holder, start_watching


def in_use(directory: Path) -> bool:
    """Whether another process, on this host or another, has the store open. If the lock is free but another host has
    left a lease, this blocks until that is renewed or expires (storage/host_lease.py)."""
    with contextlib.suppress(OSError):
        return is_locked(directory) or is_held_elsewhere(directory)
    return False


def used_directories(directories: Sequence[Path]) -> list[Path]:
    """Returns some of the directories that are `in_use`, or none if none is. Their leases expire together. Raises
    FolderUnusable if a silent host holds a lock."""
    for directory in directories:
        start_watching(directory)
    for directory in directories:
        if in_use(directory):
            refuse_silent_holder(directory)
            return [directory, *(other for other in directories if other != directory and is_locked(other))]
    return []


def is_locked(directory: Path) -> bool:
    """Whether another process holds the store's lock. Never waits, but may miss a process on another host."""
    with contextlib.suppress(OSError):  # Either there is no store yet, or opening it will report the error.
        return system.is_locked(directory / "LOCK")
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
