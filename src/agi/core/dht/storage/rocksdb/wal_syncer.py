"""Syncs a RocksDB store's write-ahead log (WAL) and value files. After a failed sync, no later one succeeds (D2).

After a failed fsync the kernel may have dropped the dirty pages, so a second one could succeed without the data.
Every later sync therefore fails too, and the store stops. The exception is a full disk with `WalSync.INTERVAL`: those
writes are already acknowledged, so the store reopens its database and rewrites them (`unsynced`).

Syncs run in order in one thread, without the GIL, and each covers all earlier writes (group commit).
"""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path

from agi.core.dht.errors import Overloaded, StorageClosed, StorageError, StorageFull
from agi.core.dht.storage.base import SyncDone, WalSync
from agi.core.dht.storage.rocksdb import wal_check
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.failures import copy_error, is_disk_full
from agi.core.dht.storage.rocksdb.interfaces import SyncOwner
from agi.core.dht.storage.rocksdb.large_records import LargeRecords
from agi.core.dht.storage.sync_thread import SyncThread
from agi.core.dht.storage.unsynced import Unsynced

SYNC_TIMEOUT_S = 30.0


class WalSyncer:
    """Makes the writes of one store durable.

    Args:
        interval_s: the time between background syncs with `WalSync.INTERVAL`.

    Attributes:
        thread: the sync thread. None unless the store is open.
        error: the error of a failed sync, which all later syncs repeat. StorageFull if the store can recover from it.
        unsynced: the batches that no sync has covered yet.
        is_dirty: whether anything was written since the last `submit`.
    """

    def __init__(self, supervisor: SyncOwner, mode: WalSync, interval_s: float) -> None:
        self._supervisor = supervisor
        self._mode = mode
        self._interval_s = interval_s
        self.thread: SyncThread | None = None
        self.error: StorageError | None = None
        self.unsynced = Unsynced()
        self.is_dirty = False
        self._timer: asyncio.TimerHandle | None = None

    def start(self, name: str, directory: Path, large: LargeRecords) -> None:
        """Starts the sync thread for a store that has just opened its files in `directory`."""
        self._directory = directory
        self._large = large
        self._loop = asyncio.get_running_loop()
        self.unsynced = Unsynced()
        self.is_dirty = False
        self._timer = None
        self.thread = SyncThread(f"sync {name}")
        self.error = None

    def stop(self) -> SyncThread | None:
        """Refuses further syncs. Returns the thread, if it was started, which the caller must stop."""
        thread = self.thread
        self.thread = None
        if self._timer is not None:
            self._timer.cancel()
        return thread

    def pause(self, seconds: float, done: SyncDone) -> None:
        """Implements `RecordStore.pause`."""
        if self.thread is None:
            raise StorageClosed("the store is not open")
        self.thread.pause(seconds, done)

    def submit(self, done: SyncDone) -> None:
        """Starts a sync of all earlier writes, and passes its outcome to `done`. Raises Overloaded, StorageError."""
        if self.thread is None:
            raise StorageClosed("the store is not open")
        written = self.unsynced.written

        def ended(error: Exception | None) -> None:
            if error is None and self._supervisor.is_writable:
                self.unsynced.synced(written)
            done(error)

        self.thread.submit(partial(self.flush_wal, self._supervisor.readable_engine()), ended)
        self.is_dirty = False  # The thread works in order, so this sync covers all writes up to now.

    async def sync(self) -> None:
        """Syncs all earlier writes, and waits for that. Raises Overloaded, StorageError."""
        if self.thread is None:
            raise StorageClosed("the store is not open")
        written = self.unsynced.written
        await self.thread.run(partial(self.flush_wal, self._supervisor.readable_engine()), SYNC_TIMEOUT_S, "a sync")
        if self._supervisor.is_writable:
            self.unsynced.synced(written)

    def flush_wal(self, engine: Engine) -> None:
        """Performs one sync. Must run in the sync thread. Raises StorageError."""
        if self.error is not None:
            raise copy_error(self.error)

        try:
            try:
                self._large.sync(engine)
                if not engine.read_only:
                    return
            except Exception as error:
                if "previous error" not in str(error):
                    raise

            # RocksDB cannot sync while it is read-only, or after a failed append. All earlier writes are intact.
            wal_check.fsync_wal(self._directory)
        except Exception as error:
            is_full = is_disk_full(error)
            failure: StorageError
            if is_full and self._mode is WalSync.INTERVAL:
                failure = StorageFull(f"a sync failed: {error}")
            else:
                failure = StorageError(f"a sync failed, so the store rejects writes: {error}")

            self.error = failure
            self._supervisor.note_failed_sync(failure, is_full)
            raise copy_error(failure) from error

    # --- background syncs

    def schedule_interval_sync(self) -> None:
        """Schedules the next background sync, if the mode has them."""
        if self._mode is WalSync.INTERVAL:
            self._timer = self._loop.call_later(self._interval_s, self._interval_sync)

    def _interval_sync(self) -> None:
        if self.thread is None or self._supervisor.engine is None or not self.is_dirty:
            self._interval_synced(None)
            return
        try:
            self.submit(self._interval_synced)
        except Overloaded:
            self._interval_synced(None)  # Too many syncs are queued; retry at the next interval.

    def _interval_synced(self, error: Exception | None) -> None:
        # After any other error every later write fails, so there is nothing left to sync.
        may_write_again = error is None or isinstance(error, StorageFull)
        if may_write_again and self.thread is not None:
            self.schedule_interval_sync()
