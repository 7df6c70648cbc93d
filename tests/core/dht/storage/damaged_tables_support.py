"""Damages RocksDB's tables."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

from contract.storage_harness import token_of

from agi.core.dht.storage.rocksdb.store import RocksStore
from agi.core.dht.storage.tables import RewriteHooks


async def unpaced(size: int) -> None:
    await asyncio.sleep(0)


async def no_keys(first: int, last: int) -> AsyncIterator[list[bytes]]:
    yield []


ALONE = RewriteHooks(unpaced, lambda token: None, no_keys)


def is_readable(store: RocksStore, key: bytes) -> bool:
    try:
        store._supervisor.readable_engine().db.get(token_of(key) + key)
        store.read([key])
    except Exception:  # noqa: BLE001  # rocksdict raises no specific class
        return False
    return True


def damage(table: Path, share: float) -> None:
    data = bytearray(table.read_bytes())
    data[int(len(data) * share)] ^= 0xFF
    table.write_bytes(data)
