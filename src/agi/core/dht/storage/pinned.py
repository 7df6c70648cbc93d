"""Ties a process to one data directory, whatever then happens to that directory's path.

RocksDB creates and deletes files by path, also in background threads. If the directory were swapped for another store,
they would overwrite that store's tables. Paths relative to the working directory cannot go astray.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from agi.core.dht.errors import FolderUnusable
from agi.core.dht.runtime import working_directory

_pinned_directories: set[Path] = set()


def pin(directory: Path) -> None:
    """Changes into the data directory, so that renaming or replacing its path cannot redirect the store's writes. Only
    a process that does nothing but serve the directory may do so. Raises FolderUnusable."""
    try:
        working_directory.enter(directory)
    except OSError as error:
        raise FolderUnusable(f"cannot open {directory}: {error.strerror or error}") from error
    _pinned_directories.add(directory)


def unpin() -> None:
    """Undoes `pin`, if it was called. The store must be closed, or it would write into the next working directory."""
    _pinned_directories.clear()
    working_directory.leave()


@contextlib.contextmanager
def pinned(directory: Path) -> Iterator[None]:
    """Calls `pin`, and `unpin` when the block exits."""
    pin(directory)
    try:
        yield
    finally:
        unpin()


def stable_path(directory: Path) -> Path:
    """Returns the path by which an open store reaches its files. A symbolic link that changes does not affect it."""
    return Path() if directory in _pinned_directories else directory.resolve()
