"""The table of the C functions that the binding calls, as `rocksdb/c.h` declares them.

Every accepted version of RocksDB has all of them. Raises ImportError if one is missing.
"""

from __future__ import annotations

from ctypes import POINTER, c_char, c_char_p, c_double, c_int, c_size_t, c_ubyte, c_uint, c_uint32, c_uint64, c_void_p
from typing import TYPE_CHECKING, cast

from agi.core.dht.storage.rocksdb.c_api.calls import fallible, function

if TYPE_CHECKING:
    from ctypes import Array, _CArgObject

    from agi.core.dht.storage.rocksdb.c_api.calls import Handle, Pointer

# Each ctypes type is cast to the type of its Python values, so mypy infers a function's signature from its row.
VOID = None
BOOL = cast(bool, c_ubyte)
UCHAR = cast(int, c_ubyte)
INT = cast(int, c_int)
UINT = cast(int, c_uint)
UINT32 = cast(int, c_uint32)
UINT64 = cast(int, c_uint64)
SIZE = cast(int, c_size_t)
DOUBLE = cast(float, c_double)
STRING = cast(bytes, c_char_p)
OPTIONAL_STRING = cast("bytes | None", c_char_p)
STRINGS = cast("Array[c_char_p]", c_void_p)
HANDLE = cast("Handle", c_void_p)
HANDLES = cast("Array[c_void_p]", c_void_p)
SIZE_OUT = cast("_CArgObject", c_void_p)
ERROR_OUT = cast("_CArgObject", c_void_p)

# These are the pointers that RocksDB returns.
ADDRESS = cast(int, c_void_p)
OPTIONAL_ADDRESS = cast("int | None", c_void_p)
BUFFER = cast("Pointer[bytes]", POINTER(c_char))
NAMES = cast("Pointer[list[bytes]]", POINTER(c_char_p))


# Databases
cancel_all_background_work = function("cancel_all_background_work", (HANDLE, BOOL), VOID, slow=True)
close = function("close", (HANDLE,), VOID, slow=True)
get_latest_sequence_number = function("get_latest_sequence_number", (HANDLE,), UINT64)
list_column_families = fallible("list_column_families", (HANDLE, STRING, SIZE_OUT), NAMES)
list_column_families_destroy = function("list_column_families_destroy", (NAMES, SIZE), VOID)
open_column_families = fallible(
    "open_column_families", (HANDLE, STRING, INT, STRINGS, HANDLES, HANDLES), ADDRESS, slow=True
)
open_for_read_only_column_families = fallible(
    "open_for_read_only_column_families", (HANDLE, STRING, INT, STRINGS, HANDLES, HANDLES, BOOL), ADDRESS, slow=True
)

# Column families
column_family_handle_destroy = function("column_family_handle_destroy", (HANDLE,), VOID)
column_family_handle_get_id = function("column_family_handle_get_id", (HANDLE,), UINT32)
compact_range_cf_opt = function(
    "compact_range_cf_opt", (HANDLE, HANDLE, HANDLE, OPTIONAL_STRING, SIZE, OPTIONAL_STRING, SIZE), VOID, slow=True
)
create_column_family = fallible("create_column_family", (HANDLE, HANDLE, STRING), ADDRESS)
flush_cf = fallible("flush_cf", (HANDLE, HANDLE, HANDLE), VOID, slow=True)
flush_wal = fallible("flush_wal", (HANDLE, BOOL), VOID, slow=True)
property_value_cf = function("property_value_cf", (HANDLE, HANDLE, STRING), OPTIONAL_ADDRESS)
set_options_cf = fallible("set_options_cf", (HANDLE, HANDLE, INT, STRINGS, STRINGS), VOID)

# Reads and writes. A read checks its own error, which saves a Python call.
get_cf = function("get_cf", (HANDLE, HANDLE, HANDLE, STRING, SIZE, SIZE_OUT, ERROR_OUT), BUFFER)
get_cf_without_gil = function("get_cf", (HANDLE, HANDLE, HANDLE, STRING, SIZE, SIZE_OUT, ERROR_OUT), BUFFER, slow=True)
write = fallible("write", (HANDLE, HANDLE, HANDLE), VOID)
writebatch_create_from = function("writebatch_create_from", (STRING, SIZE), ADDRESS)
writebatch_destroy = function("writebatch_destroy", (HANDLE,), VOID)

# Iterators
create_iterator_cf = function("create_iterator_cf", (HANDLE, HANDLE, HANDLE), ADDRESS)
iter_destroy = function("iter_destroy", (HANDLE,), VOID)
iter_get_error = fallible("iter_get_error", (HANDLE,), VOID)
iter_key = function("iter_key", (HANDLE, SIZE_OUT), BUFFER)
iter_next = function("iter_next", (HANDLE,), VOID)
iter_prev = function("iter_prev", (HANDLE,), VOID)
iter_seek = function("iter_seek", (HANDLE, STRING, SIZE), VOID)
iter_seek_for_prev = function("iter_seek_for_prev", (HANDLE, STRING, SIZE), VOID)
iter_seek_to_last = function("iter_seek_to_last", (HANDLE,), VOID)
iter_valid = function("iter_valid", (HANDLE,), UCHAR)
iter_value = function("iter_value", (HANDLE, SIZE_OUT), BUFFER)

