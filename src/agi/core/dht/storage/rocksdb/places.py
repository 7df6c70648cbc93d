"""A place is a record's key in RocksDB: the key's 8-byte ring token, followed by the key.

Places sort in ring order, so the records of a token range are adjacent.
"""

from __future__ import annotations

from agi.core.dht.storage.rocksdb.key_cursor import ABOVE_KEYS

TOKEN_BYTES = 8
TOKEN = slice(0, TOKEN_BYTES)
KEY = slice(TOKEN_BYTES, None)
"""The parts of a place, as in `place[KEY]`. A function call would slow down the loops over many records."""


def place_of(token: bytes, key: bytes) -> bytes:
    return token + key


def token_at(place: bytes) -> int:
    return int.from_bytes(place[TOKEN])


def token_start(token: int) -> bytes:
    """Returns a bound below all places with this token, and above those with a smaller one."""
    return token.to_bytes(TOKEN_BYTES)


def token_end(token: int) -> bytes:
    """Returns a bound above all places with this token, and below those with a larger one."""
    return token_start(token) + ABOVE_KEYS
