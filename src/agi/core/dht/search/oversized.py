"""Filters the items that are too large to be indexed, by reading their chunks.

Such items are refused, but earlier versions stored them. A listing must find them, or a delete would leave them behind.
"""

from __future__ import annotations

from agi.core.dht.errors import UNREADABLE, InvalidRequest
from agi.core.dht.parts.large import LargeHead, ReadRecords, read_range
from agi.core.dht.protocol.formats.metadata import unpack_fields
from agi.core.dht.protocol.formats.vectors import HEAD_BYTES, outline_of
from agi.core.dht.search.filters import Filter

METADATA_BYTES_MAX = 64 << 20
"""The most metadata that a node decodes for a filter."""


async def is_listed(read: ReadRecords, key: bytes, head: LargeHead, dims: int, where: Filter) -> bool:
    """Returns whether a large value is an item with these dimensions that matches a filter. One that has just been
    replaced is not. Raises InvalidRequest."""
    name = key.decode(errors="replace")
    outline = outline_of(await read_range(read, name, head, 0, HEAD_BYTES) or b"")
    if outline is None or outline[0] != dims or outline[1].stop > head.size:
        return False
    if not where.packed:
        return True
    place = outline[1]
    if len(place) > METADATA_BYTES_MAX:
        raise InvalidRequest(
            f"the item {name!r:.80} has {len(place)} bytes of metadata, too many for a filter: delete it, or move "
            "large fields into its value"
        )
    packed = await read_range(read, name, head, place.start, len(place))
    try:
        return packed is not None and where.matches(unpack_fields(packed))
    except UNREADABLE:
        return False
