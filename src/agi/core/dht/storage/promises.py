"""The checksummed storage format of a Paxos promise: the xxh3-64 of key and promise, followed by the promise.

A lost or altered promise would let an acceptor accept a value that it promised to reject. Corruption is therefore
always an error, and is never skipped or repaired.
"""

from __future__ import annotations

from collections.abc import Iterable

import xxhash

from agi.core.dht.errors import StorageCorrupt

PROMISE_BYTES = 16
_CHECKSUM_BYTES = 8


def check_promises(promises: Iterable[bytes]) -> None:
    """Raises ValueError unless each value has the size of a promise, or is empty (which removes the promise)."""
    for promise in promises:
        if promise and len(promise) != PROMISE_BYTES:
            raise ValueError(f"a promise must be {PROMISE_BYTES} bytes; got {len(promise)}")


def pack_promise(key: bytes, promise: bytes) -> bytes:
    return xxhash.xxh3_64_digest(key + promise) + promise


def unpack_promise(key: bytes, packed: bytes) -> bytes:
    """Decodes a stored promise. Raises StorageCorrupt if its checksum does not match."""
    promise = bytes(packed[_CHECKSUM_BYTES:])
    if len(promise) != PROMISE_BYTES or xxhash.xxh3_64_digest(key + promise) != packed[:_CHECKSUM_BYTES]:
        raise StorageCorrupt(f"the stored Paxos promise of key {key[:64]!r} fails its checksum")
    return promise
