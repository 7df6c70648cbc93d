"""The states of a RocksDB store's database. storage/rocksdb/supervisor.py makes the transitions.

    Closed           ->  Writable, ReadOnly    it is opened
    Writable         ->  DiskFull              a write, a flush or a background sync has found no space
    Writable         ->  Repairing             a compaction has met a bad block, or a damaged table is to be removed
    Reopening        ->  Writable              it has been reopened
    Reopening        ->  DiskFull              reopening has found no space
    any open state   ->  Failed                any other failure of a write, a sync or reopening
    any open state   ->  Closed                it is closed

States are immutable, so that the sync thread can make a transition with one assignment.
"""

from __future__ import annotations

from dataclasses import dataclass

from agi.core.dht.errors import StorageError, StorageFull


@dataclass(frozen=True)
class Writable:
    """The database takes writes. On a full disk, the store may still admit only deletions (storage/reserve.py)."""


@dataclass(frozen=True)
class Refusing:
    """The base of the states in which every write raises a copy of `error`."""

    error: StorageError


class Closed(Refusing):
    """The store has not been opened yet, or has been closed."""


class ReadOnly(Refusing):
    """The store was opened only for reading."""


class Failed(Refusing):
    """Writes are refused permanently, because the disk's contents are unknown (D2). Reads still work."""


@dataclass(frozen=True)
class Reopening(Refusing):
    """The base of the states that end when the database has been reopened. Reads still work.

    Whatever the cause, writes raise StorageFull, which tells their callers that nothing was written and a retry may
    succeed.
    """

    error: StorageFull


class DiskFull(Reopening):
    """The disk has filled up, and the store has released its reserve to make room for reopening."""


class Repairing(Reopening):
    """A table has a bad block. The store keeps its reserve."""


EngineState = Writable | Refusing


def state_after(failure: StorageError) -> DiskFull | Failed:
    """Returns the state that follows a failed write or sync."""
    return DiskFull(failure) if isinstance(failure, StorageFull) else Failed(failure)
