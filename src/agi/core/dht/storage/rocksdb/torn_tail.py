"""Cuts off the partly written end that a power loss can leave in a write-ahead log or the MANIFEST.

A file system may store a file's new size before its data, so unsynced sectors can read as zeros, even before sectors
that were written. RocksDB tolerates a log that ends early, but takes zeros for corruption and never opens again.

A synced sector that the disk has zeroed looks the same. To hide as little damage as possible, a file is cut only

- after an unclean stop,
- at a record that fails its checksum and has a sector of zeros, unless one flipped bit explains it, and
- for the MANIFEST, if all the files that its remaining records need are still there.

The bytes that were cut are kept beside the file. All other damage is reported when the store opens.
"""

from __future__ import annotations

import os
import shutil
from pathlib import Path
from typing import NamedTuple

import structlog

from agi.core.dht import system
from agi.core.dht.storage.dir_lock import is_locked
from agi.core.dht.storage.files import CUT_PREFIX, open_shared, share
from agi.core.dht.storage.rocksdb import missing_files
from agi.core.dht.storage.rocksdb.crc32c import flipped_byte, masked_crc32c
from agi.core.dht.storage.rocksdb.manifest import LiveTables, manifest_of
from agi.core.dht.storage.rocksdb.wal_check import BLOCK_BYTES, RECORD_HEADER, wal_files

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.torn_tail")

SECTOR_BYTES = 512
KEPT_FILES = 4
"""How many of the files with earlier cuts are kept."""
_LENGTH_OFFSET = 4
_TYPE_OFFSET = RECORD_HEADER.size - 1


class Tear(NamedTuple):
    """A file whose bytes from `offset` on may never have been synced."""

    path: Path
    offset: int


def find(directory: Path) -> list[Tear]:
    """Returns where a store's files must be cut, in the order in which to cut them. Raises OSError."""
    if not (directory / "CURRENT").exists() or not manifest_of(directory).is_file():
        return []
    log_tears = _log_tears(directory) if (directory / missing_files.MARKER).exists() else []
    return log_tears + _manifest_tears(directory)


def cut(directory: Path) -> None:
    """Cuts the torn files of a store, unless it is open. It may be interrupted and repeated. Raises OSError."""
    tears = find(directory)
    if not tears or is_locked(directory):
        return
    earlier = sorted(directory.glob(f"{CUT_PREFIX}*"), key=lambda path: path.stat().st_mtime, reverse=True)
    for path in earlier[KEPT_FILES:]:
        path.unlink()
    for path, offset in tears:
        kept = directory / f"{CUT_PREFIX}{path.name}.{offset}"
        with path.open("r+b") as file, kept.open("wb") as copy:
            share(directory, kept)
            file.seek(offset)
            shutil.copyfileobj(file, copy)
            copy.flush()
            system.sync_file(copy.fileno())
            system.sync_path(directory)
            _log.warning("unsynced_end_cut", file=str(path), bytes=copy.tell(), kept_in=kept.name)
            file.truncate(offset)
            system.sync_file(file.fileno())


def delete_kept(directory: Path) -> None:
    """Deletes the bytes of earlier cuts. Raises OSError."""
    for path in directory.glob(f"{CUT_PREFIX}*"):
        path.unlink()


def _log_tears(directory: Path) -> list[Tear]:
    logs = missing_files.logs_to_replay(directory, wal_files(directory))
    for index, log in enumerate(logs):
        if (offset := _first_torn_record(log)) is not None:
            # Logs are synced in order, so the later ones are unsynced too. Their writes must not outlive earlier ones.
            later = [Tear(path, 0) for path in logs[index + 1 :] if path.stat().st_size]
            return [*reversed(later), Tear(log, offset)]
    return []


def _manifest_tears(directory: Path) -> list[Tear]:
    manifest = manifest_of(directory)
    offset = _first_torn_record(manifest)
    if offset is None or offset < max(1, missing_files.closed_manifest_bytes(directory)):
        return []
    # RocksDB deletes files only after it has synced the record that replaces them.
    tables = LiveTables(manifest).update(until=offset)
    has_tables = all((directory / name).exists() for name in tables)
    return [Tear(manifest, offset)] if has_tables and not missing_files.missing_logs(directory, offset) else []


def _first_torn_record(path: Path) -> int | None:
    """Returns the offset of the first record that fails its checksum, if an unwritten sector is the reason."""
    with open_shared(path) as file:
        for start in range(0, os.fstat(file.fileno()).st_size, BLOCK_BYTES):
            block = file.read(BLOCK_BYTES)
            at = 0
            while at + RECORD_HEADER.size <= len(block):
                checksum, length, _ = RECORD_HEADER.unpack_from(block, at)
                end = at + RECORD_HEADER.size + length
                if end > len(block):  # The file ends early, which is harmless, or the length is damaged.
                    return None
                if masked_crc32c(block[at + _TYPE_OFFSET : end]) != checksum:
                    return start + at if _is_torn(block, at, end) else None
                at = end
    return None


def _is_torn(block: bytes, start: int, end: int) -> bool:
    """Whether an unwritten sector is the best explanation of why a record fails its checksum."""
    zeroed = _zeroed_sectors(block, start, end)
    if not zeroed:
        return False
    # The zeros may be part of a value, with the real damage elsewhere.
    flipped = _flipped_byte(block, start)
    return flipped is None or flipped // SECTOR_BYTES in zeroed


def _zeroed_sectors(block: bytes, start: int, end: int) -> list[int]:
    """Returns the numbers of a record's sectors that are all zeros. Its first sector counts from the start of the
    record, because earlier records may have been synced, and its last sector only up to the end of the file."""
    zeroed = []
    while start < end:
        boundary = start - start % SECTOR_BYTES + SECTOR_BYTES
        length = min(boundary, len(block)) - start
        if not block[start] and block.count(0, start, boundary) == length:
            zeroed.append(start // SECTOR_BYTES)
        start = boundary
    return zeroed


def _flipped_byte(block: bytes, start: int) -> int | None:
    """Returns the offset in the block at which one flipped bit would explain why a record fails its checksum."""
    checksum, length, _ = RECORD_HEADER.unpack_from(block, start)
    checked = block[start + _TYPE_OFFSET :]  # The checksum covers the type and the data.
    difference: int = masked_crc32c(checked[: 1 + length]) ^ checksum
    if difference.bit_count() == 1:  # The bit is in the checksum itself.
        return start + (difference.bit_length() - 1) // 8
    for bit in range(16):  # It may be in the length.
        original_length = length ^ (1 << bit)
        if masked_crc32c(checked[: 1 + original_length]) == checksum:
            return start + _LENGTH_OFFSET + bit // 8
    flipped = flipped_byte(checksum, checked[: 1 + length])
    return None if flipped is None else start + _TYPE_OFFSET + flipped
