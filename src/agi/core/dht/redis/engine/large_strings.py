"""Stores the strings that exceed a record as large values (parts/large.py), for any command or transaction.

The chunks are uploaded first, and the key's conditional write or transaction then stores only the manifest. They have
no TTL, so a later change of the key's TTL rewrites only the manifest. The nodes collect them once it is gone.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Self

from agi.core.dht.client import DHTClient
from agi.core.dht.client.extension import ChunkStore, LargeValues
from agi.core.dht.errors import ClientClosed, OutcomeUnknown
from agi.core.dht.parts.large import chunks_of
from agi.core.dht.redis.model.item import ChunkedString, Item
from agi.core.dht.redis.model.values import STRING_TYPES, dump
from agi.core.dht.types import VALUE_BYTES_MAX


def chunked_string_size(item: Item) -> int:
    """Returns the size of a string that needs chunks, or 0 for any other value."""
    return len(item.value) if isinstance(item.value, STRING_TYPES) and len(item.value) > VALUE_BYTES_MAX else 0


class Uploads:
    """The chunks of large strings that one operation uploads. Reruns of the operation reuse them. The end of the `async
    with` block deletes the chunks that were certainly not committed."""

    def __init__(self, client: DHTClient) -> None:
        self._client = client
        self._made: dict[str, tuple[ChunkedString, str]] = {}
        """The latest upload for each key, with its work record."""
        self._committed: Mapping[str, Item] = {}

    async def prepare(self, changed: Mapping[str, Item]) -> None:
        """Sets `chunked` on each large string among these items, and uploads new chunks unless the existing ones can be
        kept. Raises RedisError, DHTError."""
        for name, item in changed.items():
            if chunked_string_size(item) and not await self._can_keep_chunks(name, item):
                value = dump(item.value)
                if name not in self._made or self._made[name][0].value != value:
                    await self._release(name, is_used=False)
                    manifest, work = await LargeValues(self._client).upload(name, value)
                    self._made[name] = ChunkedString(value, manifest), work
                item.chunked = self._made[name][0]

    def note_committed(self, changed: Mapping[str, Item]) -> None:
        self._committed = changed

    async def _can_keep_chunks(self, name: str, item: Item) -> bool:
        if item.chunked is None or item.chunked.value != item.value:
            return False
        chunks = chunks_of(name, item.chunked.manifest)
        first = await self._client.get_entry(chunks[0]) if chunks else None
        return first is not None and first.expires_ms is None

    async def _release(self, name: str, *, is_used: bool) -> None:
        if name in self._made:
            chunked, work = self._made.pop(name)
            await ChunkStore(self._client).discard([] if is_used else chunks_of(name, chunked.manifest), work)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, _: object) -> None:
        if isinstance(error, OutcomeUnknown | ClientClosed) or not isinstance(error, Exception | None):
            return  # The manifests may have been written. Otherwise the nodes collect the chunks.
        for name, (chunked, _) in list(self._made.items()):
            item = self._committed.get(name)
            await self._release(name, is_used=item is not None and item.chunked is chunked)
