"""Key layout of a session (cognitive/sessions.py).

session:ID                               the manifest
session-part:ID:INCARNATION:FIRST-END    a chunk with the conversation turns in this range
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from google.protobuf.message import DecodeError

from agi.core.dht.parts import Parts, Rename
from agi.core.dht.proto.dht_cognitive_pb2 import Session

HEAD_PREFIX = "session:"
CHUNK_PREFIX = "session-part:"
_CHUNK = re.compile(r"session-part:(?P<id>.+):[0-9a-f]{16}:[0-9]{10,}-[0-9]{10,}(:i)?", re.DOTALL)


def chunk_key(session: Session, first: int, end: int) -> str:
    """Returns the key of the chunk that stores a session's conversation turns from position `first` up to `end`."""
    return f"{CHUNK_PREFIX}{session.session_id}:{session.incarnation:016x}:{first:010}-{end:010}"


def chunk_names(session: Session) -> Iterator[tuple[int, int, str]]:
    """Yields (first turn, end turn, key) for each chunk that a session references."""
    first = 0
    for count in session.parts:
        yield first, first + count, chunk_key(session, first, first + count)
        first += count


def index(chunk: str) -> str:
    """Returns the key of the index of turn ids that is stored next to this chunk of turns."""
    return f"{chunk}:i"


def named(session: Session) -> list[str]:
    """Returns the keys of a session's chunks of older turns, and of its index of turn ids if it has one."""
    return [*(name for _, _, name in chunk_names(session)), *indexes(session)]


def indexes(session: Session) -> list[str]:
    """Returns the key of a session's index of turn ids, if it has one."""
    if not 0 < session.indexed <= len(session.parts):
        return []
    end = sum(session.parts[: session.indexed])
    return [index(chunk_key(session, end - session.parts[session.indexed - 1], end))]


def _named(key: str, value: bytes) -> list[str]:
    try:
        session = Session.FromString(value)
    except DecodeError:  # Another application uses the same prefix. Its values may also parse by chance.
        return []
    return named(session) if session.session_id else []


def _head(part: str) -> str | None:
    found = _CHUNK.fullmatch(part)
    return found and HEAD_PREFIX + found["id"]


def _incarnation_of(part: str) -> str:
    """Returns the key prefix shared by the parts of one incarnation of a session: a part's key without its own id."""
    return part[: part.removesuffix(":i").rfind(":") + 1]


def _with_new_ids(key: str, value: bytes, rename: Rename) -> tuple[str, bytes]:
    if _head(key) is not None:
        end = len(_incarnation_of(key)) - 1
        return key[: end - 16] + rename(bytes.fromhex(key[end - 16 : end])).hex() + key[end:], value
    session = Session.FromString(value)
    session.incarnation = int.from_bytes(rename(session.incarnation.to_bytes(8)))
    return key, session.SerializeToString()


CHUNKS = Parts(
    prefix=CHUNK_PREFIX,
    heads=HEAD_PREFIX,
    named=_named,
    head=_head,
    with_new_ids=_with_new_ids,
    sibling_prefix=_incarnation_of,
)
