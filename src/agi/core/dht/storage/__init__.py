"""Storage backends. A node keeps its records in memory (storage/memory.py), RocksDB (storage/rocksdb/store.py) or Redis
(storage/redis/store.py), behind the interface in storage/base.py.

The classes exported here let an application store entries directly, without a node (agi_hpc/storage_backends.py). They
are imported lazily because most applications do not use them.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from agi.core.dht.agi_hpc.entries import NewEntry as DHTEntry
    from agi.core.dht.agi_hpc.redis_backend import RedisBackend
    from agi.core.dht.agi_hpc.storage_backends import MemoryBackend, RocksDBBackend, StorageBackend

__all__ = ["DHTEntry", "MemoryBackend", "RedisBackend", "RocksDBBackend", "StorageBackend"]


def _import_lazily(name: str) -> object:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    home = {"RedisBackend": "redis_backend", "DHTEntry": "entries"}.get(name, "storage_backends")
    return getattr(importlib.import_module(f"agi.core.dht.agi_hpc.{home}"), "NewEntry" if name == "DHTEntry" else name)


if not TYPE_CHECKING:  # A type checker would accept any misspelt name.
    __getattr__ = _import_lazily
