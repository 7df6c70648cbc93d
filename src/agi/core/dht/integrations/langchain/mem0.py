"""What mem0's `langchain` provider expects of a vector store, beyond LangChain's interface."""

from __future__ import annotations

import functools
import importlib
import re
import sys
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from types import SimpleNamespace
from typing import Any, TypeAlias

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.integrations.base import allow_reconnect
from agi.core.dht.search.analysis import analyzer_of
from agi.core.dht.search.filters import AMONG, AND, EXISTS, LOGICAL, OPERATORS, ORDER, Filter, value_at

ANY_VALUE = "*"
PROVIDER_MODULE = "mem0.vector_stores.langchain"
ENTITIES_SUFFIX = "_entities"
CONFIG_MODULE = "mem0.configs.vector_stores.langchain"
TIMESTAMP_FIELD_PREFIX = "\0instant:"
"""In a filter, this prefix selects the point in time that a field denotes, rather than its text."""

_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d")

MetadataTest: TypeAlias = Callable[[Mapping[str, Any]], bool]


def adapt_provider(store_type: type) -> None:
    """Adapts mem0's `langchain` provider, if it is in use, for the stores of this type. Other stores are unaffected.

    A store could not make up for the provider by itself, because the provider makes identical calls for different
    purposes. mem0 always reads or adds a memory before it updates one or touches entities, so it is enough to call this
    on those reads and additions, and on a reset. A store with a language also calls it when mem0 checks its type.
    """
    if CONFIG_MODULE in sys.modules and PROVIDER_MODULE not in sys.modules:  # mem0 imports it only to create it.
        with suppress(ImportError):
            importlib.import_module(PROVIDER_MODULE)
    provider = getattr(sys.modules.get(PROVIDER_MODULE), "Langchain", None)
    if provider is not None:
        _patch_provider(provider, store_type)


@functools.cache
def _patch_provider(provider: Any, store_type: type) -> None:
    def override(name: str, ours: Callable[..., Any]) -> None:
        theirs = getattr(provider, name)

        @functools.wraps(theirs)
        def method(self: Any, *args: Any, **kwargs: Any) -> Any:
            if not isinstance(self.client, store_type):
                return theirs(self, *args, **kwargs)
            _refuse_entities(str(self.collection_name))
            return ours(self, *args, **kwargs)

        setattr(provider, name, method)

    for name in ("insert", "search", "list"):
        override(name, getattr(provider, name))
    override("update", _update)
    if hasattr(provider, "keyword_search"):
        override("keyword_search", _keyword_search)
    create = provider.__init__

    @functools.wraps(create)
    def reconnect(self: Any, *args: Any, **kwargs: Any) -> None:
        """`AsyncMemory.reset` closes the store, and then gives it to a new provider."""
        create(self, *args, **kwargs)
        if isinstance(self.client, store_type):
            allow_reconnect(self.client)

    provider.__init__ = reconnect


def _refuse_entities(collection: str) -> None:
    """Raises InvalidRequest if this is mem0's entity collection, which makes mem0 continue without entities. The
    provider would keep entities in the same store as the memories, so mem0 would confuse them and delete the wrong
    ones."""
    if collection.endswith(ENTITIES_SUFFIX):
        raise InvalidRequest(
            "DHTVectorStore does not support mem0's entity linking, because the `langchain` provider would mix "
            f"entities with memories; got a call for the collection {collection!r:.80}"
        )


def _update(provider: Any, vector_id: str, vector: object = None, payload: object = None) -> None:
    """Replaces a memory in one write. The provider's own method deletes the memory first, and so loses it if the write
    fails."""
    provider.insert([vector], [payload], [vector_id])


def _keyword_search(provider: Any, query: str, top_k: int = 5, filters: Mapping[str, Any] | None = None) -> Any:
    hits = provider.client._keyword_hits(query, top_k, filters)  # noqa: SLF001  # Hidden from users.
    return hits and [SimpleNamespace(id=found.id, score=score, payload=found.metadata) for found, score in hits]


