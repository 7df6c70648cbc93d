"""Reassembles the values that span several keys: chunked values (parts/large.py) and Redis collections.

Every read of a native or gRPC client returns such a value whole. A collection then has the format of a small one, which
`agi.core.dht.redis.read` decodes.
"""

from __future__ import annotations

from collections.abc import Iterator

from agi.core.dht.errors import UNREADABLE, InvalidRequest, StorageCorrupt, Unavailable
from agi.core.dht.parts import Parts, large, redis_lists, redis_trees
from agi.core.dht.parts.large import ReadRecords as ReadRecords
from agi.core.dht.parts.redis_lists import LONG_LIST, MARK
from agi.core.dht.protocol.formats.chunked_list import PIECE
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.wire.messages import ScanReply
from agi.core.dht.types import BATCH_BYTES_MAX, VALUE_BYTES_MAX

_LIST = MARK + LONG_LIST
MANIFESTS = (large.MARK, _LIST, *redis_trees.HEADS)
"""The prefixes of the values that `reassemble` replaces."""
READS_MAX = 20
READ_KEYS = 1000
UNCHUNKED_BYTES_MAX = 1 << 20
"""No client splits a value of up to this size."""


class Oversized(InvalidRequest):
    """A value is too large for a gRPC message."""

    def __init__(self, key: str) -> None:
        super().__init__(
            f"gRPC returns values of at most {VALUE_BYTES_MAX} bytes, and {key[:64]!r} is larger: "
            "read it with a Python client, `agi-dht get` or, unless it is a Redis collection, GetStream"
        )


def read_attempts(what: str) -> Iterator[None]:
    """Yields once per attempt to read a value that writers may replace meanwhile. The caller leaves the loop on
    success. Raises Unavailable after READS_MAX attempts."""
    for _ in range(READS_MAX):
        yield
    raise Unavailable(f"other writers replaced {what} during all {READS_MAX} attempts to read it")


async def reassemble(
    read: ReadRecords, key: str, manifest: bytes, *, limited: bool = False
) -> tuple[bytes, bytes | None]:
    """Reads a manifest's parts, and returns (b"", the whole value). If the parts are gone because the key has changed,
    returns the header and value of its current record instead, or (b"", None) if the key is absent.

    Raises Unavailable, and StorageCorrupt if parts are missing although the key has not changed. If `limited` is set,
    raises Oversized for a value over 8 MiB.
    """
    known: dict[str, bytes] = {}  # Parts are immutable, so each attempt reads only the new ones.
    header = b""
    value = manifest
    for _ in read_attempts(repr(key[:64])):
        if not value.startswith(MANIFESTS) or key.startswith(large.CHUNK_PREFIX):  # A chunk may start with any bytes.
            break
        head = large.head_of(value)
        if head is None and value.startswith(large.MARK):
            break
        try:
            if limited and _is_oversized(value):
                raise Oversized(key)
            if head is None:
                whole = await _collection(read, key, value, known)
            else:
                whole = await large.read_range(read, key, head, 0, head.size)
        except UNREADABLE as error:
            raise StorageCorrupt(f"the Redis collection {key[:64]!r} cannot be decoded: {error}") from None
        if whole is not None:
            if limited and len(whole) > VALUE_BYTES_MAX:
                raise Oversized(key)
            return header, whole
        (record,) = await read([key.encode()])
        if record is None:
            return b"", None
        if record[HEADER:] == value:
            if head is not None:
                raise large.missing_chunks_error(key)
            raise StorageCorrupt(f"parts of the Redis collection {key[:64]!r} are missing although it has not changed")
        header = record[:HEADER]
        value = record[HEADER:]
    return header, value


async def reassemble_record(
    read: ReadRecords, key: str, record: bytes | None, *, limited: bool = False
) -> bytes | None:
    """Like `reassemble`, for any record."""
    if record is None or not record.startswith(MANIFESTS, HEADER):
        return record
    header, value = await reassemble(read, key, record[HEADER:], limited=limited)
    return None if value is None else (header or record[:HEADER]) + value


async def reassemble_page(read: ReadRecords, page: ScanReply, *, limited: bool = False) -> set[bytes]:
    """Reassembles the values in a page of a scan, and ends the page early if they make it too large. Returns the keys
    whose values are omitted because the page is `limited`.

    A damaged Redis collection stays a manifest, which its decoder refuses, so that it does not hide the keys after it.
    """
    omitted: set[bytes] = set()
    if not any(record.startswith(MANIFESTS, HEADER) for record in page.records):
        return omitted
    scanned = list(zip(page.keys, page.records, strict=True))
    size = 0
    page.keys = []
    page.records = []
    for key, stored in scanned:
        if size > BATCH_BYTES_MAX:
            page.next = page.keys[-1] if page.reverse else key
            break
        record: bytes | None = stored
        try:
            record = await reassemble_record(read, key.decode(errors="replace"), stored, limited=limited)
        except Oversized:
            record = stored[:HEADER]
            omitted.add(key)
        except StorageCorrupt:
            if stored.startswith(large.MARK, HEADER):
                raise
        if record is not None:
            page.keys.append(key)
            page.records.append(record)
            size += len(record)
    return omitted


async def stored_form(read: ReadRecords, key: bytes, expected: bytes | None) -> bytes | None:
    """Returns what a compare-and-set must expect: the key's manifest if that stands for `expected`."""
    if expected is None or not (expected.startswith(MARK) or len(expected) > UNCHUNKED_BYTES_MAX):
        return expected
    (record,) = await read([key])
    if record is None:
        return expected
    try:
        is_same = await reassemble(read, key.decode(), record[HEADER:], limited=True) == (b"", expected)
    except Oversized:
        return expected
    return record[HEADER:] if is_same else expected


async def _collection(read: ReadRecords, key: str, manifest: bytes, known: dict[str, bytes]) -> bytes | None:
    """Returns a Redis collection as one value, or None if a part is missing."""
    is_list = manifest.startswith(_LIST)
    parts = await _read(read, redis_lists.CHUNKS if is_list else redis_trees.NODES, key, manifest, known)
    if parts is None:
        return None
    return redis_lists.flattened(key, manifest, parts) if is_list else redis_trees.flattened(manifest, parts)


def _is_oversized(manifest: bytes) -> bool:
    """Returns whether the manifest alone shows that its value exceeds the size limit of a record."""
    if manifest.startswith(large.MARK):
        return large.size_of(manifest) > VALUE_BYTES_MAX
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
