"""Reassembles Redis collections that span several keys, so that `agi.core.dht.redis.read` can decode them.

Every read of a native or gRPC client returns such a collection as one value, in the format of a small collection.
"""

from __future__ import annotations

import contextlib

from agi.core.dht.errors import StorageCorrupt, Unavailable
from agi.core.dht.parts import Parts, large, redis_lists, redis_trees
from agi.core.dht.parts.large import ReadRecords as ReadRecords
from agi.core.dht.parts.redis_lists import LONG_LIST, MARK
from agi.core.dht.protocol.chunked_list import PIECE
from agi.core.dht.protocol.messages import ScanReply
from agi.core.dht.protocol.record import HEADER
from agi.core.dht.types import BATCH_BYTES_MAX, VALUE_BYTES_MAX

_LIST = MARK + LONG_LIST
MANIFESTS = (_LIST, *redis_trees.HEADS)
"""The prefixes of the values that `reassemble` replaces."""
READS_MAX = 20
READ_KEYS = 1000


async def reassemble(
    read: ReadRecords, key: str, manifest: bytes, *, any_size: bool = False
) -> tuple[bytes, bytes | None]:
    """Returns an empty header, and the collection that has this manifest as one value. If the key has changed and the
    manifest's parts are gone, returns the header and value of its current record instead, or no value if it is absent.

    Unless `any_size` is set, a collection over the size limit of a value stays a manifest. Raises Unavailable, and
    StorageCorrupt if parts are missing although the key has not changed.
    """
    known: dict[str, bytes] = {}  # Parts are immutable, so each attempt reads only the new ones.
    header, value = b"", manifest
    for _ in range(READS_MAX):
        if (head := large.head_of(value)) is not None:
            if (whole := await large.read_range(read, key, head, 0, head.size)) is not None:
                return header, whole
        elif not value.startswith(MANIFESTS) or (not any_size and _is_oversized(value)):
            return header, value
        else:
            is_list = value.startswith(_LIST)
            parts = await _read(read, redis_lists.CHUNKS if is_list else redis_trees.NODES, key, value, known)
            if parts is not None:
                whole = redis_lists.flattened(key, value, parts) if is_list else redis_trees.flattened(value, parts)
                return header, whole if any_size or len(whole) <= VALUE_BYTES_MAX else value
        (record,) = await read([key.encode()])
        if record is None:
            return b"", None
        if record[HEADER:] == value:
            if head is not None:
                raise large.missing_chunks(key)
            raise StorageCorrupt(f"parts of the Redis collection {key[:64]!r} are missing although it has not changed")
        header, value = record[:HEADER], record[HEADER:]
    raise Unavailable(f"other writers changed {key[:64]!r} during all {READS_MAX} attempts to read it")


async def reassemble_record(read: ReadRecords, key: str, record: bytes | None) -> bytes | None:
    """Like `reassemble`, for any record."""
    if record is None or not record.startswith(MANIFESTS, HEADER):
        return record
    header, value = await reassemble(read, key, record[HEADER:])
    return None if value is None else (header or record[:HEADER]) + value


async def reassemble_page(read: ReadRecords, page: ScanReply) -> None:
    """Reassembles the collections in a page of a scan, and ends the page early if they make it too large.

    A damaged collection stays a manifest, so that it does not hide the keys after it.
    """
    if not any(record.startswith(MANIFESTS, HEADER) for record in page.records):
        return
    scanned, size = list(zip(page.keys, page.records, strict=True)), 0
    page.keys, page.records = [], []
    for key, stored in scanned:
        if size > BATCH_BYTES_MAX:
            page.next = page.keys[-1] if page.reverse else key
            return
        record: bytes | None = stored
        with contextlib.suppress(StorageCorrupt):
            record = await reassemble_record(read, key.decode(errors="replace"), stored)
        if record is not None:
            page.keys.append(key)
            page.records.append(record)
            size += len(record)


async def stored_form(read: ReadRecords, key: bytes, expected: bytes | None) -> bytes | None:
    """Returns what a compare-and-set must expect: the key's manifest if that stands for `expected`."""
    if expected is None or not expected.startswith(MARK):
        return expected
    (record,) = await read([key])
    if record is None:
        return expected
    return record[HEADER:] if await reassemble(read, key.decode(), record[HEADER:]) == (b"", expected) else expected


def _is_oversized(manifest: bytes) -> bool:
    """Returns whether the manifest alone shows that its collection exceeds the size limit of a value."""
    if not manifest.startswith(_LIST):
        return redis_trees.decode_head(manifest[len(MARK) + 1 :]).size > VALUE_BYTES_MAX
    # The estimate can be twice the true size, and more for the partly used chunks at the ends.
    estimate = sum(redis_lists.bytes_of(run) for run in redis_lists.segments_of(manifest) if run.level == PIECE)
    return estimate > 4 * VALUE_BYTES_MAX


async def _read(
    read: ReadRecords, layout: Parts, key: str, manifest: bytes, known: dict[str, bytes]
) -> dict[str, bytes] | None:
    """Returns all parts of a value, or None if any is missing. Adds those that it reads to `known`."""
    parts: dict[str, bytes] = {}
    names = list(layout.named(key, manifest))
    while names:
        wanted = [name for name in names if name not in known]
        for first in range(0, len(wanted), READ_KEYS):
            some = wanted[first : first + READ_KEYS]
            records = await read([name.encode() for name in some])
            known.update((name, record[HEADER:]) for name, record in zip(some, records, strict=True) if record)
            if None in records:
                return None
        parts.update((name, known[name]) for name in names)
        inner = filter(layout.is_inner, names) if layout.is_inner else ()
        names = [child for name in inner for child in layout.named(name, known[name])]
    return parts
