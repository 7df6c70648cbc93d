"""Retains a store's recent writes until a sync has covered them.

A network file system may drop writes that it already accepted when it finds that its server is full. RocksDB's WAL then
lacks writes that never reported an error, so the store rewrites them from this buffer.
"""

from __future__ import annotations

import contextlib
from collections import deque
from collections.abc import Callable

from agi.core.dht.errors import StorageError
from agi.core.dht.storage.base import RecordBatch

KEPT_BYTES_MAX = 64 * 1024 * 1024
"""The size limit of the in-memory copies of writes that are not synced to disk yet. If a slow sync lets them exceed it,
the oldest copies are discarded."""


class Unsynced:
    """In-memory copies of the write batches that are not synced to disk yet, in order. They are written again if the
    file system loses them."""

    def __init__(self) -> None:
        self._kept: deque[tuple[RecordBatch, int]] = deque()
        self._bytes = 0
        self._synced = 0
        self.written = 0
        """The total number of write batches added so far. Read it when a disk sync starts, and pass that value to
        `synced` when the sync finishes."""

    def __len__(self) -> int:
        return len(self._kept)

    @property
    def discarded(self) -> int:
        """The number of unsynced write batches whose copies were discarded because the buffer was full, and which
        therefore cannot be written again."""
        return self.written - self._synced - len(self._kept)

    def add(self, batch: RecordBatch, size: int) -> None:
        """Retains a batch. `size` is the total size of its records, in bytes."""
        self._kept.append((batch, size))
        self._bytes += size
        self.written += 1
        while self._bytes > KEPT_BYTES_MAX:
            self._drop()

    def synced(self, written: int) -> None:
        """Drops the first `written` batches, which a sync has covered."""
        self._synced = max(self._synced, written)
        while len(self._kept) > self.written - self._synced:
            self._drop()

    def batches(self) -> list[tuple[RecordBatch, int]]:
        """Returns each batch with its size, in order."""
        return list(self._kept)

    def repeat(
        self, store: Callable[[RecordBatch], object], holds: Callable[[bytes, bytes], bool], following: Unsynced
    ) -> None:
        """Writes again the buffered batches that were lost from the write-ahead log (WAL) before they were synced.

        `store` writes a batch and adds it to `following`, the buffer that replaces this one. If it raises StorageError,
        the remaining batches are added there too. `holds` returns whether the database has a given key and record.
        """
        batches = self.batches()
        for at in reversed(range(len(batches))):
            if batches[at][0].records:
                newest = {key: record for batch, _ in batches for key, record in batch.records.items()}
                with contextlib.suppress(StorageError, OSError):  # The record is missing from its value file.
                    if all(map(holds, newest, newest.values())):  # Then the WAL has all earlier batches too.
                        del batches[: at + 1]
                break
        for at, (batch, _) in enumerate(batches):
            try:
                store(batch)
            except StorageError:
                for left, size in batches[at:]:
                    following.add(left, size)
                raise

    def _drop(self) -> None:
        self._bytes -= self._kept.popleft()[1]
