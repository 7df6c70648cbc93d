"""Tracks whether a RocksDB store has room on its disk, and releases its reserve (storage/reserve.py) if not."""

from __future__ import annotations

import contextlib
from pathlib import Path

from agi.core.dht.errors import StorageError, StorageFull
from agi.core.dht.storage.reserve import Reserve, has_room
from agi.core.dht.storage.reserve_state import Phase, ReserveState
from agi.core.dht.storage.rocksdb import wal_check
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.options import WRITE_BUFFERS_BYTES
from agi.core.dht.storage.rocksdb.value_files import ValueFiles


class DiskSpace:
    """The reserve of one store and its state, which the supervisor and the reserve keeper both change."""

    def __init__(self, directory: Path) -> None:
        self.reserve = Reserve(directory)
        self.state = ReserveState()

    @property
    def is_recovering(self) -> bool:
        return self.state.phase is Phase.RECOVERING

    @property
    def blocks_writes(self) -> bool:
        return self.state.pause is not None

    def note_opened(self, cause: StorageFull) -> None:
        """Notes that the database is open. `cause` is the error for new data, if the reserve is in use."""
        self.state = self.state.opened(cause if self.reserve.in_use else None)

    def note_failure(self, failure: StorageError, wait_until: float) -> None:
        """Notes a failed write, and releases the reserve if the disk is full."""
        has_freed_space = False
        if isinstance(failure, StorageFull):
            with contextlib.suppress(OSError):
                has_freed_space = self.reserve.release()
        self.state = self.state.failed(failure, has_freed_space=has_freed_space, wait_until=wait_until)

    def note_stopped(self) -> None:
        self.state = self.state.stopped()

    def file_bytes(self, engine: Engine, files: ValueFiles) -> int:
        return engine.numbers()["sst_bytes"] + wal_check.wal_bytes(self.reserve.directory) + files.size

    def free_bytes(self, engine: Engine, files: ValueFiles) -> int:
        """Returns the space that the store can still use. Raises OSError."""
        return self.state.free_bytes(self.reserve.free_bytes(), self.file_bytes(engine, files))


def can_reopen(directory: Path, engine: Engine | None) -> bool:
    """Whether the disk has space to replay the WAL and create new files. Raises OSError."""
    if engine is not None and engine.displaced:  # Reopening would create an empty store.
        raise OSError(f"{directory} was emptied, moved or replaced")
    needed = min(wal_check.wal_bytes(directory), WRITE_BUFFERS_BYTES)
    if engine is not None:  # Most of the WAL is already in tables; a replay writes only the rest.
        needed = min(needed, engine.numbers()["memtable_bytes"])
    return has_room(directory, needed)
