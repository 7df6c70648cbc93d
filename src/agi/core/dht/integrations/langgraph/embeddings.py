"""Extracts and embeds the texts of LangGraph store items."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.collection import model_of
from agi.core.dht.integrations.frameworks import needs
from agi.core.dht.protocol.formats.vectors import COSINE, DOT, EUCLID, Definition, check_definition

with needs("langgraph"):
    from langgraph.store.base import (
        IndexConfig,
        Op,
        PutOp,
        SearchOp,
        ensure_embeddings,
        get_text_at_path,
        tokenize_path,
    )

METRICS = {"cosine": COSINE, "inner_product": DOT, "l2": EUCLID}
"""Maps the distance names of LangGraph's other stores to our metrics."""


class Texts(NamedTuple):
    """The texts of a batch to index: item texts by namespace and key, and search queries."""

    items: dict[tuple[tuple[str, ...], str], list[str]]
    queries: list[str]


class Vectors(NamedTuple):
    """The embeddings of a batch's item texts and queries."""

    items: dict[tuple[tuple[str, ...], str], list[Any]]
    queries: dict[str, Any]


def texts_of(ops: Iterable[Op], fields: Iterable[str] | None) -> Texts:
    """Returns the texts of a batch. `fields` are the paths to index unless a put names its own."""
    found = Texts({}, [])
    for op in ops:
        if isinstance(op, PutOp):
            found.items.pop((op.namespace, op.key), None)  # Only a batch's last write of an item counts.
            if op.value is None or op.index is False:
                continue
            paths = _paths((fields or ["$"]) if op.index is None else op.index)
            if texts := [text for path in paths for text in _texts_at(op.value, path)]:
                found.items[op.namespace, op.key] = texts
        elif isinstance(op, SearchOp) and op.query:
            found.queries.append(op.query)
    return found


def _texts_at(value: Any, path: Any) -> list[str]:
    try:
        return [*get_text_at_path(value, path)]
    except TypeError:  # It takes only JSON, whereas the store also keeps dates, sets and the like.
        return [*get_text_at_path(json.loads(json.dumps(value, default=str)), path)]


def words_of(texts: Iterable[str]) -> tuple[str, str]:
    """Returns the values and the field names in an item's texts, for keyword search. A path to a dict or list gives
    JSON, whose escapes would hide words."""
    names: dict[str, None] = {}

    def leaves(value: Any) -> Iterator[str]:
        if isinstance(value, dict):
            names.update(dict.fromkeys(value))
        if isinstance(value, dict | list):
            for each in value.values() if isinstance(value, dict) else value:
                yield from leaves(each)
        elif value is not None:
            yield str(value)

    def parsed(text: str) -> Any:
        with suppress(ValueError):
            return json.loads(text) if text.startswith(("{", "[")) else text
        return text

    return "\n".join(leaves([*map(parsed, texts)])), "\n".join(names)


class Meaning:
    """Embeds texts according to an index config, such as `{"dims": 384, "embed": embeddings, "fields": ["text"]}`."""

    def __init__(self, index: IndexConfig) -> None:
        self.model = ensure_embeddings(index["embed"])
        name = index.get("model", model_of(self.model))
        if (distance := index.get("distance_type", "cosine")) not in METRICS:
            raise InvalidRequest(f"distance_type must be one of {', '.join(METRICS)}; got {distance!r:.40}")
        self.definition = Definition(index["dims"], METRICS[distance], name)
        check_definition(self.definition)

    def embed(self, texts: Texts) -> Vectors:
        """Calls the embedding model, once per distinct text."""
        wanted = _distinct(texts)
        made = self.model.embed_documents(wanted) if wanted else []
        queries = {query: self.model.embed_query(query) for query in dict.fromkeys(texts.queries)}
        return _assigned(texts, wanted, made, queries)

    async def aembed(self, texts: Texts) -> Vectors:
        wanted = _distinct(texts)
        made = await self.model.aembed_documents(wanted) if wanted else []
        queries = {query: await self.model.aembed_query(query) for query in dict.fromkeys(texts.queries)}
        return _assigned(texts, wanted, made, queries)


def _paths(fields: Iterable[str]) -> list[Any]:
    return [
        field if field == "$" else tokenize_path(field) for field in ([fields] if isinstance(fields, str) else fields)
    ]


def _distinct(texts: Texts) -> list[str]:
    return [*dict.fromkeys(text for some in texts.items.values() for text in some)]


def _assigned(texts: Texts, wanted: Sequence[str], made: Sequence[Any], queries: dict[str, Any]) -> Vectors:
    vector_of = dict(zip(wanted, made, strict=True))
    return Vectors({name: [vector_of[text] for text in some] for name, some in texts.items.items()}, queries)
