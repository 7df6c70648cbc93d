"""The RocksDB storage backend. This file imports nothing, so it loads even where RocksDB is not installed."""
