"""The boundary between the client and its adapters grows only on purpose."""

from __future__ import annotations

from agi.core.dht.client import extension

NAMES = """
AdapterClient AdapterOptions AdapterTransaction BACKGROUND_WORK_TIMEOUT_S BatchKind CHUNK_BYTES CallOptions ChunkStore
ClientCore CollectionPrefix LargeValues LockControl PartsStore ReopenedAfterFork Rewriter ScanCursor SyncWrapper
addresses_of check_limit connect_timeout_s core_of count_rest is_exiting iterate_blocking keys_of keyword_weights
last_version lease_of read_back read_summary read_together read_with_tombstones require_version run_in_client_thread
runner_of slices_of stored_values unwrap warn_nothing_indexed with_weights
"""


def test_adapters_get_these_few_names():
    assert sorted(extension.__all__) == NAMES.split()
    assert len(extension.__all__) <= 40
