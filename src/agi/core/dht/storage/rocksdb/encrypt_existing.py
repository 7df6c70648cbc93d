"""Encrypts the existing plaintext in a RocksDB store, incrementally and in the background.

Each slice reads records and writes them back encrypted within one event loop iteration, so it cannot overwrite a newer
write. The value file collector does the same for large records, one file at a time, so little extra space is needed.
The plaintext versions then remain in RocksDB's files until a full compaction removes them, range by range.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from functools import partial

import structlog

from agi.core.dht.errors import StorageCorrupt, StorageError, StorageFull
from agi.core.dht.protocol.replication.hints import pack_hint, unpack_hint
from agi.core.dht.runtime.backoff import Backoff
from agi.core.dht.runtime.tasks import in_thread
from agi.core.dht.storage.base import RecordStore, WritesDeferred
from agi.core.dht.storage.encryption import RecordCipher
from agi.core.dht.storage.rocksdb.compaction import REWRITE_OPTIONS, parts_of
from agi.core.dht.storage.rocksdb.damaged_tables import RocksDBTables
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.library import Rdict, WriteBatch
from agi.core.dht.storage.rocksdb.options import NO_FILL_CACHE
from agi.core.dht.storage.rocksdb.places import KEY
from agi.core.dht.storage.rocksdb.scan import walk_briefly
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.value_files import LOST
from agi.core.dht.storage.rocksdb.value_files import MARK as REFERENCE
from agi.core.dht.storage.rocksdb.value_gc import ValueFileCollector

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.encrypt_existing")

SLICE_ITEMS_MAX = 64
SLICE_BYTES_MAX = 128 * 1024
"""A slice ends after this many records or bytes (about 0.4 ms)."""
FULL_PAUSE_S = 15.0
"""The backoff before retrying when the disk is full."""
DAMAGE_PAUSE_S = 1.0
DAMAGE_PAUSE_MAX_S = 600.0
"""The initial and maximum backoff before retrying after a damaged record."""


class EncryptionPass:
    """The background encryption pass over one open store.

    Args:
        collector: encrypts a value file's records as it copies them, then deletes the file.
    """

    def __init__(
        self,
        store: RecordStore,
        supervisor: EngineSupervisor,
        tables: RocksDBTables,
        cipher: RecordCipher,
        collector: ValueFileCollector,
    ) -> None:
        self._store = store
        self._supervisor = supervisor
        self._tables = tables
        self._cipher = cipher
        self._collector = collector

    def _engine(self) -> Engine:
        self._store.check_room(1)  # The pass must leave the reserve to deletions.
        return self._supervisor.writable_engine()

    async def run(self) -> None:
        """Runs until no plaintext remains. It waits for damage to heal. If the store fails, the pass continues at the
        next start."""
        try:
            await self._run()
        except StorageError as error:
            _log.warning("data_left_in_clear", error=str(error))
        except Exception:  # noqa: BLE001  # nothing awaits this task, and the store works without it
            _log.exception("data_left_in_clear")

    async def _run(self) -> None:
        first = self._supervisor.value_files.finish()
        backoff = Backoff(DAMAGE_PAUSE_S, DAMAGE_PAUSE_MAX_S)

        while self._cipher.has_work:
            try:
                for encrypt in (self._encrypt_records, self._encrypt_hints):
                    position: bytes | None = b""
                    while position is not None:
                        began = time.perf_counter()
                        position = encrypt(position)
                        await asyncio.sleep(time.perf_counter() - began)  # Leave at least half of the time to requests.

                await self._collector.sweep(first)
                await self._compact()
                await self._cipher.finish_pass(self._store)
            except (StorageFull, WritesDeferred):
                await asyncio.sleep(FULL_PAUSE_S)
            except StorageCorrupt as error:
                _log.warning("encryption_waits_for_repair", error=error.message)
                self._tables.note(error)
                await asyncio.sleep(backoff.next_s())

            while self._tables.damaged:  # noqa: ASYNC110  # repairs are rare
                await asyncio.sleep(DAMAGE_PAUSE_S)

    def _slice(self, family: Rdict, start: bytes) -> Iterator[tuple[bytes, bytes]]:
        size = 0
        for at, (name, stored) in enumerate(walk_briefly(family, start, NO_FILL_CACHE)):
            yield name, stored
            size += len(stored)
            if at + 1 >= SLICE_ITEMS_MAX or size >= SLICE_BYTES_MAX:
                return

    def _encrypt_records(self, start: bytes) -> bytes | None:
        """Encrypts one slice of the small records. Returns the start of the next slice, or None after the last."""
        engine = self._engine()
        cipher = self._cipher
        writes = WriteBatch(raw_mode=True)
        last = None
        for last, stored in self._slice(engine.db, start):
            key = last[KEY]
            if stored.startswith(LOST):  # It may be followed by an older record, which only its repair removes.
                raise StorageCorrupt(f"the record of key {key[:64]!r} was in a damaged table")
            if stored[0] != REFERENCE and cipher.wants(stored):
                record = cipher.decrypt(key, stored)
                writes.put(last, cipher.encrypt(key, record))
        return self._end_slice(engine, writes, last)

    def _encrypt_hints(self, start: bytes) -> bytes | None:
        """Encrypts one slice of the hints. A corrupt hint is skipped; the node drops it when it reads it."""
        engine = self._engine()
        cipher = self._cipher
        writes = WriteBatch(raw_mode=True)
        last = None
        for last, packed in self._slice(engine.hints, start):
            try:
                hint = unpack_hint(last, packed)
                if cipher.wants(hint.record):
                    encrypted = cipher.encrypt_hint(cipher.decrypt_hint(hint))
                    writes.put(last, pack_hint(encrypted), engine.hints_handle)
            except StorageCorrupt:
                continue
        return self._end_slice(engine, writes, last)

    def _end_slice(self, engine: Engine, writes: WriteBatch, last: bytes | None) -> bytes | None:
        if len(writes):
            self._supervisor.write(engine, writes)
        return None if last is None else last + b"\0"

    async def _compact(self) -> None:
        """Removes the old versions from RocksDB's WAL and tables."""
        await self._hold(Engine.flush)
        for first, last in parts_of(self._engine().live_bytes()):
            await self._hold(partial(_compact, first=first, last=last))
        await self._hold(lambda engine: engine.hints.compact_range(None, None, REWRITE_OPTIONS))
        if self._engine().values is not None:
            await self._hold(lambda engine: engine.with_values().compact_range(None, None, REWRITE_OPTIONS))

    async def _hold(self, work: Callable[[Engine], None]) -> None:
        """Runs `work` on the database in a thread, while holding the lock that keeps it open."""
        async with self._supervisor.keep_open:
            if self._tables.damaged:  # Compactions must stay paused.
                raise StorageCorrupt(next(iter(self._tables.damaged.values())))
            engine = self._engine()
            errors = engine.numbers()["background_errors"]
            try:
                await in_thread(partial(work, engine))
            except Exception as error:
                raise as_storage_error(error, "cannot compact the store") from error
            if engine.numbers()["background_errors"] > errors:  # rocksdict does not report a failed compaction.
                raise StorageFull("cannot compact the store")


def _compact(engine: Engine, first: bytes | None, last: bytes | None) -> None:
    """Compacts the records between two tokens."""
    engine.db.compact_range(first, last, REWRITE_OPTIONS)
