"""The keyword search behind the console's search box."""

from __future__ import annotations

from typing import Any

from agi.core.dht.errors import NotFound
from agi.core.dht.node.http.console_source import Source
from agi.core.dht.parts.large import inline_part
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.formats.vectors import DEFINITIONS, definition_of, item_of
from agi.core.dht.protocol.wire.messages import Scan
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.search.queries import set_query
from agi.core.dht.types import Consistency

HITS, EXCERPT_BYTES = 20, 200
TIMEOUT_MS = 5000


async def find_keywords(source: Source, prefix: bytes, text: str) -> list[dict[str, Any]]:
    """Returns the best items of a collection, each with the start of its value. Raises DHTError."""
    key, level = DEFINITIONS + prefix, Consistency.QUORUM
    if not (page := await source.scan(Scan(0, level, TIMEOUT_MS, key, key + b"\0", 1))).records:
        raise NotFound(f"there is no collection {prefix.decode()!r:.80}")
    found = definition_of(page.records[0][HEADER:])
    request = Nearest(
        0, level, TIMEOUT_MS, prefix, found.dims, found.metric, prefix, prefix_end(prefix), b"", HITS, large=True
    )
    await set_query(request, found, None, text, None)
    reply = await source.search(request)
    hits = []
    for key, record, score in zip(reply.keys, reply.records, reply.scores, strict=True):
        item = item_of(inline_part(record, HEADER) or record[HEADER:])
        excerpt = b"" if item is None else item.value[:EXCERPT_BYTES]
        hits.append({"key": key.decode(errors="replace"), "score": score, "value": excerpt.decode(errors="replace")})
    return hits