# Table files
livefiles = function("livefiles", (HANDLE,), ADDRESS)
livefiles_count = function("livefiles_count", (HANDLE,), INT)
livefiles_destroy = function("livefiles_destroy", (HANDLE,), VOID)
livefiles_largestkey = function("livefiles_largestkey", (HANDLE, INT, SIZE_OUT), BUFFER)
livefiles_level = function("livefiles_level", (HANDLE, INT), INT)
livefiles_name = function("livefiles_name", (HANDLE, INT), STRING)
livefiles_size = function("livefiles_size", (HANDLE, INT), SIZE)
livefiles_smallestkey = function("livefiles_smallestkey", (HANDLE, INT, SIZE_OUT), BUFFER)

# Caches, thread pools and paths
cache_create_lru = function("cache_create_lru", (SIZE,), ADDRESS)
cache_destroy = function("cache_destroy", (HANDLE,), VOID)
cache_get_usage = function("cache_get_usage", (HANDLE,), SIZE)
cache_set_capacity = function("cache_set_capacity", (HANDLE, SIZE), VOID)
create_default_env = function("create_default_env", (), ADDRESS)
dbpath_create = function("dbpath_create", (STRING, UINT64), ADDRESS)
dbpath_destroy = function("dbpath_destroy", (HANDLE,), VOID)
env_destroy = function("env_destroy", (HANDLE,), VOID)
env_set_high_priority_background_threads = function("env_set_high_priority_background_threads", (HANDLE, INT), VOID)
env_set_low_priority_background_threads = function("env_set_low_priority_background_threads", (HANDLE, INT), VOID)

# Options of single calls
compactoptions_create = function("compactoptions_create", (), ADDRESS)
compactoptions_destroy = function("compactoptions_destroy", (HANDLE,), VOID)
compactoptions_set_bottommost_level_compaction = function(
    "compactoptions_set_bottommost_level_compaction", (HANDLE, UCHAR), VOID
)
compactoptions_set_exclusive_manual_compaction = function(
    "compactoptions_set_exclusive_manual_compaction", (HANDLE, BOOL), VOID
)
flushoptions_create = function("flushoptions_create", (), ADDRESS)
flushoptions_destroy = function("flushoptions_destroy", (HANDLE,), VOID)
flushoptions_set_wait = function("flushoptions_set_wait", (HANDLE, BOOL), VOID)
readoptions_create = function("readoptions_create", (), ADDRESS)
readoptions_destroy = function("readoptions_destroy", (HANDLE,), VOID)
readoptions_set_fill_cache = function("readoptions_set_fill_cache", (HANDLE, BOOL), VOID)
readoptions_set_iterate_upper_bound = function("readoptions_set_iterate_upper_bound", (HANDLE, STRING, SIZE), VOID)
readoptions_set_max_skippable_internal_keys = function(
    "readoptions_set_max_skippable_internal_keys", (HANDLE, UINT64), VOID
)
readoptions_set_readahead_size = function("readoptions_set_readahead_size", (HANDLE, SIZE), VOID)
writeoptions_create = function("writeoptions_create", (), ADDRESS)
writeoptions_destroy = function("writeoptions_destroy", (HANDLE,), VOID)

# Options of tables
block_based_options_create = function("block_based_options_create", (), ADDRESS)
block_based_options_destroy = function("block_based_options_destroy", (HANDLE,), VOID)
block_based_options_set_block_cache = function("block_based_options_set_block_cache", (HANDLE, HANDLE), VOID)
block_based_options_set_block_restart_interval = function(
    "block_based_options_set_block_restart_interval", (HANDLE, INT), VOID
)
block_based_options_set_block_size = function("block_based_options_set_block_size", (HANDLE, SIZE), VOID)
block_based_options_set_cache_index_and_filter_blocks = function(
    "block_based_options_set_cache_index_and_filter_blocks", (HANDLE, BOOL), VOID
)
block_based_options_set_filter_policy = function("block_based_options_set_filter_policy", (HANDLE, HANDLE), VOID)
block_based_options_set_format_version = function("block_based_options_set_format_version", (HANDLE, INT), VOID)
block_based_options_set_index_type = function("block_based_options_set_index_type", (HANDLE, INT), VOID)
block_based_options_set_metadata_block_size = function(
    "block_based_options_set_metadata_block_size", (HANDLE, UINT64), VOID
)
block_based_options_set_partition_filters = function("block_based_options_set_partition_filters", (HANDLE, BOOL), VOID)
block_based_options_set_pin_l0_filter_and_index_blocks_in_cache = function(
    "block_based_options_set_pin_l0_filter_and_index_blocks_in_cache", (HANDLE, BOOL), VOID
)
filterpolicy_create_bloom_full = function("filterpolicy_create_bloom_full", (DOUBLE,), ADDRESS)

