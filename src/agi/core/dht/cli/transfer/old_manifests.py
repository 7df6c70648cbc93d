"""Imports the large values that old dumps contain as a manifest and chunks."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

from agi.core.dht.cli.transfer.missing_parts import describe_missing
from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import DHTError, InvalidValue
from agi.core.dht.parts import large
from agi.core.dht.types import Consistency

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient


def resembles_manifest(name: str, content: bytes) -> bool:
    """Returns whether a file's content looks like the manifest of a large value, but is ordinary data rather than a
    manifest from an old dump. The versions that dumped manifests did not put the key into the manifest's id, so one
    whose id has it cannot come from them."""
    head = None if name.startswith(large.CHUNK_PREFIX) else large.head_of(content)
    return head is not None and "~" in head.id


def without_manifests(client: SyncDHTClient, items: Iterable[LoadItem]) -> Iterator[LoadItem]:
    """Yields the items to import. The manifest of a large value is held back until the end, and then becomes an item
    that streams the value from its imported chunks.

    Storing the manifest itself would be unsafe, because imported chunks may be garbage-collected at any time. A value
    that is copied from them is stored whole or not at all.
    """
    from agi.core.dht.client.api.large_values.chunk_store import (
        ChunkStore,  # The client is slow to import, and --help has no need.
    )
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
        # The nodes collect only chunks that name their key.
        if large.CHUNKS.head(head.chunk_names(key, 0, 1)[0]) is None:
            with contextlib.suppress(DHTError):
                runner_of(client)(ChunkStore(unwrap(client)).delete_orphans(key))


def _chunks(client: SyncDHTClient, key: str, head: large.LargeHead) -> Iterator[bytes]:
    """Yields a manifest's chunks. Raises InvalidValue if any is missing."""
    lacking = 0
    step = large.CHUNKS_PER_READ * head.chunk_bytes
    for start in range(0, head.size, step):
        names = head.chunk_names(key, start, min(head.size, start + step))
        found = client.get_many(names, consistency=Consistency.QUORUM)
        for number, name in enumerate(names):
            chunk = found[name] or b""
            lacking += len(chunk) != min(head.chunk_bytes, head.size - start - number * head.chunk_bytes)
            if not lacking:
                yield chunk
    if lacking:
        raise InvalidValue(describe_missing(lacking))
