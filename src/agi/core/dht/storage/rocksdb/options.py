"""RocksDB's options, which keep its memory, open files and replay time bounded.

Four limits bound memory: the block cache, the filters and indexes outside it (RESIDENT_BYTES in
storage/rocksdb/engine.py), the total of all write buffers, and the number of open files (open_files_max). With 10^6
records of 100-byte values and `cache_size_mb` 64, a load, a full scan and 200,000 random reads use 80 MiB and fill
both caches.
"""

from __future__ import annotations

from agi.core.dht import system
from agi.core.dht.runtime.memory_limit import within_memory
from agi.core.dht.storage.rocksdb.library import (
    BlockBasedIndexType,
    BlockBasedOptions,
    Cache,
    DBCompactionStyle,
    DBCompressionType,
    DBRecoveryMode,
    Options,
    Rdict,
    ReadOptions,
    UniversalCompactOptions,
)

MIB = 1024 * 1024
WRITE_BUFFERS_BYTES = max(12 * MIB, within_memory(24 * MIB))
"""The limit on the memtables of all families. A higher one means fewer flushes, but a longer replay after a crash."""
DATA_BUFFER_BYTES = 12 * MIB
KEYS_BUFFER_BYTES = 4 * MIB
HINTS_BUFFER_BYTES = 4 * MIB
SMALL_BUFFER_BYTES = 1 * MIB
WAL_BYTES_MAX = 64 * MIB
"""Above this WAL size, RocksDB flushes the families that pin the oldest log. This bounds the replay time, and the free
space needed to resume after a full disk."""
MANIFEST_BYTES_MAX = 8 * MIB
"""Above this size, RocksDB starts a new MANIFEST that lists only the current tables, of which it holds about 50,000.
Every snapshot copies the MANIFEST, and every read-only open copies it to memory."""
OPEN_FILES_LEAST = 32
OPEN_FILES_MOST = 2048
"""Bounds on the limit of open table files. Beyond the limit, a read may have to reopen a file, which triples its
latency. 2048 files hold 64 GB."""
FILE_BYTES = 32 * MIB
MERGE_BYTES = 128 * MIB
"""The approximate size of one compaction, which needs as much free space. RocksDB's default is 800 MiB."""
BLOOM_BITS_PER_KEY = 10
DATA_MERGE_FILES = 6
"""The number of new tables that triggers a compaction. A lower number increases write amplification, and each
additional table costs a read up to 0.2 us."""
KEYS_MERGE_FILES = 8
KEYS_DEAD_PERCENT = 50
"""`keys` is compacted once it has this many tables. It is fully compacted once the newer tables reach this percentage
of the oldest one's size, because scans must skip over deleted entries."""
SLOWDOWN_FILES = 32
STOP_FILES = 48
"""The numbers of level 0 files at which RocksDB slows and then stalls writes, which also stalls the event loop."""


