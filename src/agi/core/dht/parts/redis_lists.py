"""Key layout of a long Redis list or a Redis stream (redis/model/chunked_list.py).

KEY                     the manifest: MARK, a type letter, then an encoded `SequenceHead`. KEY can be any key
resp:piece:{KEY}:{id}   a chunk: consecutive members
"""

from __future__ import annotations

import re
from collections.abc import Mapping

import msgspec

from agi.core.dht.parts import Parts, Rename
from agi.core.dht.parts.escaping import escaped, unescaped
from agi.core.dht.protocol.formats.chunked_list import PIECE, Segment, encode_chunk, members_of
from agi.core.dht.runtime.decoders import msgpack_decoder
from agi.core.dht.types import KEY_BYTES_MAX, VALUE_BYTES_MAX

MARK = b"\0agi.dht.redis\1"
"""The magic prefix of a stored Redis collection. A letter for its type follows."""
LONG_LIST = b"L"
STREAM = b"x"
CHUNK_PREFIX = "resp:piece:"
_HEADS = (MARK + LONG_LIST, MARK + STREAM)
_CHUNK = re.compile(r"resp:piece:(?P<key>[^:]*):[0-9a-f]+", re.DOTALL)
_ID_BYTES_MAX = 25
LEGACY_BYTES = (64 * 1024, 512 * 1024, VALUE_BYTES_MAX)
"""The maximum sizes of legacy chunks, written by an earlier version, whose ids start with byte 0, 1 or 2."""


class SequenceHead(msgspec.Struct, array_like=True):
    """The fields that the main records of long Redis lists and streams have in common: the references to their chunks.
    Further fields follow, which only the Redis port reads."""

    runs: list[Segment]


_decode = msgpack_decoder(SequenceHead)


def chunk_prefix(key: str) -> str:
    """Returns the key prefix of the chunks that store the Redis list or stream at `key`."""
    return f"{CHUNK_PREFIX}{escaped(key)}:"


def has_room(key: str) -> bool:
    """Whether the key is short enough for its chunk keys to fit within the key size limit."""
    return len(chunk_prefix(key).encode()) + 2 * _ID_BYTES_MAX <= KEY_BYTES_MAX


def bytes_of(run: Segment) -> int:
    """Returns an upper bound on the total bytes of the list members that a segment references in a chunk, without
    loading the chunk. The first byte of the chunk's id encodes their average size."""
    size = run.id[0] - len(LEGACY_BYTES)
    return LEGACY_BYTES[size] if size < 0 else run.count << size


def segments_of(value: bytes) -> list[Segment]:
    """Returns the segments in the manifest of a long list or stream."""
    return _decode(value[len(MARK) + 1 :]).runs


def flattened(key: str, value: bytes, chunks: Mapping[str, bytes]) -> bytes:
    """Returns a long list as a single value, in the format of a short list. `chunks` has all its chunks."""
    decoded = {name: members_of(chunk) for name, chunk in chunks.items()}
    members: list[bytes] = []
    for run in segments_of(value):
        is_stored = run.level == PIECE
        members += decoded[chunk_prefix(key) + run.id.hex()][run.start :][: run.count] if is_stored else run.members
    return MARK + LONG_LIST.lower() + encode_chunk(members)


def _named(key: str, value: bytes) -> list[str]:
    if not value.startswith(_HEADS):
        return []
    return list(dict.fromkeys(chunk_prefix(key) + run.id.hex() for run in segments_of(value) if run.level == PIECE))


def _head(chunk: str) -> str | None:
    found = _CHUNK.fullmatch(chunk)
    return found and unescaped(found["key"])


def with_first_field(manifest: bytes, field: object) -> bytes:
    """Replaces the first field of a collection's manifest, and keeps the others without decoding them."""
    start = len(MARK) + 1
    _, *rest = msgspec.msgpack.decode(manifest[start:], type=list[msgspec.Raw])
    return manifest[:start] + msgspec.msgpack.encode([field, *rest])


def _with_new_ids(key: str, value: bytes, rename: Rename) -> tuple[str, bytes]:
    if _head(key) is not None:
        prefix, _, name = key.rpartition(":")
        return f"{prefix}:{rename(bytes.fromhex(name)).hex()}", value
    runs = segments_of(value)
    for run in runs:
        if run.level == PIECE:
            run.id = rename(run.id)
    return key, with_first_field(value, runs)


CHUNKS = Parts(
    prefix=CHUNK_PREFIX,
    heads="",
    named=_named,
    head=_head,
    outlive_manifest=True,
    with_new_ids=_with_new_ids,
    is_movable=True,
)
