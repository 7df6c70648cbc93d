"""Tells the inputs of `load` from those of `restore`, so that each command can name the right one."""

from __future__ import annotations

import os
from pathlib import Path

from agi.core.dht.errors import FolderUnusable
from agi.core.dht.storage.directory_kinds import BACKUP_MARKER, has_store, launched_nodes

_BACKUP_PARTS = "files", "snapshots"
_SNAPSHOT_LABEL = "SNAPSHOT"
_STORE_SETTINGS = "rocksdict-config.json"
MARKERS = frozenset({BACKUP_MARKER, _SNAPSHOT_LABEL, _STORE_SETTINGS})
"""A directory with one of these files may be a backup, a snapshot or a data directory."""


def stored_data(path: Path) -> str:
    """If the path is a backup, a part of one, a snapshot or a data directory, returns a sentence that says so and names
    the command that reads it. Returns "" otherwise."""
    if _has(path, BACKUP_MARKER) and not has_store(path):
        return f"{path} is a backup: use `agi-dht restore {path}`"
    real = Path(os.path.realpath(path))
    for part in (real, real.parent):
        if part.name in _BACKUP_PARTS and _has(part.parent, BACKUP_MARKER):
            return f"{path} is a part of a backup: use `agi-dht restore {part.parent}`"
    if has_store(path) and _has(path, _SNAPSHOT_LABEL) and has_store(real.parent.parent):
        return (
            f"{path} is one node's part of a snapshot: fetch all parts with `agi-dht snapshot --copy {real.name} --to "
            "BACKUP`, and use `agi-dht restore BACKUP`"
        )
    if has_store(path) and (_has(path, _STORE_SETTINGS) or _has(path, _SNAPSHOT_LABEL)):
        return (
            f"{path} is a data directory: run `agi-dht serve --path {path}`, or export its keys with `agi-dht dump "
            f"--connect {path.absolute()}`. A copy of a cluster member's directory needs `agi-dht restore-folder` first"
        )
    if launched_nodes(path):
        return f"{path} has the directories of launched nodes: use `agi-dht launch --path {path}`"
    return ""


def check_backup(path: Path) -> None:
    """Raises FolderUnusable, naming the right command, if the path exists but is not a backup."""
    if _has(path, BACKUP_MARKER) or not os.access(path, os.R_OK):  # Opening the backup reports the latter.
        return
    if advice := stored_data(path):
        raise FolderUnusable(f"a backup is required, but {advice}")
    inside = min(path.glob(f"*/{BACKUP_MARKER}"), default=None) if path.is_dir() else None
    if inside is not None:
        raise FolderUnusable(f"{path} is not a backup, but {inside.parent} is one")
    raise FolderUnusable(f"{path} is not a backup: `agi-dht snapshot --to` creates one. {dump_advice(path)}")


def dump_advice(path: Path) -> str:
    return f"If `agi-dht dump` wrote it, use `agi-dht load {path}`"


def _has(directory: Path, name: str) -> bool:
    return os.access(directory / name, os.F_OK)
