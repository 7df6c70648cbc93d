"""Detects that the files of an open database were deleted or replaced.

LOCK reveals a directory that was swapped as a whole. But it is the same in every version of a store, so git, rsync and
`cp` keep it when they put another version in place. They do change CURRENT, because each run starts its own MANIFEST.
A version from the current run may differ only in the files that take the writes: the newest log and value file.
"""

from __future__ import annotations

import contextlib
import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from agi.core.dht.storage.dir_lock import is_replaced
from agi.core.dht.storage.files import open_shared, share
from agi.core.dht.storage.rocksdb.manifest import manifest_of
from agi.core.dht.storage.rocksdb.missing_files import MARKER

HEAD_BYTES = 4096
"""The first bytes of a MANIFEST list tables by their random ids, and never change."""


class _ManifestIdentity(NamedTuple):
    current: tuple[int, int]
    manifest: Path
    inode: int
    head: bytes


class _WalFile(NamedTuple):
    number: int
    path: str
    inode: int
    size: int
    listed_at: int
    """The directory's modification time when this was its newest log."""


class OwnFiles:
    """The files that identify a database that was just opened. Any thread may use it. Raises OSError.

    Args:
        may_roll_over: whether RocksDB has a reason to replace a MANIFEST of this size.

    Attributes:
        is_value_file_replaced: the same check for the active value file, which RocksDB does not know of.
    """

    def __init__(self, directory: Path, may_roll_over: Callable[[int], bool]) -> None:
        self._directory = directory
        self._current = str(directory / "CURRENT")
        self._may_roll_over = may_roll_over
        self._lock_file = (directory / "LOCK").stat()
        self._seen = self._identify_manifest()
        self._log = self._newest_log()
        self.is_value_file_replaced: Callable[[], bool] = lambda: False

    def seem_replaced(self) -> bool:
        """Like `are_replaced` but looks only at CURRENT and at the files that were last known to take the writes."""
        with contextlib.suppress(OSError):
            if self._stamp() == self._seen.current and self._is_log_unchanged() and not self.is_value_file_replaced():
                return False
        return self.are_replaced()

    def are_replaced(self) -> bool:
        if is_replaced(self._directory, self._lock_file):
            return True
        try:
            if self.is_value_file_replaced() or not self._is_log_intact():
                return True
            while True:
                stamp = self._stamp()
                is_intact = self._is_intact(stamp)
                if is_intact or self._stamp() == stamp:  # Otherwise RocksDB has just started another MANIFEST.
                    return not is_intact
        except (FileNotFoundError, NotADirectoryError):
            return True
        except OSError:  # A network file system may be temporarily unavailable.
            return False

    def disown_directory(self) -> None:
        """Replaces the LOCK file if it has outlived the database's other files, because clients recognize their store
        by that file."""
        if is_replaced(self._directory, self._lock_file):
            return
        draft = self._directory / f"dht.lock.{os.getpid()}"
        with contextlib.suppress(OSError):
            try:
                draft.touch()
                share(self._directory, draft)
                draft.replace(self._directory / "LOCK")
            finally:
                draft.unlink(missing_ok=True)

    def _is_intact(self, stamp: tuple[int, int]) -> bool:
        before = self._seen
        try:
            if stamp == before.current:
                return before.manifest.stat().st_ino == before.inode
            now = self._identify_manifest()
        except (FileNotFoundError, IsADirectoryError):  # CURRENT is empty while `cp` overwrites it.
            return False
        if now.manifest == before.manifest:  # `touch` is harmless.
            is_intact = now.inode == before.inode and now.head.startswith(before.head)
        else:
            is_intact = _order(now.manifest) > _order(before.manifest) and self._is_retired(before.manifest)
        if is_intact:
            self._seen = now
        return is_intact

    def _is_log_unchanged(self) -> bool:
        """Whether the log that was last seen is still in place, and has only grown."""
        before = self._log
        try:
            found = os.stat(before.path)  # noqa: PTH116  # Every sync calls this, and a Path is slower.
        except FileNotFoundError:
            return False
        if found.st_ino != before.inode or found.st_size < before.size:
            return False
        if found.st_size > before.size and self._log is before:
            self._log = before._replace(size=found.st_size)
        return True

    def _is_log_intact(self) -> bool:
        """Whether the newest log is the one that was last seen, or a later one. RocksDB deletes only older logs."""
        while True:
            before = self._log
            changed_at = self._directory.stat().st_mtime_ns
            is_unchanged = self._is_log_unchanged()
            if is_unchanged and changed_at == before.listed_at:
                return True
            with contextlib.suppress(FileNotFoundError):
                now = self._newest_log()
                is_same_file = now.path == before.path and now.inode == before.inode
                if now.number > before.number or (is_unchanged and is_same_file):
                    self._log = now
                    return True
            # If the log and the directory have both changed, the listing may have missed a new log, so try again.
            if is_unchanged or self._directory.stat().st_mtime_ns == changed_at:
                return is_unchanged

    def _newest_log(self) -> _WalFile:
        changed_at = self._directory.stat().st_mtime_ns
        names = os.listdir(self._directory)  # noqa: PTH208  # `glob` would mistake an error for an empty directory.
        logs = []
        for name in names:
            stem = name.removesuffix(".log")
            if name.endswith(".log") and stem.isdecimal():
                logs.append((int(stem), name))
        if not logs:
            raise FileNotFoundError(f"{self._directory} has no write-ahead log")
        number, name = max(logs)
        found = (self._directory / name).stat()
        return _WalFile(number, str(self._directory / name), found.st_ino, found.st_size, changed_at)

    def _is_retired(self, manifest: Path) -> bool:
        try:
            return self._may_roll_over(manifest.stat().st_size)
        except FileNotFoundError:  # RocksDB deletes it, but so do tools that would also delete the marker.
            return (self._directory / MARKER).exists()

    def _identify_manifest(self) -> _ManifestIdentity:
        stamp = self._stamp()
        manifest = manifest_of(self._directory)
        with open_shared(manifest) as file:
            return _ManifestIdentity(stamp, manifest, os.fstat(file.fileno()).st_ino, file.read(HEAD_BYTES))

    def _stamp(self) -> tuple[int, int]:
        found = os.stat(self._current)  # noqa: PTH116  # Every sync calls this, and a Path is slower.
        return found.st_ino, found.st_mtime_ns


def _order(manifest: Path) -> tuple[int, str]:
    return len(manifest.name), manifest.name
