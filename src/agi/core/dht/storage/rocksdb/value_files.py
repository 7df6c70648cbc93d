"""Append-only value files for large records. RocksDB stores only a reference to each record.

RocksDB writes every record to its WAL, to a table, and again at each compaction. For a 64 KiB record, this write
amplification is most of a put's cost. In a value file, a record is written once and never moves while the file lives.

Only the process that created a file appends to it, and written data is immutable. A copy of the data directory can
therefore share the files through hard links, even while the store is running. A shared file is never truncated.
"""

from __future__ import annotations

import contextlib
import os
import struct
from pathlib import Path

import xxhash

from agi.core.dht import system
from agi.core.dht.errors import StorageCorrupt

FILE_BYTES = 64 * 1024 * 1024
"""The target size of a value file. Smaller files free their space sooner, but there are more of them."""
WARM_BYTES = 128 * 1024
"""A prefetch reads this much at a time, because dozens of threads may each hold such a buffer."""
READERS_MAX = 64
"""The maximum number of files kept open for reading."""

MARK = 0xFE
"""The first byte of a reference. No record starts with it, because that would be a version in the year 6360."""
_REFERENCE = struct.Struct(">BIIIQ")
REFERENCE_BYTES = _REFERENCE.size
START = bytes(8)
LOST = _REFERENCE.pack(MARK, 0, 0, 0, 0)
"""Stands in for a record that was in a damaged table (H5). No version can read it, because there is no file 0. What
RocksDB had stored for the key before may follow it."""


