"""Checks RocksDB's write-ahead log (WAL) files for corruption before RocksDB opens them.

The recovery mode that tolerates a torn last write has three gaps (RocksDB 9.8):

- A record type that belongs to recycled logs makes recovery loop forever. This store never recycles logs.
- A length that points past the end of the file looks like a torn write, so the rest of the log is silently dropped.
- A header of zeros looks like preallocated space, so the rest of its block is silently skipped.

A torn write leaves only the start of a record, whereas a record with a corrupt length is still complete. So `check`
walks the record headers, and if the last record appears truncated, tests whether the stored CRC matches a shorter
length. The walk takes about 0.3 us per record, because it leaves checksum verification to RocksDB. The log consists of
32 KiB blocks of records in the format `crc32c u32 | length u16 | type u8 | data`.
"""

from __future__ import annotations

import contextlib
import os
import struct
from pathlib import Path

from agi.core.dht import system
from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.storage.rocksdb.crc32c import holds_for_a_prefix

BLOCK_BYTES = 32 * 1024
RECORD_HEADER = struct.Struct("<IHB")
_LAST_PLAIN_TYPE = 4
_RECYCLED_TYPES = frozenset((5, 6, 7, 8, 11, 131))
"""Those of all accepted RocksDB versions. `make test-bindings` tries every type."""


def wal_files(directory: Path) -> list[Path]:
    """The write-ahead logs of a store, oldest first."""
    try:
        names = os.listdir(directory)  # noqa: PTH208  # Among thousands of tables, `glob` takes four times as long.
    except (FileNotFoundError, NotADirectoryError, PermissionError):
        return []
    logs = [directory / name for name in names if name.endswith(".log")]
    return sorted((path for path in logs if path.stem.isdecimal()), key=lambda path: int(path.stem))


def wal_bytes(directory: Path) -> int:
    total = 0
    for path in wal_files(directory):
        with contextlib.suppress(FileNotFoundError):  # RocksDB may delete a flushed log at any time.
            total += path.stat().st_size
    return total


def fsync_wal(directory: Path) -> None:
    """Syncs every WAL file directly, because RocksDB refuses to sync after a failed append. Raises OSError."""
    for path in [*wal_files(directory), directory]:
        with contextlib.suppress(FileNotFoundError):  # RocksDB has already flushed this log to durable tables.
            system.sync_path(path)


def check(directory: Path) -> None:
    """Raises StorageCorrupt for corruption that would hang RocksDB's recovery or silently lose data. Raises OSError."""
    for path in wal_files(directory):
        with path.open("rb") as log:
            number = 0
            has_gap = False
            while log.tell() % BLOCK_BYTES == 0:  # Stop after a partial block, because it may be growing.
                block = log.read(BLOCK_BYTES)
                if not block:
                    break
                if has_gap and block.strip(b"\0"):
                    raise _gap_error(path)
                has_gap |= _check_block(path, number, block)
                number += 1


def _gap_error(path: Path) -> StorageCorrupt:
    return StorageCorrupt(f"the write-ahead log is damaged: {path.name} has zeros in place of records")


def _check_block(path: Path, number: int, block: bytes) -> bool:
    """Returns whether the block ends with zeros in place of records."""
    at = 0
    size = len(block)

    while at + RECORD_HEADER.size <= size:
        crc, length, kind = RECORD_HEADER.unpack_from(block, at)
        where = f"{path.name}, offset {number * BLOCK_BYTES + at}"
        if kind in _RECYCLED_TYPES:
            raise StorageCorrupt(f"the write-ahead log is damaged: record type {kind} ({where})")
        if kind == 0 and length == 0:
            if block[at:].strip(b"\0"):
                raise _gap_error(path)
            return True

        end = at + RECORD_HEADER.size + length
        if end > size:
            # RocksDB reports this in a full block, but in the last block it assumes a torn write, perhaps wrongly.
            if size == BLOCK_BYTES or holds_for_a_prefix(crc, block[at + 6 :]):
                raise StorageCorrupt(f"the write-ahead log is damaged: length {length} ({where})")
            return False
        if kind > _LAST_PLAIN_TYPE:
            return False  # A newer record format; leave it to RocksDB.
        at = end
    return False
