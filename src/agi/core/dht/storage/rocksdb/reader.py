"""The read path of a RocksDB store.

Every record read from RocksDB is verified. `headers` and `read` check a record cache first, which shares
`cache_size_mb` equally with RocksDB's block cache. Keys are read one at a time, because multi-get is no faster: for 1,
10 and 1000 keys it takes 1.26, 0.81 and 1.29 us per key, against 1.04, 0.82 and 0.99 us.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from agi.core.dht.protocol.formats.record import HEADER, verify
from agi.core.dht.storage.rocksdb.cold_reads import INLINE_KEYS_MAX, INLINE_WAITS_MAX, ColdReads
from agi.core.dht.storage.rocksdb.count import RecordCount
from agi.core.dht.storage.rocksdb.damaged_tables import RocksDBTables
from agi.core.dht.storage.rocksdb.engine import Engine, get
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.interfaces import EngineObserver
from agi.core.dht.storage.rocksdb.key_filter import may_contain
from agi.core.dht.storage.rocksdb.places import place_of
from agi.core.dht.storage.rocksdb.record_cache import RecordCache
from agi.core.dht.storage.rocksdb.scan import RocksDBScans
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor
from agi.core.dht.storage.rocksdb.value_files import MARK

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher


class RecordReader(EngineObserver):
    """Reads records by key, for the methods of the same names in `RecordStore`.

    Attributes:
        scanner: reads ranges of records.
        count: the record count, whose key filter spares the lookups of absent keys.
    """

    def __init__(
        self,
        supervisor: EngineSupervisor,
        tables: RocksDBTables,
        token_of: Callable[[bytes], bytes],
        cache: RecordCache,
        cipher: RecordCipher | None,
    ) -> None:
        self._supervisor = supervisor
        self._tables = tables
        self._token_of = token_of
        self._cache = cache
        self._verify = verify if cipher is None else cipher.verify
        """Decrypts a stored record if necessary, and verifies its checksum."""

        self.cold_reads = ColdReads(
            supervisor, self._uncached_places, cache_bytes=supervisor.cache_bytes, is_encrypted=cipher is not None
        )
        self.scanner = RocksDBScans(supervisor, self._read_large, token_of, cache, self.cold_reads, cipher)
        self.count = RecordCount(self.scanner, token_of, supervisor.stable_directory)

    def on_closing(self) -> None:
        self.cold_reads.stop()

    def read(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found: list[bytes | None] = list(map(self._cache.young.get, keys))
        if all(found) and self._supervisor.engine is not None:
            return found
        return self._read_cold(keys, found)

    def headers(self, keys: Sequence[bytes]) -> list[bytes | None]:
        found: list[bytes | None] = list(map(self._cache.young.get, keys))
        if self._cache.heads and not all(found):
            heads = self._cache.heads.get
            found = [record or heads(key) for key, record in zip(keys, found, strict=True)]
        if all(found) and self._supervisor.engine is not None:
            return found
        return self._read_cold(keys, found, abridge=self._large_header if len(keys) > 1 else self._plain_header)

    def read_within(self, keys: Sequence[bytes], bytes_max: int) -> list[bytes | None]:
        found: list[bytes | None] = list(map(self._cache.young.get, keys))
        if all(found) and self._supervisor.engine is not None:
            return found
        return self._read_cold(keys, found, bytes_max)

    def summaries(self, keys: Sequence[bytes], bytes_max: int) -> list[bytes | None]:
        found: list[bytes | None] = list(map(self._cache.young.get, keys))
        return self._read_cold(keys, found, bytes_max, abridge=self.scanner.summary)

    def _read_cold(
        self,
        keys: Sequence[bytes],
        found: list[bytes | None],
        bytes_max: int | None = None,
        *,
        abridge: Callable[[Engine, bytes, bytes], bytes | None] | None = None,
    ) -> list[bytes | None]:
        """Fills in the records that are None in `found`, and caches them. Once they exceed `bytes_max`, it omits the
        remaining keys. The records that `found` already has cost no I/O, so they do not count.

        `abridge` may return something shorter in place of a record in a value file, given its key and reference.
        """
        get_stored = self.scanner.getter(keys)
        if get_stored is None:  # None of the keys has a record.
            return found

        token_of = self._token_of
        get_cached = self._cache.old
        verify_record = self._verify
        key_filter = self.count.known
        size = 0
        warmed: dict[bytes, bytes] = {}
        waits_max = None

        try:
            for index, record in enumerate(found):
                if record is not None:
                    continue

                key = keys[index]
                record = get_cached(key)
                if record is None:
                    token = token_of(key)
                    if key_filter:  # A clear bit proves that the key is absent (storage/rocksdb/key_filter.py).
                        bit = int.from_bytes(token[5:])
                        if not (key_filter[bit >> 3] >> (bit & 7)) & 1:
                            continue

                    cold_reads = self.cold_reads
                    if waits_max is None:
                        waits_max = cold_reads.waits + INLINE_WAITS_MAX
                        fetch_at = len(keys)
                    elif (cold_reads.waits >= waits_max or index >= fetch_at) and cold_reads.is_cold:
                        fetch_at = index + INLINE_KEYS_MAX
                        cold_reads.fetch_now(keys[index:fetch_at], values=abridge is None)
                        waits_max = cold_reads.waits + INLINE_KEYS_MAX // 16  # The caches may be too small to help.
                    record = cold_reads.timed(get_stored, token + key)  # `place_of`, inlined
                    if record is None:
                        continue

                    if record[0] == MARK:  # It is a reference to a value file.
                        abridged = abridge(self._supervisor.readable_engine(), key, record) if abridge else None
                        if abridged:
                            found[index] = abridged  # It must not be cached as the record.
                            continue
                        record = self._read_large(key, record)
                    record = verify_record(key, record)

                warmed[key] = record
                found[index] = record
                size += len(record)
                if bytes_max is not None and size > bytes_max:
                    del found[index + 1 :]
                    break
        except Exception as error:
            failure = as_storage_error(error, "a read failed")
            self._tables.note(failure)
            raise failure from error

        self._cache.put(warmed)
        return found

    def _plain_header(self, engine: Engine, key: bytes, reference: bytes) -> bytes | None:
        """Returns the header of a record in a value file, if it can be verified without the value. A caller that asks
        for one header otherwise gets the whole record, and so learns what it has cost."""
        start = self.scanner.plain_start(engine, key, reference)
        return None if start is None else self._cache_header(key, start)

    def _large_header(self, engine: Engine, key: bytes, reference: bytes) -> bytes:
        """Returns the header of any record in a value file, so that a batch keeps only one value in memory."""
        header = self._plain_header(engine, key, reference)
        return header or self._cache_header(key, self._verify(key, self._read_large(key, reference)))

    def _cache_header(self, key: bytes, record: bytes) -> bytes:
        self._cache.put_headers({key: record})
        return record[:HEADER]

    def _read_large(self, key: bytes, reference: bytes, length: int | None = None) -> bytes:
        return self.cold_reads.timed(lambda found: self._supervisor.large.read(key, found, length), reference)

    def _uncached_places(self, keys: Sequence[bytes], values: bool) -> list[bytes]:
        places = [place_of(self._token_of(key), key) for key in self._cache.missing(keys, values=values)]
        key_filter = self.count.known
        return [place for place in places if may_contain(key_filter, place)] if key_filter else places

    def holds(self, engine: Engine, key: bytes, record: bytes) -> bool:
        """Whether the database has this record, whatever the cache says."""
        stored = get(engine.db, place_of(self._token_of(key), key))
        if stored and stored[0] == MARK:
            stored = self._supervisor.value_files.read(stored)
        return stored is not None and self._verify(key, stored) == record
