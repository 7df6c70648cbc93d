"""Renames imported keys for `load --prefix`. The key of a part contains the key of its manifest (parts/), so the prefix
goes there, and not in front of the part's key."""

from __future__ import annotations

import contextlib

from agi.core.dht.errors import InvalidValue
from agi.core.dht.parts import declared
from agi.core.dht.parts.escaping import escaped
from agi.core.dht.types import KEY_BYTES_MAX


def prefixed_key(prefix: str, key: str, value: bytes) -> str:
    """Returns the key under which to store an imported value. Raises InvalidValue if it would be unreadable there."""
    if not prefix:
        return key
    for layout in declared():
        if layout.is_movable and layout.has_part(key, value):
            return layout.prefix + escaped(prefix) + key.removeprefix(layout.prefix)
    name = prefix + key
    size = 0
    for layout in declared():
        describe = layout.describe_if_unmovable
        kind = None if describe is None else describe(value)
        if kind:
            raise InvalidValue(f"{name!r} is {kind}, which must be loaded without --prefix")
        if layout.is_movable:
            with contextlib.suppress(InvalidValue):  # An unparsable value is stored as is.
                size = max([size, *(len(part.encode()) for part in layout.references(name, value))])
    if size > KEY_BYTES_MAX:
        raise InvalidValue(f"the keys of a value's parts must be at most {KEY_BYTES_MAX} bytes; --prefix gives {size}")
    return name
