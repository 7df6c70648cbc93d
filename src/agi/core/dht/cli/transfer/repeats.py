"""Finds the rows of an import that repeat a key with another value, which usually means a wrong key column."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator

import xxhash

from agi.core.dht.cli.transfer.rows import LoadItem

KEYS_CHECKED = 1_000_000
"""A key is remembered until at least this many others have followed it."""
_BUCKETS = 1 << 16
_HASH_BYTES = 8
_BUCKET_BYTES_MAX = 48 * 2 * _HASH_BYTES
"""A bucket gets 15 of a million keys on average, and more than 48 with a probability below 10^-11."""


class Repeats:
    """A hash table from keys to their latest values, both as 64-bit hashes. Each bucket forgets its oldest key when it
    is full, so the table stays below 64 MiB.

    Attributes:
        count: how many rows have replaced a different value.
        first: describes the first of them.
    """

    def __init__(self) -> None:
        self.count = 0
        self.first = ""
        self._buckets: defaultdict[int, bytearray] = defaultdict(bytearray)

    def check(self, items: Iterable[LoadItem]) -> Iterator[LoadItem]:
        """Yields the items, and sets `is_repeat` on those whose key has occurred before."""
        for item in items:
            if not (item.error or item.skipped):
                name = xxhash.xxh3_128_digest(item.key.encode())
                bucket = self._buckets[int.from_bytes(name[_HASH_BYTES:]) % _BUCKETS]
                item.is_repeat = name[:_HASH_BYTES] in bucket
                if item.blocks is None:
                    self._add(item, bucket, name[:_HASH_BYTES], xxhash.xxh3_64_digest(item.value))
                else:
                    item.blocks = self._add_when_read(item, bucket, name[:_HASH_BYTES], item.blocks)
            yield item

    def _add_when_read(self, item: LoadItem, bucket: bytearray, key: bytes, blocks: Iterator[bytes]) -> Iterator[bytes]:
        value = xxhash.xxh3_64()
        for block in blocks:
            value.update(block)
            yield block
        self._add(item, bucket, key, value.digest())

    def _add(self, item: LoadItem, bucket: bytearray, key: bytes, value: bytes) -> None:
        if (at := bucket.find(key)) >= 0:
            if not bucket.startswith(value, at + _HASH_BYTES):
                self.count += 1
                self.first = self.first or f"{item.key!r} in {item.source}"
            del bucket[at : at + 2 * _HASH_BYTES]
        bucket += key + value
        del bucket[:-_BUCKET_BYTES_MAX]
