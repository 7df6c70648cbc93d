"""Gives an imported Redis collection, journal, session or queue parts of its own if the cluster still has parts of it.

Clients may be using the live value. Their writes delete the parts that it no longer needs, including those that the
import has just stored again, and that the imported manifest is about to reference.
"""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from agi.core.dht.cli.transfer.missing_parts import referenced_parts
from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import UNREADABLE, DHTError
from agi.core.dht.parts import journals, redis_lists, redis_trees
from agi.core.dht.protocol.formats.chunked_list import MEMBERS, PIECE, Segment, decode_index
from agi.core.dht.protocol.registers.queues import head_of
from agi.core.dht.queues import backup
from agi.core.dht.queues.keys import KEYS as QUEUES
from agi.core.dht.queues.keys import QueueKeys

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient

_CHUNK_ID = re.compile(r"[0-9a-f]{16}")


def with_own_parts(client: SyncDHTClient, items: Iterable[LoadItem]) -> Iterator[LoadItem]:
    """Yields the items to import, with a renamed copy of each part that a live value may share. A manifest references
    the copies if all of its parts precede it, as in a dump. The originals remain for any other manifest."""
    mask = os.urandom(8)
    in_use: dict[str, bool] = {}
    can_scan = True

    def is_in_use(prefix: str) -> bool:
        nonlocal can_scan
        if can_scan and prefix not in in_use:
            try:
                in_use[prefix] = any(client.iterate_keys(prefix, page_size=1))
            except DHTError:
                can_scan = False  # Copying is always safe, and avoids further timeouts.
        return in_use.get(prefix, True)

    copied: set[str] = set()
    queues = _QueueCopies(mask, is_in_use)
    for item in items:
        if item.error or item.skipped or item.blocks is not None:
            yield item
            continue
        if keys := _queue_of_chunk(item.key):
            yield from queues.chunk(keys, item)
        elif found := _renamed_part(item, mask):
            prefix, key = found
            if is_in_use(prefix) and copied.issuperset(below := referenced_parts(item)):
                copied.difference_update(below)
                copied.add(item.key)
                is_index = bool(below) and key.startswith(journals.CHUNK_PREFIX)
                value = _renamed_journal(item.value, mask) if is_index else item.value
                yield replace(item, key=key, value=value, is_part=True)
        elif copied and (rename := _renamer(item)) and (parts := referenced_parts(item)) and copied.issuperset(parts):
            copied.difference_update(parts)
            yield replace(item, value=rename(item.value, mask))
            continue
        yield queues.head(item)


def _queue_of_chunk(key: str) -> QueueKeys | None:
    keys = QueueKeys.of(key)[0] if key.startswith(QUEUES) else None
    return (
        keys if keys and key.startswith(keys.chunk_key(b"")) and _CHUNK_ID.fullmatch(key.rpartition(":")[2]) else None
    )


class _QueueCopies:
    """Renames the chunks of queues. In their dumps, an index chunk precedes the chunks that it references."""

    def __init__(self, mask: bytes, is_in_use: Callable[[str], bool]) -> None:
        self._mask = mask
        self._is_in_use = is_in_use
        self._below: dict[str, list[Segment]] = {}
        """The segments in each copied chunk, by its original key."""

    def chunk(self, keys: QueueKeys, item: LoadItem) -> Iterator[LoadItem]:
        """Yields a copy of a chunk if the queue has chunks."""
        if not self._is_in_use(keys.chunk_key(b"")):
            return
        value, runs = item.value, []
        with contextlib.suppress(*UNREADABLE):  # It has jobs.
            runs = decode_index(value)
            value = msgspec.msgpack.encode([msgspec.structs.replace(run, id=self._renamed(run.id)) for run in runs])
        self._below[item.key] = runs
        chunk = bytes.fromhex(item.key.rpartition(":")[2])
        yield replace(item, key=keys.chunk_key(self._renamed(chunk)), value=value, is_part=True)

    def head(self, item: LoadItem) -> LoadItem:
        """Makes a head record reference the copies if all of its chunks have one. Returns other items unchanged."""
        keys = backup.queue_of(item.key, item.value) if self._below else None
        if keys is None or item.key != keys.head:
            return item
        runs = head_of(item.value).segments
        while runs:
            if (run := runs.pop()).level != MEMBERS:
                if (below := self._below.get(keys.chunk_key(run.id))) is None:
                    return item
                runs += [each for each in below if each.level < run.level]
        return replace(item, value=backup.renamed_head(item.value, self._renamed))

    def _renamed(self, chunk: bytes) -> bytes:
        return _renamed(chunk, self._mask)


