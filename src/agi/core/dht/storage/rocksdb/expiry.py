"""The expiry index of a RocksDB store, which finds expired records in order of expiry.

The `expiry` column family has an entry for each record with a TTL. Entries of overwritten records are dropped lazily,
when a scan encounters them.
"""

from __future__ import annotations

import asyncio
from itertools import islice
from time import monotonic

from agi.core.dht.errors import StorageCorrupt, StorageError
from agi.core.dht.protocol.formats.record import EXPIRY, FLAGS, HEADER, SHRUNK
from agi.core.dht.storage.base import RecordStore
from agi.core.dht.storage.rocksdb.library import WriteBatch
from agi.core.dht.storage.rocksdb.options import MIB
from agi.core.dht.storage.rocksdb.scan import CHUNK_ITEMS_MAX, CHUNK_S, walk
from agi.core.dht.storage.rocksdb.supervisor import EngineSupervisor

STALE_MAX = 1024
"""One `expired` call checks and drops at most this many stale entries beyond its limit."""
TURN_BYTES = 4 * MIB
BYTES_MAX = 256 * MIB
"""How many bytes of records `expired` reads per event loop iteration, and per call. The next call resumes there."""


class Expiry:
    """The expiry index of one open store.

    Attributes:
        floor: a lower bound on all entries, where scans start.
    """

    def __init__(self, supervisor: EngineSupervisor, store: RecordStore) -> None:
        self._supervisor = supervisor
        self._store = store
        self.floor = b""

    async def expired(self, before_ms: int, limit: int) -> list[tuple[bytes, bytes]]:
        """Implements `RecordStore.expired`."""
        found: list[tuple[bytes, bytes]] = []
        bound = before_ms.to_bytes(8, "big")
        start = self.floor
        entries_left = limit + STALE_MAX
        bytes_left = BYTES_MAX

        while entries_left > 0 and bytes_left > 0:
            if self._store.prefetcher.is_cold:
                await self._store.prefetcher.fetch(self._next_keys(start, bound))

            stale: list[bytes] = []
            after = None
            visited = 0
            size = 0
            until = monotonic() + CHUNK_S
            for visited, (entry, _value) in enumerate(walk(self._supervisor.readable_engine().expiry, start)):
                is_chunk_full = visited >= CHUNK_ITEMS_MAX or size >= TURN_BYTES or (visited and monotonic() > until)
                is_finished = entry[:8] >= bound or len(found) >= limit
                if is_chunk_full or is_finished:
                    after = entry
                    break

                key = entry[8:]
                try:
                    record = self._store.headers((key,))[0]
                except StorageCorrupt:  # Its repair adds the entry again.
                    record = None
                size += len(record or b"")
                if record is not None and record[EXPIRY] == entry[:8] and not record[FLAGS] & SHRUNK:
                    found.append((key, record[:HEADER]))
                else:
                    stale.append(entry)

            if not found and stale and self.floor == start:
                # The next call then starts after the entries deleted here.
                self.floor = stale[-1] + b"\0" if after is None else after
            self._drop(stale)

            if after is None or after[:8] >= bound or len(found) >= limit:
                break
            start = after
            entries_left -= visited
            bytes_left -= size
            await asyncio.sleep(0)
        return found

    def _next_keys(self, start: bytes, bound: bytes) -> list[bytes]:
        entries = islice(walk(self._supervisor.readable_engine().expiry, start), CHUNK_ITEMS_MAX)
        return [entry[8:] for entry, _ in entries if entry < bound]

    def _drop(self, entries: list[bytes]) -> None:
        """Deletes stale entries, unless the store is rejecting writes."""
        if not entries:
            return
        try:
            engine = self._supervisor.writable_engine()
        except StorageError:
            return
        writes = WriteBatch(raw_mode=True)
        for entry in entries:
            writes.delete(entry, engine.expiry_handle)
        self._supervisor.write(engine, writes)
