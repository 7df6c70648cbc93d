"""Gives an imported Redis collection parts of its own if the cluster still has parts of the same collection.

Clients may be using the live value. Their writes delete the parts that it no longer needs, including those that the
import has just stored again, and that the imported manifest is about to reference.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import TYPE_CHECKING

import msgspec

from agi.core.dht.cli.transfer.missing_parts import referenced_parts
from agi.core.dht.cli.transfer.rows import LoadItem
from agi.core.dht.errors import DHTError
from agi.core.dht.parts import redis_lists, redis_trees
from agi.core.dht.protocol.formats.chunked_list import PIECE

if TYPE_CHECKING:
    from agi.core.dht.client import SyncDHTClient


def with_own_parts(client: SyncDHTClient, items: Iterable[LoadItem]) -> Iterator[LoadItem]:
    """Yields the items to import, with a renamed copy of each part that a live value may share. A manifest references
    the copies if all of its parts precede it, as in a dump. The originals remain for any other manifest."""
    mask = os.urandom(8)
    in_use: dict[str, bool] = {}
    can_scan = True
    copied: set[str] = set()
    for item in items:
        is_plain = not (item.error or item.skipped) and item.blocks is None
        if is_plain and (prefix := _collection_prefix(item.key)):
            if can_scan and prefix not in in_use:
                try:
                    in_use[prefix] = any(client.iterate_keys(prefix, page_size=1))
                except DHTError:
                    can_scan = False  # Copying is always safe, and avoids further timeouts.
            if in_use.get(prefix, True) and copied.issuperset(below := referenced_parts(item)):
                copied.difference_update(below)
                copied.add(item.key)
                yield replace(item, key=_renamed_part(item.key, mask), is_part=True)
        elif is_plain and copied and item.value.startswith(redis_lists.MARK):
            parts = referenced_parts(item)
            if parts and copied.issuperset(parts):
                copied.difference_update(parts)
                yield replace(item, value=_renamed_manifest(item.value, mask))
                continue
        yield item


def _collection_prefix(key: str) -> str:
    """Returns the prefix that a part shares with the other parts of its collection, or "" for any other key."""
    if redis_trees.NODES.head(key) is not None:
        return key[: -2 * redis_trees.NAME_BYTES]
    prefix, _, name = key.rpartition(":")
    return f"{prefix}:" if redis_lists.CHUNKS.head(key) is not None and len(name) % 2 == 0 else ""


def _renamed(name: bytes, mask: bytes) -> bytes:
    """Returns a new id for a tree or chunk. Only random bytes change: a chunk's id starts with the size of its members,
    and in a stream it ends with an entry id."""
    return name[:1] + bytes(a ^ b for a, b in zip(name[1:], mask, strict=False)) + name[1 + len(mask) :]


def _renamed_part(key: str, mask: bytes) -> str:
    prefix, _, name = key.rpartition(":")
    return f"{prefix}:{_renamed(bytes.fromhex(name), mask).hex()}"


def _renamed_manifest(value: bytes, mask: bytes) -> bytes:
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
