"""Opens, closes and reopens a RocksDB store's database, and decides whether it takes writes
(storage/rocksdb/states.py).

After a failed sync the disk's contents are unknown, so the store permanently rejects writes and syncs, and calls
`on_failed`. Reads still work (D2).

A full disk is less severe, because all earlier writes are intact. RocksDB's log writer never recovers from a failed
append, so the store reopens the database:

1. Writes raise StorageFull. Reads still work, and a sync fsyncs the WAL files directly, since RocksDB refuses to.
2. The store waits for space to replay the WAL. Usually it frees that space by releasing its reserve
   (storage/reserve.py), and then accepts only deletions until they have freed as much.
3. It reopens the database. The replay drops a torn final append, which was never acknowledged. If the disk has filled
   up again, the database stays read-only until the next attempt.
4. It rewrites the unsynced batches, which a network file system may have dropped.

It reopens in the same way after a compaction has met a bad block, and to remove a damaged table.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from time import monotonic

from agi.core.dht.errors import FolderUnusable, StorageClosed, StorageError, StorageFull
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.storage import retire
from agi.core.dht.storage.base import RecordStore, WalSync, WritesDeferred
from agi.core.dht.storage.host_lease import POLL_S
from agi.core.dht.storage.pinned import stable_path
from agi.core.dht.storage.rocksdb.disk_space import DiskSpace, can_reopen
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.failures import as_storage_error, copy_error, is_disk_full
from agi.core.dht.storage.rocksdb.interfaces import DamageTracker, EngineObserver, SavedCount
from agi.core.dht.storage.rocksdb.large_records import LargeRecords
from agi.core.dht.storage.rocksdb.library import WriteBatch
from agi.core.dht.storage.rocksdb.states import (
    Closed,
    DiskFull,
    EngineState,
    Refusing,
    Reopening,
    Repairing,
    Writable,
    state_after,
)
from agi.core.dht.storage.rocksdb.value_files import ValueFiles
from agi.core.dht.storage.rocksdb.wal_syncer import SYNC_TIMEOUT_S, WalSyncer
from agi.core.dht.storage.sync_thread import SyncThread

CHECKPOINT_TIMEOUT_S = 300.0
CLOSE_TIMEOUT_S = 60.0
RESUME_INTERVAL_S = 1.0
RESUME_INTERVAL_MAX_S = 15.0
"""The initial and maximum backoff between attempts to reopen after a full disk. It grows only while the disk appears to
have space but writes still fail, as with a quota."""
RESUME_BUSY_S = 0.02
"""The backoff while reopening has to wait only briefly, as for a sync or a checkpoint."""
DISK_FULL_WAIT_S = 1.0
"""How long writes wait, after the disk has filled up, for the space to reopen the database."""
DIRECTORY_CHECK_INTERVAL_S = 0.02
"""How often writes check that the directory still holds the store's files. A sync checks too, but it may never come,
and by then the write may have caused a flush."""


class EngineSupervisor:
    """Owns the database of one store. Components ask it for the engine at each use, because reopening replaces that.

    Args:
        store: whose `on_failed` reports a permanent failure.

    Attributes:
        state: whether the database takes writes, and why not.
        engine: the database. None while the store is closed, or if reopening has failed even for reading.
        large: the large records, from the first opening on.
        stable_directory: the path for the files that the open store changes (storage/pinned.py).
        keep_open: a lock that keeps the database from being closed or reopened, and value files from being deleted.
    """

    large: LargeRecords

    def __init__(
        self, store: RecordStore, directory: Path, cache_bytes: int, wal_sync: WalSync, sync_interval_s: float
    ) -> None:
        self._store = store
        self.directory = directory
        self.stable_directory = directory
        self.cache_bytes = cache_bytes
        self.state: EngineState = Closed(StorageClosed("the store is not open"))
        self.engine: Engine | None = None
        self.space = DiskSpace(directory)
        self.syncer = WalSyncer(self, wal_sync, sync_interval_s)
        self._reset()

    def _reset(self) -> None:
        self.keep_open = asyncio.Lock()
        self._resume_timer: asyncio.TimerHandle | None = None
        self._reopenings = 0
        """The attempts to reopen the database that have failed although the disk appeared to have space."""
        self._in_place_until = 0.0
        """The time at which a write next checks that the directory still holds the store's files."""

    def attach(self, tables: DamageTracker, observers: Sequence[EngineObserver]) -> None:
        """Registers the components that take part in transitions. Must be called before `open`."""
        self._tables = tables
        self._observers = observers

    # --- the state

    @property
    def is_running(self) -> bool:
        """Whether the store has been opened for writing, and has not begun to close."""
        return self.syncer.thread is not None

    @property
    def is_writable(self) -> bool:
        """False after a failed write, when the WAL may lack earlier writes despite a sync."""
        return isinstance(self.state, Writable)

    @property
    def lacks_space(self) -> bool:
        """Whether the store is rejecting values for lack of space."""
        return self.space.state.shortage is not None

    @property
    def is_lease_in_doubt(self) -> bool:
        return self.engine is not None and self.engine.is_lease_in_doubt

    @property
    def defers_writes(self) -> bool:
        """Implements `RecordStore.defers_writes`."""
        if self.is_lease_in_doubt or self.space.is_recovering:
            return True
        return self.space.blocks_writes and self.is_writable

    def check_room(self) -> None:
        """Raises StorageFull if the store cannot take new data until it has space or has been reopened."""
        shortage = self.space.state.shortage
        if shortage is not None:
            raise copy_error(shortage)
        state = self.state
        if isinstance(state, Reopening):
            raise copy_error(state.error)

    def free_bytes(self) -> int:
        """Returns the space that the store can still use. Raises OSError, StorageError."""
        return self.space.free_bytes(self.readable_engine(), self.value_files)

    def stuck(self) -> str:
        """Implements `RecordStore.stuck`."""
        if self.is_lease_in_doubt:
            return f"reads and writes wait until the lease on {self.directory} can be read again"
        state = self.state
        if isinstance(state, Reopening) and not self.space.is_recovering:
            return f"writes are rejected until there is disk space: {state.error.message}"
        shortage = self.space.state.shortage
        if shortage is not None:
            return f"only deletions are accepted until there is disk space: {shortage.message}"
        busy_s = 0.0 if self.syncer.thread is None else self.syncer.thread.busy_s
        return f"a disk sync has been running for {busy_s:.0f} s" if busy_s > SYNC_TIMEOUT_S else ""

    # --- access to the database

    @property
    def value_files(self) -> ValueFiles:
        return self.large.files

    def readable_engine(self) -> Engine:
        """Returns the database. Raises StorageError if it is not open."""
        engine = self.engine
        if engine is not None:
            return engine
        state = self.state
        if isinstance(state, Refusing):
            raise copy_error(state.error)
        raise StorageClosed("the store is not open")

    def checked_engine(self) -> Engine:
        """Like `readable_engine`, but raises FolderUnusable if the directory was emptied, moved or replaced, and
        WritesDeferred if that is unknown."""
        engine = self.readable_engine()
        if engine.lease is not None and not engine.lease.is_held and engine.lease.is_in_doubt:
            raise WritesDeferred(f"the lease on {self.directory} cannot be read, so another host may have it open")
        if engine.displaced:
            also = ", or another host has taken it over" if engine.has_lost_lease else ""
            raise FolderUnusable(f"{self.directory} was emptied, moved or replaced while this node had it open{also}")
        return engine

    def writable_engine(self) -> Engine:
        """Every write begins here. Raises WritesDeferred while the lease is in doubt, and the error of a refusing
        state."""
        if monotonic() > self._in_place_until and self.is_writable:
            try:
                self.checked_engine()
            except FolderUnusable as error:
                self.refuse(error)
            self._in_place_until = monotonic() + DIRECTORY_CHECK_INTERVAL_S
        state = self.state
        if isinstance(state, Refusing):
            raise copy_error(state.error)
        return self.readable_engine()

    async def wait_until_writable(self) -> Engine:
        """Like `writable_engine`, but waits for the lease for up to SYNC_TIMEOUT_S."""
        until = monotonic() + SYNC_TIMEOUT_S
        while monotonic() < until:
            with contextlib.suppress(WritesDeferred):
                return self.writable_engine()
            await asyncio.sleep(POLL_S)
        return self.writable_engine()

    def write(self, engine: Engine, writes: WriteBatch) -> None:
        """Appends a batch to the WAL. Raises StorageError, and then refuses further writes."""
        try:
            engine.db.write(writes)
        except Exception as error:
            raise self.note_failed_write(error) from error
        self.syncer.is_dirty = True

    # --- opening and closing

    def open(self) -> Engine:
        """Opens the database and the value files. Raises FolderUnusable, StorageCorrupt, StorageFull."""
        try:
            retire.finish(self.directory)
        except Exception as error:
            raise as_storage_error(error, f"cannot clear {self.directory}", opening=True) from error

        self.stable_directory = stable_path(self.directory)
        self.space = DiskSpace(self.stable_directory)
        try:
            engine, large = self._open_files()
        except StorageFull:
            if not self.space.reserve.release() and not self.space.reserve.delete_old_logs():
                raise
            engine, large = self._open_files()

        self._reset()
        self.large = large
        self.engine = engine
        self._loop = asyncio.get_running_loop()
        self.syncer.start(self.directory.name, self.stable_directory, large)
        self.state = Writable()
        self.syncer.schedule_interval_sync()
        self.space.note_opened(StorageFull(f"{self.directory} has used up its disk space"))
        return engine

    def _new_engine(self) -> Engine:
        return Engine(self.directory, self.cache_bytes, lacks_space=self.space.reserve.in_use)

    def _open_value_files(self, engine: Engine) -> LargeRecords:
        return LargeRecords(self.directory, engine)

    def _open_files(self) -> tuple[Engine, LargeRecords]:
        engine = self._new_engine()
        try:
            return engine, self._open_value_files(engine)
        except BaseException:
            engine.close_failed()
            raise

    async def close(self, count: SavedCount) -> None:
        """Syncs outstanding writes, and closes the database once no checkpoint needs it. Raises StorageError."""
        thread = self.syncer.stop()
        if thread is None:
            return

        if self._resume_timer is not None:
            self._resume_timer.cancel()
        await count.stop()

        try:
            async with asyncio.timeout(CHECKPOINT_TIMEOUT_S), self.keep_open:
                await self._close_files(thread, count)
        except TimeoutError:
            raise StorageError(f"a checkpoint is still running after {CHECKPOINT_TIMEOUT_S:g} s") from None
        finally:
            thread.stop()

    async def _close_files(self, thread: SyncThread, count: SavedCount) -> None:
        was_healthy = self.is_writable
        self.state = Closed(StorageClosed("the store is closed"))
        engine = self.engine
        self.engine = None
        if engine is None:
            self.value_files.close()
            return
        if engine.lease is not None:
            engine.lease.stop_waiting()
        work = partial(self._close_engine, engine, count, was_healthy)
        await thread.run(work, CLOSE_TIMEOUT_S, "closing the store")

    def _close_engine(self, engine: Engine, count: SavedCount, healthy: bool) -> None:
        """Saves the record count, if known, and closes the engine. A full disk is not an error here, because the WAL
        has all acknowledged writes and the next start recounts."""
        try:
            if self.syncer.error is None and not engine.displaced:
                self.syncer.flush_wal(engine)

            if healthy and not engine.displaced:  # This comes last, because a sync may write too.
                try:
                    count.save(engine)
                except Exception as error:
                    if not is_disk_full(error):
                        raise
                    healthy = False  # After a failed append, closing fails too, and may not say why.
        except Exception as error:
            raise as_storage_error(error, "cannot close the store") from error
        finally:
            self._announce_closing()
            self.value_files.close()

            try:
                engine.close()
            except Exception as error:
                failure = as_storage_error(error, "cannot close the store")
                if healthy and not isinstance(failure, StorageFull):
                    raise failure from error

    def _announce_closing(self) -> None:
        for observer in self._observers:
            observer.on_closing()

    # --- refusing writes

    def note_failed_sync(self, failure: StorageError, is_full: bool) -> None:
        """Refuses further writes: until the database is reopened if `failure` is a StorageFull, otherwise permanently.
        Runs in the sync thread. `is_full` says whether a full disk has caused it."""
        state = state_after(failure)
        self.state = state
        if isinstance(state, DiskFull):
            self._loop.call_soon_threadsafe(self.refuse, failure)
        elif is_full:
            self._loop.call_soon_threadsafe(self._store.on_failed, StorageFull(failure.message))
        else:
            self._loop.call_soon_threadsafe(self._store.on_failed, failure)

    def note_failed_write(self, error: BaseException) -> StorageError:
        """Refuses further writes, and returns the error to raise."""
        failure = as_storage_error(error, "a write failed")
        if self._tables.note(failure):  # A compaction has met a bad block. Nothing was written.
            return self.reopen_to_repair(f"the store is reopening, because {failure.message}")
        self.refuse(failure)
        return copy_error(failure)

    def refuse(self, failure: StorageError) -> None:
        """Refuses further writes: until there is space if the disk is full, otherwise permanently. Any thread may call
        this for a permanent failure."""
        state = state_after(failure)
        self.state = state
        self.space.note_failure(failure, self._loop.time() + DISK_FULL_WAIT_S)
        if isinstance(state, DiskFull):
            pause_s = Backoff(RESUME_INTERVAL_S, RESUME_INTERVAL_MAX_S).after(self._reopenings)
            # Reopening may block for a second, so first let the refusal out. The caller then has time to retry.
            self._resume_later(RESUME_BUSY_S if self.space.is_recovering else pause_s)
        else:
            self._loop.call_soon_threadsafe(self._store.on_failed, copy_error(failure))
        for observer in self._observers:
            observer.on_refusal(failure)

    # --- reopening

    def reopen_to_repair(self, reason: str) -> StorageError:
        """Refuses writes until the database has been reopened, and returns their error."""
        state = self.state
        if isinstance(state, Writable):
            state = Repairing(StorageFull(reason))
            self.state = state
            self._resume_later(RESUME_BUSY_S)
        return copy_error(state.error)

    def reopen_while_full(self) -> None:
        """Reopens the database of a store that is low on space, if it has room for that. Writes wait meanwhile."""
        shortage = self.space.state.shortage
        with contextlib.suppress(OSError):
            if shortage is not None and self.is_writable and self._has_room():
                self.refuse(shortage)

    def _resume_later(self, seconds: float) -> None:
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        self._resume_timer = self._loop.call_later(seconds, self._resume)

    def _resume(self) -> None:
        """Reopens the database if that is possible now. Otherwise schedules the next attempt."""
        state = self.state
        thread = self.syncer.thread
        if thread is None or not isinstance(state, Reopening):
            return

        is_in_use = thread.pending or self.keep_open.locked()
        if is_in_use or self.is_lease_in_doubt or self._waits_for_room():
            self._resume_later(RESUME_BUSY_S)
            return

        self.space.note_stopped()
        try:
            if not self._has_room():
                self._reopenings = 0
                self._resume_later(RESUME_INTERVAL_S)
                return
            self._reopenings += 1
            self._reopen_engine()
        except Exception as error:  # noqa: BLE001  # rocksdict raises no other type
            self.refuse(as_storage_error(error, "cannot resume after a full disk"))
            if self.engine is None:
                with contextlib.suppress(StorageError):  # Reads must work until the next attempt.
                    self.engine = Engine(self.directory, self.cache_bytes, read_only=True)
            return

        self.space.note_opened(state.error)
        self.state = Writable()
        self._reopenings = 0

    def _reopen_engine(self) -> None:
        """Closes the database and opens it again. Raises StorageError, OSError and rocksdict's exceptions."""
        self._announce_closing()
        failed = self.engine
        self.engine = None
        if failed is not None:
            failed.close_failed()

        engine = self._tables.reopen(self._new_engine)
        self.engine = engine
        engine.watch_value_file(self.value_files.is_replaced)
        if self.syncer.error is not None:
            self.large.roll_back_lost(engine)
        self.syncer.error = None
        for observer in self._observers:
            observer.on_reopened(engine)

    def _waits_for_room(self) -> bool:
        """Whether the disk has only just filled up, and still has no room to reopen the database."""
        try:
            return self.space.state.waits_for_room(self._loop.time()) and not self._has_room()
        except OSError:
            return False

    def _has_room(self) -> bool:
        return can_reopen(self.directory, self.engine)
