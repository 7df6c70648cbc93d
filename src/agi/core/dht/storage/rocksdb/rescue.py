"""Lists the keys of a damaged store, so that its intact records can be exported one by one."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from agi.core.dht.storage.base import SurvivingKeys
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.places import KEY
from agi.core.dht.storage.rocksdb.table_rewrite import END, end_of_gap, is_readable_at, read_chunk


async def surviving_keys(engine: Callable[[], Engine], start: bytes, end: bytes, limit: int) -> SurvivingKeys:
    """Implements `RecordStore.surviving_keys`. A bad block of the key index costs a pass over all records."""
    entries, stop, error = read_chunk(engine().keys, start, end)
    if entries or error is None:
        keys = list(entries)
        following = keys[limit] if len(keys) > limit else stop
        return SurvivingKeys(keys[:limit], following)

    # The key index has a bad block at `start`, so the keys come from the records, which are in token order.
    keys = []
    position = b""
    has_gaps = False
    while position < END:
        entries, position, error = read_chunk(engine().db, position, END)
        keys += [place[KEY] for place in entries if start <= place[KEY] < end]
        if len(keys) > 2 * limit or position >= END or error is not None:
            keys = sorted(keys)[: limit + 1]
        if error is not None:
            position = end_of_gap(engine().db, position)
            has_gaps = True
        await asyncio.sleep(0)
    keys.sort()
    for at, key in enumerate(keys):
        # Stop where the key index is readable again, because the next call can use it.
        if at == limit or (at > 0 and is_readable_at(engine().keys, key)):
            return SurvivingKeys(keys[:at], key, has_gaps)
    return SurvivingKeys(keys, end, has_gaps)
