"""Reserves disk space with a ballast file, so that a store can still delete on a full disk.

A deletion is itself a write, and so is every step that frees its space. The store therefore keeps a file whose only
purpose is to occupy space. When the disk fills up, the store truncates the file and accepts only deletions until it can
restore the file in full. Checking the free space would not work instead, because that ignores most quotas. For the same
reason, the file's size follows from what it takes to empty the store, however much space seems to be free.

An empty file means that the reserve is in use, so this state survives a restart.
"""

from __future__ import annotations

import contextlib
import errno
import os
import random
import threading
from pathlib import Path

from agi.core.dht import system

MIB = 1024 * 1024
SHARE = 3
BYTES_MAX = 256 * MIB
"""The disk space reserved for deletions on a full disk is the data size divided by SHARE, up to BYTES_MAX. RocksDB
needs that much to compact its newest tables."""
STEP_BYTES = 8 * MIB
"""That share is rounded down to a multiple of this. It is also the most that a reserve has on top of what emptying the
store takes, for the WAL of the deletions and for the writes since the last resize."""
DATA_BYTES_MIN = 2 * MIB
MARGIN_SHARE = 4
"""A store with less data than DATA_BYTES_MIN reserves nothing. The margin of a larger one is that amount plus the data
size divided by MARGIN_SHARE, up to STEP_BYTES."""
LOW_SPACE_BYTES = 128 * MIB
"""A disk with less free space than this may soon be full, so even an empty store reserves the whole margin on it."""
REMOVAL_SPACE_BYTES_MAX = 384 * MIB
"""The room for removing records is limited to this, or to the size of the tables divided by SHARE if that is more. It
is enough to compact the tables that piled up while the disk was filling, after which deletions return space as they
go. A smaller store has no room to compact while most of its bytes are live, and a small record stays live as its
tombstone."""
TOMBSTONE_BYTES = 128
KEY_COPIES = 5
"""What removing a record takes: a tombstone of about this size, and this many copies of the key. A burst of conditional
deletes logs each key three times and flushes it twice. Once the log is gone, purging needs two more copies."""
SPARE_BYTES = 8 * MIB
"""After the disk was full, the store accepts new values again once it has room for its reserve and this many bytes
more, or twice the reserve if that is less."""
RESUME_SPARE_BYTES = 2 * MIB
RESUME_SPARE_FILES = 16
"""The free bytes and inodes required to reopen after a full disk, in addition to the unflushed part of the WAL."""


