"""Keeps a RocksDB store's reserve of disk space (storage/reserve.py) sized to its data."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path

import structlog

from agi.core.dht.errors import StorageError
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage import reserve as sizes
from agi.core.dht.storage.base import RecordStore
from agi.core.dht.storage.reserve import Reserve, has_room
from agi.core.dht.storage.rocksdb import wal_check
from agi.core.dht.storage.rocksdb.compaction import Compactor, key_bytes_of
from agi.core.dht.storage.rocksdb.engine import WRITE_BUFFERS_BYTES, Engine
from agi.core.dht.storage.rocksdb.value_gc import ValueFileCollector

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.reserve_keeper")

CHECK_S, IDLE_S, FAILED_S = 0.5, 2.0, 15.0
"""How often a store resizes its reserve: normally, while it is idle, and while a quota prevents restoring it."""
CHECK_BYTES = 1 << 20
"""The reserve is also checked after this many bytes were written, because an upload can fill the disk in less time."""
LOG_BYTES = 2 << 20
"""While the disk is low on space, a longer WAL is flushed. The smallest reserve could otherwise not hold its replay,
and the WAL of the deletions themselves would fill it."""


class ReserveKeeper:
    """Resizes the reserve. It also restores a released one when it can, and lets the store accept values again.

    Args:
        writable_engine: raises StorageError while the store is rejecting writes.

    Attributes:
        is_flush_overdue: whether writes have outrun the flushes on a disk that is low on space. They must then wait,
            because a store whose WAL exceeds the free space cannot be reopened.
    """

    def __init__(
        self,
        store: RecordStore,
        reserve: Reserve,
        writable_engine: Callable[[], Engine],
        compactor: Compactor,
        collector: ValueFileCollector,
    ) -> None:
        self._store, self._reserve, self._writable_engine = store, reserve, writable_engine
        self._compactor, self._collector = compactor, collector
        self._lock = asyncio.Lock()
        self._fitted = -1
        """The data size for which the reserve was last sized in full."""
        self._unchecked = 0
        self._is_low = False
        self.is_flush_overdue = False
        self._grown = asyncio.Event()
        self._used_when_full: int | None = None
        """The size of the store's files when it began to use its reserve."""

    def spare_bytes(self, engine: Engine) -> int:
        """Returns how much of the released reserve is left for writes that free nothing. They may use half of it.

        It takes the lower of two estimates. The disk's free space shows what earlier runs and other programs have
        taken, but ignores quotas. The growth of the store's files covers that case.
        """
        try:
            data_bytes = self._data_bytes(engine)
            used, half = self._file_bytes(engine), sizes.wanted_bytes(data_bytes, is_low=True) // 2
            free = self._reserve.free_bytes()
        except OSError:
            return 0
        if self._used_when_full is None:
            self._used_when_full = used
        return min(free - half, self._used_when_full + half - used)

    def wrote(self, engine: Engine, size: int) -> None:
        """Notes a write. The reserve's first step is allocated at once, since a store that fills its disk without one
        cannot even delete. Further steps are left to the background task."""
        self._unchecked += size
        if self._unchecked < CHECK_BYTES:
            return
        self._unchecked, first = 0, sizes.SHARE * sizes.STEP_BYTES
        if self._is_low or self._store.short is not None:
            self._grown.set()
            with contextlib.suppress(OSError):
                self.is_flush_overdue = wal_check.wal_bytes(self._reserve.directory) > LOG_BYTES + CHECK_BYTES
        if self._lock.locked() or self._store.short is not None or sizes.wanted_bytes(self._fitted) == sizes.BYTES_MAX:
            return
        try:
            if self._reserve.exists:
                if sizes.wanted_bytes(self._data_bytes(engine)) > sizes.wanted_bytes(self._fitted) >= 0:
                    self._grown.set()
            elif self._data_bytes(engine) >= first:
                self._fitted = first if self._reserve.fit(first) else -1
        except Exception as error:  # noqa: BLE001  # as in `check`
            _log.debug("reserve_not_kept", error=str(error))

    async def run(self) -> None:
        """Checks the reserve periodically until cancelled, and first at once, because the run may be short."""
        wait_s, state = 0.0, 0
        while True:
            self.is_flush_overdue &= self._grown.is_set()  # Writes wait for one check, even if its flush fails.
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
                await self._adjust(engine)
            except Exception as error:  # noqa: BLE001  # the next check may succeed, and writes report real faults
                _log.debug("reserve_not_kept", error=str(error))
                return False
            finally:
                if self._writable() is None or self._store.short is not None:
                    with contextlib.suppress(OSError):
                        self._reserve.release()  # The disk may have filled up while the reserve was growing.
            return True

    async def _adjust(self, engine: Engine) -> None:
        store, short = self._store, self._store.short
        self._is_low = await in_thread(self._reserve.is_low)
        if (self._is_low or short is not None) and wal_check.wal_bytes(self._reserve.directory) > LOG_BYTES:
            await self._compactor.flush()
            if short is not None:
                with contextlib.suppress(StorageError):  # The reserve may be restored all the same.
                    await self._compactor.merge_promises()
        records = (await store.count()).records
        if self._writable() is not engine or store.short is not short:
            return  # The disk has filled up meanwhile.
        size, removal = self._data_bytes(engine), 0
        if self._is_low or short is not None:
            removal = sizes.removal_bytes_of(records, key_bytes_of(engine))
        if short is None:
            if size != self._fitted or self._is_low:
                self._fitted = size if await in_thread(partial(self._reserve.fit, size, removal)) else -1
            return
        compacts = not self._compactor.settled(engine) or engine.compacting
        if await in_thread(partial(self._reserve.restore, size, removal, compacts=compacts)) and store.short is short:
            store.short = self._used_when_full = None
            # Automatic compactions were off while the store was full.
            engine.pause_compactions(engine.compactions_paused)

    def _file_bytes(self, engine: Engine) -> int:
        logged = wal_check.wal_bytes(self._reserve.directory)
        return engine.numbers()["sst_bytes"] + logged + self._collector.large.files.size

    def _data_bytes(self, engine: Engine) -> int:
        numbers = engine.numbers()
        return numbers["sst_bytes"] + numbers["memtable_bytes"] + self._collector.large.files.size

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