def open_files_max() -> int:
    """Returns a quarter of the process's file descriptor limit, within bounds. Connections need the rest."""
    if (allowed := system.file_limit()) is None:
        return OPEN_FILES_MOST
    return min(max(allowed // 4, OPEN_FILES_LEAST), OPEN_FILES_MOST)


def may_roll_over(db: Rdict, manifest_bytes: int) -> bool:
    """Whether RocksDB has a reason to start another MANIFEST: the current one is full, or a write to it may have
    failed."""
    return manifest_bytes >= MANIFEST_BYTES_MAX or bool(db.property_int_value("rocksdb.background-errors"))


def _table_options(cache: Cache, *, resident: bool, bloom: bool) -> BlockBasedOptions:
    table = BlockBasedOptions()
    table.set_block_cache(cache)
    table.set_block_size(4 * 1024)
    table.set_format_version(5)
    if not resident:
        table.set_cache_index_and_filter_blocks(True)
        table.set_pin_l0_filter_and_index_blocks_in_cache(True)
        # Unpartitioned index and filter blocks take 100 KiB or more per file, and thrash a small cache. A random read
        # among 3,000,000 keys takes 145 us with them, and 22 us with 4 KiB partitions.
        table.set_index_type(BlockBasedIndexType.two_level_index_search())
        table.set_partition_filters(True)
        table.set_metadata_block_size(4096)
    if bloom:
        table.set_bloom_filter(BLOOM_BITS_PER_KEY, False)
        # Reads scan fewer records per block, saving 0.9 us. Tables grow only 1%, since tokens share few prefix bytes.
        table.set_block_restart_interval(4)
    return table


NOT_RESIDENT = {
    "block_based_table_factory": "{cache_index_and_filter_blocks=true;pin_l0_filter_and_index_blocks_in_cache=true;"
    "index_type=kTwoLevelIndexSearch;partition_filters=true;metadata_block_size=4096;}"
}
"""What `_table_options` sets when filters and indexes are not resident. Tables already open are unaffected."""


def family_options(cache: Cache, buffer_bytes: int, *, resident: bool = True, bloom: bool = False) -> Options:
    options = Options(raw_mode=True)
    options.set_block_based_table_factory(_table_options(cache, resident=resident, bloom=bloom))
    options.set_write_buffer_size(buffer_bytes)
    options.set_max_write_buffer_number(4)
    # A lookup checks every memtable first. A memtable Bloom filter saves 10% of the CPU time of a bulk load.
    if bloom:
        options.set_memtable_prefix_bloom_ratio(0.1)
        options.set_memtable_whole_key_filtering(True)
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_target_file_size_base(FILE_BYTES)
    options.set_max_bytes_for_level_base(64 * MIB)
    options.set_max_compaction_bytes(MERGE_BYTES)
    options.set_level_zero_slowdown_writes_trigger(SLOWDOWN_FILES)
    options.set_level_zero_stop_writes_trigger(STOP_FILES)
    options.set_compression_type(DBCompressionType.lz4())
    return options


def database_options(cache: Cache, *, resident: bool = True) -> Options:
    options = family_options(cache, DATA_BUFFER_BYTES, resident=resident, bloom=True)
    options.set_level_zero_file_num_compaction_trigger(DATA_MERGE_FILES)
    options.create_if_missing(True)
    options.create_missing_column_families(True)
    options.set_paranoid_checks(True)

    # Treat any corruption except a torn last write as an error, never as silent data loss. storage/rocksdb/wal_check.py
    # covers the cases that this mode misses.
    options.set_wal_recovery_mode(DBRecoveryMode.tolerate_corrupted_tail_records())

    options.set_db_write_buffer_size(WRITE_BUFFERS_BYTES)
    options.set_max_total_wal_size(WAL_BYTES_MAX)
    options.set_max_manifest_file_size(MANIFEST_BYTES_MAX)
    options.set_max_open_files(open_files_max())
    options.set_max_background_jobs(2)
    options.set_bytes_per_sync(MIB)

    options.set_skip_stats_update_on_db_open(True)
    options.set_stats_dump_period_sec(0)
    options.set_stats_persist_period_sec(0)
    options.set_keep_log_file_num(4)
    options.set_max_log_file_size(4 * MIB)
    return options


def key_index_options(cache: Cache, *, resident: bool) -> Options:
    """Returns the options of the `keys` family, whose entries rarely change.

    With universal (size-tiered) compaction, loading 3,000,000 keys writes each entry 3 times instead of 5. The rare
    full compaction needs as much free space as the family occupies, 15 bytes per key.
    """
    options = family_options(cache, KEYS_BUFFER_BYTES, resident=resident)
    options.set_compaction_style(DBCompactionStyle.universal())
    options.set_level_zero_file_num_compaction_trigger(KEYS_MERGE_FILES)
    universal = UniversalCompactOptions()
    universal.max_size_amplification_percent = KEYS_DEAD_PERCENT
    options.set_universal_compaction_options(universal)
    return options


def one_off_read(below: bytes | None = None) -> ReadOptions:
    """Returns NO_FILL_CACHE with an upper bound. An iterator points into the options, so they must outlive it."""
    options = ReadOptions()
    if below is not None:
        options.set_iterate_upper_bound(below)
    options.fill_cache(False)
    return options


NO_FILL_CACHE = one_off_read()
"""Options for one-off reads. They do not fill the block cache, so they evict nothing that is in use."""
