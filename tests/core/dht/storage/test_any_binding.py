"""What the store relies on in every RocksDB that it accepts. `make test-bindings` runs this with each version."""

import pytest
from contract.storage_harness import inserts, rec, token_of
from storage.rocksdb_faults_support import opened

from agi.core.dht.errors import StorageError
from agi.core.dht.storage.rocksdb import library, options
from agi.core.dht.storage.rocksdb.meta import StoredMetadata
from agi.core.dht.storage.rocksdb.snapshot import SnapshotStore

pytestmark = pytest.mark.real_time


async def write_table(directory, key):
    async with opened(directory) as store:
        store.write(inserts({key: rec(key, b"value")}))


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


async def test_reading_the_metadata_changes_no_file(tmp_path):
    await write_table(tmp_path, b"old")
    before = contents(tmp_path)

    StoredMetadata(tmp_path)

    assert contents(tmp_path) == before


async def test_closing_a_read_only_store_keeps_a_writers_newer_tables(tmp_path):
    await write_table(tmp_path, b"old")
    reader = SnapshotStore(tmp_path, token_of, 8)
    await reader.open()
    await write_table(tmp_path, b"new")
    before = contents(tmp_path)

    await reader.close()

    assert contents(tmp_path) == before


@pytest.mark.skipif(library.INSTALLED_LIBRARY is None, reason="rocksdict has every compression that it offers")
async def test_a_missing_compression_library_is_not_taken_for_damage(tmp_path, monkeypatch):
    await write_table(tmp_path, b"old")
    xpress = 6  # Only Windows has it.

    with monkeypatch.context() as patch:
        patch.setattr(options.DBCompressionType, "lz4", lambda: xpress)
        with pytest.raises(StorageError, match="must be built with LZ4") as raised:
            await write_table(tmp_path, b"new")

    assert type(raised.value) is StorageError
    async with opened(tmp_path) as store:
        assert await store.get(b"old") == rec(b"old", b"value")
