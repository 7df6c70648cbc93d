"""Presents a snapshot as the store of a single node, so that it can be read without restoring it."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Sequence

from agi.core.dht.backup.reader import CheckpointReader, OpenSnapshot
from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.parts.large import summary_of
from agi.core.dht.protocol.wire.snapshots import ReplicaSets
from agi.core.dht.ring import token_bytes
from agi.core.dht.storage.base import Count, Page, RecordBatch
from agi.core.dht.storage.memory import MemoryStore

KEYS_MAX = 2048
"""About how many keys a scan lists before it yields to the event loop."""


class MergedStore(MemoryStore):
    """Reads the records that a restore would write, as `SnapshotMerge` chooses them.

    A node writes even when it only serves reads (storage/rocksdb/snapshot.py). Those writes stay in memory. Scans
    by token or by expiry see only them, which suffices because only maintenance uses those, and a reader runs none.

    Args:
        explaining_errors: a context for every read, which may replace its error.
    """

    name = "snapshot"
    persistent = True

    def __init__(
        self, snapshot: OpenSnapshot, explaining_errors: Callable[[], contextlib.AbstractContextManager[None]]
    ) -> None:
        super().__init__(token_bytes(snapshot.topology.hash_algorithm))
        self._snapshot = snapshot
        self._explaining_errors = explaining_errors

    def _write(self, batch: RecordBatch) -> None:
        self._records.update(batch.records)

    def read(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self._check_open()
        with self._explaining_errors():
            return [self._record(key) for key in keys]

    def headers(self, keys: Sequence[bytes]) -> list[bytes | None]:
        self._check_open()
        with self._explaining_errors():
            return [self._summary(key) for key in keys]

    def read_within(self, keys: Sequence[bytes], bytes_max: int) -> list[bytes | None]:
        return self._within(self._record, keys, bytes_max)

    def summaries(self, keys: Sequence[bytes], bytes_max: int) -> list[bytes | None]:
        return self._within(self._summary, keys, bytes_max)

    async def scan(self, start: bytes, end: bytes | None, limit: int, bytes_max: int, *, reverse: bool = False) -> Page:
        return await self._scan(self._record, start, end, limit, bytes_max, reverse=reverse)

    async def scan_summaries(
        self, start: bytes, end: bytes | None, limit: int, bytes_max: int, *, reverse: bool = False
    ) -> Page:
        return await self._scan(self._summary, start, end, limit, bytes_max, reverse=reverse)

    async def count(self) -> Count:
        return Count(0, exact=False)

    def _record(self, key: bytes) -> bytes | None:
        return self._records.get(key) or self._snapshot.record(key)

    def _summary(self, key: bytes) -> bytes | None:
        record = self._records.get(key) or self._snapshot.record(key, may_summarize=True)
        return record and summary_of(record)

    def _within(
        self, read: Callable[[bytes], bytes | None], keys: Sequence[bytes], bytes_max: int
    ) -> list[bytes | None]:
        self._check_open()
        found = []
        size = 0
        with self._explaining_errors():
            for key in keys:
                record = read(key)
                found.append(record)
                size += len(record or b"")
                if size > bytes_max:
                    break
        return found

    async def _scan(
        self,
        read: Callable[[bytes], bytes | None],
        start: bytes,
        end: bytes | None,
        limit: int,
        bytes_max: int,
        *,
        reverse: bool,
    ) -> Page:
        items: list[tuple[bytes, bytes]] = []
        size = 0
        while True:
            self._check_open()
            with self._explaining_errors():
                keys, is_last = self._keys(start, end, min(limit - len(items) + 1, KEYS_MAX), reverse=reverse)
                for key in keys:
                    if len(items) >= limit or size > bytes_max:
                        return Page(items, False)
                    if record := read(key):  # A node may have a key that it no longer owns.
                        items.append((key, record))
                        size += len(key) + len(record)
            if is_last:
                return Page(items, True)
            if reverse:
                end = keys[-1]
            else:
                start = keys[-1] + b"\0"
            await asyncio.sleep(0)

    def _keys(self, start: bytes, end: bytes | None, count: int, *, reverse: bool) -> tuple[list[bytes], bool]:
        """Returns about `count` of the next keys that any node has, and whether they are the last of the range."""
        snapshot = self._snapshot
        share = 8 + count * snapshot.topology.replica_count // len(snapshot.readers)
        lists = self._listed(lambda reader: reader.keys(start, end, share, reverse=reverse))
        keys = sorted(set().union(*lists), reverse=reverse)
        if ends := [listed[-1] for listed in lists if len(listed) == share]:
            bound = max(ends) if reverse else min(ends)
            return keys[: keys.index(bound) + 1], False
        return keys, True

    def _listed(self, keys_of: Callable[[CheckpointReader], list[bytes]]) -> list[list[bytes]]:
        """Leaves out the nodes whose key index is damaged, as long as the others form a quorum."""
        readers = self._snapshot.readers
        lists = {}
        damage = None
        for node, reader in readers.items():
            try:
                lists[node] = keys_of(reader)
            except StorageCorrupt as error:
                damage = error
        if damage is not None and not ReplicaSets(self._snapshot.topology).have_quorum(lists):
            raise damage
        return list(lists.values())
