"""What the store uses of a RocksDB binding. The modules are stubs, which only type checkers read."""
