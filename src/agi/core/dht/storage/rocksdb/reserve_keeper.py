"""Keeps a RocksDB store's reserve of disk space (storage/reserve.py) sized to its data."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

import structlog

from agi.core.dht.errors import StorageError
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage import reserve as sizes
from agi.core.dht.storage.base import Count, RecordStore
from agi.core.dht.storage.reserve import Reserve, has_room
from agi.core.dht.storage.rocksdb import wal_check
from agi.core.dht.storage.rocksdb.compaction import Compactor, key_bytes_of
from agi.core.dht.storage.rocksdb.engine import WRITE_BUFFERS_BYTES, Engine
from agi.core.dht.storage.rocksdb.value_gc import ValueFileCollector

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.reserve_keeper")

CHECK_S, IDLE_S, FAILED_S = 0.5, 2.0, 15.0
"""How often a store resizes its reserve: normally, while it is idle, and while a quota prevents restoring it."""
CHECK_INTERVAL_BYTES = 1 << 20
"""The reserve is also checked after this many bytes were written, because an upload can fill the disk in less time."""
LOW_SPACE_WAL_BYTES_MAX = 2 << 20
"""While the disk is low on space, a longer WAL is flushed. The smallest reserve could otherwise not hold its replay,
and the WAL of the deletions themselves would fill it."""
STALE_SHARE = 16
"""The reserve is resized early, and the average key size measured again, once the data has changed by 1/STALE_SHARE."""


class _Quota(NamedTuple):
    """A measured disk quota: the total size that the store's files can reach although the file system shows
    more room."""

    size: int
    measured_at: float


class ReserveKeeper:
    """Resizes the reserve. It also restores a released one when it can, and lets the store accept values again.

    Args:
        writable_engine: raises StorageError while the store is rejecting writes.
        count: returns the number of records.
    """

    def __init__(
        self,
        store: RecordStore,
        reserve: Reserve,
        writable_engine: Callable[[], Engine],
        count: Callable[[Engine], Count],
        compactor: Compactor,
        collector: ValueFileCollector,
    ) -> None:
        self._store, self._reserve, self._writable_engine, self._count = store, reserve, writable_engine, count
        self._compactor, self._collector = compactor, collector
        self._lock = asyncio.Lock()
        self._fitted = -1
        """The data size for which the reserve was last sized in full."""
        self._written = self._checked = self._resized = 0
        """The bytes that the store has written so far, at the last check for them, and at the last resize."""
        self._key_bytes = 0.0, 0
        """The average size of a key, and up to which value of `_written` it is valid."""
        self._is_low = self._is_flush_overdue = self._is_restoring = False
        self._grown = asyncio.Event()
        self._used_when_full: int | None = None
        """The size of the store's files when it began to use its reserve."""
        self._quota: _Quota | None = None

    @property
    def blocks_writes(self) -> bool:
        """Whether writes must wait. Either they have outrun the flushes on a disk that is low on space, where a store
        with a long WAL could not be reopened, or an attempt to restore the reserve has taken all free space."""
        return self._is_flush_overdue or self._is_restoring

    def free_bytes(self, engine: Engine) -> int:
        """Returns the space that the store can still use, on its disk and within a known quota. Raises OSError."""
        free = self._reserve.free_bytes()
        return free if self._quota is None else min(free, self._quota.size - self._file_bytes(engine))

    def spare_bytes(self, engine: Engine) -> int:
        """Returns how much of the released reserve is left for writes that free nothing. They may use half of it.

        It takes the lower of two estimates. The free space shows what earlier runs and other programs have taken, but
        a quota may not have been measured yet. The growth of the store's files covers that case.
        """
        try:
            data_bytes = self._data_bytes(engine)
            used, half = self._file_bytes(engine), sizes.target_reserve_bytes(data_bytes, is_low=True) // 2
            free = self.free_bytes(engine)
        except OSError:
            return 0
        if self._used_when_full is None:
            self._used_when_full = used
        return min(free - half, self._used_when_full + half - used)

    def wrote(self, engine: Engine, size: int) -> None:
        """Counts a write, and wakes the background task if the reserve needs resizing. A small store that has outgrown
        its reserve resizes it immediately instead, because it might not even reopen if it filled its disk now."""
        self._written += size
        if self._written - self._checked < CHECK_INTERVAL_BYTES:
            return
        self._checked = self._written
        if self._is_low or self._store.short is not None:
            self._grown.set()
            with contextlib.suppress(OSError):
                self._is_flush_overdue = (
                    wal_check.wal_bytes(self._reserve.directory) > LOW_SPACE_WAL_BYTES_MAX + CHECK_INTERVAL_BYTES
                )
        if self._store.short is not None:
            return
        try:
            data_bytes, fitted = self._data_bytes(engine), max(self._fitted, 0)
            if data_bytes < sizes.DATA_BYTES_MIN or data_bytes - fitted < fitted // STALE_SHARE:
                return
            covered = (
                0 if fitted < sizes.DATA_BYTES_MIN else fitted + fitted // sizes.MARGIN_SHARE + CHECK_INTERVAL_BYTES
            )
            if covered < data_bytes < 2 * WRITE_BUFFERS_BYTES and not self._is_low:
                self._fitted = data_bytes if self._reserve.fit(data_bytes, self._bytes_needed_to_empty(engine)) else -1
            else:
                self._grown.set()
        except Exception as error:  # noqa: BLE001  # as in `check`
            _log.debug("reserve_not_kept", error=str(error))

    async def run(self) -> None:
        """Checks the reserve periodically until cancelled, and first at once, because the run may be short."""
        wait_s, state = 0.0, 0
        while True:
            self._is_flush_overdue &= self._grown.is_set()  # Writes wait for one check, even if its flush fails.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(wait_s):
                    await self._grown.wait()
            self._grown.clear()
            wait_s, short, engine = CHECK_S, self._store.short, self._writable()
            if engine is None:
                continue
            before, state = state, engine.db.latest_sequence_number()
            if not await self.check():
                wait_s = CHECK_S if short is None else FAILED_S
            elif state == before and short is None:
                wait_s = IDLE_S
            if self._store.short is not None and state != before:
                self._collector.hurry()

    async def check(self) -> bool:
        """Resizes or restores the reserve once. Returns False if that failed."""
        async with self._lock:
            if (engine := self._writable()) is None:
                return True
            try:
                await self._adjust_to_free_space(engine)
            except Exception as error:  # noqa: BLE001  # the next check may succeed, and writes report real faults
                _log.debug("reserve_not_kept", error=str(error))
                return False
            finally:
                if self._writable() is None or self._store.short is not None:
                    with contextlib.suppress(OSError):
                        self._reserve.release()  # The disk may have filled up while the reserve was growing.
            return True

    async def _adjust_to_free_space(self, engine: Engine) -> None:
        store, short = self._store, self._store.short
        self._is_low = await in_thread(self._reserve.is_low)
        if self._writable() is engine:
            engine.adjust_write_stalls(may_lack_room=self._is_low or short is not None)
        if (self._is_low or short is not None) and wal_check.wal_bytes(
            self._reserve.directory
        ) > LOW_SPACE_WAL_BYTES_MAX:
            await self._compactor.flush()
            if short is not None:
                with contextlib.suppress(StorageError):  # A failed compaction must not prevent restoring the reserve.
                    await self._compactor.compact_promises()
        if self._writable() is not engine or store.short is not short:
            return  # The disk has filled up meanwhile.
        if short is None:
            await self._resize(engine)
        elif await self._restore(engine) and store.short is short:
            store.short = self._used_when_full = self._quota = None
            self._fitted = -1
            # Automatic compactions were off while the store was full.
            engine.pause_compactions(engine.compactions_paused)

    async def _resize(self, engine: Engine) -> None:
        size, was_idle, self._resized = self._data_bytes(engine), self._resized == self._written, self._written
        if size == self._fitted and not self._is_low:
            return
        # A store that keeps overwriting its keys shrinks at every flush, and would need the space again at once.
        may_shrink = was_idle or self._is_low or size < self._fitted - WRITE_BUFFERS_BYTES
        if await in_thread(
            partial(self._reserve.fit, size, self._bytes_needed_to_empty(engine), may_shrink=may_shrink)
        ):
            self._fitted = size if may_shrink else max(size, self._fitted)
        else:
            self._fitted = -1

    async def _restore(self, engine: Engine) -> bool:
        """Restores the released reserve if there is room, and returns whether it did. If the allocation fails although
        the file system shows enough free space, the limit that it hit is remembered as a quota."""
        data_bytes = max(self._data_bytes(engine), sizes.DATA_BYTES_MIN)  # An empty file would mean that it is in use.
        wanted = sizes.target_reserve_bytes(data_bytes, self._bytes_needed_to_empty(engine), is_low=self._is_low)
        needed = wanted + min(wanted, sizes.SPARE_BYTES)
        if not self._compactor.settled(engine) or engine.compacting:
            needed += min(wanted, sizes.BYTES_MAX)
        is_measured = self._quota is not None and time.monotonic() < self._quota.measured_at + FAILED_S
        if (self.free_bytes(engine) if is_measured else self._reserve.free_bytes()) < needed:
            return False
        async with self._compactor.held:  # A compaction would run out of space, and distort the measurement.
            if self._writable() is not engine:
                return False
            used, self._is_restoring = self._file_bytes(engine), True
            try:
                room = await in_thread(partial(self._reserve.restore, wanted, needed))
            finally:
                self._is_restoring = False
        if room < needed:
            self._quota = _Quota(used + room, time.monotonic())
        return room == needed

    def _bytes_needed_to_empty(self, engine: Engine) -> int:
        """Returns the free space that it takes to reopen the store and remove all of its records. Reopening replays
        the WAL into new tables and then frees it, so the removal can use the same space."""
        table_bytes = self._table_bytes(engine)
        if self._written >= self._key_bytes[1] or self._store.short is not None:  # This reads from every table.
            self._key_bytes = key_bytes_of(engine), self._written + table_bytes // STALE_SHARE
        removal_bytes = sizes.removal_bytes_of(self._count(engine).records, self._key_bytes[0], table_bytes)
        replay_bytes = 0 if self._is_low else min(table_bytes, WRITE_BUFFERS_BYTES)  # A low disk has a short WAL.
        return max(removal_bytes, replay_bytes)

    def _file_bytes(self, engine: Engine) -> int:
        logged = wal_check.wal_bytes(self._reserve.directory)
        return engine.numbers()["sst_bytes"] + logged + self._collector.large.files.size

    def _data_bytes(self, engine: Engine) -> int:
        return self._table_bytes(engine) + self._collector.large.files.size

    def _table_bytes(self, engine: Engine) -> int:
        """Returns the size of the tables, including those that are still in memory."""
        numbers = engine.numbers()
        # Memtables grow in blocks of 1 MiB, so nearly empty ones are better judged by the WAL that has filled them.
        return numbers["sst_bytes"] + min(numbers["memtable_bytes"], 2 * wal_check.wal_bytes(self._reserve.directory))

    def _writable(self) -> Engine | None:
        try:
            return self._writable_engine()
        except StorageError:
            return None


def can_reopen(directory: Path, engine: Engine | None) -> bool:
    """Whether the disk has space to replay the WAL and create new files. Raises OSError."""
    if engine is not None and engine.displaced:  # Reopening would create an empty store.
        raise OSError(f"{directory} was emptied, moved or replaced")
    needed = min(wal_check.wal_bytes(directory), WRITE_BUFFERS_BYTES)
    if engine is not None:  # Most of the WAL is already in tables; a replay writes only the rest.
        needed = min(needed, engine.numbers()["memtable_bytes"])
    return has_room(directory, needed)
