"""Declares the chunks of an event stream as its parts. protocol/formats/streams.py has the key layout."""

from __future__ import annotations

from msgspec.structs import replace

from agi.core.dht.parts import Parts, Rename
from agi.core.dht.protocol.formats.chunked_list import MEMBERS, PIECE, Segment, decode_index
from agi.core.dht.protocol.formats.streams import (
    CHUNK_PREFIX,
    HEAD_PREFIX,
    MARK,
    chunk_key,
    encode,
    head_of,
    pack_head,
    parse_chunk_key,
)


def _head(part: str) -> str | None:
    parsed = parse_chunk_key(part.encode())
    return None if parsed is None else parsed[0].decode()


def _is_index(part: str) -> bool:
    parsed = parse_chunk_key(part.encode())
    return parsed is not None and parsed[1][0] > PIECE


def _named(key: str, value: bytes) -> list[str]:
    if _is_index(key):
        segments = decode_index(value)
    elif key.startswith(HEAD_PREFIX) and value.startswith(MARK):
        segments = head_of(value).segments
    else:
        return []
    head_key = _head(key) or key
    return [chunk_key(head_key, each.id) for each in segments if each.level != MEMBERS]


def _with_new_ids(key: str, value: bytes, rename: Rename) -> tuple[str, bytes]:
    def renamed(segments: list[Segment]) -> list[Segment]:
        return [each if each.level == MEMBERS else replace(each, id=rename(each.id)) for each in segments]

    parsed = parse_chunk_key(key.encode())
    if parsed is None:
        head = head_of(value)
        head.segments = renamed(head.segments)
        return key, pack_head(head)
    head_key, chunk_id = parsed
    if _is_index(key):
        value = encode(renamed(decode_index(value)))
    return chunk_key(head_key.decode(), rename(chunk_id)), value


CHUNKS = Parts(
    prefix=CHUNK_PREFIX,
    heads=HEAD_PREFIX,
    named=_named,
    head=_head,
    is_inner=_is_index,
    outlive_manifest=True,
    with_new_ids=_with_new_ids,
    describe_if_unmovable=lambda value: "a stream" if value.startswith(MARK) else "",
)
