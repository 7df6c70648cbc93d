"""Recognizes the directories that hold data but are not a node's data directory.

A node that started in one would create an empty store, or serve a part of the data, and look healthy.
"""

from __future__ import annotations

import os
from pathlib import Path

from agi.core.dht.errors import FolderUnusable

BACKUP_MARKER = "agi-dht-backup"
STAGING = ".restoring-agi-dht"
"""A restore builds its store in a directory of this name inside the target, or with this suffix beside it."""
INCOMPLETE = "RESTORING"
"""Marks the staging directory until its store is complete, even if it is renamed."""
LAUNCHED = "dht-"
"""The prefix of the ids of launched nodes, which are also the names of their directories."""


def has_store(directory: str | Path) -> bool:
    """Whether the directory has ever held a RocksDB store, as far as this user can tell."""
    return _exists(Path(directory, "CURRENT"))


def check_data_directory(directory: str | Path) -> None:
    """Raises FolderUnusable unless a node may use this directory, which need not exist."""
    path = Path(directory)
    _check_not_backup_or_restore(path)
    if not has_store(path) and launched_nodes(path):
        raise FolderUnusable(f"{path} has the directories of launched nodes: use `agi-dht launch --path {path}`")


def check_launch_directory(directory: str | Path) -> None:
    """Raises FolderUnusable unless `agi-dht launch` may keep its nodes' directories in this one."""
    path = Path(directory)
    _check_not_backup_or_restore(path)
    if has_store(path) and not launched_nodes(path):
        raise FolderUnusable(
            f"{path} is the data directory of a single node: use `agi-dht serve --path {path}`. To move data into a "
            "job, run `agi-dht launch --path NEW -- agi-dht restore BACKUP`"
        )


def _check_not_backup_or_restore(path: Path) -> None:
    if _exists(path / BACKUP_MARKER) and not has_store(path):
        raise FolderUnusable(f"{path} is a backup: run `agi-dht restore {path} --into NEW`, and use that directory")
    # Version 0.8.0 wrote no marker, so the name counts too.
    is_staging = path.name.endswith(STAGING) or _exists(path / INCOMPLETE)
    is_target = not has_store(path) and (_exists(path / STAGING) or _exists(f"{path}{STAGING}"))
    if is_staging or is_target:
        target = "NEW" if is_staging else path
        raise FolderUnusable(
            f"a restore into {path} has not finished: if it was interrupted, run `agi-dht restore BACKUP --into "
            f"{target}` again"
        )


def launched_nodes(path: Path) -> list[Path]:
    """Returns the data directories that `agi-dht launch` has created in this directory."""
    try:
        named = [node for node in path.glob(f"{LAUNCHED}*") if node.name.removeprefix(LAUNCHED).isdigit()]
    except OSError:  # Opening the store reports it.
        return []
    return sorted(filter(has_store, named))


def _exists(path: str | Path) -> bool:
    return os.access(path, os.F_OK)
