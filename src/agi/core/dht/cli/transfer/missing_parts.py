"""Detects imported multi-key values that reference keys (parts) which are missing, as in some dumps from before version
0.5.0, and imports the large values that such dumps contain as a manifest and chunks."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING

from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import DHTError, InvalidValue
from agi.core.dht.parts import declared, journals, large, parts_below, parts_of, redis_lists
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
    """Tracks the keys that imported values reference (their parts, such as chunks), to find those that were never
    imported."""

    def __init__(self) -> None:
        self._prefixes = tuple(each.prefix for each in declared())
        self._stored: set[str] = set()
        self._referenced: dict[str, str] = {}
        """Maps each referenced key that has not been imported yet, such as a chunk, to the input location of the value
        that references it."""

    def add(self, item: LoadItem) -> None:
        """Records that a key was imported: either a part of a multi-key value, such as a chunk, or a value whose parts
        must be imported too."""
        if item.key.startswith(self._prefixes) and self._referenced.pop(item.key, None) is None:
            self._stored.add(item.key)
        if item.ttl_seconds is None or item.value.startswith(LASTING_MARKS):
            for part in referenced_parts(item):
                if part in self._stored:
                    self._stored.discard(part)
                else:
                    self._referenced[part] = item.source

    def values(self, get_many: Callable[[Iterable[str]], Mapping[str, bytes | None]]) -> dict[str, str]:
        """Returns an error message, by input location, for each imported value that references keys found in neither
        the file nor the cluster."""
        lacking: Counter[str] = Counter()
        names = list(self._referenced)
        for first in range(0, len(names), LOOKUP_BATCH):
            for part, value in get_many(names[first : first + LOOKUP_BATCH]).items():
                lacking[self._referenced[part]] += value is None
        return {source: _lacks(count) for source, count in lacking.items() if count}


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
