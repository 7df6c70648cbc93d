"""The write path of a RocksDB store. A write survives kill -9 once it returns, and a power failure once it is synced.

`write` appends a batch to the write-ahead log (WAL) with write(), and does not wait for the disk. A sync does, and can
serve many writes (storage/rocksdb/wal_syncer.py).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from functools import partial
from itertools import filterfalse
from typing import TYPE_CHECKING, Protocol

import structlog

from agi.core.dht.errors import Overloaded, StorageError
from agi.core.dht.protocol.formats.record import FLAGS, HEADER, REGISTER, SHRUNK
from agi.core.dht.storage.base import RecordBatch
from agi.core.dht.storage.rocksdb.column_families import purge, put_promises
from agi.core.dht.storage.rocksdb.engine import Engine, get
from agi.core.dht.storage.rocksdb.expiry import Expiry
from agi.core.dht.storage.rocksdb.interfaces import EngineObserver
from agi.core.dht.storage.rocksdb.library import WriteBatch
from agi.core.dht.storage.rocksdb.maintenance import Maintenance
from agi.core.dht.storage.rocksdb.places import place_of
from agi.core.dht.storage.rocksdb.read_ahead import ReadAhead
from agi.core.dht.storage.rocksdb.reader import RecordReader
from agi.core.dht.storage.rocksdb.record_cache import RecordCache
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.value_files import MARK
from agi.core.dht.storage.unsynced import Unsynced

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher

_log = structlog.get_logger("agi.core.dht.storage.rocksdb.writer")

ATOMIC_BYTES_MAX = 64 * 1024
"""The largest record that a transaction on a key's only replica can write in one round."""
_EXPIRES_AT = 32
"""The offset of a record's expiry time, which ends its header."""
_NO_EXPIRY = bytes(8)


class _Store(Protocol):
    """The attributes of a store that its user may set at any time."""

    large_bytes: int
    on_writes_lost: Callable[[], None]
    on_reopened: Callable[[], None]


