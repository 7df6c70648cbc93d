"""Renames imported keys for `load --prefix`. The key of a part contains the key of its manifest (parts/), so the prefix
goes there, and not in front of the part's key."""

from __future__ import annotations

import contextlib

import msgspec

from agi.core.dht.errors import InvalidValue
from agi.core.dht.parts import is_part, journals, large, parts_of, redis_lists, redis_trees
from agi.core.dht.types import KEY_BYTES_MAX

_MOVABLE = (redis_lists.CHUNKS, redis_trees.NODES, journals.CHUNKS)
"""The layouts whose manifests may have any key, and whose parts start with that key, escaped."""
_MARKS = (redis_lists.MARK, journals.MARK)


def prefixed(prefix: str, key: str, value: bytes) -> str:
    """Returns the key under which to store an imported value. Raises InvalidValue if it would be unreadable there."""
    if not prefix:
        return key
    for parts in _MOVABLE:
        if key.startswith(parts.prefix) and parts.head(key) is not None and is_part(key, value):
            return parts.prefix + redis_lists.escaped(prefix) + key.removeprefix(parts.prefix)
    name = prefix + key
    if kind := _immovable_kind(value):
        raise InvalidValue(f"{name!r} is {kind}, which must be loaded without --prefix")
    if value.startswith(_MARKS) and (size := _longest_part_key(name, value)) > KEY_BYTES_MAX:
        raise InvalidValue(f"the keys of a value's parts must be at most {KEY_BYTES_MAX} bytes; --prefix gives {size}")
    return name


def _immovable_kind(value: bytes) -> str:
    """Describes a manifest whose parts cannot follow it to another key. Returns "" for any other value."""
    with contextlib.suppress(msgspec.DecodeError):
        if (tree := redis_trees.head_of(value)) is not None and tree.home:
            return "a large Redis collection that has been renamed"  # A copy would share the original's nodes.
        if (head := large.head_of(value)) is not None and head.id:
            return "the manifest of a large value"  # Only old dumps contain these.
    return ""


def _longest_part_key(key: str, value: bytes) -> int:
    try:
        return max((len(part.encode()) for part in parts_of(key, value)), default=0)
    except InvalidValue:  # An unparsable value is stored as is.
        return 0
