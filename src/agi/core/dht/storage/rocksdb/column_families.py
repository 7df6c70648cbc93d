"""Reads and writes the auxiliary column families: keys, hints and promises."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING

from agi.core.dht.errors import StorageCorrupt
from agi.core.dht.protocol.replication.hints import Hint, pack_hint, unpack_hint
from agi.core.dht.storage.base import HintPage, PromisePage
from agi.core.dht.storage.promises import check_promises, pack_promise, unpack_promise
from agi.core.dht.storage.rocksdb.engine import Engine
from agi.core.dht.storage.rocksdb.failures import as_storage_error
from agi.core.dht.storage.rocksdb.library import WriteBatch
from agi.core.dht.storage.rocksdb.places import place_of
from agi.core.dht.storage.rocksdb.scan import walk
from agi.core.dht.storage.rocksdb.value_files import MARK, ValueFiles

if TYPE_CHECKING:
    from agi.core.dht.storage.encryption import RecordCipher


def purge(
    engine: Engine,
    writes: WriteBatch,
    keys: Sequence[bytes],
    token_of: Callable[[bytes], bytes],
    get: Callable[[bytes], bytes | None] | None,
    files: ValueFiles,
) -> list[bytes]:
    """Adds deletions for those keys that exist to `writes`, and returns those keys. `get` is None if none exists.

    Their expiry entries become stale and are dropped lazily.
    """
    if get is None:
        return []
    places = {key: place_of(token_of(key), key) for key in keys}
    try:
        stored = dict(zip(places, map(get, places.values()), strict=True))
    except Exception as error:
        raise as_storage_error(error, "a purge failed") from error
    existing = [key for key, before in stored.items() if before is not None]
    for key in existing:
        before = stored[key]
        if before and before[0] == MARK:
            files.forget(before)
        writes.delete(places[key])
    for key in sorted(existing):  # The memtable takes sorted keys faster.
        writes.delete(key, engine.keys_handle)
    return existing


def put_promises(engine: Engine, writes: WriteBatch, promises: Mapping[bytes, bytes]) -> None:
    check_promises(promises.values())
    for key, promise in promises.items():
        if promise:
            writes.put(key, pack_promise(key, promise), engine.promises_handle)
        else:
            writes.delete(key, engine.promises_handle)


def promise_page(engine: Engine, start: bytes, limit: int) -> PromisePage:
    items: list[tuple[bytes, bytes]] = []
    for key, packed in walk(engine.promises, start):
        if len(items) >= limit:
            return PromisePage(items, key)
        items.append((key, unpack_promise(key, packed)))
    return PromisePage(items, b"")


def hint_writes(
    engine: Engine, hints: Sequence[Hint], gone: Sequence[bytes], cipher: RecordCipher | None
) -> WriteBatch:
    writes = WriteBatch(raw_mode=True)
    for hint in hints:
        kept = hint if cipher is None else cipher.encrypt_hint(hint)
        writes.put(hint.name, pack_hint(kept), engine.hints_handle)
    for name in gone:
        writes.delete(name, engine.hints_handle)
    return writes


def hint_page(engine: Engine, start: bytes, limit: int, cipher: RecordCipher | None) -> HintPage:
    hints: list[Hint] = []
    damaged: list[bytes] = []
    for name, packed in walk(engine.hints, start):
        if len(hints) + len(damaged) >= limit:
            return HintPage(hints, damaged, name)
        try:
            hint = unpack_hint(name, packed)
            hints.append(hint if cipher is None else cipher.decrypt_hint(hint))
        except StorageCorrupt:
            damaged.append(name)
    return HintPage(hints, damaged, b"")
