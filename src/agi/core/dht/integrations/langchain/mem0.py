"""What mem0's `langchain` provider expects of a vector store, beyond LangChain's interface."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, date, datetime
from types import FrameType
from typing import Any, TypeAlias

from agi.core.dht.errors import InvalidRequest
from agi.core.dht.search.filters import AMONG, AND, EXISTS, LOGICAL, OPERATORS, ORDER, Filter, value_at

ANY_VALUE = "*"
PROVIDER_MODULE, ENTITIES_SUFFIX = "mem0.vector_stores.langchain", "_entities"
INSTANT = "\0instant:"
"""In a filter, this prefix selects the point in time that a field denotes, rather than its text."""

_ISO_DATE = re.compile(r"\d{4}-\d\d-\d\d")

MetadataTest: TypeAlias = Callable[[Mapping[str, Any]], bool]


def _provider_calls() -> Iterator[FrameType]:
    """Yields the stack frames of mem0's provider. The provider has no hooks and makes identical calls for different
    purposes, so only the stack tells them apart."""
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == PROVIDER_MODULE:
            yield frame
        frame = frame.f_back


def refuse_entities() -> None:
    """Raises InvalidRequest if the caller is mem0's entity store. mem0 logs the error and goes on without entities.

    The provider uses one vector store for memories and entities, so mem0 would confuse them and delete the wrong one.
    """
    for call in _provider_calls():
        if (name := str(getattr(call.f_locals.get("self"), "collection_name", ""))).endswith(ENTITIES_SUFFIX):
            raise InvalidRequest(
                "DHTVectorStore does not support mem0's entity linking, because the `langchain` provider would mix "
                f"entities with memories; got a call for the collection {name!r:.80}"
            )


def is_replacing(ids: object) -> bool:
    """Whether these ids are those of a memory that the provider is updating, which it does by deleting and adding."""
    updates = (call for call in _provider_calls() if call.f_code.co_name == "update")
    return any(ids == [call.f_locals.get("vector_id")] for call in updates)


def parse(where: Mapping[str, Any] | None) -> tuple[dict[str, Any] | None, MetadataTest | None]:
    """Splits a mem0 filter into one for the nodes, and a test for the conditions with a time range, if there are any.
    mem0 stores times as text, which the nodes would compare regardless of time zones."""
    plain, timed, fields = dict[str, Any](), dict[str, Any](), set[str]()
    for name, wanted in (where or {}).items():
        _translate({name: wanted}, found := set[str]())
        (timed if found else plain)[name] = wanted
    ranges = Filter(_translate(timed, fields))

    def in_range(metadata: Mapping[str, Any]) -> bool:
        return ranges.matches(
            {**metadata, **{INSTANT + name: _instant(value_at(metadata, (name,))) for name in fields}}
        )

    return _translate(plain, set()), in_range if timed else None


def _translate(where: Mapping[str, Any] | None, timed: set[str]) -> dict[str, Any] | None:
    """Converts a filter from mem0's syntax, in which operators have no `$`, `*` matches any value, and a list matches
    any of its values. Adds the fields that have a time range to `timed`."""
    if not where:
        return None
    parts: list[dict[str, Any]] = []
    for name, wanted in where.items():
        logical = f"${name.lower()}" if name in ("AND", "OR", "NOT") else name
        if logical in LOGICAL:
            listed = [wanted] if isinstance(wanted, Mapping) else wanted
            parts.append({logical: [_translate(each, timed) for each in listed]})
        elif isinstance(wanted, Mapping):
            others = {f"${key}" if f"${key}" in OPERATORS else key: each for key, each in wanted.items()}
            if bounds := {key: time for key in ORDER if (time := _instant(others.get(key)))}:
                timed.add(name)
                parts.append({INSTANT + name: bounds})
            if not bounds or len(bounds) < len(others):
                parts.append({name: {key: each for key, each in others.items() if key not in bounds}})
        elif isinstance(wanted, list):
            parts.append({name: {AMONG: wanted}})
        else:
            parts.append({name: {EXISTS: True} if isinstance(wanted, str) and wanted == ANY_VALUE else wanted})
    merged = {name: each for part in parts for name, each in part.items()}
    return merged if len(merged) == len(parts) else {AND: parts}


def _instant(value: object) -> datetime | None:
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
        refuse_entities()
        plain, in_range = parse(where)
        found = self._documents(plain, limit, None, in_range)
        return {"ids": [each.id for each in found], "metadatas": [each.metadata for each in found]}
