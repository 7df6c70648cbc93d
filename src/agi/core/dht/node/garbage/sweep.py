"""The resumable sweep behind both collectors of orphaned parts (node/garbage/orphan_gc.py and
node/garbage/chunk_gc.py).

A sweep lists the stored keys under a prefix, a page at a time, and remembers its position and its candidates for
deletion. A collector adds the policy: which keys are orphans, how long they must age, and how to save the state.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable
from typing import Any

from agi.core.dht.errors import DHTError
from agi.core.dht.node.components import NodeComponents

TIMEOUT_S = 10.0

ReadKeys = Callable[[list[str]], Awaitable[dict[str, bytes | None]]]


class OrphanCandidates:
    """A compact table of the orphans that a collector may delete later. Each entry is packed, and starts with its name:
    an 8-byte hash of a key. Hashing also keeps key names out of the metadata."""

    def __init__(self, entry: struct.Struct, packed: bytes = b"") -> None:
        self._entry = entry
        self._buckets: dict[int, bytearray] = {}
        self.add_missing(packed)

    def get(self, name: bytes) -> tuple[Any, ...] | None:
        """Returns the other fields of the entry with this name, or None if there is no such entry."""
        bucket = self._buckets.get(_bucket_of(name), b"")
        at = bucket.find(name)
        return None if at < 0 or at % self._entry.size else self._entry.unpack_from(bucket, at)[1:]

    def put(self, name: bytes, *fields: int) -> None:
        bucket = self._buckets.setdefault(_bucket_of(name), bytearray())
        at = len(bucket) if self.get(name) is None else bucket.find(name)
        bucket[at : at + self._entry.size] = self._entry.pack(name, *fields)

    def add_missing(self, packed: bytes) -> None:
        """Adds the entries in `packed` whose names are not in the table yet. Raises struct.error."""
        for name, *fields in self._entry.iter_unpack(packed):
            if self.get(name) is None:
                self.put(name, *fields)

    @property
    def packed(self) -> bytes:
        return b"".join(self._buckets.values())


def _bucket_of(name: bytes) -> int:
    return int.from_bytes(name[:2]) >> 4


class Sweep:
    """The base class of the orphan collectors: a resumable scan of the store that remembers candidates for deletion.
    `entry` is the format in which a candidate is packed."""

    def __init__(self, node: NodeComponents, entry: struct.Struct) -> None:
        self._node = node
        self._entry = entry
        self._known = OrphanCandidates(entry)
        """The candidates of earlier sweeps."""
        self._found = OrphanCandidates(entry)
        """The candidates that the current sweep has found so far."""
        self._at = b""
        """The key at which an interrupted sweep continues."""

    async def _scan(
        self, prefix: bytes, page_keys: int, check: Callable[[list[bytes]], Awaitable[None]]
    ) -> DHTError | None:
        """Passes the keys under a prefix to `check`, page by page, from the sweep's position on. Returns the first
        DHTError of `check` instead of raising it, so that one unreadable value does not hide the orphans on later
        pages. Raises any other error."""
        failure: DHTError | None = None
        while True:
            self._begin_page()
            async with asyncio.timeout(TIMEOUT_S):  # 0xff never occurs in UTF-8.
                keys = await self._node.store.list_keys(max(prefix, self._at), prefix + b"\xff", page_keys)
            try:
                await check(keys)
            except DHTError as error:
                failure = failure or error
            if len(keys) < page_keys:
                return failure
            self._at = keys[-1] + b"\0"

    def _begin_page(self) -> None:
        """Called before each page is listed."""

    def _finish(self) -> None:
        """Ends a sweep, and forgets the candidates that it has not found again."""
        self._known = self._found
        self._found = OrphanCandidates(self._entry)
        self._at = b""
