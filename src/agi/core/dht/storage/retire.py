"""Retires a node's data directory after the cluster has removed the node, so the next start creates a new node.

The directory is renamed if it holds nothing but the store. A symlink, a mount point or a directory with other content,
such as a key file, must stay where it is, so the store's files are moved to a subdirectory instead. They are staged in
UNFINISHED, so that after a crash `finish` can complete the move before the store opens. Old data is never partially
opened or mixed with new data (G2).

Rules such as (G2) are in design/protocol.md.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import StorageError
from agi.core.dht.storage.files import is_database_file

SET_ASIDE_MAX = 100
"""The limit on old data directories that are kept, one for each time that the node was removed from a cluster. Once it
is reached, the operator must delete some."""
UNFINISHED = "removing"
SNAPSHOTS = "snapshots"
"""The store's only subdirectory (storage/rocksdb/checkpoints.py)."""
_NODE_FILE = re.compile(r"SNAPSHOT|dht\.(closed|damaged|lease|lock|log|manifest|open|sock|unflushed|wanted)(\.\d+)?")
"""The files that a node keeps beside the database's. The prefix is not enough, because a user may have a `dht.yaml`."""


def set_aside(directory: Path) -> Path:
    """Moves a removed node's data out of the way, so that the next start finds no data, and returns its new path.
    Raises OSError, StorageError."""
    if not directory.is_symlink() and all(is_own(path.name) for path in directory.iterdir()):
        aside = _free(directory)
        with contextlib.suppress(OSError):
            system.despite_conflicts(lambda: directory.rename(aside))
            return aside
    (directory / UNFINISHED).mkdir(exist_ok=True)
    return _move_files(directory)


def is_own(name: str) -> bool:
    """Whether a node has created this entry of its data directory."""
    return name == SNAPSHOTS or is_database_file(name) or _NODE_FILE.fullmatch(name) is not None


def finish(directory: Path) -> None:
    """Finishes moving a removed node's files out of its data directory, if a crash interrupted `set_aside`. Raises
    OSError, StorageError."""
    if (directory / UNFINISHED).exists():
        _move_files(directory)


def _move_files(directory: Path) -> Path:
    unfinished = directory / UNFINISHED
    for path in list(directory.iterdir()):
        if is_own(path.name):
            path.rename(unfinished / path.name)
    return unfinished.rename(_free(directory, inside=True))


def kept(directory: Path) -> list[Path]:
    """Returns the directories that hold this node's old data from earlier removals from a cluster, newest first."""
    places = [*_places(directory, inside=False), *_places(directory, inside=True)]
    return [Path(place) for place in reversed(places) if os.access(place, os.F_OK)]


def _places(directory: Path, *, inside: bool) -> Iterator[str]:
    """Yields strings, because every start checks all of them, and as many Path objects would take milliseconds."""
    for number in range(1, SET_ASIDE_MAX):
        yield f"{directory}{'/' if inside else '.'}removed-{number}"


def _free(directory: Path, *, inside: bool = False) -> Path:
    for path in map(Path, _places(directory, inside=inside)):
        if not path.exists():
            return path
    raise StorageError(f"{SET_ASIDE_MAX - 1} retired data directories already exist: delete some of them")
