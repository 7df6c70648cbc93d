"""Moves one value of any size between the cluster and a file or pipe, in bounded memory."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from agi.core.dht.cli import output
from agi.core.dht.cli.progress import ProgressBar
from agi.core.dht.cli.transfer import files
from agi.core.dht.errors import StorageCorrupt, VersionConflict
from agi.core.dht.types import VALUE_BYTES_MAX, Entry, Fence

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient, SyncValueWriter

BLOCK_BYTES = 8 << 20


@contextlib.contextmanager
def _progress(what: str, total: int | None) -> Iterator[Callable[[int], object]]:
    """Shows a bar for a long transfer if stderr is a terminal. Scripts get no extra output."""
    if not sys.stderr.isatty() or (total is not None and total <= VALUE_BYTES_MAX):
        yield lambda count: None
        return
    with ProgressBar(what, total, sizes=True) as bar:
        yield bar.advance


def upload(writer: SyncValueWriter, start: bytes, rest: BinaryIO, total: int | None) -> None:
    """Writes the bytes that have been read already and then the rest of a stream, and commits the value."""
    with _progress("stored", total) as advance, writer:
        advance(writer.write(start))
        while block := rest.read(BLOCK_BYTES):
            advance(writer.write(block))


def download(client: SyncDHTClient, key: str, out: Path | None, fence: Fence | None = None) -> bool:
    """Writes a key's value to a file, or to stdout. Returns False if the key is absent.

    If the value is replaced meanwhile, the download starts again, unless a pipe has already received a part of the old
    value.
    """
    from agi.core.dht.parts.reassembly import read_attempts  # It is slow to import, and --help has no need.

    for _ in read_attempts(repr(key[:64])):
        if (reader := client.open_reader(key, fence=fence)) is None:
            return False
        written = 0
        try:
            with contextlib.ExitStack() as opened:
                write = output.write if out is None else opened.enter_context(files.replacing(out)).write
                advance = opened.enter_context(_progress("read", reader.size))
                while written < reader.size:
                    block = reader.read(offset=written, size=BLOCK_BYTES)
                    write(block)
                    written += len(block)
                    advance(len(block))
            break
        except VersionConflict:
            if written and (out is None or files.is_stream(out)):
                raise
    return True


def delete_with_chunks(client: SyncDHTClient, key: str) -> bool:
    """Deletes a value and its chunks now. Returns whether it existed."""
    # The client is slow to import, and --help has no need.
    from agi.core.dht.client.api.large_values import LargeValues
    from agi.core.dht.client.sync.bridge import runner_of, unwrap

    return runner_of(client)(LargeValues(unwrap(client)).delete(key))


def scan_sizes(client: SyncDHTClient, prefix: str, preview_bytes: int, **span: Any) -> Iterator[tuple[Entry, int]]:
    """Yields the entries of a scan with the sizes of their values. A large value is cut off after `preview_bytes`."""
    # The client is slow to import, and --help has no need.
    from agi.core.dht.client import ValueReader
    from agi.core.dht.client.api.base import core_of
    from agi.core.dht.client.api.scan import ScanCursor
    from agi.core.dht.client.sync.bridge import runner_of, unwrap
    from agi.core.dht.parts import large, reassembly

    inner = unwrap(client)
    run = runner_of(client)
    cursor = replace(ScanCursor.start(core_of(inner), prefix, **span), wants_manifests=True)
    while not cursor.over:
        for stored in run(cursor.next_entries(core_of(inner))):
            entry: Entry | None = stored
            size = None
            with contextlib.suppress(StorageCorrupt, VersionConflict):  # One value must not hide the keys after it.
                if stored.value.startswith(large.MARK):
                    reader = ValueReader(inner, stored)
                    entry = replace(stored, value=b"")
                    size = reader.size
                    if preview_bytes:
                        entry = replace(stored, value=run(reader.read(size=preview_bytes)))
                elif stored.value.startswith(reassembly.MANIFESTS):
                    entry = client.get_entry(stored.key)
            if entry is not None:
                yield entry, len(entry.value) if size is None else size
