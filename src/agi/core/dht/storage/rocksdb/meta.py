"""Node metadata, such as the node's identity, in a RocksDB store. It can be read without opening the store."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from pathlib import Path

import xxhash

from agi.core.dht.errors import StorageCorrupt, StorageError
from agi.core.dht.protocol.formats.record import TOMBSTONE, flags_of
from agi.core.dht.storage.rocksdb import missing_files, torn_tail, wal_check
from agi.core.dht.storage.rocksdb.engine import META
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.library import AccessType, Options, Rdict
from agi.core.dht.storage.rocksdb.mirror import mirrored
from agi.core.dht.storage.rocksdb.scan import walk
from agi.core.dht.storage.rocksdb.value_files import MARK


def stored_name(name: str) -> bytes:
    return b"named:" + name.encode()


def pack_meta(value: bytes) -> bytes:
    return xxhash.xxh3_64_digest(value) + value


def unpack_meta(name: str, stored: bytes | None) -> bytes | None:
    """Decodes the result of `pack_meta`, passing None through. Raises StorageCorrupt."""
    if stored is None:
        return None
    value = bytes(stored[8:])
    if pack_meta(value) != stored:
        raise StorageCorrupt(f"the node's metadata item {name!r} fails its checksum")
    return value


@contextlib.contextmanager
def _open_read_only(directory: Path) -> Iterator[Rdict]:
    """A node reads its metadata before it opens the store, so this must also work after a power loss."""
    try:
        with contextlib.ExitStack() as cleanup:
            missing_files.check_manifest(directory)
            options = Options(raw_mode=True)
            path = str(directory)
            if tears := torn_tail.find(directory):
                path = cleanup.enter_context(mirrored(directory, options, tears))
            wal_check.check(Path(path))
            database = Rdict(path, options, column_families={META: options}, access_type=AccessType.read_only(False))
            yield cleanup.enter_context(contextlib.closing(database))
    except Exception as error:
        raise as_storage_error(error, f"cannot read {directory}", opening=True) from error


def has_values(directory: Path) -> bool:
    """Whether a closed store has any record other than a tombstone. Raises StorageError."""
    with _open_read_only(directory) as database:
        return any(stored[0] == MARK or not flags_of(stored) & TOMBSTONE for _, stored in walk(database, b""))


class StoredMetadata:
    """A read-only copy of a data directory's metadata, taken without locking the directory or changing its data.

    A node may have the directory open at the same time, on this host or another. Raises StorageError.
    """

    def __init__(self, directory: Path) -> None:
        with _open_read_only(directory) as database, contextlib.closing(database.get_column_family(META)) as meta:
            self._stored = dict(walk(meta, stored_name("")))

    def get(self, name: str) -> bytes | None:
        return unpack_meta(name, self._stored.get(stored_name(name)))

    async def get_meta(self, name: str) -> bytes | None:
        return self.get(name)

    async def put_meta(self, name: str, value: bytes) -> None:
        raise StorageError(f"cannot store {name!r} in a read-only copy of the metadata")


def read_meta(directory: Path, names: Sequence[str]) -> list[bytes | None]:
    """Reads metadata from a data directory without locking it. Raises StorageError."""
    return [*map(StoredMetadata(directory).get, names)]