# Options of universal compaction
universal_compaction_options_create = function("universal_compaction_options_create", (), ADDRESS)
universal_compaction_options_destroy = function("universal_compaction_options_destroy", (HANDLE,), VOID)
universal_compaction_options_set_max_size_amplification_percent = function(
    "universal_compaction_options_set_max_size_amplification_percent", (HANDLE, INT), VOID
)

# Options of databases and column families
get_options_from_string = fallible("get_options_from_string", (HANDLE, STRING, HANDLE), VOID)
options_create = function("options_create", (), ADDRESS)
options_destroy = function("options_destroy", (HANDLE,), VOID)
options_set_block_based_table_factory = function("options_set_block_based_table_factory", (HANDLE, HANDLE), VOID)
options_set_bytes_per_sync = function("options_set_bytes_per_sync", (HANDLE, UINT64), VOID)
options_set_compaction_style = function("options_set_compaction_style", (HANDLE, INT), VOID)
options_set_compression = function("options_set_compression", (HANDLE, INT), VOID)
options_set_create_if_missing = function("options_set_create_if_missing", (HANDLE, BOOL), VOID)
options_set_create_missing_column_families = function(
    "options_set_create_missing_column_families", (HANDLE, BOOL), VOID
)
options_set_db_paths = function("options_set_db_paths", (HANDLE, HANDLES, SIZE), VOID)
options_set_db_write_buffer_size = function("options_set_db_write_buffer_size", (HANDLE, SIZE), VOID)
options_set_disable_auto_compactions = function("options_set_disable_auto_compactions", (HANDLE, INT), VOID)
options_set_keep_log_file_num = function("options_set_keep_log_file_num", (HANDLE, SIZE), VOID)
options_set_level0_file_num_compaction_trigger = function(
    "options_set_level0_file_num_compaction_trigger", (HANDLE, INT), VOID
)
options_set_level0_slowdown_writes_trigger = function("options_set_level0_slowdown_writes_trigger", (HANDLE, INT), VOID)
options_set_level0_stop_writes_trigger = function("options_set_level0_stop_writes_trigger", (HANDLE, INT), VOID)
options_set_level_compaction_dynamic_level_bytes = function(
    "options_set_level_compaction_dynamic_level_bytes", (HANDLE, BOOL), VOID
)
options_set_max_background_jobs = function("options_set_max_background_jobs", (HANDLE, INT), VOID)
options_set_max_bytes_for_level_base = function("options_set_max_bytes_for_level_base", (HANDLE, UINT64), VOID)
options_set_max_compaction_bytes = function("options_set_max_compaction_bytes", (HANDLE, UINT64), VOID)
options_set_max_log_file_size = function("options_set_max_log_file_size", (HANDLE, SIZE), VOID)
options_set_max_manifest_file_size = function("options_set_max_manifest_file_size", (HANDLE, SIZE), VOID)
options_set_max_open_files = function("options_set_max_open_files", (HANDLE, INT), VOID)
options_set_max_total_wal_size = function("options_set_max_total_wal_size", (HANDLE, UINT64), VOID)
options_set_max_write_buffer_number = function("options_set_max_write_buffer_number", (HANDLE, INT), VOID)
options_set_memtable_prefix_bloom_size_ratio = function(
    "options_set_memtable_prefix_bloom_size_ratio", (HANDLE, DOUBLE), VOID
)
options_set_memtable_whole_key_filtering = function("options_set_memtable_whole_key_filtering", (HANDLE, BOOL), VOID)
options_set_paranoid_checks = function("options_set_paranoid_checks", (HANDLE, BOOL), VOID)
options_set_skip_stats_update_on_db_open = function("options_set_skip_stats_update_on_db_open", (HANDLE, BOOL), VOID)
options_set_stats_dump_period_sec = function("options_set_stats_dump_period_sec", (HANDLE, UINT), VOID)
options_set_stats_persist_period_sec = function("options_set_stats_persist_period_sec", (HANDLE, UINT), VOID)
options_set_table_cache_numshardbits = function("options_set_table_cache_numshardbits", (HANDLE, INT), VOID)
options_set_target_file_size_base = function("options_set_target_file_size_base", (HANDLE, UINT64), VOID)
options_set_universal_compaction_options = function("options_set_universal_compaction_options", (HANDLE, HANDLE), VOID)
options_set_wal_dir = function("options_set_wal_dir", (HANDLE, STRING), VOID)
options_set_wal_recovery_mode = function("options_set_wal_recovery_mode", (HANDLE, INT), VOID)
options_set_write_buffer_size = function("options_set_write_buffer_size", (HANDLE, SIZE), VOID)
