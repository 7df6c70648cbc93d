"""Lifts the resource limits that a node process inherits."""

from __future__ import annotations

import contextlib
import os

from agi.core.dht import system

OPEN_FILES = 1_048_576


def open_files() -> int:
    """Raises the open file limit if necessary, and returns it.

    The usual 1024 is too low for a few hundred clients, and failing to open the next write-ahead log is fatal.
    """
    system.raise_file_limit(OPEN_FILES)
    return files_allowed()


def files_allowed() -> int:
    return system.file_limit() or OPEN_FILES


def reset_scheduling() -> None:
    """Undoes an inherited CPU affinity and low priority, where the system permits it. A cgroup's limits still apply."""
    with contextlib.suppress(OSError):
        system.set_cpus(range(os.cpu_count() or 1))
    system.reset_priority()