def _renamed_part(item: LoadItem, mask: bytes) -> tuple[str, str] | None:
    """Returns the prefix that a part shares with the other parts of its value, and the key of its copy. Returns None
    for any other key."""
    from agi.core.dht.parts import sessions  # Protobuf is slow to import, and --help has no need.

    key = item.key
    prefix, _, name = key.rpartition(":")
    if redis_trees.NODES.head(key) is not None:
        return key[: -2 * redis_trees.NAME_BYTES], f"{prefix}:{_renamed(bytes.fromhex(name), mask).hex()}"
    if redis_lists.CHUNKS.head(key) is not None and len(name) % 2 == 0:
        return f"{prefix}:", f"{prefix}:{_renamed(bytes.fromhex(name), mask).hex()}"
    if journals.CHUNKS.head(key) is not None and journals.CHUNKS.recognizes(key, item.value):
        return f"{prefix}:", f"{prefix}:{_renamed_journal_id(name, mask)}"
    if sessions.CHUNKS.head(key) is not None:
        session, incarnation, *rest = key.rsplit(":", 3 if name == "i" else 2)
        renamed = _renamed(bytes.fromhex(incarnation), mask).hex()
        return f"{session}:{incarnation}:", ":".join([session, renamed, *rest])
    return None


def _renamer(item: LoadItem) -> Callable[[bytes, bytes], bytes] | None:
    """Returns the function that makes this kind of manifest reference the copies of its parts."""
    from agi.core.dht.parts import sessions

    if item.value.startswith(redis_lists.MARK):
        return _renamed_collection
    if item.value.startswith(journals.MARK):
        return _renamed_journal
    return _renamed_session if item.key.startswith(sessions.HEAD_PREFIX) else None


def _renamed(name: bytes, mask: bytes) -> bytes:
    """Returns a new id for a tree or chunk. Only random bytes change: a chunk's id starts with the size of its members,
    and in a stream it ends with an entry id."""
    return name[:1] + bytes(a ^ b for a, b in zip(name[1:], mask, strict=False)) + name[1 + len(mask) :]


def _renamed_journal_id(name: str, mask: bytes) -> str:
    """The last character is the chunk's kind, and stays."""
    return _renamed(bytes.fromhex(name[:14]), mask).hex() + name[14:]


def _renamed_journal(value: bytes, mask: bytes) -> bytes:
    head = journals.opened(value)
    head.runs = [
        msgspec.structs.replace(run, id=" ".join(_renamed_journal_id(name, mask) for name in run.ids))
        for run in head.runs
    ]
    return journals.packed(head)


def _renamed_session(value: bytes, mask: bytes) -> bytes:
    from agi.core.dht.proto.dht_cognitive_pb2 import Session

    session = Session.FromString(value)
    session.incarnation = int.from_bytes(_renamed(session.incarnation.to_bytes(8), mask))
    return session.SerializeToString()


def _renamed_collection(value: bytes, mask: bytes) -> bytes:
    start = len(redis_lists.MARK) + 1
    first, *rest = msgspec.msgpack.decode(value[start:], type=list[msgspec.Raw])
    if (tree := redis_trees.head_of(value)) is not None:
        first = msgspec.Raw(msgspec.msgpack.encode(_renamed(tree.id, mask)))
    else:
        runs = redis_lists.segments_of(value)
        for run in runs:
            if run.level == PIECE:
                run.id = _renamed(run.id, mask)
        first = msgspec.Raw(msgspec.msgpack.encode(runs))
    return value[:start] + msgspec.msgpack.encode([first, *rest])
