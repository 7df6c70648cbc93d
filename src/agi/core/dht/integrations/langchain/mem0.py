"""What mem0's `langchain` provider expects of a vector store, beyond LangChain's interface."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.search.filters import AMONG, AND, EXISTS, LOGICAL, OPERATORS

ANY_VALUE = "*"
PROVIDER_MODULE, ENTITIES_SUFFIX = "mem0.vector_stores.langchain", "_entities"


def refuse_entities() -> None:
    """Raises InvalidRequest if the caller is mem0's entity store. mem0 logs the error and goes on without entities.

    The provider uses one vector store for memories and entities, so mem0 would take one for the other, and delete it.
    Its calls for both have the same arguments, and only the calling object's `collection_name` tells them apart.
    """
    frame = inspect.currentframe()
    while frame is not None and frame.f_globals.get("__name__") != PROVIDER_MODULE:
        frame = frame.f_back
    name = "" if frame is None else str(getattr(frame.f_locals.get("self"), "collection_name", ""))
    if name.endswith(ENTITIES_SUFFIX):
        raise InvalidRequest(
            "DHTVectorStore does not support mem0's entity linking, because the `langchain` provider would mix "
            f"entities with memories; got a call for the collection {name!r:.80}"
        )


def translate(where: Mapping[str, Any] | None) -> dict[str, Any] | None:
    """Converts a filter from mem0's syntax, in which operators have no `$`, `*` matches any value, and a list matches
    any of its values."""
    if not where:
        return None
    parts: list[dict[str, Any]] = []
    for name, wanted in where.items():
        logical = f"${name.lower()}" if name in ("AND", "OR", "NOT") else name
        if logical in LOGICAL:
            parts.append({logical: [*map(translate, [wanted] if isinstance(wanted, Mapping) else wanted)]})
        elif isinstance(wanted, Mapping):
            parts.append({name: {f"${key}" if f"${key}" in OPERATORS else key: each for key, each in wanted.items()}})
        elif isinstance(wanted, list):
            parts.append({name: {AMONG: wanted}})
        else:
            parts.append({name: {EXISTS: True} if isinstance(wanted, str) and wanted == ANY_VALUE else wanted})
    merged = {name: each for part in parts for name, each in part.items()}
    return merged if len(merged) == len(parts) else {AND: parts}


class MemoryListing:
    """mem0 lists memories only through `store._collection.get`, which it knows from Chroma."""

    def __init__(self, get_by_filter: Callable[..., list[Any]]) -> None:
        self._get_by_filter = get_by_filter

    def get(self, *, where: Mapping[str, Any] | None = None, limit: int | None = None) -> dict[str, list[Any]]:
        refuse_entities()
        found = self._get_by_filter(translate(where), limit=limit)
        return {"ids": [each.id for each in found], "metadatas": [each.metadata for each in found]}
