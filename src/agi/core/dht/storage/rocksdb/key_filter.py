"""A single-hash Bloom filter of the stored keys, which lets inserts of new keys skip the RocksDB lookup.

Each key sets one bit, indexed by the last three bytes of its token (Bloom, "Space/time trade-offs in hash coding with
allowable errors", 1970). A clear bit proves that the key is absent. The false positive rate is 1 in 16 at 1,000,000
keys, and nearly one half at 10,000,000.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable
from pathlib import Path

import xxhash

BYTES = 1 << 21
"""The filter's size, which is independent of the number of keys."""


def may_contain(bits: bytearray, token: bytes) -> bool:
    """Whether a filter's `bits` leave it open that a key with this token is stored."""
    at = int.from_bytes(token[5:8])
    return bool((bits[at >> 3] >> (at & 7)) & 1)


class KnownKeys:
    """A Bloom filter of the keys in a store.

    Attributes:
        bits: the bitmap. A key is absent if `bits[at >> 3] >> (at & 7) & 1` is 0, where `at` is the last three bytes of
            its token.
    """

    def __init__(self, token_of: Callable[[bytes], bytes]) -> None:
        self.bits = bytearray(BYTES)
        self._token_of = token_of

    def add(self, keys: Iterable[bytes]) -> None:
        bits = self.bits
        packed = b"".join(map(self._token_of, keys))
        for token in struct.unpack(f">{len(packed) // 8}Q", packed):
            bits[(token >> 3) & (BYTES - 1)] |= 1 << (token & 7)

    def save(self, file: Path) -> bytes:
        """Saves the bitmap for the next start. Returns the checksum to pass to `load`. Raises OSError."""
        file.write_bytes(self.bits)
        return bytes(xxhash.xxh3_64_digest(self.bits))

    def load(self, file: Path, checksum: bytes) -> bool:
        """Loads a saved bitmap. Returns False if the file is missing, truncated or does not match the checksum."""
        try:
            bits = file.read_bytes()
        except OSError:
            return False
        if len(bits) != BYTES or xxhash.xxh3_64_digest(bits) != checksum:
            return False
        self.bits[:] = bits
        return True
