"""The console's keyword search, and its count of a collection's items."""

from __future__ import annotations

import asyncio
import codecs
import json
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from agi.core.dht.errors import NotFound
from agi.core.dht.node.http.console_source import Source
from agi.core.dht.parts.large import inline_part
from agi.core.dht.protocol.access import prefix_end
from agi.core.dht.protocol.formats.record import HEADER
from agi.core.dht.protocol.formats.vectors import DEFINITIONS, HITS_MAX, Definition, definition_of, item_of
from agi.core.dht.protocol.wire.messages import Scan
from agi.core.dht.protocol.wire.search_messages import Nearest
from agi.core.dht.search.definitions import is_definition
from agi.core.dht.search.nested import NestedCollections
from agi.core.dht.search.queries import set_query
from agi.core.dht.types import SCAN_LIMIT_MAX, Consistency

HITS = 20
EXCERPT_CHARACTERS = 200
READ_BYTES = 128 << 10
"""How much of a value is decoded. Longer JSON is shown as it is stored."""
TIMEOUT_MS = 5000


async def find_keywords(source: Source, prefix: bytes, text: str) -> list[dict[str, Any]]:
    """Returns the best items of a collection, each with the start of its value and fields. Raises DHTError."""
    found, nested = await _open(source, prefix)
    request = _listing(found, prefix, prefix, HITS)
    await set_query(request, found, None, text, None)
    reply = await nested.ask(request, source.search)
    hits = []
    for key, record, score in zip(reply.keys, reply.records, reply.scores, strict=True):
        item = item_of(inline_part(record, HEADER) or record[HEADER:])
        excerpt = excerpt_of(b"" if item is None else item.value)
        fields = "" if item is None else _shortened(fields_text(item.fields))
        await asyncio.sleep(0)  # Decoding many long values would stall the node.
        hits.append({"key": key.decode(errors="replace"), "score": score, "value": excerpt, "fields": fields})
    return hits


async def count_page(source: Source, prefix: bytes, start: bytes) -> tuple[int, bytes]:
    """Counts a page of a collection's items. Also returns the next page's start, if there is one. Raises DHTError."""
    found, nested = await _open(source, prefix)
    request = _listing(found, prefix, max(prefix, start), HITS_MAX)
    request.keys_only = True
    request.waits = True
    reply = await nested.ask(request, source.search)
    if reply.loading:
        return 0, request.start
    return len(reply.keys), reply.cursor if reply.more else b""


async def _open(source: Source, prefix: bytes) -> tuple[Definition, NestedCollections]:
    key = DEFINITIONS + prefix
    stored = await _definitions_under(source, key)
    if key not in stored:
        raise NotFound(f"there is no collection {prefix.decode()!r:.80}")
    found = definition_of(stored.pop(key))
    nested = (name[len(DEFINITIONS) :].decode(errors="replace") for name in stored if is_definition(stored[name]))
    return found, NestedCollections(nested)


def _listing(found: Definition, prefix: bytes, start: bytes, limit: int) -> Nearest:
    level = Consistency.QUORUM
    return Nearest(0, level, TIMEOUT_MS, prefix, found.dims, found.metric, start, prefix_end(prefix), b"", limit)


async def _definitions_under(source: Source, prefix: bytes) -> dict[bytes, bytes]:
    values: dict[bytes, bytes] = {}
    start = prefix
    while start:
        page = await source.scan(Scan(0, Consistency.QUORUM, TIMEOUT_MS, start, prefix_end(prefix), SCAN_LIMIT_MAX))
        values |= {key: record[HEADER:] for key, record in zip(page.keys, page.records, strict=True)}
        start = page.next
    return values


def excerpt_of(value: bytes) -> str:
    """Returns the start of a value as text. JSON, in which the integrations store items, loses its syntax."""
    try:
        text = codecs.getincrementaldecoder("utf-8")().decode(value[:READ_BYTES], final=len(value) <= READ_BYTES)
    except UnicodeDecodeError:
        return "(binary)"
    if text.startswith(('{"', '["', "[[", "[{")):
        with suppress(ValueError, RecursionError):
            text = ", ".join(_phrases(_content(json.loads(text))))
    return _shortened(text)


def fields_text(fields: Mapping[str, object]) -> str:
    """Returns an item's metadata as text.

    >>> fields_text({"title": "Tea", "year": 2026})
    "title: 'Tea', year: 2026"
    """
    return ", ".join(f"{name}: {value!r}" for name, value in fields.items())


def _shortened(text: str) -> str:
    text = " ".join(text.split()).encode(errors="replace").decode()  # JSON can hold lone surrogates.
    return text if len(text) <= EXCERPT_CHARACTERS else f"{text[:EXCERPT_CHARACTERS]}\u2026"


def _content(value: Any) -> Any:
    match value:
        case [str(text), dict()] if text:  # A LangChain document or a memory of mem0, with its metadata.
            return text
        case [list(), str(), dict(content), _]:  # A LangGraph item, whose key already shows its namespace and name.
            return content
    return value


def _phrases(value: Any) -> Iterator[str]:
    if isinstance(value, dict):
        yield from (f"{name}: {', '.join(_phrases(each))}" for name, each in value.items())
    elif isinstance(value, list):
        for each in value:
            yield from _phrases(each)
    else:
        yield str(value)
