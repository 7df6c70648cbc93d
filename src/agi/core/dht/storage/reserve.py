"""Reserves disk space with a ballast file, so that a store can still delete on a full disk.

A deletion is itself a write, and so is every step that frees its space. The store therefore keeps a file whose only
purpose is to occupy space. When the disk fills up, the store truncates the file and accepts only deletions until it can
restore the file in full. Checking the free space would not work instead, because that ignores most quotas.

An empty file means that the reserve is in use, so this state survives a restart.
"""

from __future__ import annotations

import os
import random
import threading
from pathlib import Path

from agi.core.dht import system

MIB = 1024 * 1024
SHARE, BYTES_MAX = 3, 256 * MIB
"""The disk space reserved for deletions on a full disk is the data size divided by SHARE, up to BYTES_MAX. RocksDB
needs that much to compact its newest tables."""
STEP_BYTES = 8 * MIB
"""That share is rounded down to a multiple of this, so a small store reserves nothing."""
LOW_BYTES = 128 * MIB
"""A disk with less free space than this may soon be full, so even a small store reserves STEP_BYTES on it, plus
what it takes to remove all records, up to this size. A small store is compacted as a whole, for which there is
no room while most of its bytes are live, and a small record stays live as its tombstone."""
TOMBSTONE_BYTES, KEY_COPIES = 128, 5
"""What removing a record takes: a tombstone of about this size, and this many copies of the key. A burst of conditional
deletes logs each key three times and flushes it twice. Once the log is gone, purging needs two more copies."""
SPARE_BYTES = 8 * MIB
"""After the disk was full, the store accepts new values again once it can recreate its space-reserving file and still
have this many bytes free."""
RESUME_SPARE_BYTES, RESUME_SPARE_FILES = 2 * MIB, 16
"""The free bytes and inodes required to reopen after a full disk, in addition to the unflushed part of the WAL."""


class Reserve:
    """A placeholder file that reserves disk space in a data directory, so that deletions still work on a full disk.

    The file is resized in a thread, while a write may find the disk full at any moment. A lock orders the two, because
    a store whose released reserve is removed or refilled would accept new data, and then have no space for deletions.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._path = directory / "reserve"
        self._lock = threading.RLock()

    @property
    def in_use(self) -> bool:
        """Whether the placeholder file has been emptied to free its space, because the disk was full."""
        try:
            with self._lock:
                return self._path.stat().st_size == 0
        except OSError:
            return False

    @property
    def exists(self) -> bool:
        return self._path.exists()

    def free_bytes(self) -> int:
        """Returns the free space of the directory's file system. Raises OSError."""
        return system.disk_space(self.directory)[0]

    def is_low(self) -> bool:
        """Whether the disk may soon be full. Raises OSError."""
        return self.free_bytes() < LOW_BYTES

    def release(self) -> bool:
        """Empties the placeholder file, so that deletions can use its disk space. Returns whether that freed any.
        Raises OSError."""
        with self._lock:
            if self.in_use or not self._path.exists():
                return False
            os.truncate(self._path, 0)
            return True

    def delete_old_logs(self) -> bool:
        """Frees more space at startup by deleting RocksDB's old info logs. Returns whether there were any."""
        logs = list(self.directory.glob("LOG.old.*"))
        for log in logs:
            log.unlink()
        return bool(logs)

    def fit(self, data_bytes: int, removal_bytes: int = 0) -> bool:
        """Resizes the placeholder file that reserves disk space to `wanted_bytes`, but using at most half of the free
        space. A file that has been emptied for a full disk is left to `restore`.

        Returns whether it reached the target size. May run in any thread. Raises OSError, leaving the size unchanged.
        """
        with self._lock:
            if self.in_use:
                return False
            try:
                return self._resize(data_bytes, removal_bytes)
            finally:
                if self.in_use:  # The first allocation has failed, which must not look like a release.
                    self._path.unlink()

    def _resize(self, data_bytes: int, removal_bytes: int) -> bool:
        size = self._path.stat().st_size if self._path.exists() else 0
        free = self.free_bytes()
        is_low, available = size + free < LOW_BYTES, size + free // 2
        target = wanted_bytes(data_bytes, removal_bytes, is_low=is_low)
        wanted = min(target, available) // STEP_BYTES * STEP_BYTES
        if is_low and wanted:  # A small disk has no room for a whole further step.
            wanted = max(wanted, min(wanted_bytes(0, removal_bytes, is_low=True), available // MIB * MIB))
        if wanted > size:
            self._grow(size, wanted)
        elif wanted == 0:
            self._path.unlink(missing_ok=True)
        elif wanted <= size // 2:
            os.truncate(self._path, wanted)
        return wanted == target

    def restore(self, data_bytes: int, removal_bytes: int = 0, *, compacts: bool = False) -> bool:
        """Reserves disk space again after a full disk, by regrowing the emptied placeholder file. Returns False if
        there is not enough free space yet. With `compacts`, as much again must stay free for a pending compaction.

        May run in any thread. Raises OSError, leaving the file empty.
        """
        wanted = wanted_bytes(data_bytes, removal_bytes, is_low=True)
        if self.free_bytes() < wanted * (2 if compacts else 1) + SPARE_BYTES:
            return False
        with self._lock:
            self._grow(0, wanted)
        return True

    def _grow(self, size: int, wanted: int) -> None:
        handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | system.O_PLAIN, 0o644)
        try:
            try:
                system.allocate(handle, size, wanted - size)
                system.sync_file(handle)  # Some file systems report a lack of space only now.
                if system.allocated_bytes(handle) < wanted:  # The file system did not allocate the blocks.
                    block = random.randbytes(MIB)  # Random, in case the file system compresses.
                    for offset in range(0, wanted, MIB):
                        system.write_at(handle, block, offset)
                    system.sync_file(handle)
            except OSError:
                os.ftruncate(handle, size)
                raise
        finally:
            os.close(handle)


def removal_bytes_of(records: int, key_bytes: float) -> int:
    """Returns the disk space that it takes to delete and purge this many records, whose keys have this average size."""
    return int(records * (TOMBSTONE_BYTES + KEY_COPIES * key_bytes))


def wanted_bytes(data_bytes: int, removal_bytes: int = 0, *, is_low: bool = False) -> int:
    """Returns the size of the reserve for this much data, whose removal takes `removal_bytes`. `is_low` says whether
    the disk has less than LOW_BYTES."""
    share = min(data_bytes // SHARE, BYTES_MAX) // STEP_BYTES * STEP_BYTES
    return max(share, STEP_BYTES + min(removal_bytes // MIB * MIB, LOW_BYTES)) if is_low else share


def has_room(directory: Path, log_bytes: int) -> bool:
    """Whether the disk has space and inodes to replay a WAL of this size. Raises OSError."""
    free, _, inodes = system.disk_space(directory)
    return free >= log_bytes + RESUME_SPARE_BYTES and (inodes is None or inodes >= RESUME_SPARE_FILES)
