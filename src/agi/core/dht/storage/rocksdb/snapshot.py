"""A store that reads a data directory as it was when it was opened, and changes no file.

A node writes even when it only serves reads: it counts its starts, and a read may run a consensus round to expire a
value or resolve a write intent. Those writes go to an in-memory overlay, so the usual read rules apply unchanged.
"""

from __future__ import annotations

import dataclasses
import threading
from collections.abc import Callable, Sequence
from pathlib import Path

from agi.core.dht.errors import FolderUnusable, StorageClosed, StorageCorrupt, StorageError
from agi.core.dht.storage import data_keys
from agi.core.dht.storage.base import Page, RecordBatch, WalSync
from agi.core.dht.storage.rocksdb.checkpoints import CheckpointDirectory
from agi.core.dht.storage.rocksdb.engine import POWER_LOSS_ADVICE, Engine
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.interfaces import SavedCount
from agi.core.dht.storage.rocksdb.large_records import LargeRecords
from agi.core.dht.storage.rocksdb.manifest import manifest_of
from agi.core.dht.storage.rocksdb.places import place_of
from agi.core.dht.storage.rocksdb.reader import RecordReader
from agi.core.dht.storage.rocksdb.states import Closed, ReadOnly
from agi.core.dht.storage.rocksdb.unreplicated import UnreplicatedStore, UnreplicatedSupervisor
from agi.core.dht.storage.rocksdb.value_files import MARK, refers_to

OPEN_ATTEMPTS = 10


class _SnapshotSupervisor(UnreplicatedSupervisor):
    """Opens a directory that another process may be writing to. It is only ever `Closed` or `ReadOnly`."""

    def _reset(self) -> None:
        super()._reset()
        self.files_lock = threading.Lock()
        """Guards the value files, which any thread may read."""

    def open(self) -> Engine:
        engine, self.large = self._open_consistently()
        self.engine = engine
        self.state = ReadOnly(StorageError("the store is open read-only"))
        return engine

    def _open_consistently(self) -> tuple[Engine, LargeRecords]:
        """Retries if a writer flushed meanwhile, because it may have deleted a log before the log was replayed.

        A writer also deletes value files, which the MANIFEST does not show, so only a repeated error is raised.
        """
        failure = ""
        for _ in range(OPEN_ATTEMPTS):
            before = self._manifest_position()
            try:
                engine, large = self._open_files()
            except StorageError as error:
                if self._manifest_position() == before and error.message == failure:
                    raise
                failure = error.message
                continue
            if self._manifest_position() == before:
                return engine, large
            engine.close_failed()
        raise FolderUnusable(f"{self.directory} changes too quickly to be opened read-only; open it without read_only")

    def _new_engine(self) -> Engine:
        return Engine(self.directory, self.cache_bytes, read_only=True)

    def _manifest_position(self) -> tuple[Path, int] | None:
        try:
            manifest = manifest_of(self.directory)
            return manifest, manifest.stat().st_size
        except OSError:  # Opening the database reports it.
            return None

    def abandon(self) -> None:
        """Closes the database of a store that has failed to open."""
        engine = self.readable_engine()
        self.engine = None
        engine.close_failed()

    async def close(self, count: SavedCount) -> None:
        self._announce_closing()
        engine = self.engine
        self.engine = None
        if engine is not None:
            self.state = Closed(StorageClosed("the store is closed"))
            with self.files_lock:
                self.value_files.close()
            engine.close_failed()


