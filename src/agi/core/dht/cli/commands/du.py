"""`agi-dht du`: shows what takes the space under a prefix."""

from __future__ import annotations

import heapq
import re
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, NamedTuple, TypeAlias

import click

from agi.core.dht import parts
from agi.core.dht.cli import output
from agi.core.dht.cli.argument import argument
from agi.core.dht.cli.connection import cluster_options, connected
from agi.core.dht.cli.progress import ProgressBar
from agi.core.dht.errors import AccessDenied
from agi.core.dht.parts import large
from agi.core.dht.types import SCAN_LIMIT_MAX, encode_key

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient

ScanSizes: TypeAlias = Callable[[str], Iterator[tuple[str, int]]]
"""Yields the keys with a prefix in order, each with the bytes of the key and its value."""
_SEGMENT = re.compile("[^:/]*[:/]?")
_SIZED_BY_MANIFEST = (large.CHUNKS, large.WORK)


class Usage(NamedTuple):
    name: str
    keys: int
    bytes: int


@click.command()
@argument("prefix", default="", help="Only keys with this prefix. Default: all keys.")
@click.option("--limit", type=click.IntRange(1), default=20, metavar="N", help="Show the N largest. Default: 20.")
@cluster_options()
def du(prefix: str, limit: int) -> None:
    """Show what takes the space, by the next segment of the keys.

    A segment ends with a colon or a slash. Sizes are those of the keys and values, counted once and not for each
    replica. A chunked value counts under its own key. The command reads no values, but lists every key with the prefix.

    --json prints {"keys", "bytes", "largest": [{"name", "keys", "bytes"}]}.

    Examples:

        agi-dht du

        agi-dht du models: --limit 5
    """
    if prefix:
        encode_key(prefix)
    totals = Counter[str]()

    def counted(usage: Usage) -> Usage:
        totals.update(names=1, keys=usage.keys, bytes=usage.bytes)
        return usage

    with connected(reads=True) as client, ProgressBar("keys listed", None) as progress:
        usages = usage_by_segment(partial(_scan_sizes, client, progress), prefix, progress.note)
        largest = heapq.nlargest(limit, map(counted, usages), key=lambda usage: usage.bytes)

    if output.as_json():
        rows = [usage._asdict() for usage in largest]
        output.document({"keys": totals["keys"], "bytes": totals["bytes"], "largest": rows})
        return
    if others := totals["names"] - len(largest):
        keys = totals["keys"] - sum(usage.keys for usage in largest)
        largest.append(Usage(f"({others} more)", keys, totals["bytes"] - sum(usage.bytes for usage in largest)))
    largest.append(Usage("(total)", totals["keys"], totals["bytes"]))
    cells = [(output.size_text(usage.bytes), str(usage.keys), usage.name) for usage in largest]
    lines, _ = output.table_lines(("size", "keys", "name"), cells, kept=(0, 1, 2), numbers=(0, 1))
    output.write("".join(f"{line}\n" for line in lines).encode())


def usage_by_segment(scan: ScanSizes, prefix: str, warn: Callable[[str], object]) -> Iterator[Usage]:
    """Yields the usage of each segment that follows the prefix. Parts count under their manifest's key, unless the
    prefix is one of their own."""

    def name_of(key: str) -> str:
        segment = _SEGMENT.match(key, len(prefix))
        assert segment is not None
        return key[: segment.end()]

    layouts = [layout for layout in parts.declared() if not prefix.startswith(layout.prefix)]
    part_prefixes = tuple(layout.prefix for layout in layouts)

    def is_counted_elsewhere(key: str) -> bool:
        return key.startswith(part_prefixes) and (
            key.startswith((large.CHUNK_PREFIX, large.WORK_PREFIX)) or parts.manifest_of(key) is not None
        )

    part_bytes = Counter[str]()
    denied = []
    for layout in layouts:
        may_have_manifests = layout.heads.startswith(prefix) or prefix.startswith(layout.heads)
        if layout in _SIZED_BY_MANIFEST or not may_have_manifests:
            continue
        try:
            for key, size in scan(layout.prefix):
                if (manifest := parts.manifest_of(key)) is not None and manifest.startswith(prefix):
                    part_bytes[name_of(manifest)] += size
        except AccessDenied:
            denied.append(layout.prefix)

    own = ((key, size) for key, size in scan(prefix) if not is_counted_elsewhere(key))
    for name, group in groupby(own, key=lambda pair: name_of(pair[0])):
        keys = 0
        total = part_bytes.pop(name, 0)
        for _, size in group:
            keys += 1
            total += size
        yield Usage(name, keys, total)
    yield from (Usage(name, 0, size) for name, size in part_bytes.items())  # Their manifests are gone.
    if denied:
        warn(f"warning: any chunks under {', '.join(denied)} are not counted, because you may not list them")


def _scan_sizes(client: SyncDHTClient, progress: ProgressBar, prefix: str) -> Iterator[tuple[str, int]]:
    from agi.core.dht.client.api.base import core_of
    from agi.core.dht.client.api.scan import ScanCursor
    from agi.core.dht.client.sync.bridge import runner_of, unwrap

    core = core_of(unwrap(client))
    cursor = ScanCursor.start(core, prefix, page_size=SCAN_LIMIT_MAX)
    while not cursor.over:
        page = runner_of(client)(cursor.next_summaries(core))
        progress.advance(len(page))
        yield from ((entry.key, len(entry.key.encode()) + large.size_of(entry.value)) for entry in page)
