"""Opens RocksDB stores, and damages their files."""

from __future__ import annotations

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from contract.storage_harness import (
    token_of,
)
from waiting import HANG_S

from agi.core.dht import system
from agi.core.dht.storage.base import WalSync
from agi.core.dht.storage.rocksdb.store import RocksStore

as_root = pytest.mark.skipif(system.effective_user_id() != 0, reason="mounts a tmpfs, which needs root")


@asynccontextmanager
async def opened(path: Path, wal_sync: WalSync = WalSync.NONE, **options: int) -> AsyncIterator[RocksStore]:
    store = RocksStore(path, token_of, wal_sync=wal_sync, **options)
    await store.open()
    try:
        yield store
    finally:
        await store.close()


async def exact_count(store: RocksStore) -> int:
    for _ in range(2000):
        count = await store.count()
        if count.exact:
            return count.records
        await asyncio.sleep(0.005)
    raise AssertionError("the count stayed an estimate for 10 s")


def run(*command: object) -> subprocess.CompletedProcess[str]:
    return subprocess.run([str(part) for part in command], capture_output=True, text=True, timeout=HANG_S, check=False)


def flip(path: Path, at: int, bit: int = 1) -> None:
    with path.open("r+b") as file:
        file.seek(at)
        byte = file.read(1)[0]
        file.seek(at)
        file.write(bytes([byte ^ bit]))