class Reserve:
    """A placeholder file that reserves disk space in a data directory, so that deletions still work on a full disk.

    The file is resized in a thread, while a write may find the disk full at any moment. A lock keeps a resize from
    undoing the release of the reserve: the store would accept new data again, and then have no space for deletions.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self._path = directory / "reserve"
        self._lock = threading.RLock()
        self._is_known_solid = False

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

    @property
    def size(self) -> int:
        return self._path.stat().st_size if self._path.exists() else 0

    def free_bytes(self) -> int:
        """Returns the free space of the directory's file system. Raises OSError."""
        return system.disk_space(self.directory)[0]

    def is_low(self) -> bool:
        """Whether the disk may soon be full. Raises OSError."""
        return self.free_bytes() < LOW_SPACE_BYTES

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

    def fit(self, data_bytes: int, emptying_bytes: int = 0, *, may_shrink: bool = True) -> bool:
        """Resizes the placeholder file that reserves disk space to `next_size`, as far as a quota
        allows. A file that has been emptied for a full disk is left to
        `restore`.

        Returns whether it reached the target size. May run in any thread. Raises OSError.
        """
        with self._lock:
            if self.in_use:
                return False
            try:
                return self._resize(data_bytes, emptying_bytes, may_shrink)
            finally:
                if self.in_use:  # The first allocation has failed, which must not look like a release.
                    self._path.unlink()

    def _resize(self, data_bytes: int, emptying_bytes: int, may_shrink: bool) -> bool:
        if not self._is_known_solid:  # Checked only once, because some file systems count new blocks late.
            self._remove_if_sparse()
            self._is_known_solid = True
        size = self.size
        free = self.free_bytes()
        target = target_reserve_bytes(data_bytes, emptying_bytes, is_low=size + free < LOW_SPACE_BYTES)
        wanted = next_size(size, target, free, may_shrink=may_shrink)
        if wanted > size:
            return self._grow(size, wanted) == target
        if wanted == 0:
            self._path.unlink(missing_ok=True)
        elif wanted < size:
            os.truncate(self._path, wanted)
        return wanted >= target

    def _remove_if_sparse(self) -> None:
        """Removes a file that reserves nothing, as after a copy of the directory."""
        with contextlib.suppress(FileNotFoundError):
            with self._path.open("rb") as file:
                is_sparse = system.allocated_bytes(file.fileno()) < os.fstat(file.fileno()).st_size
            if is_sparse:
                self._path.unlink()

    def remove_if_room(self) -> None:
        """Removes the reserve of a closed store, unless it is in use or the disk is low, because the store may then
        need it to reopen. Raises OSError."""
        with self._lock:
            if not self.in_use and not self.is_low():
                self._path.unlink(missing_ok=True)

    def restore(self, wanted: int, needed: int) -> int:
        """Regrows the emptied placeholder file to `wanted` bytes, if the disk has room for `needed` bytes.

        Returns the room that it found, up to `needed`. It measures by allocating the space, because nothing else
        reveals a quota, so other writes may fail meanwhile. May run in any thread. Raises OSError, leaving the file
        empty.
        """
        with self._lock:
            room = 0
            try:
                room = self._grow(0, needed)
            finally:
                os.truncate(self._path, wanted if room == needed else 0)
            return room

    def _grow(self, size: int, wanted: int) -> int:
        """Extends the file as far towards `wanted` as the disk allows, to within 1 MiB. Returns its new size."""
        handle = os.open(self._path, os.O_WRONLY | os.O_CREAT | system.O_PLAIN, 0o644)
        try:
            piece = STEP_BYTES * 4
            while size < wanted:
                piece = min(piece, wanted - size)
                if _grow_file(handle, size, piece):
                    size += piece
                elif not (piece := piece // 2 // MIB * MIB):
                    break
            return size
        finally:
            os.close(handle)


def _grow_file(handle: int, size: int, more: int) -> bool:
    """Allocates `more` bytes at the end of a file of this size. Returns False if there is no room for them. Raises
    OSError. The size is unchanged in both cases."""
    try:
        system.allocate(handle, size, more)
        system.sync_file(handle)  # Some file systems report a lack of space only now.
        if system.allocated_bytes(handle) < size + more:  # The file system did not allocate the blocks.
            block = random.randbytes(MIB)  # Random, in case the file system compresses.
            for offset in range(size, size + more, MIB):
                system.write_at(handle, block, offset)
            system.sync_file(handle)
    except OSError as error:
        os.ftruncate(handle, size)
        if error.errno not in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG):
            raise
        return False
    return True


def removal_bytes_of(records: int, key_bytes: float, table_bytes: int) -> int:
    """Returns the disk space that it takes to delete and purge this many records, given the average size of their keys
    and the size of the tables that contain them."""
    return min(
        int(records * (TOMBSTONE_BYTES + KEY_COPIES * key_bytes)), max(REMOVAL_SPACE_BYTES_MAX, table_bytes // SHARE)
    )


def target_reserve_bytes(data_bytes: int, emptying_bytes: int = 0, *, is_low: bool = False) -> int:
    """Returns the size of the reserve for this much data.

    Args:
        emptying_bytes: the free space that it takes to reopen the store and remove all of its records.
        is_low: whether the disk has less than LOW_SPACE_BYTES.
    """
    if data_bytes < DATA_BYTES_MIN and not is_low:
        return 0
    share = min(data_bytes // SHARE, BYTES_MAX) // STEP_BYTES * STEP_BYTES
    margin = STEP_BYTES if is_low else min(DATA_BYTES_MIN + data_bytes // MARGIN_SHARE // MIB * MIB, STEP_BYTES)
    return max(share, margin + emptying_bytes // MIB * MIB)


def next_size(size: int, target: int, free_bytes: int, *, may_shrink: bool) -> int:
    """Returns the size to give a reserve. It never grows beyond half of the space that would be free without it, but it
    keeps what it has while the disk fills up."""
    if target <= size:
        return target if may_shrink and target <= size // 2 else size
    wanted = min(target, (size + free_bytes) // 2 // MIB * MIB)
    return max(size, wanted) if wanted >= min(target, STEP_BYTES) else size  # A smaller one would be useless.


def has_room(directory: Path, log_bytes: int) -> bool:
    """Whether the disk has space and inodes to replay a WAL of this size. Raises OSError."""
    free, _, inodes = system.disk_space(directory)
    return free >= log_bytes + RESUME_SPARE_BYTES and (inodes is None or inodes >= RESUME_SPARE_FILES)
