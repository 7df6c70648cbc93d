"""Clusters on disk, and damage to their files."""

from __future__ import annotations

import random
from pathlib import Path

from cluster import Cluster

from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import WalSync
from agi.core.dht.storage.rocksdb.store import RocksStore

VALUE = random.Random(1).randbytes(20_000)
SETTINGS = {"dht.reclaim.interval_ms": 0, "dht.reclaim.lag_ms": 0, "dht.network.timeout_ms": 1000}


def on_disk(folder: Path, count: int = 3, factor: int = 3, settings: dict[str, int] | None = None) -> Cluster:
    def store(i: int) -> RocksStore:
        return RocksStore(folder / f"n{i}", token_bytes("xxh3"), wal_sync=WalSync.NONE)

    return Cluster(count, factor=factor, settings=SETTINGS | (settings or {}), store=store)


def overwrite(path: Path, offset: int, data: bytes = b"\x55" * 16) -> None:
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(data)


def damage(folder: Path, record: bytes, offset: int, data: bytes = b"\x55" * 16) -> None:
    """Damages a record in its value file."""
    (path,) = [path for path in folder.rglob("*.dat") if record in path.read_bytes()]
    overwrite(path, path.read_bytes().index(record) + offset, data)
