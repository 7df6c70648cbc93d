"""Persists the wrapped data keys of an encrypted store (storage/encryption.py).

A store that has data keys refuses to open without a key file.
"""

from __future__ import annotations

import msgspec

from agi.core.dht.errors import UNREADABLE, KeyFileUnusable, StorageCorrupt
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.storage.base import RecordStore

NAME = "sealing"
"""The name of the metadata item that holds the data keys."""


class DataKey(msgspec.Struct, array_like=True, frozen=True):
    """A wrapped (encrypted) data key. `by` is the id of the master key that wraps it."""

    number: int
    by: str
    wrapped: bytes


class StoredDataKeys(msgspec.Struct, array_like=True):
    """All data keys of a store. `whole` means that the store no longer contains any plaintext."""

    keys: list[DataKey]
    whole: bool = False


async def load(store: RecordStore) -> StoredDataKeys | None:
    """Loads an open store's data keys. Returns None if it was never encrypted. Raises StorageCorrupt."""
    return decode(await store.get_meta(NAME))


def decode(raw: bytes | None) -> StoredDataKeys | None:
    """Decodes the metadata item NAME. Raises StorageCorrupt."""
    if not raw:
        return None
    try:
        return msgpack_decoder(StoredDataKeys)(raw)
    except UNREADABLE as error:
        raise StorageCorrupt(f"the store's data keys cannot be read: {error}") from None


async def save(store: RecordStore, kept: StoredDataKeys) -> None:
    await store.put_meta(NAME, msgspec.msgpack.encode(kept))


async def refuse_encrypted(store: RecordStore) -> None:
    """Raises KeyFileUnusable if the store is encrypted. Called when no key file is configured."""
    if (kept := await load(store)) is not None:
        raise KeyFileUnusable(
            f"the data is encrypted with key {kept.keys[-1].by}: set dht.storage.key_file to its key file"
        )