class _SnapshotReader(RecordReader):
    """Reads value files that a writer may have replaced, from any thread."""

    _supervisor: _SnapshotSupervisor

    def stored(self, key: bytes) -> bytes | None:
        """Returns a key's verified record, without using the cache."""
        try:
            record = self._supervisor.readable_engine().get(place_of(self._token_of(key), key))
        except Exception as error:
            raise as_storage_error(error, "a read failed") from error
        if record is None:
            return None
        if record[0] == MARK:
            record = self._read_large(key, record)
        return self._verify(key, record)

    def _read_large(self, key: bytes, reference: bytes, length: int | None = None) -> bytes:
        try:
            return self._read_verified(key, reference, length)
        except StorageCorrupt as error:
            if self._supervisor.large.is_unsynced(self._supervisor.readable_engine(), reference):
                raise StorageCorrupt(f"{error.message}; {POWER_LOSS_ADVICE}") from None
            raise

    def _read_verified(self, key: bytes, reference: bytes, length: int | None) -> bytes:
        with self._supervisor.files_lock:  # Opening one value file may close another.
            self._supervisor.readable_engine()
            stored = super()._read_large(key, reference, length)
        if length is None and not refers_to(reference, stored):  # Another store may have a valid record in its place.
            directory = self._supervisor.directory
            raise StorageCorrupt(f"the record of key {key[:64]!r} is damaged, or {directory} was replaced")
        return stored


class SnapshotStore(UnreplicatedStore):
    """A read-only view of a data directory. It takes no lock, so any number of processes and hosts can have one."""

    _supervisor: _SnapshotSupervisor
    _reader: _SnapshotReader
    _supervisor_type = _SnapshotSupervisor
    _reader_type = _SnapshotReader

    def __init__(self, path: Path, token_of: Callable[[bytes], bytes], cache_size_mb: int) -> None:
        path = path.resolve()  # All files must be of one version, even if a symbolic link is switched meanwhile.
        super().__init__(path, token_of, wal_sync=WalSync.NONE, cache_size_mb=cache_size_mb)
        self.checkpoints = CheckpointDirectory(self._supervisor, None, writable=False)
        self.tables = None
        self._records: dict[bytes, bytes] = {}
        self._meta: dict[str, bytes] = {}

    async def open(self) -> None:
        if self._supervisor.engine is not None:
            return
        engine = self._supervisor.open()
        try:
            self._count.estimate(engine)
            await data_keys.refuse_encrypted(self)
        except BaseException:
            self._supervisor.abandon()
            raise

    async def close(self) -> None:
        was_open = self._supervisor.engine is not None
        await self._supervisor.close(self._count)
        if was_open:
            self.checkpoints.close()
            self._cache.clear()

    def stored(self, key: bytes) -> bytes | None:
        """Returns a key's verified record from the directory, ignoring the overlay. May be called from any thread."""
        return self._reader.stored(key)

    # --- the overlay

    def _write(self, batch: RecordBatch) -> None:
        self._records.update(batch.records)  # The acceptor keeps its promises in memory anyway.

    def _overlaid(self, keys: Sequence[bytes], found: list[bytes | None]) -> list[bytes | None]:
        if not self._records:
            return found
        return [self._records.get(key, record) for key, record in zip(keys, found, strict=False)]

    def read(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._overlaid(keys, super().read(keys))

    def headers(self, keys: Sequence[bytes]) -> list[bytes | None]:
        return self._overlaid(keys, super().headers(keys))

    def read_within(self, keys: Sequence[bytes], bytes_max: int) -> list[bytes | None]:
        return self._overlaid(keys, super().read_within(keys, bytes_max))

    async def scan(self, start: bytes, end: bytes | None, limit: int, bytes_max: int, *, reverse: bool = False) -> Page:
        return self._overlaid_page(await super().scan(start, end, limit, bytes_max, reverse=reverse))

    def summaries(self, keys: Sequence[bytes], bytes_max: int) -> list[bytes | None]:
        return self._overlaid(keys, super().summaries(keys, bytes_max))

    async def scan_summaries(
        self, start: bytes, end: bytes | None, limit: int, bytes_max: int, *, reverse: bool = False
    ) -> Page:
        return self._overlaid_page(await super().scan_summaries(start, end, limit, bytes_max, reverse=reverse))

    def _overlaid_page(self, page: Page) -> Page:
        if not self._records:
            return page
        return dataclasses.replace(page, items=[(key, self._records.get(key, record)) for key, record in page.items])

    async def get_meta(self, name: str) -> bytes | None:
        if name in self._meta:
            return self._meta[name]
        return await super().get_meta(name)

    async def put_meta(self, name: str, value: bytes) -> None:
        self._meta[name] = value

    @property
    def can_sync(self) -> bool:
        return False
