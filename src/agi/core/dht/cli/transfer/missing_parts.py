"""Detects imported multi-key values that reference keys (parts) which are missing, as in some dumps from before version
0.5.0, and imports the large values that such dumps contain as a manifest and chunks."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import DHTError, InvalidValue
from agi.core.dht.parts import is_part, journals, large, parts_below, parts_of, redis_lists
from agi.core.dht.types import Consistency

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient

LOOKUP_BATCH = 32
"""How many keys to fetch per request when checking that the chunks referenced by imported values exist in the
cluster."""
LASTING_MARKS = (redis_lists.MARK, journals.MARK)
"""How the manifests begin whose parts have no TTL. Other values with a TTL, such as sessions of versions up to 0.8.0,
may outlive their older parts."""


class MissingParts:
    """Holds back the imported values whose parts have not all been imported, so that none replaces an intact value."""

    def __init__(self) -> None:
        self._complete: set[str] = set()
        """The imported parts, with everything below them, that no value has referenced yet."""
        self._held: dict[str, tuple[LoadItem, list[str]]] = {}

    def holds(self, item: LoadItem) -> bool:
        """Takes the next item, and returns whether it must wait until the end of the import."""
        self._held.pop(item.key, None)  # The last row of a key wins.
        parts = referenced_parts(item)
        unseen = [part for part in parts if part not in self._complete]
        self._complete.difference_update(parts)
        if is_part(item.key, item.value):
            if not unseen:
                self._complete.add(item.key)
        elif unseen:
            self._held[item.key] = item, unseen
        return item.key in self._held

    def held(self, get_many: Callable[[Iterable[str]], Mapping[str, bytes | None]]) -> Iterator[LoadItem]:
        """Yields the items that were held back, with an error if `get_many` does not find all their other parts. A
        value that may have outlived its parts gets one only if it would replace another value."""
        for item, unseen in self._held.values():
            lacking = 0
            while unseen:
                found, unseen = get_many(unseen[:LOOKUP_BATCH]), unseen[LOOKUP_BATCH:]
                for part, value in found.items():
                    lacking += value is None
                    unseen += [] if value is None else referenced_parts(LoadItem("", part, value))
            if lacking and item.ttl_seconds is not None and not item.value.startswith(LASTING_MARKS):
                lacking *= get_many([item.key])[item.key] not in (None, item.value)  # They may just have expired.
            yield replace(item, error=_lacks(lacking)) if lacking else item


def _lacks(count: int) -> str:
    return f"{count} of its parts are neither in the file nor in the cluster"


def resembles_manifest(name: str, content: bytes) -> bool:
    """Returns whether a file looks like the manifest of a large value, but cannot be one from an old dump. The versions
    that dumped manifests did not put the key into their ids."""
    head = None if name.startswith(large.CHUNK_PREFIX) else large.head_of(content)
    return head is not None and "~" in head.id


def without_manifests(client: SyncDHTClient, items: Iterable[LoadItem]) -> Iterator[LoadItem]:
    """Yields the items to import, but turns the manifests of large values into streams of their chunks, at the end.

    No work record protects imported chunks, so they may be collected at any time. A value that is copied from them is
    stored whole or not at all.
    """
    from agi.core.dht.client.api.chunk_store import ChunkStore  # The client is slow to import, and --help has no need.
    from agi.core.dht.client.sync.bridge import runner_of, unwrap

    manifests: dict[str, tuple[LoadItem, large.LargeHead]] = {}
    for item in items:
        head = None if item.skipped or item.key.startswith(large.CHUNK_PREFIX) else large.head_of(item.value)
        if manifests and not item.skipped:
            manifests.pop(item.key, None)  # The last row of a key wins.
        if head is not None and head.id:
            manifests[item.key] = item, head
        else:
            yield item
    for key, (item, head) in manifests.items():
        yield replace(item, value=b"", blocks=_chunks(client, key, head))
        if (
            large.CHUNKS.head(head.chunk_names(key, 0, 1)[0]) is None
        ):  # The nodes collect only chunks that name their key.
            with contextlib.suppress(DHTError):
                runner_of(client)(ChunkStore(unwrap(client)).delete_orphans(key))


def _chunks(client: SyncDHTClient, key: str, head: large.LargeHead) -> Iterator[bytes]:
    """Yields a manifest's chunks. Raises InvalidValue if any is missing."""
    lacking, step = 0, large.READ_GROUP * head.chunk_bytes
    for start in range(0, head.size, step):
        names = head.chunk_names(key, start, min(head.size, start + step))
        found = client.get_many(names, consistency=Consistency.QUORUM)
        for number, name in enumerate(names):
            chunk = found[name] or b""
            lacking += len(chunk) != min(head.chunk_bytes, head.size - start - number * head.chunk_bytes)
            if not lacking:
                yield chunk
    if lacking:
        raise InvalidValue(_lacks(lacking))


def referenced_parts(item: LoadItem) -> list[str]:
    """Returns the further keys, such as chunks, that an imported value references. An unparsable value has none, and is
    stored as is."""
    try:
        return parts_below(item.key, item.value) or parts_of(item.key, item.value)
    except InvalidValue:
        return []
