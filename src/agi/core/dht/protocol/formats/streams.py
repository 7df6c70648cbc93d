"""The stored format of an event stream: a chunked list (protocol/formats/chunked_list.py) that grows at its end.

    stream:NAME                  the head record: MARK, then a `StreamHead`
    stream+part:NAME:ID-CHECK    a chunk of events, or an index chunk. NAME has its `%` and `:` percent-encoded

A chunk's id is its level in one byte, eight random bytes, and the size of all events below it. CHECK is the id's
CRC-32, so the key alone distinguishes a chunk from an application's key with the same prefix.

Structs are stored as arrays. Their fields keep their positions, and a new one goes to the end, with a default.
"""

from __future__ import annotations

import contextlib
import re
import zlib

import msgspec

from agi.core.dht.errors import UNREADABLE, InvalidValue, StorageCorrupt
from agi.core.dht.protocol.formats.chunked_list import MEMBERS, Segment

MARK = b"\0agi.dht.stream\1\0"
HEAD_PREFIX = "stream:"
CHUNK_PREFIX = "stream+part:"
"""It has no usual separator, so that a role or a scan for an application's `stream-` does not cover it."""
OFFSETS_PER_MS = 1024
"""A stream's offsets start at its creation time multiplied by this, which stays below 2^53 until the year 2248."""
LOADED = "loaded"
"""Takes the place of a head's lineage when it is imported, perhaps into the cluster that it came from."""
RANDOM_BYTES = 8
SIZE_START = 1 + RANDOM_BYTES

_CHUNK_KEY = re.compile(rb"stream\+part:([^:]+):((?:[0-9a-f]{2}){10,17})-([0-9a-f]{8})")


class StoredEvent(msgspec.Struct, array_like=True, gc=False):
    """An element of the list. The event with which a writer begins has that writer's id, and no value."""

    writer: str
    value: bytes | None
    writer_id: bytes = b""


class OpenWriter(msgspec.Struct, array_like=True, gc=False):
    """The current writer of a name.

    Attributes:
        first, last: the offsets of its `begins` event and of its newest event.
        active_ms: when it last appended.
    """

    id: bytes
    first: int
    last: int
    active_ms: int


class Retention(msgspec.Struct, array_like=True, gc=False):
    """What a stream keeps. 0 means no limit."""

    ttl_ms: int = 0
    max_length: int = 0
    max_bytes: int = 0


class Jump(msgspec.Struct, array_like=True, gc=False):
    """The `length` offsets after `last` are skipped, because events that a restore has lost may have had them (E11)."""

    last: int
    length: int


class StreamHead(msgspec.Struct, array_like=True):
    """The head record of a stream. An event's size is that of its encoding.

    Chunks are never rewritten, so the first ones may still contain events that the stream has dropped.

    Events have consecutive numbers. They equal the offsets since the last jump, and each jump raises the earlier ones.

    Attributes:
        origin: the offset before the stream's first event. It distinguishes streams that have had the same name.
        base: the number before the first event in `segments`.
        end: the offset of the last event.
        size: the size of all events in `segments`.
        dropped: the events up to this number are dropped.
        dropped_bytes: so are those that start within this many bytes from the start of `segments`.
        forgotten: no writer that is missing from `writers` has an event above this offset.
        compacting_ms: when a client was asked to compact the head, or 0 if it has done so.
        lineage: that of the cluster in which the last event was appended, LOADED, or empty if it is unknown.
        jumps: the oldest first.
    """

    origin: int
    base: int
    end: int
    size: int = 0
    segments: list[Segment] = []
    dropped: int = 0
    dropped_bytes: int = 0
    retention: Retention = msgspec.field(default_factory=Retention)
    is_closed: bool = False
    writers: dict[str, OpenWriter] = {}
    forgotten: int = 0
    compacting_ms: int = 0
    lineage: str = ""
    jumps: list[Jump] = []

    def number_of(self, offset: int) -> int:
        return offset + sum(jump.length for jump in self.jumps if offset <= jump.last)

    def offset_of(self, number: int) -> int:
        for jump in reversed(self.jumps):
            if number <= jump.last + jump.length:
                number -= jump.length
        return number

    def has_skipped(self, offset: int) -> bool:
        """The offset just below an event's does not count, because a reader may start after it to get that event."""
        return any(jump.last < offset < jump.last + jump.length for jump in self.jumps)


encode = msgspec.msgpack.Encoder().encode
event_of = msgspec.msgpack.Decoder(StoredEvent).decode
_decode_head = msgspec.msgpack.Decoder(StreamHead).decode


def pack_head(head: StreamHead) -> bytes:
    return MARK + encode(head)


def head_of(value: bytes) -> StreamHead:
    """Decodes a head record. Raises InvalidValue if it is some other value, and StorageCorrupt."""
    if not value.startswith(MARK):
        raise InvalidValue("the stream's key has a value that is not a stream: choose another name")
    try:
        return _decode_head(value[len(MARK) :])
    except UNREADABLE as error:
        raise StorageCorrupt(f"the head record of a stream cannot be decoded: {error}") from None


def as_loaded(key: str, value: bytes) -> bytes:
    """Returns the value that an import stores for a key, which differs only for a stream's head record (E11)."""
    if key.startswith(HEAD_PREFIX) and value.startswith(MARK):
        with contextlib.suppress(StorageCorrupt):
            return pack_head(msgspec.structs.replace(head_of(value), lineage=LOADED))
    return value


def chunk_segment(level: int, count: int, size: int, random: bytes) -> Segment:
    """Returns the segment that references a new chunk."""
    return Segment(count, level, bytes([level]) + random + size.to_bytes(size.bit_length() // 8 + 1))


def size_of(segment: Segment) -> int:
    """Returns the size of a segment's events."""
    if segment.level == MEMBERS:
        return sum(map(len, segment.members))
    return int.from_bytes(segment.id[SIZE_START:])


def chunk_key(head_key: str, chunk_id: bytes) -> str:
    name = head_key.removeprefix(HEAD_PREFIX).replace("%", "%25").replace(":", "%3A")
    return f"{CHUNK_PREFIX}{name}:{chunk_id.hex()}-{zlib.crc32(chunk_id):08x}"


def parse_chunk_key(key: bytes) -> tuple[bytes, bytes] | None:
    """Returns the key of a chunk's head record, and the chunk's id. Returns None for any other key.

    >>> key = chunk_key("stream:ann:7", b"0123456789").encode()
    >>> parse_chunk_key(key), parse_chunk_key(key.replace(b"3031", b"3030"))
    ((b'stream:ann:7', b'0123456789'), None)
    """
    found = _CHUNK_KEY.fullmatch(key)
    if found is None:
        return None
    chunk_id = bytes.fromhex(found[2].decode())
    if zlib.crc32(chunk_id) != int(found[3], 16):
        return None
    return HEAD_PREFIX.encode() + found[1].replace(b"%3A", b":").replace(b"%25", b"%"), chunk_id