def with_lemmas(language: str, text: str, metadata: Mapping[str, Any]) -> str:
    """Returns what to index of a text. mem0 searches for lemmas, and no stemmer turns `bought` into `buy`."""
    lemmas = metadata.get("text_lemmatized")
    return analyzer_of(language).with_words(text, lemmas.split()) if isinstance(lemmas, str) else text


def parse(where: Mapping[str, Any] | None) -> tuple[dict[str, Any] | None, MetadataTest | None]:
    """Splits a mem0 filter into one for the nodes, and a test for the conditions with a time range, if there are any.
    mem0 stores times as text, which the nodes would compare regardless of time zones."""
    plain = dict[str, Any]()
    timed = dict[str, Any]()
    fields = set[str]()
    for name, wanted in (where or {}).items():
        found = set[str]()
        _translate_filter({name: wanted}, found)
        (timed if found else plain)[name] = wanted
    ranges = Filter(_translate_filter(timed, fields))

    def in_range(metadata: Mapping[str, Any]) -> bool:
        return ranges.matches(
            {**metadata, **{TIMESTAMP_FIELD_PREFIX + name: _parse_time(value_at(metadata, (name,))) for name in fields}}
        )

    return _translate_filter(plain, set()), in_range if timed else None


def has_timed_clause(where: Mapping[str, Any] | None) -> bool:
    """Whether a time range is part of a logical clause, whose other conditions the nodes then do not see either."""
    clauses = {name: each for name, each in (where or {}).items() if name in (*LOGICAL, "AND", "OR", "NOT")}
    return parse(clauses)[1] is not None


def _translate_filter(where: Mapping[str, Any] | None, timed: set[str]) -> dict[str, Any] | None:
    """Converts a filter from mem0's syntax, in which operators have no `$`, `*` matches any value, and a list matches
    any of its values. Adds the fields that have a time range to `timed`."""
    if not where:
        return None
    parts: list[dict[str, Any]] = []
    for name, wanted in where.items():
        logical = f"${name.lower()}" if name in ("AND", "OR", "NOT") else name
        if logical in LOGICAL:
            listed = [wanted] if isinstance(wanted, Mapping) else wanted
            parts.append({logical: [_translate_filter(each, timed) for each in listed]})
        elif isinstance(wanted, Mapping):
            others = {f"${key}" if f"${key}" in OPERATORS else key: each for key, each in wanted.items()}
            if bounds := {key: time for key in ORDER if (time := _parse_time(others.get(key)))}:
                timed.add(name)
                parts.append({TIMESTAMP_FIELD_PREFIX + name: bounds})
            if not bounds or len(bounds) < len(others):
                parts.append({name: {key: each for key, each in others.items() if key not in bounds}})
        elif isinstance(wanted, list):
            parts.append({name: {AMONG: wanted}})
        else:
            parts.append({name: {EXISTS: True} if isinstance(wanted, str) and wanted == ANY_VALUE else wanted})
    merged = {name: each for part in parts for name, each in part.items()}
    return merged if len(merged) == len(parts) else {AND: parts}


def _parse_time(value: object) -> datetime | None:
    """Returns the time that a date or an ISO 8601 string denotes, or None. Without a time zone, it is in UTC."""
    text = value.isoformat() if isinstance(value, date) else value
    if isinstance(text, str) and _ISO_DATE.match(text):
        with suppress(ValueError):
            time = datetime.fromisoformat(text)
            return time if time.tzinfo else time.replace(tzinfo=UTC)
    return None


class MemoryListing:
    """mem0 lists memories only through `store._collection.get`, which it knows from Chroma."""

    def __init__(self, documents: Callable[..., list[Any]]) -> None:
        self._documents = documents

    def get(self, *, where: Mapping[str, Any] | None = None, limit: int | None = None) -> dict[str, list[Any]]:
        plain, in_range = parse(where)
        found = self._documents(plain, limit, None, in_range)
        return {"ids": [each.id for each in found], "metadatas": [each.metadata for each in found]}
