"""Detects that the files of an open database were deleted or replaced.

LOCK reveals a directory that was swapped as a whole. But it is the same in every version of a store, so git, rsync and
`cp` keep it when they put another version in place. They do change CURRENT, because each run starts its own MANIFEST.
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


class _Seen(NamedTuple):
    current: tuple[int, int]
    manifest: Path
    inode: int
    head: bytes


class OwnFiles:
    """The files that identify a database that was just opened. Any thread may use it. Raises OSError.

    Args:
        may_roll_over: whether RocksDB has a reason to replace a MANIFEST of this size.
    """

    def __init__(self, directory: Path, may_roll_over: Callable[[int], bool]) -> None:
        self._directory = directory
        self._current = str(directory / "CURRENT")
        self._may_roll_over = may_roll_over
        self._lock_file = (directory / "LOCK").stat()
        self._seen = self._look()

    def seem_replaced(self) -> bool:
        """Like `are_replaced` with a single system call, but misses the loss of files other than CURRENT."""
        with contextlib.suppress(OSError):
            if self._stamp() == self._seen.current:
                return False
        return self.are_replaced()

    def are_replaced(self) -> bool:
        if is_replaced(self._directory, self._lock_file):
            return True
        try:
            while True:
                stamp = self._stamp()
                is_intact = self._is_intact(stamp)
                if is_intact or self._stamp() == stamp:  # Otherwise RocksDB has just started another MANIFEST.
                    return not is_intact
        except (FileNotFoundError, NotADirectoryError):
            return True
        except OSError:  # A network file system may be temporarily unavailable.
            return False

    def disown(self) -> None:
        """Replaces LOCK if it has outlived the other files, because clients recognize their store by it."""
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
            now = self._look()
        except (FileNotFoundError, IsADirectoryError):  # CURRENT is empty while `cp` overwrites it.
            return False
        if now.manifest == before.manifest:  # `touch` is harmless.
            is_intact = now.inode == before.inode and now.head.startswith(before.head)
        else:
            is_intact = _order(now.manifest) > _order(before.manifest) and self._is_retired(before.manifest)
        if is_intact:
            self._seen = now
        return is_intact

    def _is_retired(self, manifest: Path) -> bool:
        try:
            return self._may_roll_over(manifest.stat().st_size)
        except FileNotFoundError:  # RocksDB deletes it, but so do tools that would also delete the marker.
            return (self._directory / MARKER).exists()

    def _look(self) -> _Seen:
        stamp, manifest = self._stamp(), manifest_of(self._directory)
        with open_shared(manifest) as file:
            return _Seen(stamp, manifest, os.fstat(file.fileno()).st_ino, file.read(HEAD_BYTES))

    def _stamp(self) -> tuple[int, int]:
        found = os.stat(self._current)  # noqa: PTH116  # Every sync calls this, and a Path is slower.
        return found.st_ino, found.st_mtime_ns


def _order(manifest: Path) -> tuple[int, str]:
    return len(manifest.name), manifest.name
