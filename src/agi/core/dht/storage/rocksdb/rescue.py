"""Lists the keys of a damaged store, so that its intact records can be exported one by one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agi.core.dht.storage.base import SurvivingKeys
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.table_rewrite import END, end_of_gap, read_chunk


async def surviving_keys(engine: Callable[[], Engine], start: bytes, end: bytes, limit: int) -> SurvivingKeys:
    """Implements `RecordStore.surviving_keys`. A bad block of the key index costs a pass over all records."""
    entries, stop, error = read_chunk(engine().keys, start, end)
    if entries or error is None:
        keys = list(entries)
        return SurvivingKeys(keys[:limit], keys[limit] if len(keys) > limit else stop)
    keys = []
    position = b""
    has_gaps = False
    while position < END:
        entries, position, error = read_chunk(engine().db, position, END)
        keys += [place[8:] for place in entries if start <= place[8:] < end]
        if len(keys) > 2 * limit or position >= END or error is not None:
            keys = sorted(keys)[: limit + 1]
        if error is not None:
            position = end_of_gap(engine().db, position)
            has_gaps = True
        await asyncio.sleep(0)
    keys.sort()
    for at, key in enumerate(keys):
        if at == limit or (at and read_chunk(engine().keys, key, key + b"\0")[2] is None):
            return SurvivingKeys(keys[:at], key, has_gaps)
    return SurvivingKeys(keys, end, has_gaps)
