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
from agi.core.dht.storage.base import RecordStore
from agi.core.dht.storage.reserve import Reserve, has_room
from agi.core.dht.storage.rocksdb import wal_check
from agi.core.dht.storage.rocksdb.compaction import Compactor
from agi.core.dht.storage.rocksdb.engine import WRITE_BUFFERS_BYTES, Engine
from agi.core.dht.storage.rocksdb.value_gc import ValueFileCollector

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.reserve_keeper")

CHECK_S, IDLE_S, FAILED_S = 0.5, 2.0, 15.0
"""How often a store resizes its reserve: normally, while it is idle, and while a quota prevents restoring it."""


async def keep_reserve(
    store: RecordStore,
    reserve: Reserve,
    writable_engine: Callable[[], Engine],
    compactor: Compactor,
    collector: ValueFileCollector,
) -> None:
    """Runs until cancelled. It also restores a released reserve when it can, and lets the store accept values again.
    `writable_engine` raises StorageError while the store is rejecting writes."""

    def writable() -> Engine | None:
        try:
            return writable_engine()
        except StorageError:
            return None

    wait_s, state, fitted = CHECK_S, 0, -1
    while True:
        await asyncio.sleep(wait_s)
        wait_s, short, engine = CHECK_S, store.short, writable()
        if engine is None:
            continue
        before, state = state, engine.db.latest_sequence_number()
        if state == before and short is None:
            wait_s = IDLE_S
        try:
            numbers = engine.numbers()
            size = numbers["sst_bytes"] + numbers["memtable_bytes"] + collector.large.files.size
            if short is None:
                if size != fitted:
                    fitted = size if await in_thread(partial(reserve.fit, size)) else -1
            elif not compactor.settled(engine) or engine.compacting:
                continue  # Compaction needs the space first.
            elif await in_thread(partial(reserve.restore, size)) and store.short is short:
                store.short = None
        except Exception as error:  # noqa: BLE001  # the next check may succeed, and writes report real faults
            wait_s = CHECK_S if short is None else FAILED_S
            _log.debug("reserve_not_kept", error=str(error))
        if writable() is None or store.short is not None:
            with contextlib.suppress(OSError):
                reserve.release()  # The disk may have filled up while the reserve was growing.
        if store.short is not None and state != before:
            collector.hurry()


def can_reopen(directory: Path, engine: Engine | None) -> bool:
    """Whether the disk has space to replay the WAL and create new files. Raises OSError."""
    if engine is not None and engine.displaced:  # Reopening would create an empty store.
        raise OSError(f"{directory} was emptied, moved or replaced")
    needed = min(wal_check.wal_bytes(directory), WRITE_BUFFERS_BYTES)
    if engine is not None:  # Most of the WAL is already in tables; a replay writes only the rest.
        needed = min(needed, engine.numbers()["memtable_bytes"])
    return has_room(directory, needed)