class RecordWriter(EngineObserver):
    """Writes batches of records, and keeps the indexes, the count and the caches in step with them.

    Args:
        syncs_writes: False with `WalSync.NONE`.
    """

    def __init__(
        self,
        store: _Store,
        supervisor: EngineSupervisor,
        *,
        reader: RecordReader,
        cache: RecordCache,
        ahead: ReadAhead,
        expiry: Expiry,
        maintenance: Maintenance,
        token_of: Callable[[bytes], bytes],
        cipher: RecordCipher | None,
        syncs_writes: bool,
    ) -> None:
        self._store = store
        self._supervisor = supervisor
        self._syncer = supervisor.syncer
        self._reader = reader
        self._scanner = reader.scanner
        self._count = reader.count
        self._cache = cache
        self._ahead = ahead
        self._expiry = expiry
        self._maintenance = maintenance
        self._token_of = token_of
        self._cipher = cipher
        self._syncs_writes = syncs_writes
        self._keeps_registers_inline = False
        self.cipher_bytes = 0
        """How many bytes encryption adds to a record. It is known once the cipher has started."""

    def prepare_atomic_write(self, records: dict[bytes, bytes]) -> bool:
        """A record in a value file can be lost alone. So once a transaction has needed it, the registers of any batch
        with several stay in the WAL, up to ATOMIC_BYTES_MAX each."""
        if len(records) < 2 or not self._has_large(records):
            return True
        fits = max(map(len, records.values())) <= ATOMIC_BYTES_MAX
        if fits:
            self._keeps_registers_inline = True
        return fits

    def _stays_inline(self, record: bytes, records: dict[bytes, bytes]) -> bool:
        is_wanted = self._keeps_registers_inline and len(records) > 1
        return is_wanted and bool(record[FLAGS] & REGISTER) and len(record) <= ATOMIC_BYTES_MAX

    def must_sync(self, records: dict[bytes, bytes]) -> bool:
        """A power loss can undo a large record and keep later ones, which may refer to it, as a manifest does to its
        chunks. Whatever they replace would then be lost too."""
        return self._syncs_writes and self._has_large(records)

    def _has_large(self, records: dict[bytes, bytes]) -> bool:
        return max(map(len, records.values()), default=0) > self._store.large_bytes - self.cipher_bytes

    def write(self, batch: RecordBatch) -> None:
        purged = self._append(self._supervisor.writable_engine(), batch)
        if batch.inserts or purged:
            self._count.changed(batch.inserts, purged)
        if self._scanner.is_run(batch.records):  # Streamed records must not evict the working set.
            self._cache.put_headers(batch.records)
        else:
            self._cache.put(batch.records)
        if purged:
            self._cache.drop(purged)

    def _append(self, engine: Engine, batch: RecordBatch) -> Sequence[bytes]:
        """Writes a batch, and returns the keys that it purged."""
        self._ahead.changed(batch)
        token_of = self._token_of
        records = batch.records
        writes = WriteBatch(raw_mode=True)
        put = writes.put
        cipher = self._cipher
        large_bytes = self._store.large_bytes
        value_file_bytes = 0

        if batch.inserts:  # First, because a large record adds a checksum to its entry.
            self._count.expect(batch.inserts)
            for key in sorted(batch.inserts):  # The memtable takes sorted keys faster.
                put(key, b"", engine.keys_handle)
        if self._supervisor.large.files.size:
            self._forget_replaced_values(engine, batch)

        for key, record in records.items():
            stored = record if cipher is None else cipher.encrypt(key, record)
            if len(stored) <= large_bytes or self._stays_inline(record, records):
                put(token_of(key) + key, stored)  # `place_of`, inlined
            else:
                self._put_large(engine, writes, place_of(token_of(key), key), stored)
                value_file_bytes += len(stored)
            if record[FLAGS] and not record[FLAGS] & SHRUNK:
                expires = record[_EXPIRES_AT:HEADER]
                if expires != _NO_EXPIRY:
                    entry = expires + key
                    put(entry, b"", engine.expiry_handle)
                    if entry < self._expiry.floor:
                        self._expiry.floor = entry

        purged: Sequence[bytes] = ()
        if batch.purges:
            get_stored = self._scanner.getter(batch.purges)
            purged = purge(engine, writes, batch.purges, token_of, get_stored, self._supervisor.value_files)
        if batch.promises:
            put_promises(engine, writes, batch.promises)

        wal_bytes = writes.size_in_bytes()
        self._supervisor.write(engine, writes)
        if self._syncs_writes:
            self._syncer.unsynced.add(batch, wal_bytes + value_file_bytes)
        self._maintenance.keeper.wrote(engine, wal_bytes)
        return purged

    def _forget_replaced_values(self, engine: Engine, batch: RecordBatch) -> None:
        """Tells the collector where small records, such as tombstones, replace large ones. The merge has just cached
        the small records that are replaced, so those need no lookup."""
        uncached = set(filterfalse(self._cache.young.__contains__, batch.records))
        for key in uncached.difference(batch.inserts):
            if len(batch.records[key]) + self.cipher_bytes > self._store.large_bytes:
                continue  # `LargeRecords.put` accounts for it.
            with contextlib.suppress(StorageError):  # The write may be what repairs this key.
                before = get(engine.db, place_of(self._token_of(key), key))
                if before and before[0] == MARK:
                    self._supervisor.value_files.forget(before)

    def _put_large(self, engine: Engine, writes: WriteBatch, place: bytes, stored: bytes) -> None:
        files = self._supervisor.value_files
        newest = files.newest
        try:
            self._supervisor.large.put(engine, writes, place, stored)
        except Exception as error:
            raise self._supervisor.note_failed_write(error) from error
        self._maintenance.keeper.wrote(engine, len(stored))
        if files.newest != newest:
            # Sync regardless of `wal_sync`, so that crash recovery has little to verify.
            with contextlib.suppress(Overloaded):
                self._syncer.submit(lambda error: None)
            self._maintenance.collector.wake()

    def on_reopened(self, engine: Engine) -> None:
        """Rewrites the unsynced batches that the WAL has lost. Raises StorageError."""
        self._store.on_reopened()
        unsynced = self._syncer.unsynced
        if unsynced.discarded:
            _log.error("unsynced_writes_lost", batches=unsynced.discarded, folder=str(self._supervisor.directory))
            self._cache.clear()
            self._count.restart()
            self._store.on_writes_lost()
        self._syncer.unsynced = Unsynced()
        unsynced.repeat(partial(self._append, engine), partial(self._reader.holds, engine), self._syncer.unsynced)
