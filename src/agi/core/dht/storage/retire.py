"""Retires a node's data directory after the cluster has removed the node, so the next start creates a new node.

The directory is renamed if possible. A mount point or a directory with a read-only parent cannot be renamed, so its
files are moved to a subdirectory instead. They are staged in UNFINISHED, so that after a crash `finish` can complete
the move before the store opens. Old data is never partially opened or mixed with new data (G2).

Rules such as (G2) are in docs/protocol.md.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import StorageError

SET_ASIDE_MAX = 100
"""The limit on old data directories that are kept, one for each time that the node was removed from a cluster. Once it
is reached, the operator must delete some."""
UNFINISHED = "removing"
SNAPSHOTS = "snapshots"
"""The store's only subdirectory (storage/rocksdb/checkpoints.py)."""


def set_aside(folder: Path) -> Path:
    """Moves a removed node's data out of the way, so that the next start finds no data, and returns its new path.
    Raises OSError, StorageError."""
    aside = _free(folder)
    try:
        system.despite_conflicts(lambda: folder.rename(aside))
    except OSError:
        (folder / UNFINISHED).mkdir(exist_ok=True)
        return _move_files(folder)
    return aside


def finish(folder: Path) -> None:
    """Finishes moving a removed node's files out of its data directory, if a crash interrupted `set_aside`. Raises
    OSError, StorageError."""
    if (folder / UNFINISHED).exists():
        _move_files(folder)


def _move_files(folder: Path) -> Path:
    unfinished = folder / UNFINISHED
    for path in list(folder.iterdir()):
        if not path.is_dir() or path.name == SNAPSHOTS:  # Other directories are retired data or `lost+found`.
            path.rename(unfinished / path.name)
    return unfinished.rename(_free(folder, inside=True))


def kept(folder: Path) -> list[Path]:
    """Returns the directories that hold this node's old data from earlier removals from a cluster, newest first."""
    places = [*_places(folder, inside=False), *_places(folder, inside=True)]
    return [Path(place) for place in reversed(places) if os.access(place, os.F_OK)]


def _places(folder: Path, *, inside: bool) -> Iterator[str]:
    """Yields strings, because every start checks all of them, and as many Path objects would take milliseconds."""
    for number in range(1, SET_ASIDE_MAX):
        yield f"{folder}{'/' if inside else '.'}removed-{number}"


def _free(folder: Path, *, inside: bool = False) -> Path:
    for path in map(Path, _places(folder, inside=inside)):
        if not path.exists():
            return path
    raise StorageError(f"{SET_ASIDE_MAX - 1} retired data directories already exist: delete some of them")