class ValueFiles:
    """The value files of one store. All methods run in the event loop, unless they say otherwise.

    A reference is `0xFE | file number (4) | offset (4) | length (4) | xxh3-64 of the record (8)`. Its bytes 1 to 8 are
    the record's position, which increases with every append.

    Attributes:
        live: the approximate number of bytes that are still referenced in each file.
        size: the total size of the files.
        candidates: the files that are new, or have lost records, since the collector last ruled them out.
        file_bytes: the target file size. A record that would exceed it starts a new file.
        pins: for each open checkpoint, the number below which it needs the files.
    """

    def __init__(self, directory: Path, readers_max: int | None = None) -> None:
        self._directory = directory
        self._readers_max = readers_max
        self.file_bytes = FILE_BYTES
        self.live = {number: path.stat().st_size for number, path in listed(directory).items()}
        self.pins: dict[object, int] = {}
        self._sizes = dict(self.live)
        self.size = sum(self._sizes.values())
        self.candidates = set(self.live)
        self._number = max(self.live, default=0)
        self._writer = -1
        self._active: tuple[int, str, int] | None = None
        """The number, path and inode of the file that receives appends."""
        self._position = self._number, self.live.get(self._number, 0)
        self._unsynced: dict[int, int] = {}
        self._synced = self._position
        self._readers: dict[int, int] = {}

    def path(self, number: int) -> Path:
        return self._directory / f"values-{number:08d}.dat"

    @property
    def newest(self) -> int:
        """The number of the active file, which receives appends. 0 if there is none yet."""
        return self._number

    @property
    def written(self) -> int:
        """The size of the active file, in bytes."""
        return self._position[1]

    def _resize(self, number: int, size: int) -> None:
        self.size += size - self.size_of(number)
        self._sizes[number] = size

    def size_of(self, number: int) -> int:
        return self._sizes.get(number, 0)

    @property
    def end(self) -> bytes:
        """The position after the last record."""
        return struct.pack(">II", *self._position)

    @property
    def synced(self) -> bytes:
        """The position up to which all records are synced to disk."""
        return struct.pack(">II", *self._synced)

    def append(self, stored: bytes) -> bytes:
        """Appends a record to the active file and returns its reference.

        Raises OSError, in which case any partially written data is unreferenced.
        """
        length = len(stored)
        number, offset = self._position
        if self.needs_new_file(length):
            number += 1
            offset = 0
            self._begin(number)
        written = system.write_at(self._writer, stored, offset)
        while written < length:  # A short write: if the disk is full, the next one raises.
            written += system.write_at(self._writer, memoryview(stored)[written:], offset + written)
        if number not in self._unsynced:
            self._unsynced[number] = os.dup(self._writer)  # The sync thread closes this duplicate.
        self._position = number, offset + length
        self._resize(number, offset + length)
        self.live[number] += length
        return _REFERENCE.pack(MARK, number, offset, length, xxhash.xxh3_64_intdigest(stored))

    def needs_new_file(self, length: int) -> bool:
        """Whether appending a record of this length would create a file."""
        if self._writer < 0:
            return True
        return self.written > 0 and self.written + length > self.file_bytes

    def _begin(self, number: int) -> None:
        handle = system.open_file(self.path(number), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o644)
        if self._writer >= 0:
            os.close(self._writer)
        self._writer = handle
        self._number = number
        self._position = number, 0
        self.live[number] = 0
        self.candidates.add(number)
        self._active = number, str(self.path(number)), os.fstat(handle).st_ino

    def is_replaced(self) -> bool:
        """Whether another program has deleted, replaced or truncated the active file. May run in any thread. Raises
        OSError."""
        active = self._active
        if active is None:
            return False
        number, path, inode = active
        written = self.size_of(number)
        with contextlib.suppress(FileNotFoundError):
            found = os.stat(path)  # noqa: PTH116  # Every sync calls this, and a Path is slower.
            if found.st_ino == inode and found.st_size >= written:
                return False
        return self._active is active  # Otherwise the event loop has since finished the file, and may collect it.

    def begin_after(self, number: int) -> None:
        """Makes new files use numbers above this one, so that they sort after the recorded sync position."""
        if number > self._number:
            self._number = number
            self._position = self._synced = number, 0

    def finish(self) -> int:
        """Closes the active file, so that the next record starts a new one. Returns a lower bound on its number."""
        self._active = None
        if self._writer >= 0:
            os.close(self._writer)
            self._writer = -1
        return self._number + 1

    def read(self, reference: bytes) -> bytes:
        """Returns the whole record. Raises StorageCorrupt, OSError."""
        return self.beginning(reference, length_of(reference))

    def beginning(self, reference: bytes, length: int) -> bytes:
        """Returns the first bytes of a record. Raises StorageCorrupt, OSError."""
        if reference.startswith(LOST):
            raise StorageCorrupt("it was in a damaged table")
        if len(reference) != REFERENCE_BYTES:
            raise StorageCorrupt("its reference to a value file is damaged")
        _, number, offset, _, _ = _REFERENCE.unpack(reference)
        handle = self._readers.get(number)
        if handle is None:
            handle = self._open(number)
        found = system.read_at(handle, length, offset)
        if len(found) < length:
            raise StorageCorrupt(f"{self.path(number).name} ends before offset {offset + length}")
        return found

    def warm(self, reference: bytes, length: int) -> bytes:
        """Brings a record's first bytes into the page cache, and returns up to WARM_BYTES of them. May run in any
        thread. Raises OSError."""
        _, number, offset, _, _ = _REFERENCE.unpack_from(reference)
        handle = system.open_file(self.path(number), os.O_RDONLY)  # The event loop may close its own at any time.
        try:
            first = system.read_at(handle, min(length, WARM_BYTES), offset)
            for at in range(WARM_BYTES, length, WARM_BYTES):
                system.read_at(handle, min(length - at, WARM_BYTES), offset + at)
            return first
        finally:
            os.close(handle)

    def _open(self, number: int) -> int:
        try:
            handle = system.open_file(self.path(number), os.O_RDONLY)
        except FileNotFoundError:
            raise StorageCorrupt(f"{self.path(number).name} is missing, and records refer to it") from None
        if len(self._readers) >= (self._readers_max or READERS_MAX):
            oldest = next(iter(self._readers))
            os.close(self._readers.pop(oldest))
        self._readers[number] = handle
        return handle

    def is_intact(self, reference: bytes) -> bool:
        """Whether the referenced record is intact, according to its checksum."""
        try:
            return refers_to(reference, self.read(reference))
        except StorageCorrupt:
            return False

    def forget(self, reference: bytes) -> None:
        """Accounts for a record that is no longer referenced."""
        _, number, _, length, _ = _REFERENCE.unpack_from(reference)
        if number in self.live:
            self.live[number] -= length
            self.candidates.add(number)

    @property
    def are_synced(self) -> bool:
        """Whether all records are synced to disk."""
        return self._position == self._synced

    def sync(self) -> bytes:
        """Syncs all records appended before the call, and returns the synced position.

        May run in any thread. Raises OSError.
        """
        synced = self._position
        for number in list(self._unsynced):  # The event loop may re-add the active file meanwhile.
            handle = self._unsynced.pop(number)
            try:
                system.sync_data(handle)
            finally:
                os.close(handle)
        if synced[0] != self._synced[0]:
            system.sync_path(self._directory)
        self._synced = synced
        return struct.pack(">II", *synced)

    def sync_from(self, position: bytes) -> None:
        """Syncs the data from this position on, which an earlier process may have left unsynced. Raises OSError."""
        first = int.from_bytes(position[:4], "big")
        for number in sorted(number for number in self.live if number >= first):
            system.sync_path(self.path(number))
        system.sync_path(self._directory)

    def forget_file(self, number: int) -> None:
        """Closes and stops tracking a file that is no longer referenced."""
        self.live.pop(number, None)
        self.size -= self._sizes.pop(number, 0)
        if number in self._readers:
            os.close(self._readers.pop(number))

    def is_shared(self, number: int) -> bool:
        """Whether a checkpoint needs a file, or another copy has a hard link to it. Raises OSError."""
        if number < max(self.pins.values(), default=0):
            return True
        with contextlib.suppress(FileNotFoundError):
            return self.path(number).stat().st_nlink > 1
        return False

    def cut_after(self, reference: bytes) -> None:
        """Truncates a closed file after this record, unless the file is shared. Raises OSError."""
        _, number, offset, length, _ = _REFERENCE.unpack(reference)
        if offset + length < self.size_of(number) and not self.is_shared(number):
            os.truncate(self.path(number), offset + length)
            self._resize(number, offset + length)

    def delete(self, number: int) -> None:
        """Deletes a closed file. May run in any thread, and takes 30 ms for 64 MiB of cached pages. Raises OSError."""
        system.despite_conflicts(lambda: self.path(number).unlink(missing_ok=True))

    def close(self) -> None:
        """Closes all files without syncing them."""
        handles = [*self._readers.values(), *self._unsynced.values()]
        if self._writer >= 0:
            handles.append(self._writer)
        self._writer = -1
        self._readers.clear()
        self._unsynced.clear()
        for handle in handles:
            with contextlib.suppress(OSError):
                os.close(handle)


def listed(directory: Path) -> dict[int, Path]:
    """Returns the value files in a directory, by number."""
    return {int(path.stem[7:]): path for path in directory.glob("values-*.dat")}


def refers_to(reference: bytes, stored: bytes) -> bool:
    """Whether the record `stored` matches the checksum in `reference`."""
    *_, checksum = _REFERENCE.unpack(reference)
    return bool(xxhash.xxh3_64_intdigest(stored) == checksum)


def with_wrong_checksum(reference: bytes) -> bytes:
    return reference[:-1] + bytes([reference[-1] ^ 0xFF])


def length_of(stored: bytes) -> int:
    """Returns a record's length, given what RocksDB stores for it: the record itself or a reference."""
    return int.from_bytes(stored[9:13], "big") if stored[0] == MARK else len(stored)


def number_of(position: bytes) -> int:
    """Returns the file number of a position."""
    return int.from_bytes(position[:4], "big")
